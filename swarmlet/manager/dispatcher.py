"""The leader's end of all agent sessions: assignments out, statuses and heartbeats in.

An agent first receives all assignments of its node, then changes. Reports are committed in batches
and only then acknowledged. See docs/architecture.md, steps 7 and 8.
"""

import datetime as dt
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from swarmlet.control import lost_nodes, roles
from swarmlet.control.traffic import NO_PACKET_LOG, OLD_RELEASE, TrafficTable
from swarmlet.errors import IdentityInUse, OlderLeader, Unavailable
from swarmlet.manager.core import agent_input, assignments
from swarmlet.manager.core.peers import daemon_host
from swarmlet.manager.fanout import Fanout
from swarmlet.manager.lineage import LineageGuard
from swarmlet.manager.proposer import Committer
from swarmlet.manager.replica import Replica
from swarmlet.manager.session import DispatcherSession
from swarmlet.manager.usage import UsagePoller
from swarmlet.model import capabilities
from swarmlet.model.networks import DEFAULT_CONTROL_PORT
from swarmlet.model.objects import (
    Credentials,
    HostShutdown,
    NodeCause,
    NodeDescription,
    NodeState,
    NodeStatus,
)
from swarmlet.model.since import knows
from swarmlet.model.specs import Role
from swarmlet.rpc.channel import SEND_TIMEOUT, Channel, ConnectionLost
from swarmlet.rpc.core.frames import RemoteProtocolError
from swarmlet.rpc.core.messages import (
    REPORT_WINDOW,
    AgentMessage,
    DescriptionUpdate,
    ForwardingAck,
    Goodbye,
    GoodbyeReason,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    ProbeRequest,
    ProbeResponse,
    RequestReport,
    SessionRefused,
    SessionSettings,
    ShutdownNotice,
    StatusReport,
    TrafficReport,
    UsageResponse,
)
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Seconds, WallClock
from swarmlet.runtime.pacing import RoundGate
from swarmlet.state import formats
from swarmlet.state.commands import ChangeNodes, ChangeTasks, NodeChange
from swarmlet.state.store import ChangeSet

#: Reports of one agent that may wait for their commit (agents send at most REPORT_WINDOW).
MAX_OPEN_REPORTS: Final = 2 * REPORT_WINDOW

# Minimum seconds between two commits of a node's description.
DESCRIBE_EVERY: Final = Seconds(0.5)

# Timeout in seconds for an agent's Hello.
HELLO_TIMEOUT: Final = 10.0

# Seconds to keep reading after a send fails: the agent's Goodbye may still be unread.
FINAL_READ_TIMEOUT: Final = 0.1

# Ping timeouts for a node's old session when a new one arrives; only a clone of the node replies.
PING_TIMEOUT: Final = 1.0
SAME_INSTANCE_PING_TIMEOUT: Final = 0.25

# Heartbeats that are aligned in a large cluster: a wake-up costs more than a heartbeat.
BEAT_GROUP: Final = 100

# The largest shift of a heartbeat, as a fraction of its period. More would make the node suspect.
MAX_BEAT_SHIFT: Final = 0.1

# The fraction of a heartbeat period over which new settings are sent in a large cluster.
SETTINGS_SPREAD: Final = 0.1

#: Messages of agents that are handled in one round of a busy event loop.
MESSAGES_PER_ROUND: Final = 32

#: Probes that a node behind address translation must miss before it counts as behind NAT.
NAT_PROBES: Final = 2


class LivenessListener(Protocol):
    def on_heartbeat(self, node_id: str) -> None:
        """Called for every message from a node."""

    def on_session_end(self, node_id: str, goodbye: GoodbyeReason | None) -> None:
        """Called when a node's session ends; ``goodbye`` is None if the connection was lost."""

    def on_probe_result(self, number: int, *, reachable: bool) -> None: ...


