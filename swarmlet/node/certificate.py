"""Who this node is, and its certificate: renewed at two thirds of its life, or when it is outdated.

Outdated is what the cluster gives out no more: another role, or another CA. One that has expired is
renewed too: managers sign for themselves, and then for the others (docs/design/security.md).
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.agent.session import NodeRemoved
from swarmlet.clock import Instant, Rng, WallClock
from swarmlet.errors import IdentityInUse, SwarmletError, Unavailable
from swarmlet.model import defaults
from swarmlet.model.objects import Cluster, Credentials
from swarmlet.model.specs import Role
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.polling import coarse_deadline
from swarmlet.rpc.calls import (
    AddressesRequest,
    AddressesResponse,
    CallRefused,
    RenewRequest,
    RenewResponse,
    RpcResponse,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.security import ca
from swarmlet.security.identity import Identity, IdentityFiles

log = structlog.get_logger()

#: Certificates are renewed at this part of their life.
RENEW_AT: Final = 2 / 3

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


def renewal_time(cert_pem: str) -> Instant:
    """When a certificate is to be renewed."""
    start, end = ca.validity(cert_pem)
    return Instant(start + int((end - start) * RENEW_AT))


def _is_due(cert_pem: str, now: Instant) -> bool:
    """Whether it is late in its life; or not begun: whoever issued it had a clock that was ahead.

    It would be renewed far too late.
    """
    return not ca.validity(cert_pem)[0] <= now < renewal_time(cert_pem)


async def renew_when_due(
    certificate: Callable[[], str], renew: Callable[[], Awaitable[None]], *, now: WallClock
) -> None:
    """Call ``renew`` whenever the present certificate is due, until cancelled."""
    pause = FLOOR
    while True:
        if _is_due(certificate(), now()):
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

    async def run(self) -> None:
        """Renew the certificate in time, until cancelled."""
        await renew_when_due(lambda: self.identity.cert, self.renew, now=self._now)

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

    def certify_manager(self, cluster: Cluster) -> None:
        """Sign this manager's certificate here if it has expired: no other would talk to it.

        Whoever has the CA's key could do so. That this node is a manager still, others ask the
        state, not the certificate. Raises DiskFailed.
        """
        expired = ca.validity(self.identity.cert)[1]
        if self.identity.role is not Role.MANAGER or self._now() < expired:
            return
        key = ca.new_key()
        subject = ca.CertificateSubject(
            self.identity.node_id, Role.MANAGER, self.identity.cluster_id
        )
        lifetime = defaults.cert_expiry(cluster.spec)
        cert = ca.issue(
            cluster.issuer, ca.signing_request(key), subject, now=self._now(), lifetime=lifetime
        )
        self._install(replace(self.identity, key=key.decode(), cert=cert))
        log.warning("expired-certificate-renewed", by="this manager itself")

    async def renew(self) -> None:
        """Get a fresh certificate (with a fresh key) for the role that the cluster gives."""
        async with self._renewal_lock:  # an answer that is late must not undo a newer one
            await self._renew_now()

    async def _renew_now(self) -> None:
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
        self._install(renewed)
        log.info("certificate-renewed", role=answer.role)

    def _install(self, renewed: Identity) -> None:
        if self.identity.role is Role.MANAGER and renewed.role is Role.WORKER:
            self.before_demotion()
        self._files.save(renewed)  # first: what hangs on the role looks at the identity
        self.identity = renewed
        self._port.reload()
        self._on_renewed()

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
        if ca.validity(answer.cert)[1] <= self._now():
            raise Unavailable(
                "the new certificate has already expired: the clock of this machine or of a "
                "manager is wrong"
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
