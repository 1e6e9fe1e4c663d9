"""Assembles the agent of this node: its session with the leader, its tasks and its networks."""

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.description import describe_node
from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.networks.peer_health import monitor_peers
from swarmlet.agent.networks.traffic import TrafficMonitor
from swarmlet.agent.networks.tunnel_keys import TunnelKeyManager
from swarmlet.agent.one_offs import OneOffHost
from swarmlet.agent.session import AgentSession
from swarmlet.agent.tasks.pulled_images import PulledImages
from swarmlet.agent.tasks.puller import ImagePuller, OpenImages, TaskImages
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.agent.tasks.worker import Worker
from swarmlet.agent.usage import UsageCollector
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.engine.open_files import DefaultOpenFiles
from swarmlet.engine.task_slice import TaskSlice
from swarmlet.errors import (
    REFUSALS,
    EngineError,
    EngineUnavailable,
    FailedPrecondition,
    SwarmletError,
    Unavailable,
)
from swarmlet.model import paths
from swarmlet.model.address_conflicts import worst_conflict
from swarmlet.model.logs.settings import read_log_settings
from swarmlet.model.objects import HostShutdown, NodeDescription, TaskStatus
from swarmlet.model.pressure import Shortage
from swarmlet.model.specs import Role
from swarmlet.net.dns.supervisor import ResolverSupervisor
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.relay.supervisor import RelaySupervisor
from swarmlet.node import addresses
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.pressure.guard import PressureGuard
from swarmlet.node.state_dir import NodeFileStore, StateDir
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc.calls import (
    AttachmentRpcRequest,
    CallRefused,
    CheckLeaveRequest,
    RpcResponse,
)
from swarmlet.rpc.core.messages import (
    Assignment,
    Assignments,
    ForwardingUpdate,
    Payloads,
    SessionSettings,
    UsageRequest,
    UsageResponse,
)
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng, WallClock

#: Seconds that an engine may be down, for a restart or an upgrade, before its node counts as lost.
ENGINE_GRACE: Final = 15.0

#: Minimum seconds between two checks of the engine's downtime.
ENGINE_CHECK: Final = 0.5

#: Seconds for which the engine is not asked for its ``/info`` after such a request has timed out.
#: Podman starts programs for each request, so one at every reconnect would overload the machine.
DESCRIBE_PAUSE: Final = 15.0

#: Timeout in seconds for the engine's first list of containers, which Hello waits for.
FIRST_LIST_TIMEOUT: Final = 5.0

#: Timeout in seconds for each manager in a call about plain containers.
ATTACH_TIMEOUT: Final = 4.0

#: Timeout in seconds for containers to stop when the node leaves.
STOP_TIMEOUT: Final = 20.0

#: Maximum number of unreachable peers in the node's description.
MAX_UNREACHED: Final = 50


