"""Who this node is, and its certificate: renewed at two thirds of its life, or when it is outdated.

Outdated is what the cluster gives out no more: another role, or another CA. Managers sign for
themselves when the time has come, after a look at the clocks of other nodes; workers ask a manager
(docs/design/security.md).
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.agent.session import NodeRemoved
from swarmlet.errors import DiskFailed, IdentityInUse, SwarmletError, Unavailable
from swarmlet.manager.manager import Manager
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
from swarmlet.runtime import durable
from swarmlet.runtime.clock import Instant, Rng, WallClock, format_time
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.security import ca, ca_rotation, dates
from swarmlet.security.dates import CertificateDates
from swarmlet.security.identity import Identity, IdentityFiles

log = structlog.get_logger()

#: Seconds between two looks at the wall clock: it may be set, and machines sleep.
CHECK: Final = 10.0

#: Seconds between two renewals when the fresh certificate is due already, as this node's clock is
#: not that of the managers: at first, and at most.
FLOOR: Final = 60.0
CEILING: Final = 3600.0

#: Seconds between two tries to renew the certificate.
RETRY: Final = 0.5

#: Seconds, for each node of a large cluster, over which workers spread their calls when the CA
#: changes. All hear of it at once and call the same manager, and each call costs it a handshake.
SPREAD_PER_NODE: Final = 0.04

#: How many other nodes a manager asks for the time, and the seconds that they have to answer.
CLOCKS_ASKED: Final = 6
CLOCKS_WITHIN: Final = 2.0

#: Seconds for which clocks must show a time before the cluster's creation until that is believed.
#: Machines without a battery all boot with such a time, and the network corrects it soon.
BEFORE_CLUSTER_PATIENCE: Final = 24 * 3600.0

_CHECK_CLOCKS: Final = "swarmlet doctor --cluster compares the clocks; correct those that are wrong"


async def _is_only_node(manager: Manager) -> bool:
    """Whether no other node has ever connected: one whose join failed has no clock to ask."""

    def is_alone() -> bool:
        others = (node for node in manager.replica.view.nodes() if node.id != manager.node_id)
        return not any(node.description for node in others)

    if is_alone():
        with trio.move_on_after(CLOCKS_WITHIN), suppress(SwarmletError):
            await manager.proposer.barrier()  # a replica that catches up may not know them yet
            return is_alone()
    return False


async def renew_when_due(
    certificate: Callable[[], str], renew: Callable[[], Awaitable[None]], *, now: WallClock
) -> None:
    """Call ``renew`` whenever the present certificate is due, until cancelled."""
    pause = FLOOR
    while True:
        if CertificateDates.of(certificate()).is_due(now()):
            await renew()
            await trio.sleep(pause)
            pause = min(2 * pause, CEILING)
        else:
            pause = FLOOR
            await trio.sleep_until(coarse_deadline(CHECK))


class CertificateRenewer:
    """Keeps this node's identity as the cluster wants it.

    ``renewed`` is called after each renewal.
    """

    def __init__(  # noqa: PLR0913 - the membership wires it once
        self,
        identity: Identity,
        files: IdentityFiles,
        *,
        notes: NodeFileStore,
        port: NodeTransport,
        renewed: Callable[[], None],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self.identity = identity
        #: Tells this process from that of another machine with the same identity.
        self.instance = secrets.token_hex(8)
        self._files = files
        self._notes = notes
        self._port = port
        self._on_renewed = renewed
        self._now = now
        self._rng = rng
        #: What the leader said last.
        self.desired_role = identity.role
        self._desired_credentials: Credentials | None = None
        self._cluster_size = 0
        self._turn_timer = trio.CancelScope()
        self._renewal_lock = trio.Lock()
        #: Called before a worker's certificate replaces a manager's. Raises DiskFailed.
        self.before_demotion: Callable[[], None] = lambda: None
        #: Whether there is a leader, which has not said yet whether it renews the certificate.
        self.awaits_leader = False
        #: Whether :meth:`certify_manager` has lately been able to sign.
        self._signs_for_itself = False
        #: Since when clocks show a time before the cluster's creation, by trio's clock.
        self._before_cluster_since: float | None = None
        self._warned: set[str] = set()

    async def run(self) -> None:
        """Renew the certificate in time, until cancelled."""
        await renew_when_due(lambda: self.identity.cert, self._renew_due, now=self._now)

    async def _renew_due(self) -> None:
        """Ask a manager, unless this is one that has the state to sign for itself."""
        if self.identity.role is Role.MANAGER:
            self._signs_for_itself = False
            await trio.sleep(FLOOR)
            if self._signs_for_itself or not self.own_dates().is_due(self._now()):
                return
        await self.renew()

    def own_dates(self) -> CertificateDates:
        """The dates of this node's certificate."""
        return CertificateDates.of(self.identity.cert)

    def credentials(self) -> Credentials:
        """What the leader compares with those that it gives out."""
        return ca.credentials(self.identity.ca, self.identity.cert)

    def set_desired(self, role: Role, credentials: Credentials | None, cluster_size: int) -> None:
        """The leader said which role and certificate shall be here."""
        self.desired_role, self._desired_credentials = role, credentials
        self._cluster_size = cluster_size
        if role is not self.identity.role:
            self._turn_timer.cancel()

    def is_outdated(self) -> bool:
        """Whether the cluster gives this node another certificate than the one that it has."""
        return self.desired_role is not self.identity.role or (
            self._desired_credentials not in (None, self.credentials())
        )

    async def update(self) -> None:
        """Return once this node has what the cluster gives it."""
        if self.is_outdated() and self.desired_role is self.identity.role is Role.WORKER:
            delay = SPREAD_PER_NODE * self._cluster_size * self._rng.random()
            with trio.move_on_after(delay) as self._turn_timer:
                await trio.sleep_forever()
        while self.is_outdated():
            await self.renew()
            if self.is_outdated():  # who gave it knows more than the leader has said so far
                await trio.sleep(RETRY)

    def save(self) -> None:
        """Write the identity, sealed as the keyring says now. Raises DiskFailed."""
        self._files.save(self.identity)

    async def certify_manager(self, manager: Manager) -> None:
        """Sign this manager's certificate here if it is due: there may be no quorum to ask.

        Whoever has the CA's key could do so. That this node is a manager still, others ask the
        state, not the certificate.
        """
        self._signs_for_itself = self._signing_state(manager) is not None
        if not self._signs_for_itself or not self.own_dates().is_due(self._now()):
            self._before_cluster_since = None
            return
        clocks = await self._read_other_clocks(manager)
        cluster = self._signing_state(manager)
        if cluster is None:
            return
        own, now, lifetime = self.own_dates(), self._now(), defaults.cert_expiry(cluster.spec)
        agreed = now if clocks is None else dates.agreed_time(now, clocks)
        if (
            agreed is None
            or self._distrusts(agreed, cluster)
            or dates.would_lock_out(own, agreed, clocks or (), lifetime)
        ):
            reason = f"the other nodes do not confirm that it is {format_time(now)}"
            self._warn_once("clock-not-confirmed", reason, _CHECK_CLOCKS)
            new = dates.unconfirmed_dates(own, now, lifetime)
        else:
            new = CertificateDates.beginning(agreed, lifetime) if own.is_due(agreed) else own
        if new != own:
            key = ca.new_key()
            subject = ca.CertificateSubject(
                self.identity.node_id, Role.MANAGER, self.identity.cluster_id
            )
            cert = dates.issue(cluster.issuer, ca.signing_request(key), subject, new)
            renewed = replace(self.identity, key=key.decode(), cert=cert)
            self._install(renewed, by="this manager itself")

    def _signing_state(self, manager: Manager) -> Cluster | None:
        """The cluster, if this node is a manager and may sign for itself with the CA in it."""
        cluster = manager.replica.view.cluster
        if cluster is None or self.identity.role is not Role.MANAGER:
            return None
        return cluster if ca_rotation.may_sign_for_itself(cluster, self.credentials()) else None

    def _distrusts(self, agreed: Instant, cluster: Cluster) -> bool:
        """Whether clocks that agree are probably all behind, and will be corrected."""
        if not dates.is_before_cluster(self.own_dates(), agreed, cluster.created_at):
            self._before_cluster_since = None
            return False
        if self._before_cluster_since is None:
            self._before_cluster_since = trio.current_time()
        return trio.current_time() < self._before_cluster_since + BEFORE_CLUSTER_PATIENCE

    async def _read_other_clocks(self, manager: Manager) -> list[Instant] | None:
        """The times of some other nodes, as far as they answer; None if the cluster has none."""
        if await _is_only_node(manager):
            return None
        clocks = list[Instant]()

        async def ask(node: Peer) -> None:
            with suppress(SwarmletError):
                check = (
                    await self._port.nodes.call(node, legacy.CHECK, CheckRequest(quick=True))
                ).check
                if check.ended:
                    clocks.append(check.ended)

        others = [node for node in await manager.addresses() if node.id != self.identity.node_id]
        with trio.move_on_after(CLOCKS_WITHIN):
            async with trio.open_nursery() as nursery:
                for node in others[:CLOCKS_ASKED]:
                    nursery.start_soon(ask, node)
        return clocks

    async def renew(self) -> None:
        """Get a fresh certificate (with a fresh key) for the role that the cluster gives."""
        async with self._renewal_lock:  # an answer that is late must not undo a newer one
            while not await self._try_to_renew():  # noqa: ASYNC110 - a disk announces no room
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
        """Use a new identity if the disk takes it; else the old one stays."""
        try:
            if self.identity.role is Role.MANAGER and renewed.role is Role.WORKER:
                self.before_demotion()
            self._files.save(renewed)  # first: what hangs on the role looks at the identity
        except DiskFailed as exc:
            self._warn_once("certificate-not-saved", exc.message, exc.advice)
            return False
        self.identity = renewed
        self._warned.clear()
        self._port.reload()
        self._on_renewed()
        provisional = self.own_dates().provisional
        log.info("certificate-renewed", role=renewed.role, by=by, provisional=provisional)
        return True

    def _warn_once(self, event: str, reason: str, advice: str) -> None:
        if event not in self._warned:  # it may last for days
            log.warning(event, reason=reason, advice=advice)
            self._warned.add(event)

    async def _request_with_retry(self, request: RenewRequest) -> RenewResponse:
        """Get a certificate that counts. Raises NodeRemoved where another machine has that."""
        last_error = ""
        while True:
            try:
                answer = await self._request_certificate(request)
            except SwarmletError as exc:
                self.awaits_leader = isinstance(exc, CallRefused) and exc.leader is not None
                if isinstance(exc, CallRefused) and exc.remote_code == IdentityInUse.code:
                    raise NodeRemoved(f"{exc.message}; {exc.advice}") from exc
                if exc.message != last_error:  # it may last for days
                    log.warning("certificate-not-renewed", reason=exc.message, advice=exc.advice)
                    last_error = exc.message
                await trio.sleep(RETRY)
            else:
                self.awaits_leader = False
                return answer

    async def _request_certificate(self, request: RenewRequest) -> RenewResponse:
        last_leader = self._notes.last_leader
        answer = await self._call_managers(replace(request, position=last_leader.position))
        assert isinstance(answer, RenewResponse)
        last_leader.require_compared(compared=answer.compared)
        if dates.is_step_back(self.own_dates(), CertificateDates.of(answer.cert), self._now()):
            raise Unavailable(
                "the new certificate has already expired: the clock of a manager is behind",
                advice=_CHECK_CLOCKS,
            )
        return answer

    async def _call_managers(self, request: RenewRequest) -> RpcResponse:
        """Only the leader renews an expired certificate, so its answer counts if it gives one."""
        addrs = self._notes.manager_addrs()
        is_expired = ca.validity(self.identity.cert)[1] <= self._now()
        if is_expired and (leader_addrs := await self._find_leader(addrs)):
            self.awaits_leader = True
            with suppress(ConnectionLost):
                return await self._port.call_any(leader_addrs, request)
        return await self._port.call_any(addrs, request, final={IdentityInUse.code})

    async def _find_leader(self, addrs: Sequence[str]) -> list[str]:
        """Its address, if a manager says it: with an expired certificate no session does.

        While this node was off, the leader may have got another address, or become a manager.
        """
        try:
            answer = await self._port.call_any(addrs, AddressesRequest())
        except SwarmletError:  # nobody answers, or older managers refuse
            return []
        assert isinstance(answer, AddressesResponse)
        return [peer.addr for peer in answer.peers]
