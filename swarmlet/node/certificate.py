"""Renews this node's certificate at two thirds of its lifetime, or when its role or CA changes.

A manager signs its own due certificate after comparing clocks with other nodes; a worker calls a
manager (docs/design/security.md).
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from swarmlet.agent.session import NodeRemoved
from swarmlet.errors import DiskFailed, IdentityInUse, SwarmletError, Unavailable
from swarmlet.model import defaults
from swarmlet.model.objects import Cluster, Credentials
from swarmlet.model.specs import Role
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import (
    AddressesRequest,
    AddressesResponse,
    CallRefused,
    CheckRequest,
    RenewRequest,
    RenewResponse,
    RpcResponse,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import durable, log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Instant, Rng, WallClock, format_time
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.security import ca, ca_rotation, dates
from swarmlet.security.dates import CertificateDates
from swarmlet.security.identity import Identity, IdentityFiles

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager


#: Seconds between two checks of the wall clock, which can jump.
CHECK: Final = 10.0

#: First and longest pause in seconds between renewals if clock skew makes a new certificate due.
FIRST_PAUSE: Final = 60.0
LONGEST_PAUSE: Final = 3600.0

#: Seconds between two attempts to renew the certificate.
RETRY: Final = 0.5

#: Seconds per node of a large cluster over which workers spread their renewals after a CA change.
#: All workers call the same manager, and each call costs it a handshake.
SPREAD_PER_NODE: Final = 0.04

#: How many other nodes a manager asks for the time, and the timeout in seconds.
CLOCKS_ASKED: Final = 6
CLOCKS_WITHIN: Final = 2.0

#: Seconds until a time before the cluster's creation is accepted. Machines without a clock battery
#: all boot with such a time, and NTP soon corrects it.
BEFORE_CLUSTER_PATIENCE: Final = 24 * 3600.0

_CHECK_CLOCKS: Final = "swarmlet doctor --cluster compares the clocks; correct those that are wrong"


async def _is_only_node(manager: Manager) -> bool:
    """Whether no other node has ever connected. Nodes whose join failed do not count."""

    def is_alone() -> bool:
        others = (node for node in manager.replica.view.nodes() if node.id != manager.node_id)
        return not any(node.description for node in others)

    if is_alone():
        with trio.move_on_after(CLOCKS_WITHIN), suppress(SwarmletError):
            await manager.proposer.barrier()  # a lagging replica may lack the other nodes
            return is_alone()
    return False


async def renew_when_due(
    certificate: Callable[[], str], renew: Callable[[], Awaitable[None]], *, now: WallClock
) -> None:
    """Call ``renew`` whenever the present certificate is due, until cancelled."""
    backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
    while True:
        if CertificateDates.of(certificate()).is_due(now()):
            await renew()
            await backoff.wait()
        else:
            backoff.reset()
            await trio.sleep_until(coarse_deadline(CHECK))


class CertificateRenewer:
    """Holds this node's identity and renews its certificate, calling ``renewed`` each time."""

    def __init__(  # noqa: PLR0913 - constructed in one place
        self,
        identity: Identity,
        identity_files: IdentityFiles,
        *,
        node_file: NodeFileStore,
        transport: NodeTransport,
        renewed: Callable[[], None],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self.identity = identity
        #: A random ID of this process, which tells apart machines with the same identity.
        self.instance = secrets.token_hex(8)
        self._identity_files = identity_files
        self._node_file = node_file
        self._transport = transport
        self._on_renewed = renewed
        self._now = now
        self._rng = rng
        #: The role that the leader last assigned.
        self.desired_role = identity.role
        self._desired_credentials: Credentials | None = None
        self._cluster_size = 0
        self._turn_timer = trio.CancelScope()
        self._renewal_lock = trio.Lock()
        #: Called before a worker's certificate replaces a manager's. Raises DiskFailed.
        self.before_demotion: Callable[[], None] = lambda: None
        #: Whether a leader exists and has not yet answered the renewal request.
        self.awaits_leader = False
        #: Whether :meth:`certify_manager` has lately been able to sign.
        self._signs_for_itself = False
        #: Since when clocks show a time before the cluster's creation, by trio's clock.
        self._before_cluster_since: float | None = None
        #: The reasons that were logged since the last renewal, by event.
        self._warned: dict[str, str] = {}
        self._requests = Setbacks()

    @property
    def problem(self) -> str:
        """Why a certificate that is due is not renewed, or ""."""
        if not (self.is_outdated() or self.own_dates().is_due(self._now())):
            return ""  # for example after a wrong clock was corrected
        return self._requests.lasting or "; ".join(self._warned.values())

    async def run(self) -> None:
        await renew_when_due(lambda: self.identity.cert, self._renew_due, now=self._now)

    async def _renew_due(self) -> None:
        """Request a renewal from a manager, unless this manager can sign its own certificate."""
        if self.identity.role is Role.MANAGER:
            self._signs_for_itself = False
            await trio.sleep(FIRST_PAUSE)
            if self._signs_for_itself or not self.own_dates().is_due(self._now()):
                return
        await self.renew()

    def own_dates(self) -> CertificateDates:
        return CertificateDates.of(self.identity.cert)

    def credentials(self) -> Credentials:
        """The summary of this node's certificate and CA that the leader checks for rotations."""
        return ca.credentials(self.identity.ca, self.identity.cert)

    def set_desired(self, role: Role, credentials: Credentials | None, cluster_size: int) -> None:
        self.desired_role, self._desired_credentials = role, credentials
        self._cluster_size = cluster_size
        if role is not self.identity.role:
            self._turn_timer.cancel()

    def is_outdated(self) -> bool:
        """Whether the certificate's role or credentials differ from the desired ones."""
        return self.desired_role is not self.identity.role or (
            self._desired_credentials not in (None, self.credentials())
        )

    async def update(self) -> None:
        """Renew the certificate until it has the desired role and credentials."""
        if self.is_outdated() and self.desired_role is self.identity.role is Role.WORKER:
            delay = SPREAD_PER_NODE * self._cluster_size * self._rng.random()
            with trio.move_on_after(delay) as self._turn_timer:
                await trio.sleep_forever()
        while self.is_outdated():
            await self.renew()
            if self.is_outdated():  # the signer's state is newer than the session's settings
                await trio.sleep(RETRY)

    def save(self) -> None:
        """Write the identity, sealed with the keyring's current key. Raises DiskFailed."""
        self._identity_files.save(self.identity)

    async def certify_manager(self, manager: Manager) -> None:
        """Sign this manager's own certificate if it is due, which needs no quorum.

        This grants nothing new: managers have the CA's key, and peers check the role in the state.
        """
        self._signs_for_itself = self._signing_state(manager) is not None
        if not self._signs_for_itself or not self.own_dates().is_due(self._now()):
            self._before_cluster_since = None
            return
        clocks = await self._read_other_clocks(manager)
        cluster = self._signing_state(manager)
        if cluster is None:
            return
        current, now, lifetime = self.own_dates(), self._now(), defaults.cert_expiry(cluster.spec)
        agreed = now if clocks is None else dates.agreed_time(now, clocks)
        if (
            agreed is None
            or self._distrusts(agreed, cluster)
            or dates.would_lock_out(current, agreed, clocks or (), lifetime)
        ):
            reason = f"the other nodes do not confirm that it is {format_time(now)}"
            self._warn_once("clock-not-confirmed", reason, _CHECK_CLOCKS)
            new = dates.unconfirmed_dates(current, now, lifetime)
        else:
            new = (
                CertificateDates.beginning(agreed, lifetime) if current.is_due(agreed) else current
            )
        if new != current:
            key = ca.new_key()
            subject = ca.CertificateSubject(
                self.identity.node_id, Role.MANAGER, self.identity.cluster_id
            )
            cert = dates.issue(cluster.issuer, ca.signing_request(key), subject, new)
            renewed = replace(self.identity, key=key.decode(), cert=cert)
            self._install(renewed, by="this manager itself")

    def _signing_state(self, manager: Manager) -> Cluster | None:
        """The cluster object, if this manager may sign its own certificate with its CA."""
        cluster = manager.replica.view.cluster
        if cluster is None or self.identity.role is not Role.MANAGER:
            return None
        return cluster if ca_rotation.may_sign_for_itself(cluster, self.credentials()) else None

    def _distrusts(self, agreed: Instant, cluster: Cluster) -> bool:
        """Whether to ignore, for a while, an agreed time that predates the cluster's creation."""
        if not dates.is_before_cluster(self.own_dates(), agreed, cluster.created_at):
            self._before_cluster_since = None
            return False
        if self._before_cluster_since is None:
            self._before_cluster_since = trio.current_time()
        return trio.current_time() < self._before_cluster_since + BEFORE_CLUSTER_PATIENCE

    async def _read_other_clocks(self, manager: Manager) -> list[Instant] | None:
        """The times of some other nodes that answer; None if the cluster has no other node."""
        if await _is_only_node(manager):
            return None
        clocks = list[Instant]()

        async def ask(node: Peer) -> None:
            with suppress(SwarmletError):
                reply = await self._transport.nodes.call(
                    node, legacy.CHECK, CheckRequest(quick=True)
                )
                if reply.check.ended:
                    clocks.append(reply.check.ended)

        others = [node for node in await manager.addresses() if node.id != self.identity.node_id]
        with trio.move_on_after(CLOCKS_WITHIN):
            async with trio.open_nursery() as nursery:
                for node in others[:CLOCKS_ASKED]:
                    nursery.start_soon(ask, node)
        return clocks

    async def renew(self) -> None:
        """Get a new key and certificate for the role that the cluster assigns."""
        async with self._renewal_lock:  # a late response must not undo a newer one
            while not await self._try_to_renew():  # noqa: ASYNC110 - no event for free disk space
                await trio.sleep(durable.TRY_AGAIN)

    async def _try_to_renew(self) -> bool:
        key = ca.new_key()
        request = RenewRequest(csr=ca.signing_request(key), instance=self.instance)
        answer = await self._request_with_retry(request)
        renewed = Identity(
            node_id=self.identity.node_id,
            role=answer.role,
            cluster_id=self.identity.cluster_id,
            key=key.decode(),
            cert=answer.cert,
            ca=answer.ca,
        )
        return self._install(renewed, by="a manager")

    def _install(self, renewed: Identity, *, by: str) -> bool:
        """Save a new identity and use it. Returns False, keeping the old one, if saving fails."""
        try:
            if self.identity.role is Role.MANAGER and renewed.role is Role.WORKER:
                self.before_demotion()
            self._identity_files.save(renewed)  # first, since role changes follow self.identity
        except DiskFailed as exc:
            self._warn_once("certificate-not-saved", exc.message, exc.advice)
            return False
        self.identity = renewed
        self._warned.clear()
        self._transport.reload()
        self._on_renewed()
        provisional = self.own_dates().provisional
        log.info("certificate-renewed", role=renewed.role, by=by, provisional=provisional)
        return True

    def _warn_once(self, event: str, reason: str, advice: str) -> None:
        if event not in self._warned:  # it may last for days
            log.warning(event, reason=reason, advice=advice)
            self._warned[event] = reason

    async def _request_with_retry(self, request: RenewRequest) -> RenewResponse:
        """Request a certificate until one is issued. Raises NodeRemoved on a cloned node."""
        last_error = ""
        while True:
            try:
                answer = await self._request_certificate(request)
            except SwarmletError as exc:
                self.awaits_leader = isinstance(exc, CallRefused) and exc.leader is not None
                if isinstance(exc, CallRefused) and exc.remote_code == IdentityInUse.code:
                    raise NodeRemoved(f"{exc.message}; {exc.advice}") from exc
                self._requests.failed(exc.message)
                if exc.message != last_error:  # it may last for days
                    log.warning("certificate-not-renewed", reason=exc.message, advice=exc.advice)
                    last_error = exc.message
                await trio.sleep(RETRY)
            else:
                self.awaits_leader = False
                self._requests.succeeded()
                return answer

    async def _request_certificate(self, request: RenewRequest) -> RenewResponse:
        last_leader = self._node_file.last_leader
        answer = await self._send_renewal(replace(request, position=last_leader.position))
        assert isinstance(answer, RenewResponse)
        last_leader.require_compared(compared=answer.compared)
        if dates.is_step_back(self.own_dates(), CertificateDates.of(answer.cert), self._now()):
            raise Unavailable(
                "the new certificate has already expired: the clock of a manager is behind",
                advice=_CHECK_CLOCKS,
            )
        return answer

    async def _send_renewal(self, request: RenewRequest) -> RpcResponse:
        """Send a renewal request, to the leader if the certificate has expired."""
        addrs = self._node_file.manager_addrs()
        is_expired = ca.validity(self.identity.cert)[1] <= self._now()
        if is_expired and (leader_addrs := await self._find_leader(addrs)):
            self.awaits_leader = True
            with suppress(ConnectionLost):
                return await self._transport.call_any(leader_addrs, request)
        return await self._transport.call_any(addrs, request, final={IdentityInUse.code})

    async def _find_leader(self, addrs: Sequence[str]) -> list[str]:
        """Ask managers for the leader's address: an expired certificate gets no session."""
        try:
            answer = await self._transport.call_any(addrs, AddressesRequest())
        except SwarmletError:  # nobody answers, or older managers refuse
            return []
        assert isinstance(answer, AddressesResponse)
        return [peer.addr for peer in answer.peers]