class Dispatcher:
    def __init__(  # noqa: PLR0913 - the leader wires it once, by keyword
        self,
        replica: Replica,
        committer: Committer,
        *,
        now: WallClock,
        barrier: Callable[[], Awaitable[None]],
        is_reachable: Callable[[str, str], Awaitable[bool]],
        liveness: LivenessListener,
        lineage: LineageGuard,
    ) -> None:
        self._lineage = lineage
        self._replica = replica
        self._committer = committer
        self._now = now
        self._barrier = barrier
        self._is_reachable = is_reachable
        self._liveness = liveness
        self._fanout = Fanout(replica)
        self._gate = RoundGate(MESSAGES_PER_ROUND)
        self.traffic = TrafficTable()
        # The listening port of each node that has connected.
        self.ports: dict[str, int] = {}
        # The address at which other nodes reach each node; the state may lag behind.
        self.hosts: dict[str, str] = {}
        # What each node has last said about a shutdown of its host; the state may lag behind.
        self.shutdowns: dict[str, HostShutdown | None] = {}
        self._started = trio.Event()
        self._stopped = False
        self._settings = assignments.session_settings(replica.view)
        #: The commit of each node's newest report.
        self._last_report: dict[str, trio.Event] = {}
        self.sessions: dict[str, DispatcherSession] = {}
        self.usage = UsagePoller(replica, self.sessions)
        # Warnings about refused clones, by node and by the clone's host.
        self._clone_warnings: dict[str, dict[str, str]] = {}

    async def run(self) -> None:
        """Pass changes of the state on to the sessions, until cancelled (all sessions end then)."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._fanout.run)
                with self._replica.watch(lambda _, change: change.nodes or change.cluster) as watch:
                    self._started.set()
                    while True:
                        await watch.wait()
                        change, reset = watch.take()
                        period = self._heartbeat_period()
                        self._update_settings(change, reset=reset)
                        if self._heartbeat_period() < period:
                            nursery.start_soon(self._poll_old_agents, period)
        finally:
            self._stopped = True
            for session in self.sessions.values():
                session.scope.cancel()

    def _update_settings(self, change: ChangeSet, *, reset: bool) -> None:
        view = self._replica.view
        if reset or change.nodes or change.cluster:
            before = self._settings
            settings = self._settings = assignments.session_settings(view)
            affected = self.sessions if reset or settings != before else change.nodes
            size = settings[Role.WORKER].cluster_size
            spacing = SETTINGS_SPREAD * self._heartbeat_period() / size if size else 0.0
            grown = not reset and _has_only_grown(before[Role.WORKER], settings[Role.WORKER])
            for position, session in enumerate(filter(None, map(self.sessions.get, affected))):
                node = view.node(session.node_id)
                if node is None:
                    session.scope.cancel()  # removed: its next connection is refused
                else:
                    role = roles.effective_role(node)
                    can_wait = grown and node.id not in change.nodes
                    delay = math.inf if can_wait else position * spacing
                    session.set_settings(settings[role], delay=delay)

    async def serve(
        self, stream: trio.abc.Stream, node_id: str, host: str, *, caller: str = ""
    ) -> None:
        """Serve one agent until its connection ends or a newer connection replaces it.

        ``host`` is the node's address for other nodes, ``caller`` this connection's source address.
        """
        channel: Channel[AgentMessage] = Channel(
            stream, AgentMessage, peer=node_id, salvage=agent_input.decode_known_statuses
        )
        try:
            await self._serve(channel, node_id, host, caller or host)
        finally:
            await channel.aclose()

    async def _serve(
        self, channel: Channel[AgentMessage], node_id: str, host: str, caller: str
    ) -> None:
        hello = await _receive_hello(channel)
        await self._started.wait()
        if self._stopped:
            raise ConnectionLost("this manager is no longer the leader")
        try:
            await self._lineage.require_descent(node_id, hello.position)
        except OlderLeader as exc:
            await channel.send(SessionRefused(code=exc.code, message=exc.message))
            return
        if not await self._node_exists(node_id):
            await channel.send(_REMOVED)
            return
        with trio.CancelScope() as scope:
            session = DispatcherSession(
                node_id,
                channel,
                scope,
                hello=hello,
                host=caller,
                position=self._lineage.position,
                start_orders=self._fanout.start_orders.current,
            )
            if not await self._replace_session(session):
                return
            try:
                await self._serve_session(session, hello, host)
            except* ConnectionLost:
                log.info("session-lost", node=node_id)
            finally:
                if self.sessions.get(node_id) is session:
                    del self.sessions[node_id]
                    self.traffic.forget(node_id)
                    self._liveness.on_session_end(node_id, session.goodbye)
                    if session.goodbye is GoodbyeReason.LEAVE:
                        self._clear_credentials(node_id)

    async def _node_exists(self, node_id: str) -> bool:
        """Whether a node is in the cluster. Raises ConnectionLost while there is no quorum.

        A missing node is confirmed with a quorum: a deposed leader lacks the nodes that joined
        since.
        """
        if self._replica.view.node(node_id) is None:
            try:
                await self._barrier()
            except Unavailable as exc:
                raise ConnectionLost(exc.message) from exc
        return self._replica.view.node(node_id) is not None

    async def _replace_session(self, session: DispatcherSession) -> bool:
        """Make a new session its node's only session; return False if it comes from a clone.

        If the old session answers a ping, two machines share the identity and the first one wins.
        After a leader change, the machine that had a session with the previous leader wins.
        """
        node_id = session.node_id
        hello = session.hello
        if hello.copy:
            await self._refuse_clone(session)
            return False
        while (old := self.sessions.get(node_id)) is not None:
            same_instance = hello.instance != "" and hello.instance == old.hello.instance
            is_alive = await old.ping(
                within=SAME_INSTANCE_PING_TIMEOUT if same_instance else PING_TIMEOUT
            )
            if self.sessions.get(node_id) is not old:
                continue
            if is_alive and (same_instance or old.hello.resumed or not hello.resumed):
                await self._refuse_clone(session)
                return False
            self.sessions[node_id] = session
            if is_alive:
                await self._refuse_clone(old)
            old.scope.cancel()
            break
        if self._stopped:
            raise ConnectionLost("this manager is no longer the leader")
        self.sessions[node_id] = session
        return True

    async def _refuse_clone(self, clone: DispatcherSession) -> None:
        """Refuse the session of a cloned node, and record the clone's host in the node's status."""
        refusal = IdentityInUse(clone.node_id)
        with suppress(ConnectionLost):
            await clone.channel.send(
                SessionRefused(
                    code=refusal.code, message=f"{refusal.message}; {refusal.advice}", compared=True
                )
            )
        warnings = self._clone_warnings.setdefault(clone.node_id, {})
        if clone.host in warnings:
            return
        timestamp = dt.datetime.fromtimestamp(self._now() // SECOND, dt.UTC)
        warning = f"{timestamp:%Y-%m-%d %H:%M} UTC: refused a copy of this node at {clone.host}"
        warnings[clone.host] = warning
        log.error("cloned-node-refused", node=clone.node_id, host=clone.host)
        node = self._replica.view.node(clone.node_id)
        if node is not None and node.status.state is NodeState.READY:
            status = replace(node.status, cause=NodeCause.COPIED, message=warning)
            change = NodeChange(id=node.id, status=status)
            await self._committer.submit(ChangeNodes(changes=(change,))).wait()

    async def _serve_session(self, session: DispatcherSession, hello: Hello, host: str) -> None:
        self._fanout.doubt_tasks(session.node_id)
        # Submit the stops first, because the heartbeat below makes the node ready.
        if stops := lost_nodes.stop_ended(self._replica.view, session.node_id, hello.running):
            self._committer.submit(ChangeTasks(changes=tuple(stops)))
        self._liveness.on_heartbeat(session.node_id)
        self.ports[session.node_id] = hello.listen_port
        self.shutdowns[session.node_id] = hello.shutdown
        self.traffic.forget(session.node_id)
        if not knows(hello.reads, capabilities.USAGE_REPORTS):
            self.traffic.sleep_blockers[session.node_id] = OLD_RELEASE
        if not knows(hello.reads, capabilities.HTTP_ROUTES):
            self._record_requests(session.node_id, RequestReport())
        host = self.hosts[session.node_id] = await self._host_of(session.node_id, hello, host)
        session.behind_nat = await self._is_behind_nat(session, host)
        await self._register(session, host)
        view = self._replica.view
        node = view.node(session.node_id)
        if node is None:
            await session.channel.send(_REMOVED)
            return
        await session.welcome(assignments.session_settings(view)[roles.effective_role(node)])
        log.info("session-started", node=session.node_id, host=host)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_updates, session)
            await self._read(session, nursery)
            nursery.cancel_scope.cancel()

    async def _send_updates(self, session: DispatcherSession) -> None:
        """Send a node its tasks and forwarding records, then each change. Raises ConnectionLost."""
        try:
            await self._fanout.serve(session)
        except ConnectionLost:
            await trio.sleep(FINAL_READ_TIMEOUT)
            raise

    async def _host_of(self, node_id: str, hello: Hello, host: str) -> str:
        """The node's advertised address if it is reachable, otherwise ``host``."""
        node = self._replica.view.node(node_id)
        stored_addr = node.status.addr if node is not None else ""
        if hello.addr in ("", host, stored_addr):
            return hello.addr or host
        if await self._is_reachable(node_id, f"{hello.addr}:{hello.listen_port}"):
            return hello.addr
        log.warning("advertised-address-not-reached", node=node_id, address=hello.addr, used=host)
        return host

    async def _is_behind_nat(self, session: DispatcherSession, host: str) -> bool:
        """Whether a worker's address is translated and accepts no incoming connections.

        A closed control port proves little about the data path. So a node keeps its direct path
        while its address is unchanged, even across an upgrade, or if it has a separate data
        address.
        """
        view = self._replica.view
        hello = session.hello
        node = view.node(session.node_id)
        if (
            node is None
            or hello.source in ("", session.host)
            or not view.supports(capabilities.NODES_BEHIND_NAT)
        ):
            return False
        has_own_path = hello.description.data_addr not in ("", hello.addr, hello.source)
        if has_own_path or roles.effective_role(node) is Role.MANAGER:
            return False
        is_known = node.description is not None and not node.behind_nat
        if is_known and (node.status.addr == host or hello.description.tunnel is None):
            return False
        for _ in range(1 if node.behind_nat else NAT_PROBES):
            if await self._is_reachable(node.id, f"{host}:{hello.listen_port}"):
                return False
        return True

    def renew_sessions(self) -> None:
        """Make upgraded nodes reconnect, to store their descriptions in the new log format."""
        for session in self.sessions.values():
            if not session.hello.description.network_version:
                continue
            node = self._replica.view.node(session.node_id)
            if node is not None and node.status.state is NodeState.READY:
                # Without the grace of a restart, a node that reconnects slowly loses its tasks.
                session.goodbye = session.goodbye or GoodbyeReason.RESTART
            session.scope.cancel()

    async def _register(self, session: DispatcherSession, host: str) -> None:
        """Commit a node's description and its READY status, if either has changed."""
        node_id = session.node_id
        hello = session.hello
        node = self._replica.view.node(node_id)
        if node is None:
            return
        warnings = "; ".join(self._clone_warnings.get(node_id, {}).values())
        status = NodeStatus(state=NodeState.READY, addr=host, since=self._now(), message=warnings)
        if warnings and self._replica.view.supports(capabilities.CAUSES):
            status = replace(status, cause=NodeCause.COPIED)
        status = self._with_shutdown(status, session)
        same_status = replace(node.status, since=status.since) == status
        description = self._validate_description(session, hello.description)
        if node.description == description and same_status:
            return
        status = node.status if same_status else status
        change = NodeChange(id=node_id, description=description, status=status)
        await self._committer.submit(ChangeNodes(changes=(change,))).wait()

    def _with_shutdown(self, status: NodeStatus, session: DispatcherSession) -> NodeStatus:
        """A node's status with the shutdown that it has announced, if the managers can store it."""
        if not self._replica.view.supports(capabilities.HOST_SHUTDOWNS):
            return status
        return replace(status, shutdown=self.shutdowns[session.node_id])

    def _record_shutdown(self, session: DispatcherSession, notice: ShutdownNotice) -> None:
        self.shutdowns[session.node_id] = notice.shutdown
        if node := self._replica.view.node(session.node_id):
            change = NodeChange(id=node.id, status=self._with_shutdown(node.status, session))
            self._committer.submit(ChangeNodes(changes=(change,)))

    def _handle_description(
        self, session: DispatcherSession, description: NodeDescription, nursery: trio.Nursery
    ) -> None:
        """Queue a node's new description for a commit. Raises RemoteProtocolError."""
        agent_input.validate_description(description, session.node_id)
        session.pending_description = description
        if not session.describing:
            nursery.start_soon(self._commit_descriptions, session)

    def _validate_description(
        self, session: DispatcherSession, description: NodeDescription
    ) -> NodeDescription:
        """A node's description without duplicate tunnel keys or fields too new for the Raft log."""
        node_id = session.node_id
        validated = agent_input.with_own_keys(self._replica.view, node_id, description)
        if validated != description:
            log.warning(
                "duplicate-tunnel-key",
                node=node_id,
                consequence="the node cannot take part in encrypted networks",
                fix="run swarmlet leave on that node and join again: the node then makes new keys",
            )
        validated = replace(validated, behind_nat=session.behind_nat)
        if (level := self._replica.view.format) < formats.NEWEST:
            validated = formats.downgrade(validated, level)
        return validated

    async def _commit_descriptions(self, session: DispatcherSession) -> None:
        """Commit a node's newest description if it changed, at a limited rate."""
        session.describing = True
        while (description := session.pending_description) is not None:
            session.pending_description = None
            node = self._replica.view.node(session.node_id)
            description = self._validate_description(session, description)
            if node is not None and node.description != description:
                change = NodeChange(id=session.node_id, description=description)
                await self._committer.submit(ChangeNodes(changes=(change,))).wait()
                await trio.sleep(DESCRIBE_EVERY)
        session.describing = False

    def _clear_credentials(self, node_id: str) -> None:
        """Record that a node has deleted its certificate, so that no CA rotation waits for it."""
        node = self._replica.view.node(node_id)
        if node is not None and node.description is not None:
            description = replace(node.description, credentials=Credentials())
            change = NodeChange(id=node_id, description=description)
            self._committer.submit(ChangeNodes(changes=(change,)))

    async def _read(self, session: DispatcherSession, nursery: trio.Nursery) -> None:
        """Handle an agent's messages until its Goodbye. Raises ConnectionLost."""
        open_reports: set[int] = set()
        while True:
            message = await session.channel.receive()
            self._liveness.on_heartbeat(session.node_id)
            await self._gate.wait()
            match message:
                case Heartbeat():
                    response = HeartbeatResponse(shift=self._beat_shift())
                    updates = (*session.take_position(), *session.take_settings())
                    await session.channel.reply(response, *updates)
                case StatusReport():
                    # Blocking here instead would also block the agent's heartbeats.
                    if len(open_reports) >= MAX_OPEN_REPORTS:
                        raise RemoteProtocolError(f"node {session.node_id} sends too many reports")
                    open_reports.add(message.seq)
                    nursery.start_soon(self._report, session, message, open_reports)
                case DescriptionUpdate():
                    self._handle_description(session, message.description, nursery)
                case ShutdownNotice():
                    self._record_shutdown(session, message)
                case Goodbye():
                    session.goodbye = message.reason
                    return
                case ProbeResponse():
                    self._handle_probe_result(session, message)
                case UsageResponse():
                    self.usage.on_response(session.node_id, message)
                case ForwardingAck():
                    self._fanout.confirm(session, message.seq)
                case TrafficReport():
                    self._record_traffic(session.node_id, message)
                case RequestReport():
                    self._record_requests(session.node_id, message)
                case Hello():
                    return

    def _record_traffic(self, node_id: str, report: TrafficReport) -> None:
        view = self._replica.view
        now = trio.current_time()
        self.traffic.record(view, node_id, report.tasks, report.waiting, now)
        if report.cannot_wake:
            self.traffic.sleep_blockers[node_id] = NO_PACKET_LOG

    def _record_requests(self, node_id: str, report: RequestReport) -> None:
        view = self._replica.view
        is_complete = not report.incomplete
        self.traffic.requests.record(
            view, node_id, report.routes, report.tasks, is_complete=is_complete
        )

    def _handle_probe_result(self, session: DispatcherSession, response: ProbeResponse) -> None:
        if not session.handle_ping_response(response):
            self._liveness.on_probe_result(response.seq, reachable=response.heard)

    async def _report(
        self, session: DispatcherSession, report: StatusReport, open_reports: set[int]
    ) -> None:
        view = self._replica.view
        node_id = session.node_id
        task_ids = [task_id for task_id, _ in report.statuses]
        previous = self._last_report.get(node_id)
        if previous is None or previous.is_set():  # otherwise the state is about to change
            report = agent_input.without_recorded(view, report)
        commits = [
            self._committer.submit(c) for c in agent_input.report_commands(view, node_id, report)
        ]
        if commits:
            self._last_report[node_id] = commits[-1]
            await commits[-1].wait()
        self._fanout.trust_tasks(node_id, task_ids)
        await self._gate.wait()  # hundreds of reports share a commit
        open_reports.discard(report.seq)
        if acks := session.acknowledge(report.seq, may_wait=self._fanout.is_scheduled(node_id)):
            await session.channel.reply(*acks)

    def _heartbeat_period(self) -> float:
        return self._settings[Role.WORKER].heartbeat / SECOND

    def _beat_shift(self) -> float:
        """Seconds by which to shift an agent's next heartbeat, so that they arrive in groups."""
        size = self._settings[Role.WORKER].cluster_size
        period = self._heartbeat_period()
        shift = -math.remainder(trio.current_time(), period * BEAT_GROUP / (size or BEAT_GROUP))
        return max(-MAX_BEAT_SHIFT * period, min(shift, MAX_BEAT_SHIFT * period))

    async def _poll_old_agents(self, old_period: float) -> None:
        """Keep the sessions of 0.1 agents alive after the heartbeat period was shortened.

        Such an agent sleeps for the old period but expects a message within the new one. A ping and
        its reply replace the heartbeat in both directions.
        """
        until = trio.current_time() + old_period

        async def poll(session: DispatcherSession, phase: float) -> None:
            await trio.sleep(phase * self._heartbeat_period())
            while self.sessions.get(session.node_id) is session and trio.current_time() < until:
                if session.welcomed:
                    await session.ping(within=SEND_TIMEOUT)
                await trio.sleep(self._heartbeat_period())

        sessions = [
            s
            for s in self.sessions.values()
            if not knows(s.hello.reads, capabilities.HEARTBEAT_CHANGES)
        ]
        async with trio.open_nursery() as nursery:
            for position, session in enumerate(sessions, start=1):
                nursery.start_soon(poll, session, position / len(sessions))

    async def request_probe(self, via: str, seq: int, node_id: str) -> None:
        session = self.sessions.get(via)
        if session is None or not session.welcomed:
            return
        try:
            await session.channel.send(
                ProbeRequest(seq=seq, node_id=node_id, addr=self.probe_addr(node_id))
            )
        except ConnectionLost:
            log.info("probe-request-not-sent", via=via)

    def supported_formats(self) -> dict[str, int]:
        """The newest format that each connected node reads."""
        return {node_id: session.hello.reads for node_id, session in self.sessions.items()}

    def probe_addr(self, node_id: str) -> str:
        node = self._replica.view.node(node_id)
        host = daemon_host(node) if node else ""
        return f"{host}:{self.ports.get(node_id, DEFAULT_CONTROL_PORT)}"


def _has_only_grown(old: SessionSettings, new: SessionSettings) -> bool:
    """Whether only the cluster size grew. Such settings can wait for a heartbeat response."""
    resized = replace(
        old, cluster_size=new.cluster_size, heartbeat=max(old.heartbeat, new.heartbeat)
    )
    return new.cluster_size > old.cluster_size and new == resized


async def _receive_hello(channel: Channel[AgentMessage]) -> Hello:
    """Receive the first message of a session. Raises ConnectionLost or RemoteProtocolError."""
    with trio.move_on_after(HELLO_TIMEOUT):
        return agent_input.validate_hello(await channel.receive(), channel.peer)
    raise ConnectionLost(f"{channel.peer} did not say hello in time")


_REMOVED: Final = SessionRefused(
    code="node-removed",
    message="this node was removed from the cluster; run swarmlet leave on it and join again",
    compared=True,
)
