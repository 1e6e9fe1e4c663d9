"""The client side of a join: find a manager, verify its CA, and get a certificate."""

import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import msgspec
import trio

from swarmlet.agent.last_leader import LastLeader
from swarmlet.errors import NotAllowed, NotSupported, SwarmletError, Unavailable
from swarmlet.model.specs import Availability
from swarmlet.node import addresses
from swarmlet.node.join_checks import Joiner, require_addresses_spared, require_reachable
from swarmlet.rpc.calls import (
    CallRefused,
    CaRequest,
    CaResponse,
    JoinCheckRequest,
    JoinCheckResponse,
    JoinClusterRequest,
    JoinClusterResponse,
    NodeKnownRequest,
    NodeKnownResponse,
    WithdrawRequest,
    call_in_turn,
    call_on,
    call_once,
)
from swarmlet.rpc.channel import ConnectionLost, PeerExpired, PeerUntrusted
from swarmlet.rpc.core.frames import RemoteProtocolError
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import dial
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant, WallClock
from swarmlet.security import ca, tokens
from swarmlet.security.identity import Identity
from swarmlet.security.tls import joining_context, unsaved_context
from swarmlet.state import formats

#: Timeout in seconds for a join through one manager, including the commit.
JOIN_TIMEOUT = 10.0

#: Timeout in seconds, within that, to reach a manager at its advertised address.
MANAGER_ANSWERS_WITHIN = 4.0


class JoinUnreachable(Unavailable):
    code = "join-unreachable"


class JoinRefused(NotAllowed):
    code, http_status = "join-refused", 400


async def is_removed(identity: Identity, managers: Sequence[Peer], last_leader: LastLeader) -> bool:
    """Whether a manager confirms that this node was removed from the cluster.

    The request has no client certificate, which a CA rotation may have invalidated. Raises
    PeerUntrusted if managers answer, but none has a certificate that chains to this node's CA.
    """
    untrusted, trusted = None, False
    for manager in managers:
        try:
            with trio.fail_after(JOIN_TIMEOUT):
                stream = await dial(
                    manager.addr,
                    joining_context(identity.ca),
                    name=ca.MANAGER_NAME,
                    cluster_id=identity.cluster_id,
                )
                query = NodeKnownRequest(node_id=identity.node_id, position=last_leader.position)
                answer = await call_once(stream, query, peer=manager.addr)
        except PeerUntrusted as exc:
            untrusted = exc
        except (SwarmletError, trio.TooSlowError):
            continue
        else:
            # A quorum confirms "unknown", but "known" may come from a stale replica.
            if (
                isinstance(answer, NodeKnownResponse)
                and not answer.known
                and last_leader.may_obey(compared=answer.compared)
            ):
                return True
            trusted = True
    if untrusted is not None and not trusted:
        raise untrusted
    return False


async def find_alive(
    addrs: Sequence[str], authority: str, *, cluster_id: str = "", name: str = ca.MANAGER_NAME
) -> str:
    """The first address at which a node of this CA or its successor answers, or "".

    Its certificate must have ``name``, which is a role or a node's ID, and any ``cluster_id``.
    """
    alive_addr = ""

    async def ask(addr: str) -> None:
        nonlocal alive_addr
        with suppress(ConnectionLost):
            context = joining_context(authority)
            stream = await dial(
                addr, context, name=name, cluster_id=cluster_id, accept_expired=True
            )
            alive_addr = addr
            nursery.cancel_scope.cancel()
            await trio.aclose_forcefully(stream)

    async with trio.open_nursery() as nursery:
        for addr in addrs:
            nursery.start_soon(ask, addr)
    return alive_addr


def check_clock_skew(validity: tuple[Instant, Instant], now: Instant) -> None:
    """Raise JoinRefused if a certificate with these dates is not valid by this machine's clock.

    Certificates are backdated by an hour, so clocks may differ by that much.
    """
    starts, ends = validity
    if not starts <= now < ends:
        relation = "more than an hour ahead of" if now < starts else "far behind"
        raise JoinRefused(
            f"the clock of the cluster's leader is {relation} the clock of this machine",
            advice="correct the wrong clock (sudo swarmlet doctor --fix clock) and join again",
        )


class JoinResult(msgspec.Struct, frozen=True):
    """The node's identity, the managers, and the address of the one that admitted it."""

    identity: Identity
    managers: tuple[Peer, ...]
    admitted_at: str = ""


async def withdraw(admission: JoinResult) -> None:
    """Ask a manager to remove this node after its join failed. Shielded from cancellation."""
    addrs = filter(None, (admission.admitted_at, *(peer.addr for peer in admission.managers)))
    reason = "no manager answered in time"

    async def call(addr: str) -> None:
        context = unsaved_context(admission.identity)
        stream = await dial(addr, context, name=ca.MANAGER_NAME, accept_expired=True)
        await call_once(stream, WithdrawRequest(), peer=addr)

    try:
        with trio.move_on_after(JOIN_TIMEOUT, shield=True):
            await call_in_turn(dict.fromkeys(addrs), call, seconds=JOIN_TIMEOUT)
            return
    except (SwarmletError, OSError) as exc:
        reason = str(exc)
    log.warning("failed-join-not-removed", reason=reason, advice="run swarmlet node rm")


