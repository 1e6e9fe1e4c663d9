"""Assembles the agent of this node: its session with the leader, its tasks and its networks."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.agent.description import describe_node
from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.networks.peer_health import PeerMonitor
from swarmlet.agent.networks.traffic import TrafficMonitor
from swarmlet.agent.networks.tunnel_keys import TunnelKeyManager
from swarmlet.agent.session import AgentSession
from swarmlet.agent.tasks.executor import ImagePuller, OpenImages, TaskImages
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.agent.tasks.worker import Worker
from swarmlet.agent.usage import UsageCollector
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.errors import (
    REFUSALS,
    EngineError,
    EngineUnavailable,
    FailedPrecondition,
    SwarmletError,
    Unavailable,
)
from swarmlet.model import paths
from swarmlet.model.objects import NodeDescription, TaskStatus
from swarmlet.model.specs import Role
from swarmlet.net.dns.supervisor import ResolverSupervisor
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.relay.supervisor import RelaySupervisor
from swarmlet.node import addresses
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.state_dir import NodeFileStore, StateDir
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc.calls import (
    AttachmentRpcRequest,
    CallRefused,
    CheckLeaveRequest,
    RpcResponse,
    WithdrawRequest,
)
from swarmlet.rpc.core.messages import (
    Assignments,
    ForwardingUpdate,
    Payloads,
    SessionSettings,
    UsageRequest,
    UsageResponse,
)
from swarmlet.runtime.clock import Rng, WallClock

log = structlog.get_logger()

#: Seconds that an engine may be away, to restart or to be upgraded, before its node counts as lost.
ENGINE_GRACE: Final = 15.0

#: Seconds between two looks at an engine that is away for almost as long.
ENGINE_CHECK: Final = 0.5

#: Seconds that an engine has after the daemon's start to show its containers, before managers hear
#: of this node without them.
FIRST_LOOK: Final = 5.0

#: Seconds for one manager to commit what this node asks for its plain containers.
ATTACH_TIMEOUT: Final = 4.0

#: Seconds that containers may take to stop; then the node goes without waiting for them.
STOP_TIMEOUT: Final = 20.0

#: Silent peers that a node names to the managers.
MAX_UNREACHED: Final = 50


class Agent:
    """This node's agent, and its side of the session.

    See :class:`swarmlet.agent.session.SessionHandler`.

    ``apply_settings`` is given the leader's settings.
    """

    def __init__(  # noqa: PLR0913 - the membership wires it once
        self,
        state: StateDir,
        notes: NodeFileStore,
        identities: CertificateRenewer,
        port: NodeTransport,
        *,
        engine: Engine,
        files: PayloadStore,
        apply_settings: Callable[[SessionSettings], None],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._notes = notes
        self._identities = identities
        self._port = port
        self._engine = engine
        self.payloads = files
        self._apply_settings = apply_settings
        self._description: NodeDescription | None = None
        #: Set once the leader has welcomed this node.
        self.welcomed = trio.Event()
        self.session = AgentSession(
            self,
            managers=notes.file.managers,
            saved_addrs=notes.manager_addrs,
            last_leader=notes.last_leader,
            rng=rng,
        )
        self.forwarder = forwarder = Forwarder(state.forwarding)
        self._traffic = TrafficMonitor(forwarder, self.session)
        forwarder.on_applied = self._traffic.set_plan
        self.networking = NetworkManager(
            engine,
            forwarder,
            ResolverSupervisor(state.forwarding),
            relay=RelaySupervisor(state.forwarding),
            control_port=self.listen_port,
            directory=state.tasks,
            rng=rng,
        )
        self.attachments = AttachmentManager(engine, self.networking, self._call_managers, rng=rng)
        self._keys = TunnelKeyManager(
            state.forwarding,
            forwarder,
            self.session.refresh_description,
            clock=now,
            tables=lambda: self.networking.tables,
        )
        self.networking.key_problem = lambda: self._keys.problem
        self.volume_ledger = VolumeLedger(state.volumes)
        self.pauser = ContainerPauser(engine, self.volume_ledger)
        self.open_images: OpenImages = _no_image_store
        self.puller = ImagePuller(engine, self._open_images)
        self._started = trio.Event()
        self._worker = Worker(
            engine,
            TaskStorage(state.tasks),
            self.session.report,
            self.networking,
            files,
            clock=now,
            rng=rng,
            protected_volumes=self.volume_ledger.protected,
            pauser=self.pauser,
            awaits_leader=lambda: self.session.awaits_leader or identities.awaits_leader,
            images=self._open_images,
            engine_back=self.session.refresh_description,  # it may be another version
        )
        port.is_ready = lambda: self._worker.engine_downtime() < ENGINE_GRACE
        self.usage_collector = UsageCollector(
            notes.node_id, self._worker.running, engine, clock=now
        )
        self._peer_monitor = PeerMonitor(
            self.session.disconnected_for,
            self.networking.probe_peers,
            self._set_unreachable,
        )
        port.obstacle = self._obstacle

    def _set_unreachable(self, numbers: frozenset[int]) -> None:
        if self.networking.set_unreachable(numbers):
            self.session.refresh_description()

    def _obstacle(self, node_id: str) -> str:
        """Why this node has no way to the daemon of a node behind NAT, or ""."""
        tables = self.networking.tables
        peer = tables.peers.get(node_id)
        if peer is None or not peer.behind_nat or (own_peer := tables.own_peer) in (None, peer):
            return ""
        reason = paths.obstacle(own_peer, peer)
        return reason and f"{own_peer.hostname} does not reach {peer.hostname}: {reason}"

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Do what was assigned here, until cancelled. The session is run by who holds this."""
        async with trio.open_nursery() as nursery:
            await self.pauser.recover()
            await nursery.start(self._keys.run)  # first: a plan without keys removes the tunnels
            await nursery.start(self.networking.run)
            await nursery.start(self._worker.run)
            nursery.start_soon(self._notes.last_leader.run)
            nursery.start_soon(self.attachments.run)
            nursery.start_soon(self._peer_monitor.run)
            nursery.start_soon(self._traffic.run)
            nursery.start_soon(self.usage_collector.run)
            self._started.set()
            task_status.started()

    async def wait_started(self) -> None:
        """Wait until paused containers are resumed and the tasks' worker runs."""
        await self._started.wait()

    async def _open_images(self) -> TaskImages:
        return await self.open_images()

    async def tear_down(self, *, notify_managers: bool = True) -> None:
        """Stop and remove every container of this node's tasks, then their networks.

        Plain containers leave those; the cluster is told of that if it has this node still.

        An engine that is away or hangs keeps what is its own, and nothing else.
        """
        self._worker.assign(Assignments(full=True))
        with trio.move_on_after(STOP_TIMEOUT) as scope:
            await self._worker.wait_idle()
        if scope.cancelled_caught:
            log.warning("containers-left-behind", after_seconds=STOP_TIMEOUT)
        await self.payloads.clear()
        await self.attachments.detach_all(notify_managers=notify_managers)
        await self.networking.leave()
        self._keys.discard_keys()

    async def abandon(self) -> None:
        """Let go of everything that this node has of its cluster, without its keys: it is locked.

        The cluster is not told: nobody would know who says it.
        """
        async with trio.open_nursery() as nursery:
            await nursery.start(self.networking.run)
            await nursery.start(self._worker.run)
            await self.tear_down(notify_managers=False)
            nursery.cancel_scope.cancel()

    async def require_dispensable(self) -> None:
        """Raise FailedPrecondition if managers say that data would leave with this node.

        Without an answer it may leave: nothing is deleted, and nobody could take a last copy.
        """
        if self.volume_ledger.protected:
            try:
                await self._call_managers(CheckLeaveRequest())
            except FailedPrecondition:
                raise
            except SwarmletError as exc:
                log.warning("volumes-not-checked", reason=exc.message)

    async def withdraw(self) -> None:
        """Have the managers forget this node, whose join has failed."""
        try:
            await self._call_managers(WithdrawRequest())
        except SwarmletError as exc:
            log.warning(
                "failed-join-not-removed", reason=exc.message, advice="run swarmlet node rm"
            )

    async def _call_managers(
        self, request: AttachmentRpcRequest | CheckLeaveRequest | WithdrawRequest
    ) -> RpcResponse:
        """Make a call to a manager, the leader first. Raises what it refused with, Unavailable."""
        leader = self.session.manager
        others = [addr for addr in self._notes.manager_addrs() if addr != leader]
        try:
            return await self._port.call_any(
                [leader, *others] if leader else others,
                request,
                seconds=ATTACH_TIMEOUT,
                final=REFUSALS,
            )
        except CallRefused as exc:
            kind = REFUSALS.get(exc.remote_code, Unavailable)
            raise kind(exc.message, advice=exc.advice) from exc

    # What the session needs.

    @property
    def listen_port(self) -> int:
        """Where this node's daemon listens."""
        return addresses.split_host_port(self._notes.file.listen_addr)[1]

    def advertised_ip(self) -> str:
        """The IP address at which other nodes reach this one, "" where others must find out.

        It does not depend on who leads. Where nobody chose one, it is that which others know, for
        as long as this machine has it: each leader may see another one.
        """
        file = self._notes.file
        if file.asked_addr:
            return addresses.split_host_port(file.advertise_addr)[0]
        if not file.data_addr:  # else others know this node's networks by that
            tables = self.networking.tables
            recorded = next((p.addr for p in tables.peers.values() if p.number == tables.me), "")
            if not recorded or addresses.has_address(recorded):
                return recorded
        advertised = addresses.split_host_port(file.advertise_addr)[
            0
        ]  # of a manager it was tried by others
        return (
            advertised
            if self._identities.identity.role is Role.MANAGER and addresses.has_address(advertised)
            else ""
        )

    @property
    def instance(self) -> str:
        """Tells this process from that of another machine with the same identity."""
        return self._identities.instance

    async def dial(self, addr: str) -> trio.abc.Stream:
        """Connect to a manager's dispatcher. Raises ConnectionLost."""
        return await self._port.dial_agent(addr)

    async def probe(self, node_id: str, addr: str) -> bool:
        """Whether the daemon of another node answers at an address."""
        return await self._port.probe(node_id, addr)

    async def probe_readiness(self, node_id: str, addr: str) -> bool:
        """Whether it answers, and its node could run tasks."""
        return bool(await self._port.probe_readiness(node_id, addr))

    async def describe(self) -> NodeDescription:
        """What this node says of itself; while its engine restarts, what it said last.

        Raises EngineUnavailable or EngineError.
        """
        if self._description is None:
            self._description = await describe_node(self._engine)
        elif (
            not self._worker.engine_downtime()
        ):  # one that hangs would keep this node silent as well
            with suppress(EngineUnavailable, EngineError):
                self._description = await describe_node(self._engine)
        if self._worker.engine_downtime() >= ENGINE_GRACE:
            raise EngineUnavailable("the Docker Engine does not answer")
        return replace(
            self._description,
            data_addr=self._notes.file.data_addr or _data_path(self.advertised_ip()),
            tunnel=self._keys.public,
            network_version=paths.NETWORK_VERSION,
            unreached=self.networking.unreached()[:MAX_UNREACHED],
            unreached_tunnels=self.networking.unreached_tunnels()[:MAX_UNREACHED],
            credentials=self._identities.credentials(),
        )

    async def wait_engine_lost(self) -> None:
        """Return once the engine is away for longer than its restart takes."""
        # An outage has a length, not an event.
        while (remaining := ENGINE_GRACE - self._worker.engine_downtime()) > 0:  # noqa: ASYNC110
            await trio.sleep(max(remaining, ENGINE_CHECK))

    def statuses(self) -> dict[str, TaskStatus]:
        """The last status of each task here."""
        return self._worker.statuses()

    async def running(self) -> tuple[str, ...]:
        """The tasks that have a process; none while the engine has yet to show them."""
        with trio.move_on_after(FIRST_LOOK):
            return await self._worker.alive()
        return ()

    def usage(self, request: UsageRequest) -> UsageResponse:
        """What tasks use here."""
        return self.usage_collector.answer(request)

    def on_assignments(self, work: Payloads | Assignments) -> None:
        """The leader assigned tasks, or gave data for those that it assigns next."""
        if isinstance(work, Payloads):
            self._worker.update_payloads(work)
        else:
            self._worker.assign(work)

    def on_forwarding(self, forwarding: ForwardingUpdate) -> None:
        """The leader said what to forward by."""
        self.networking.apply_forwarding(forwarding)
        if forwarding.last:
            self.attachments.on_tables()

    async def wait_forwarding_applied(self) -> None:
        """Return once the kernel forwards by all that was said so far."""
        await self.networking.wait_applied()

    def on_settings(self, settings: SessionSettings) -> None:
        """The leader said where managers are, and which role and certificate shall be here."""
        self.welcomed.set()
        self._apply_settings(settings)


async def _no_image_store() -> TaskImages:
    raise Unavailable("this node has no image store")


def _data_path(host: str) -> str:
    """The address for packets of networks, if it is this machine's own.

    That of an address translation is a matter for the leader, who finds out whether it leads here.
    """
    return host if ":" not in host and addresses.has_address(host) else ""
