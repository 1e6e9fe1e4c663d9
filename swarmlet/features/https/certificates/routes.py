"""``/swarmlet/certificates``: the certificates of routes, without their keys."""

from collections.abc import Callable

from swarmlet.api import streaming
from swarmlet.api.core import json_stream
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.control.https import certificate_orders as orders
from swarmlet.control.https import wildcards
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.control.https.certificate_upkeep import put_command
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound
from swarmlet.features.https.certificates.lego_check import LegoChecker, check_request
from swarmlet.model.api.https import (
    DnsCheckQuery,
    ListedCertificate,
    OrderedName,
    RootCertificate,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.https.acme_settings import DNS, LEGO_IMAGE, LegoVerdict
from swarmlet.model.https.certificates import THE_ISSUERS, HostCertificate
from swarmlet.model.https.names import parse_host, wildcard_above
from swarmlet.model.https.routes import TLS_SECRET
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import format_time
from swarmlet.state.store import StoreView


async def list_certificates(call: ApiCall, _: Nothing) -> ApiResponse:
    """The state of each route's certificate, without keys."""
    view = await fresh_view(call)
    entries = (_report(view, host) for host in sorted(view.certificates))
    return await streaming.respond_json(call, json_stream.json_array(entries))


def _report(view: StoreView, host: str) -> ListedCertificate:
    status = certificate_status(view, host)
    return ListedCertificate(
        host=host,
        state=status.state,
        message=status.message,
        source=status.source,
        issuer=status.issuer,
        fingerprint=status.fingerprint,
        expires_at=rfc3339(status.expires_at) if status.expires_at else None,
        renew_at=rfc3339(status.renew_at) if status.renew_at else None,
    )


async def root_certificate(call: ApiCall, _: Nothing) -> RootCertificate:
    """The certificate of the cluster's own CA for routes."""
    issuers = (await fresh_view(call)).certificate_issuers.get(THE_ISSUERS)
    if issuers is None:
        raise NotFound(
            "the cluster has no CA for routes yet",
            advice="it is made with the first route: swarmlet service update --http-hosts NAME",
        )
    return RootCertificate(certificate=issuers.root.cert)


async def check_dns(call: ApiCall, query: DnsCheckQuery) -> dict[str, LegoVerdict]:
    """Test on each manager whether lego works with a domain's DNS challenge.

    ``dns`` is one DOMAIN=PROVIDER:SECRET, and ``image`` is optional. No setting is changed.
    """
    view = await fresh_view(call)
    image = query.image
    try:
        entry, *others = DNS.parse(query.dns)
        request = check_request(view, entry, image and LEGO_IMAGE.parse(image))
    except ValueError as error:
        raise InvalidInput(f"{DNS.flag}: {error}") from None
    if others:
        raise InvalidInput("dns: one domain is wanted; send a request for each")
    return await call.backend.part(LegoChecker).ask_managers(view, request)


async def retry_order(call: ApiCall, _: Nothing) -> OrderedName:
    """Retry a failed certificate order without waiting for its back-off."""

    def edit(view: StoreView, host: str, row: HostCertificate) -> HostCertificate:
        if row.failure is None or row.failure.directory != row.source:
            status = certificate_status(view, host)
            summary = status.message or status.state
            raise FailedPrecondition(f"{host} has no failed order; its certificate: {summary}")
        return orders.retried(row)

    return await _change(call, edit)


async def renew_certificate(call: ApiCall, _: Nothing) -> OrderedName:
    """Replace a certificate and its key now."""

    def edit(_view: StoreView, host: str, row: HostCertificate) -> HostCertificate:
        if row.source.startswith(TLS_SECRET):
            raise FailedPrecondition(
                f"the certificate of {host} comes from {row.source}",
                advice="give its route a secret with a new certificate",
            )
        return orders.renewed_early(row)

    return await _change(call, edit)


async def _change(
    call: ApiCall, edit: Callable[[StoreView, str, HostCertificate], HostCertificate]
) -> OrderedName:
    """Store an edit that makes a host's next order due. Refused during a CA's rate limit."""
    try:
        name = parse_host(call.params["host"])
    except ValueError as error:
        raise InvalidInput(str(error)) from None

    host = _ordered_name(await fresh_view(call), name)

    async def attempt() -> None:
        view = await fresh_view(call)
        row = view.certificates.get(host)
        if row is None or not row.source:
            raise NotFound(f"no route with TLS has the name {host}", advice="see swarmlet route ls")
        new = edit(view, host, row)
        until = orders.present_limit(row, view.certificate_issuers[THE_ISSUERS], call.backend.now())
        if until > call.backend.now():
            raise FailedPrecondition(
                f"the CA accepts no order for {host} before {format_time(until)}",
                advice="swarmlet certificate ls has the reason; failed orders are repeated then",
            )
        await call.backend.propose(put_command(view, host, new))

    await retry_on_conflict(attempt)
    return OrderedName(host=host)


def _ordered_name(view: StoreView, host: str) -> str:
    """The name under which a host's certificate is ordered: its own, or its wildcard."""
    row = view.certificates.get(host)
    if row and not wildcards.own_certificate(row) and wildcards.covering(view, host, row):
        return wildcard_above(host)
    return host
