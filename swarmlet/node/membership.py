"""This node's membership in one cluster, from init, join or boot until it leaves.

It owns the node's transport, identity and agent, and the manager role (:mod:`.manager_role`).
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from swarmlet.agent.host_subnets import own_addresses
from swarmlet.agent.one_offs import serve_one_off
from swarmlet.agent.session import NodeRemoved
from swarmlet.agent.task_ports import serve_port
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.config import DaemonConfig
from swarmlet.engine.client import Engine
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.remote_proxy import RemoteEngineProxy
from swarmlet.errors import AFTER_ROLLBACK, DiskFailed, IdentityInUse, SwarmletError
from swarmlet.features.all import FEATURES
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.daemon_ports.messages import DAEMON_PORTS
from swarmlet.host.listener_survey import ListenerSurvey
from swarmlet.model.logs.settings import read_log_settings
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.model.specs import Role
from swarmlet.node import addresses, join
from swarmlet.node.advertise import AddressAdvertiser
from swarmlet.node.agent import Agent
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.daemon_ports import DaemonPortKeeper, PortSettings
from swarmlet.node.manager_role import RoleManager
from swarmlet.node.reachability import ReachabilityProbe
from swarmlet.node.state_dir import NodeFile, NodeFileStore, StateDir
from swarmlet.node.transport import NodeTransport, bind
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import AnnounceAddressRequest, AnnounceAddressResponse
from swarmlet.rpc.channel import PeerUntrusted
from swarmlet.rpc.core.messages import GoodbyeReason, Peer, SessionSettings
from swarmlet.rpc.one_offs import DETACHED_ONE_OFF, ONE_OFF, ONE_OFF_WITH_PATHS, TASK_PORT
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng, WallClock
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.security.identity import Identity
from swarmlet.state.commands import AnyCommand

#: Seconds without a session until a node checks whether it was removed, and between two checks.
REMOVAL_CHECK: Final = 10.0

#: Seconds without a session after which doctor calls that a problem.
NO_LEADER_AFTER: Final = 3.0

#: Timeout in seconds for the leadership transfer at shutdown.
HANDOVER_TIMEOUT: Final = 1.5


#: A CA rotation waits for every member, so a node that missed two rotations was removed.
_CANNOT_REJOIN: Final = (
    "this node's certificate is no longer valid: the managers that answer belong to another "
    "cluster, or have a CA that this node does not know. This node was removed while it was "
    "away, or its cluster was created again. Its tasks continue, but no manager controls them. "
    "To stop them and to join again, run sudo swarmlet leave --force on this node"
)


class Membership:
    """This node as a member of its cluster, and its :class:`~swarmlet.rpc.nodes.NodeDirectory`."""

    def __init__(  # noqa: PLR0913 - constructed in one place
        self,
        config: DaemonConfig,
        state: StateDir,
        identity: Identity,
        *,
        payloads: PayloadStore,
        ports: DaemonPortKeeper,
        viewer_sockets: ViewerSockets,
        engine: Engine,
        now: WallClock,
        rng: Rng,
    ) -> None:
        #: Why this node cannot return to its cluster, though its tasks keep running; or "".
        self.problem = ""
        self._rebind_requested = Wakeup()
        self._node_file = node_file = NodeFileStore(
            state, identity.node_id, addresses.parse_manager_addrs(config.managers)
        )
        saved_addrs = (peer.addr for peer in node_file.file.managers if peer.id == identity.node_id)
        #: The addresses under which other nodes knew this one before this start.
        self._former_addrs = {node_file.file.advertise_addr, *saved_addrs}
        self._transport = transport = NodeTransport(
            state.identity, identity.cluster_id, identity.node_id, self
        )
        self.nodes = transport.nodes
        self._engine = engine
        self._ports = ports
        self._viewer_sockets = viewer_sockets
        self._update_self_route()
        self._renewer = CertificateRenewer(
            identity,
            state.identity,
            node_file=node_file,
            transport=transport,
            renewed=self._on_renewed,
            now=now,
            rng=rng,
        )
        self.agent = Agent(
            state,
            node_file,
            self._renewer,
            transport,
            engine=engine,
            payloads=payloads,
            viewer_sockets=viewer_sockets,
            apply_settings=self._apply_settings,
            now=now,
            rng=rng,
        )
        self.advertiser = AddressAdvertiser(
            node_file, setting=config.advertise_addr, changed=self._address_changed
        )
        self.role_manager = RoleManager(
            state,
            node_file,
            self._renewer,
            transport,
            features=lambda: self.features,
            now=now,
            rng=rng,
        )
        self.reachability = ReachabilityProbe(node_file, transport, self.agent.networking)
        self.listener_survey = ListenerSurvey(self.nodes)
        api = unix_connector(engine.api) if engine.api else None
        wait_thawed = self.agent.pauser.wait_thawed
        proxy = RemoteEngineProxy(engine, engine.http, api=api, wait_thawed=wait_thawed)
        for method in (ONE_OFF, ONE_OFF_WITH_PATHS, DETACHED_ONE_OFF):
            self.nodes.handle_stream(method, partial(serve_one_off, self.agent.one_off_host))
        self.nodes.handle_stream(TASK_PORT, partial(serve_port, engine))
        self.nodes.handle_stream(legacy.ENGINE, lambda _, _caller, stream: proxy.serve(stream))
        self.nodes.handle(legacy.ANNOUNCE, self._handle_announcement)
        self.nodes.handle(DAEMON_PORTS, ports.report)
        parts: list[NodePart] = []
        self.features = FeatureContext(
            nodes=self.nodes,
            engine=engine,
            engine_of=self.engine_of,
            agent=self.agent,
            manager=lambda: self.role_manager.manager,
            directory=state.root,
            audit_log=state.audit_log,
            now=now,
            rng=rng,
            parts=parts,
            acme_directory=config.default_acme_directory,
            core_faults=self._faults,
        )
        parts += (build(self.features) for feature in FEATURES for build in feature.parts)

    @property
    def identity(self) -> Identity:
        return self._renewer.identity

    @property
    def file(self) -> NodeFile:
        """The contents of ``node.json``: this node's addresses and the last known managers."""
        return self._node_file.file

    async def run(
        self,
        *,
        founding: Sequence[AnyCommand] = (),
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the node's listener, agent, manager and features until cancelled.

        ``founding`` are the first commands of a new cluster, of which this node is the manager.
        Raises Damaged, DiskFailed, or NodeRemoved when the cluster has removed this node.
        """
        await self.advertiser.apply_setting()
        listeners = await bind(*addresses.split_host_port(await self.advertiser.listen_addr()))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_port, listeners)
            nursery.start_soon(self.nodes.kept.run)
            if await self._is_clone():
                refusal = IdentityInUse(self.identity.node_id)
                self.problem = f"{refusal.message}; {refusal.advice}"
                self._transport.self_routes.clear()  # the other machine has that address
                task_status.started()
                async with trio.open_nursery() as shutdown_nursery:
                    shutdown_nursery.start_soon(self.agent.session.report_clone)
                    shutdown_nursery.start_soon(self.agent.abandon)
                raise NodeRemoved(self.problem)
            self._configure_ports()
            for part in self.features.parts:
                nursery.start_soon(part.run)
            await nursery.start(self.role_manager.run, founding)
            await nursery.start(self.agent.run)
            nursery.start_soon(self._until_removed, self.agent.session.run)
            nursery.start_soon(self._until_removed, self._check_removed)
            nursery.start_soon(self._until_removed, self._renewer.run)
            nursery.start_soon(self.advertiser.run)
            task_status.started()

    def _faults(self) -> Faults:
        return {
            **self.agent.traffic_faults(),
            **self.agent.pressure.faults(),
            Fault.USAGE_COUNTS: self.agent.usage_collector.setbacks.lasting,
            Fault.CERTIFICATE: self._renewer.problem,
            Fault.DAEMON_PORT: self._ports.problem,
            Fault.ADDRESS: self.advertiser.problem or self.role_manager.addresses.problem,
            Fault.HIDDEN_ADDRESS: self.agent.hidden_address(),
            Fault.API_SOCKET: self._viewer_sockets.remount_problem,
        }

    def describe_problem(self) -> str:
        if halted := self.role_manager.halted:
            return f"this manager has stopped: {halted}; {AFTER_ROLLBACK}"
        if older := self.agent.session.older_leader:
            return (
                f"this node does not obey the leader at {older}, which lacks changes that the node "
                "has already obeyed; its tasks continue. Run sudo swarmlet doctor on the managers. "
                f"If that leader's state should count, delete {self._node_file.last_leader.path} "
                "here and restart swarmletd"
            )
        return self.problem

    def seeks_leader_at(self) -> tuple[str, ...]:
        """The manager addresses being tried, if the agent has long had no leader; else ()."""
        is_lost = self.agent.session.disconnected_for() >= NO_LEADER_AFTER
        return tuple(self._node_file.manager_addrs()) if is_lost else ()

    def managers(self) -> Sequence[Peer]:
        """The current managers, the leader first."""
        return sorted(self.file.managers, key=lambda peer: peer.addr != self.agent.session.manager)

    def is_member(self, node_id: str) -> bool:
        if manager := self.role_manager.manager:
            return manager.replica.view.node(node_id) is not None
        return node_id in self.agent.networking.tables.peers

    async def live_nodes(self) -> Sequence[Peer]:
        """The nodes that are not down, this one included. Empty on a worker."""
        manager = self.role_manager.manager
        return await manager.addresses() if manager else []

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        """An HTTP client for a node's engine. Raises Unavailable if the node is down."""
        if node_id == self.nodes.node_id:
            return self._engine.http
        node = await self.nodes.locate(node_id)
        return EngineHttpClient(partial(self.nodes.open, node, legacy.ENGINE, None))

    async def _handle_announcement(
        self, request: AnnounceAddressRequest, node_id: str
    ) -> AnnounceAddressResponse:
        """Record a manager's announced address; reply with known managers and a log position."""
        others: tuple[Peer, ...] = ()
        generation = request.position.generation if request.position else 0
        # After a rollback or a forced new cluster, this node's list of managers may be outdated.
        is_outdated = (
            self.role_manager.halted or generation > self._node_file.last_leader.generation
        )
        if is_outdated or self._node_file.is_manager(node_id):
            others = self.agent.session.record_manager_address(Peer(node_id, request.addr))
        if (manager := self.role_manager.manager) and manager.member.leadership.is_leader:
            with suppress(SwarmletError):
                await manager.members.lineage.require_descent(node_id, request.position)
        return AnnounceAddressResponse(
            managers=others, position=self._node_file.last_leader.position
        )

    async def _serve_port(self, listeners: list[trio.SocketListener]) -> None:
        """Serve this node's port, and bind it again whenever the listen address changes."""
        while True:
            addr = self.file.listen_addr
            async with trio.open_nursery() as nursery:
                for listener in listeners:
                    nursery.start_soon(self._transport.serve, listener)
                while self.file.listen_addr == addr:
                    await self._rebind_requested.wait()
                nursery.cancel_scope.cancel()
            listeners = await bind(*addresses.split_host_port(self.file.listen_addr))

    async def _is_clone(self) -> bool:
        """Whether another machine runs with this node's identity at one of its former addresses.

        A clone must not start: its manager would vote twice, or lead a second cluster. If the other
        machine's address has changed, the leader detects the clone instead.
        """
        for addr in self._former_addrs:
            is_local = addresses.split_host_port(addr)[0] in own_addresses()
            if not is_local and await self._transport.has_address_conflict(
                self.identity.node_id, addr
            ):
                return True
        return False

    async def _until_removed(self, check: Callable[[], Awaitable[None]]) -> None:
        """Run ``check``. If it raises NodeRemoved, stop all tasks first: they were rescheduled."""
        try:
            await check()
        except NodeRemoved:
            await self.agent.tear_down(notify_managers=False)
            raise

    async def _check_removed(self) -> None:
        """Poll managers for this node's removal while it has no session. Raises NodeRemoved."""
        while True:
            await trio.sleep_until(coarse_deadline(REMOVAL_CHECK))
            disconnected_for = self.agent.session.disconnected_for()
            if not disconnected_for:
                self.problem = ""
            if disconnected_for < REMOVAL_CHECK:
                continue
            try:
                removed = await join.is_removed(
                    self.identity, self._node_file.other_managers(), self._node_file.last_leader
                )
            except PeerUntrusted as exc:
                self._report_cannot_rejoin(exc)
                continue
            if removed:
                raise NodeRemoved(
                    "this node was removed from the cluster; run swarmlet leave on it and join "
                    "again"
                )

    def _report_cannot_rejoin(self, exc: PeerUntrusted) -> None:
        """Log once that the managers have another CA. Tasks keep running: it may be an impostor."""
        if not self.problem:
            log.warning("certificate-no-longer-trusted", reason=exc.message, advice=_CANNOT_REJOIN)
        self.problem = _CANNOT_REJOIN

    async def send_goodbye(self, reason: GoodbyeReason) -> None:
        """Transfer leadership if this node leads, then send a goodbye to the leader."""
        manager = self.role_manager.manager
        if manager is not None and manager.member.leadership.is_leader:
            with trio.move_on_after(HANDOVER_TIMEOUT):
                if await manager.step_down():
                    # The session was with this node; the goodbye must reach the next leader.
                    await self.agent.session.wait_disconnected()
        await self.agent.session.send_goodbye(reason)

    async def wait_ready(self) -> None:
        """Wait for the first session and, on a manager, for its Raft vote and its autolock."""
        await self.agent.welcomed.wait()
        await self.role_manager.wait_ready()

    def _update_self_route(self) -> None:
        file = self._node_file.file
        self._transport.self_routes = {
            file.advertise_addr: addresses.local_dial_addr(file.listen_addr)
        }

    def _address_changed(self) -> None:
        """Apply a new advertised address. :attr:`role_manager` announces it to the managers."""
        self._update_self_route()
        self._rebind_requested.notify()
        self._configure_ports()
        self.agent.session.set_managers(self.file.managers)
        self.agent.session.reregister()

    def _on_renewed(self) -> None:
        self.agent.session.refresh_description()
        self.role_manager.wake()  # any renewal may bring another role
        self._configure_ports()

    def _apply_settings(self, settings: SessionSettings) -> None:
        """Apply the leader's list of managers, and the desired role and credentials."""
        self._save_managers(settings.managers)
        self._save_port_labels(settings.port_labels)
        self._save_log_labels(settings.log_labels)
        self._save_ends_tasks(ends_tasks=settings.ends_tasks)
        self._renewer.set_desired(settings.role, settings.credentials, settings.cluster_size)
        self.role_manager.wake()

    def _save_port_labels(self, labels: dict[str, str] | None) -> None:
        """Apply and store the settings of the ports, so that a boot needs no leader for them."""
        if labels is not None and labels != self.file.port_labels:
            try:
                self._node_file.update(port_labels=labels)
            except DiskFailed as exc:
                log.warning("port-settings-not-saved", reason=exc.message)
            self._configure_ports()

    def _save_log_labels(self, labels: dict[str, str] | None) -> None:
        """Apply and store the limits of logs, so that a boot deletes none by the defaults."""
        if labels is not None and labels != self.file.log_labels:
            self.agent.log_keeper.archive.configure(read_log_settings(labels))
            try:
                self._node_file.update(log_labels=labels)
            except DiskFailed as exc:
                log.warning("log-settings-not-saved", reason=exc.message)

    def _save_ends_tasks(self, *, ends_tasks: bool) -> None:
        """Store the setting, so that a node which boots without a leader obeys it."""
        if ends_tasks != self.file.ends_tasks:
            with suppress(DiskFailed):  # it holds until the daemon ends, and is listed as a fault
                self._node_file.update(ends_tasks=ends_tasks)

    def _configure_ports(self) -> None:
        host, _ = addresses.split_host_port(self.file.advertise_addr)
        is_manager = self.identity.role is Role.MANAGER
        self._ports.configure(PortSettings(self.file.port_labels, is_manager, host))

    def _save_managers(self, managers: tuple[Peer, ...]) -> None:
        if managers and managers != self.file.managers:
            try:
                self._node_file.update(managers=managers)
            except DiskFailed as exc:
                # Stale addresses only slow down the next boot, so keep running the tasks.
                log.warning("managers-not-saved", reason=exc.message)
            self.nodes.disconnect_former_managers()