class Agent:
    """This node's agent. Implements :class:`swarmlet.agent.session.SessionHandler`."""

    def __init__(  # noqa: PLR0913 - constructed in one place
        self,
        state: StateDir,
        node_file: NodeFileStore,
        renewer: CertificateRenewer,
        transport: NodeTransport,
        *,
        engine: Engine,
        payloads: PayloadStore,
        viewer_sockets: ViewerSockets,
        apply_settings: Callable[[SessionSettings], None],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._node_file = node_file
        self._renewer = renewer
        self._transport = transport
        self._engine = engine
        self.payloads = payloads
        self._apply_settings = apply_settings
        self._description: NodeDescription | None = None
        self._describe_after = -math.inf
        #: Set once the leader has welcomed this node.
        self.welcomed = trio.Event()
        self.session = AgentSession(
            self,
            managers=node_file.file.managers,
            saved_addrs=node_file.manager_addrs,
            last_leader=node_file.last_leader,
            rng=rng,
        )
        self.forwarder = forwarder = Forwarder(state.forwarding)
        self._traffic = TrafficMonitor(forwarder, self.session)
        self.traffic_faults = self._traffic.faults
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
        self.networking.disconnected_for = self.session.disconnected_for
        self.volume_ledger = VolumeLedger(state.volumes, lambda: node_file.last_leader.generation)
        self.pauser = ContainerPauser(engine, self.volume_ledger)
        self.open_images: OpenImages = _no_image_store
        self.puller = ImagePuller(engine, self._open_images, PulledImages(state.pulled_images))
        self.log_keeper = LogKeeper(engine, state.logs, clock=now)
        self.log_keeper.archive.configure(read_log_settings(node_file.file.log_labels))
        self.one_off_host = OneOffHost(
            engine=engine,
            puller=self.puller,
            payloads=payloads,
            networks=self.networking,
            attachments=self.attachments,
            viewer_sockets=viewer_sockets,
            protected_volumes=self.volume_ledger.protected,
            open_files=DefaultOpenFiles(engine),
            task_slice=TaskSlice(engine),
            tasks=lambda: self._worker.handles,
        )
        self._started = trio.Event()
        self._worker = Worker(
            engine,
            TaskStorage(state.tasks),
            self._report,
            self.networking,
            payloads,
            clock=now,
            rng=rng,
            protected_volumes=self.volume_ledger.protected,
            pauser=self.pauser,
            logs=self.log_keeper,
            viewer_sockets=viewer_sockets,
            awaits_leader=lambda: self.session.awaits_leader or renewer.awaits_leader,
            puller=self.puller,
            engine_back=self.session.refresh_description,  # it may be another version
            out_of_memory=self._note_out_of_memory,
        )
        transport.is_ready = lambda: self._worker.engine_downtime() < ENGINE_GRACE
        self.usage_collector = UsageCollector(
            node_file.node_id, self._worker.running, engine, clock=now
        )
        self.pressure = PressureGuard(
            engine,
            self._worker,
            self.puller.pulled,
            may_end_tasks=lambda: node_file.file.ends_tasks,
            on_change=self.session.refresh_description,
            clock=now,
        )
        self.usage_collector.on_memory_kill = self.pressure.note_kill
        transport.obstacle = self._obstacle

    @property
    def worker(self) -> Worker:
        return self._worker

    def shortages(self) -> tuple[Shortage, ...]:
        return self.pressure.shortages()

    def _report(self, task_id: str, status: TaskStatus) -> None:
        self.session.report(task_id, status)
        self.pressure.task_news.set()

    def _note_out_of_memory(self, task: Assignment) -> None:
        self.usage_collector.note_out_of_memory(task)

    def _set_unreachable(self, numbers: frozenset[int]) -> None:
        if self.networking.set_unreachable(numbers):
            self.session.refresh_description()

    def _obstacle(self, node_id: str) -> str:
        """Why this node cannot reach a peer that is behind NAT, or ""."""
        tables = self.networking.tables
        peer = tables.peers.get(node_id)
        if peer is None or not peer.behind_nat or (own_peer := tables.own_peer) in (None, peer):
            return ""
        reason = paths.obstacle(own_peer, peer)
        return reason and f"{own_peer.hostname} does not reach {peer.hostname}: {reason}"

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run this node's tasks and networks until cancelled. The caller runs the session."""
        async with trio.open_nursery() as nursery:
            await self.pauser.recover()
            await nursery.start(self._keys.run)  # first: a plan without keys removes the tunnels
            await nursery.start(self.networking.run)
            await nursery.start(self.log_keeper.run)
            await nursery.start(self._worker.run)
            nursery.start_soon(self._node_file.last_leader.run)
            nursery.start_soon(self.attachments.run)
            nursery.start_soon(
                monitor_peers,
                self.session.disconnected_for,
                self.networking.probe_peers,
                self._set_unreachable,
            )
            nursery.start_soon(self._traffic.run)
            nursery.start_soon(self.usage_collector.run)
            nursery.start_soon(self.pressure.run)
            self._started.set()
            task_status.started()

    async def wait_started(self) -> None:
        """Wait until paused containers are resumed and the tasks' worker runs."""
        await self._started.wait()

    async def _open_images(self) -> TaskImages:
        return await self.open_images()

    async def stop_for_host(self, shutdown: HostShutdown) -> None:
        """Announce the host's shutdown, and stop the tasks. They start again after the boot."""
        await self.session.announce_shutdown(shutdown)
        await self._worker.stop_for_host(is_reboot=shutdown is HostShutdown.REBOOT)

    async def tear_down(self, *, notify_managers: bool = True) -> None:
        """Stop and remove every container of this node's tasks, then their networks.

        Plain containers are detached, which is reported if ``notify_managers`` is set. If the
        engine is down or hangs, its objects remain and everything else is removed.
        """
        self.log_keeper.stop()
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
        """Tear down without notifying managers, on a locked or cloned node that runs no agent."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.networking.run)
            await nursery.start(self._worker.run)
            await self.tear_down(notify_managers=False)
            nursery.cancel_scope.cancel()

    async def require_dispensable(self) -> None:
        """Raise FailedPrecondition if managers report that only this node has a volume's data.

        If no manager answers, the node may leave: leaving deletes no volume.
        """
        if self.volume_ledger.protected:
            try:
                await self._call_managers(CheckLeaveRequest())
            except FailedPrecondition:
                raise
            except SwarmletError as exc:
                log.warning("volumes-not-checked", reason=exc.message)

    async def _call_managers(
        self, request: AttachmentRpcRequest | CheckLeaveRequest
    ) -> RpcResponse:
        """Call a manager, the leader first. Raises the manager's refusal, or Unavailable."""
        addrs = dict.fromkeys(
            filter(None, (self.session.manager, *self._node_file.manager_addrs()))
        )
        try:
            return await self._transport.call_any(
                [*addrs], request, seconds=ATTACH_TIMEOUT, final=REFUSALS
            )
        except CallRefused as exc:
            raise exc.for_user() from exc

    # SessionHandler.

    @property
    def listen_port(self) -> int:
        return addresses.split_host_port(self._node_file.file.listen_addr)[1]

    def advertised_ip(self) -> str:
        """This node's advertised IP address; "" if the leader should use the source address.

        Without an explicit address, the recorded one is kept while this machine has it, because
        each leader may see another source address.
        """
        file = self._node_file.file
        if file.asked_addr:
            return addresses.split_host_port(file.advertise_addr)[0]
        if not file.data_addr:  # otherwise the peer record has the data address
            tables = self.networking.tables
            recorded = next((p.addr for p in tables.peers.values() if p.number == tables.me), "")
            if not recorded or addresses.has_address(recorded):
                return recorded
        # Other managers have verified a manager's address.
        advertised, _ = addresses.split_host_port(file.advertise_addr)
        is_manager = self._renewer.identity.role is Role.MANAGER
        return advertised if is_manager and addresses.has_address(advertised) else ""

    @property
    def instance(self) -> str:
        """A random ID of this process, which tells apart machines with the same identity."""
        return self._renewer.instance

    async def dial(self, addr: str) -> trio.abc.Stream:
        """Connect to a manager's dispatcher. Raises ConnectionLost."""
        return await self._transport.dial_agent(addr)

    async def probe(self, node_id: str, addr: str) -> bool:
        """Whether the daemon of another node answers at an address."""
        return await self._transport.probe(node_id, addr)

    async def probe_readiness(self, node_id: str, addr: str) -> bool:
        """Whether another node's daemon answers at an address, and can run tasks."""
        return bool(await self._transport.probe_readiness(node_id, addr))

    def hidden_address(self) -> str:
        """What this machine relies on and the cluster hides from it; "" for nothing.

        A join refuses such a machine, but a reboot or a VPN can bring new routes.
        """
        subnets = self._description.subnets if self._description else ()
        conflict = worst_conflict(subnets, self.networking.tables)
        return conflict.message if conflict and conflict.is_harmful else ""

    async def describe(self, *, within: float) -> NodeDescription:
        """Describe this node, from a cache if the engine is down or too slow.

        Raises EngineUnavailable or EngineError.
        """
        is_paused = trio.current_time() < self._describe_after
        if self._description is None:
            self._description = await describe_node(self._engine)
        elif not (is_paused or self._worker.engine_downtime()):  # a hung engine blocks the session
            with trio.move_on_after(within) as wait, suppress(EngineUnavailable, EngineError):
                self._description = await describe_node(self._engine)
            if wait.cancelled_caught:
                self._describe_after = trio.current_time() + DESCRIBE_PAUSE
        if self._worker.engine_downtime() >= ENGINE_GRACE:
            raise EngineUnavailable("the Docker Engine does not answer")
        return replace(
            self._description,
            data_addr=self._node_file.file.data_addr or _data_path(self.advertised_ip()),
            tunnel=self._keys.public,
            network_version=paths.NETWORK_VERSION,
            checks_readiness=True,
            short_of=self.pressure.short_of,
            memory_use=self.pressure.memory_use,
            kept_memory=self.pressure.kept_memory(),
            unreached=self.networking.unreached()[:MAX_UNREACHED],
            unreached_tunnels=self.networking.unreached_tunnels()[:MAX_UNREACHED],
            credentials=self._renewer.credentials(),
        )

    async def wait_engine_lost(self) -> None:
        """Wait until the engine has been unavailable for longer than a restart takes."""
        while (remaining := ENGINE_GRACE - self._worker.engine_downtime()) > 0:  # noqa: ASYNC110
            await trio.sleep(max(remaining, ENGINE_CHECK))

    async def save_users_of(self, volumes: Collection[str]) -> bool:
        return await self._worker.save_users_of(volumes)

    def statuses(self) -> dict[str, TaskStatus]:
        return self._worker.statuses()

    async def running(self) -> tuple[str, ...]:
        """The IDs of the tasks that have a process; empty until the engine has listed them."""
        with trio.move_on_after(FIRST_LIST_TIMEOUT):
            return await self._worker.alive()
        return ()

    def usage(self, request: UsageRequest) -> UsageResponse:
        """Answer the leader's request for the resource usage of tasks."""
        return self.usage_collector.answer(request)

    def on_assignments(self, work: Payloads | Assignments) -> None:
        if isinstance(work, Payloads):
            self._worker.update_payloads(work)
        else:
            self._worker.assign(work)

    def on_forwarding(self, forwarding: ForwardingUpdate) -> None:
        self.networking.apply_forwarding(forwarding)
        if forwarding.last:
            self.attachments.on_tables()

    async def wait_forwarding_applied(self) -> None:
        await self.networking.wait_applied()

    def on_settings(self, settings: SessionSettings) -> None:
        self.welcomed.set()
        self._apply_settings(settings)


async def _no_image_store() -> TaskImages:
    raise Unavailable("this node has no image store")


def _data_path(host: str) -> str:
    """``host`` as the address for overlay traffic if it is a local IPv4 address, else ""."""
    return host if ":" not in host and addresses.has_address(host) else ""