async def join_cluster(
    remotes: Sequence[str],
    token: str,
    *,
    addr: str,
    availability: Availability,
    now: WallClock,
    joiner: Joiner | None = None,
) -> JoinResult:
    """Join through the first manager that answers. With ``joiner``, a dry run comes first.

    Raises TokenMalformed, TokenForeign, JoinRefused, FailedPrecondition or JoinUnreachable.
    """
    parsed = tokens.parse(token)
    failures: dict[str, SwarmletError] = {}
    try:
        return await call_in_turn(
            (addresses.join_host_port(*addresses.split_host_port(remote)) for remote in remotes),
            partial(
                _join_via,
                token=parsed,
                addr=addr,
                availability=availability,
                now=now,
                joiner=joiner,
            ),
            seconds=JOIN_TIMEOUT,
            is_final=lambda code: code not in _RETRYABLE,
            failures=failures,
        )
    except (Unavailable, CallRefused, RemoteProtocolError) as exc:
        if isinstance(exc, CallRefused) and exc.remote_code not in _RETRYABLE:
            raise JoinRefused(exc.message, advice=exc.advice) from exc
    reasons = (
        f"{target}: {error.message}" if isinstance(error, CallRefused) else error.message
        for target, error in failures.items()
    )
    advice = next(
        (error.advice for error in failures.values() if isinstance(error, PeerExpired)),
        "check the address, and check that the manager's port (2377/tcp by default) is open; or "
        "give the address of another manager",
    )
    raise JoinUnreachable(f"no manager answers: {'; '.join(reasons)}", advice=advice)


#: Error codes after which another manager may still accept the join.
_RETRYABLE = frozenset(
    {"no-quorum", "leader-silent", "outcome-unknown", "replica-behind", "unavailable", "not-leader"}
)


async def _join_via(
    target: str,
    token: tokens.JoinToken,
    *,
    addr: str,
    availability: Availability,
    now: WallClock,
    joiner: Joiner | None,
) -> JoinResult:
    async with await dial(target, joining_context(None), name=ca.MANAGER_NAME) as stream:
        authority = await _trusted_ca(stream, target, token)
        # The handshake has proved that the other side holds the key of this certificate.
        peer = ssl.DER_cert_to_PEM_cert(stream.peer_certificate)
        key = ca.new_key()
        request = JoinClusterRequest(
            token=str(token),
            csr=ca.signing_request(key),
            addr=addr,
            availability=availability,
            reads=formats.NEWEST,
            subnets=joiner.subnets if joiner else (),
        )
        if ca.certifies_manager(authority, peer, now()):
            verified = stream
        else:  # TLS also follows a cross certificate, and gives the reason of a refusal
            verified = await dial(target, joining_context(authority), name=ca.MANAGER_NAME)
        async with verified:
            if joiner and (check := await _request_join_check(verified, target, request, joiner)):
                check_clock_skew(check.validity, now())
                require_reachable(joiner, check, verified.local_host)
                require_addresses_spared(joiner, check.format)
                if not joiner.has_manager_setting:
                    await _require_manager_reached(target, check.managers, authority)
            elif joiner:  # a manager before 0.3: only its own certificate tells of its clock
                check_clock_skew(ca.validity(peer), now())
                require_addresses_spared(joiner, formats.FIRST)
                # 0.1.0 closes the connection after an unknown request.
                verified = await dial(target, joining_context(authority), name=ca.MANAGER_NAME)
            answer = await call_once(verified, request, peer=target)
    if not isinstance(answer, JoinClusterResponse):
        raise RemoteProtocolError(f"{target} sent an unexpected answer")
    identity = Identity(
        node_id=answer.node_id,
        role=answer.role,
        cluster_id=answer.cluster_id,
        key=key.decode(),
        cert=answer.cert,
        ca=answer.ca or authority,
    )
    return JoinResult(identity, answer.managers, target)


async def _request_join_check(
    stream: TlsStream, target: str, request: JoinClusterRequest, joiner: Joiner
) -> JoinCheckResponse | None:
    """Request a dry run of the join; None if the manager's version does not support it."""
    query = JoinCheckRequest(
        token=request.token,
        addr=request.addr,
        manager_addr=joiner.file.advertise_addr,
        nonce=joiner.nonce,
    )
    try:
        answer = await call_on(stream, query, peer=target)
    except CallRefused as exc:
        if exc.remote_code != NotSupported.code:
            raise
        return None
    except ConnectionLost:
        return None
    return answer if isinstance(answer, JoinCheckResponse) else None


async def _require_manager_reached(target: str, managers: Sequence[Peer], authority: str) -> None:
    """Raise JoinRefused unless a manager answers at its advertised address, which nodes use."""
    advertised = [peer.addr for peer in managers]
    if target in advertised:
        return
    with trio.move_on_after(MANAGER_ANSWERS_WITHIN):
        if await find_alive(advertised, authority):
            return
    host = addresses.split_host_port(target)[0]
    raise JoinRefused(
        f"the manager answers at {target}, but this machine cannot connect to "
        f"{', '.join(advertised)}, which the managers advertise",
        advice=f"give the manager an address that all nodes reach: swarmlet init --advertise-addr "
        f'{host}, or in a cluster that you keep, advertise_addr = "{host}" in its '
        "/etc/swarmlet/swarmletd.toml and a restart of swarmletd; if that address is public, the "
        "other nodes then need their public addresses too, set in the same way",
    )


async def _trusted_ca(stream: trio.abc.Stream, target: str, token: tokens.JoinToken) -> str:
    """Fetch the cluster's CA and verify it against the token's digest, before sending secrets."""
    answer = await call_on(stream, CaRequest(), peer=target)
    if not isinstance(answer, CaResponse):
        raise RemoteProtocolError(f"{target} sent an unexpected answer")
    if ca.digest(answer.cert) != token.digest:
        raise tokens.TokenForeign(
            f"{target}: {tokens.FOREIGN}",
            advice="check the address, and get the current token on a manager of the cluster that "
            "you want to join: swarmlet join-token worker",
        )
    return ca.first_certificate(answer.cert)  # the digest covers no further one
