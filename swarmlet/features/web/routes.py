"""``/swarmlet/web-sessions``: links to the web page, their logins, and the sessions.

These handlers write through ``call.unfiltered``, because viewers have sessions too.
"""

from contextlib import suppress
from typing import Final

from msgspec.structs import asdict, replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view, require_cluster
from swarmlet.api.local_user import identify_local_user
from swarmlet.control.access.client_rights import parse_rights
from swarmlet.errors import FailedPrecondition, NotAllowed, NotFound, OutOfSequence
from swarmlet.model import capabilities, daemon_ports
from swarmlet.model.access import viewer_socket
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.api.web_sessions import LinkRequest, LoginRequest, SessionReport, WebLink
from swarmlet.model.api_routes import Nothing
from swarmlet.model.https.certificates import THE_ISSUERS
from swarmlet.model.objects import ApiClient, Cluster
from swarmlet.model.quantities import quote_input
from swarmlet.model.web import LINK_LIFETIME, SESSION_LIFETIME, WebSession
from swarmlet.runtime.clock import Instant
from swarmlet.security import web
from swarmlet.security.https import host_certificates
from swarmlet.state.commands import DeleteWebSessions, PutCertificateIssuers, PutWebSession

_ID_LENGTH: Final = 12


async def create_link(call: ApiCall, body: LinkRequest) -> WebLink:
    """Create a single-use login code for the web page, and say where the page is.

    ``Port`` is 0 while the page is off. Then only an admin gets a code, and turns the page on.
    """
    view = await fresh_view(call)
    cluster, now = require_cluster(call.unfiltered), call.backend.now()
    client = _client_of(call.caller, cluster)
    role, stacks = _narrowed(call.caller, body)
    if not view.supports(capabilities.WEB_SESSIONS):
        raise FailedPrecondition(
            "a manager with an older release of swarmlet cannot store sessions",
            advice="upgrade swarmlet on all managers, and start those that are down",
        )
    address = daemon_ports.WEB_ADDR.read(cluster.spec.labels)
    if address is None and not call.caller.is_admin:
        raise FailedPrecondition("the web page is off", advice="an admin turns it on: swarmlet web")
    await _create_issuers(call, cluster)
    ident = call.backend.new_id()[:_ID_LENGTH]
    code = web.new_secret(ident)
    link = WebSession(
        name=call.caller.name or await _local_name(call),
        role=role,
        stacks=stacks,
        client=client,
        created_at=now,
        expires_at=Instant(now + LINK_LIFETIME),
        code_digest=web.digest(code),
    )
    await call.unfiltered.propose(PutWebSession(id=ident, session=link))
    return WebLink(
        **asdict(_report(ident, link)),
        bind=address.host if address else "",
        port=address.port if address else 0,
        names=daemon_ports.API_NAMES.get(cluster.spec.labels, ()),
        code=code,
    )


def _client_of(caller: Caller, cluster: Cluster) -> ApiClient | None:
    """The stored API client of a caller; None for a caller on the local unix socket."""
    if not caller.name:
        return None
    for client in cluster.api_clients if caller.address != viewer_socket.ADDRESS else ():
        if (client.name, client.role, client.stacks) == (caller.name, caller.role, caller.stacks):
            return client
    raise NotAllowed("only a client with a valid certificate can request a link to the web page")


def _narrowed(caller: Caller, body: LinkRequest) -> tuple[ClientRole, tuple[str, ...]]:
    """The requested rights. Raises NotAllowed if they exceed the caller's."""
    role, stacks = parse_rights(body.role or caller.role, body.stacks or caller.stacks)
    if not caller.is_admin and role not in {ClientRole.VIEWER, caller.role}:
        raise NotAllowed(f"client {caller.name} is a {caller.role}, and gets no link as {role}")
    foreign = [stack for stack in stacks if not caller.has_all_of(stack)]
    if foreign and not caller.sees_all_stacks:
        raise NotAllowed(
            f"client {caller.name} has only {caller.describe_stacks()}, not {foreign[0]}"
        )
    return role, stacks


async def _local_name(call: ApiCall) -> str:
    user, login, _ = await identify_local_user(call.exchange.connection)
    return f"web:{login or user}"


async def _create_issuers(call: ApiCall, cluster: Cluster) -> None:
    """Create the CA of routes, which also signs the page's certificate, unless it exists."""
    if THE_ISSUERS not in call.unfiltered.view().certificate_issuers:
        issuers = host_certificates.create_issuers(cluster, call.backend.now())
        with suppress(OutOfSequence):  # another request has created it
            await call.unfiltered.propose(PutCertificateIssuers(issuers=issuers, expect=0))


async def log_in(call: ApiCall, body: LoginRequest) -> SessionReport:
    """Exchange the code of a login link for a session. Each code works only once."""
    await fresh_view(call)
    ident, now = call.params["id"], call.backend.now()
    link = web.link_of(call.unfiltered.view(), body.code, now)
    if link is not None and ident == web.session_id_of(body.code):
        session = replace(
            link,
            code_digest="",
            cookie_digest=body.cookie_digest,
            key_digest=body.key_digest,
            address=call.caller.address,
            expires_at=Instant(now + SESSION_LIFETIME),
        )
        with suppress(OutOfSequence):  # another browser has used the link
            await call.unfiltered.propose(PutWebSession(id=ident, session=session))
            return _report(ident, session)
    raise NotAllowed(
        "this link was already used, or is older than a minute",
        advice="swarmlet web prints a new one",
    )


async def _visible_sessions(call: ApiCall) -> dict[str, WebSession]:
    """The valid links and sessions: all for an admin, else those of the caller."""
    await fresh_view(call)
    view, now, caller = call.unfiltered.view(), call.backend.now(), call.caller
    if caller.address == viewer_socket.ADDRESS:  # a task may have the name of a client
        return {}
    return {
        ident: session
        for ident in view.web_sessions
        if (session := web.valid_session(view, ident, now))
        and (caller.is_admin or session.name == caller.name)
    }


async def list_sessions(call: ApiCall, _: Nothing) -> list[SessionReport]:
    """The sessions of the web page, the oldest first."""
    sessions = sorted((await _visible_sessions(call)).items(), key=lambda row: row[1].created_at)
    return [_report(ident, session) for ident, session in sessions]


async def end_session(call: ApiCall, _: Nothing) -> Nothing:
    """End a session of the web page."""
    ident = call.params["id"]
    if ident not in await _visible_sessions(call):
        raise NotFound(f"there is no session {quote_input(ident)}", advice="see swarmlet web ls")
    await call.unfiltered.propose(DeleteWebSessions(ids=(ident,)))
    return Nothing()


async def end_all_sessions(call: ApiCall, _: Nothing) -> list[str]:
    """End the sessions that the caller sees; return the IDs."""
    ids = tuple(sorted(await _visible_sessions(call)))
    if ids:
        await call.unfiltered.propose(DeleteWebSessions(ids=ids))
    return list(ids)


def _report(ident: str, session: WebSession) -> SessionReport:
    return SessionReport(
        id=ident,
        name=session.name,
        role=session.role,
        stacks=session.stacks,
        state="unused link" if session.code_digest else "logged in",
        address=session.address,
        created_at=rfc3339(session.created_at),
        expires_at=rfc3339(session.expires_at),
    )
