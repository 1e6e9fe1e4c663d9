"""The leader's end of all agent sessions: assignments out, statuses and heartbeats in.

One session a node. An agent first gets everything that is assigned to its node, then what changed;
what it reports is committed together with what other agents report in that moment, and only then
acknowledged. See docs/architecture.md, steps 5 and 6.
"""

import datetime as dt
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol

import structlog
import trio
from msgspec.structs import replace

from swarmlet.control import lost_nodes, roles
from swarmlet.control.connectivity import daemon_host
from swarmlet.control.traffic import NO_PACKET_LOG, OLD_RELEASE, TrafficTable
from swarmlet.errors import IdentityInUse, OlderLeader, Unavailable
from swarmlet.manager.core import agent_input, assignments
from swarmlet.manager.fanout import Fanout
from swarmlet.manager.lineage import LineageGuard
from swarmlet.manager.proposer import Committer
from swarmlet.manager.replica import Replica
from swarmlet.manager.session import DispatcherSession
from swarmlet.manager.usage import UsagePoller
from swarmlet.model.objects import Credentials, NodeDescription, NodeState, NodeStatus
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
    SessionRefused,
    SessionSettings,
    StatusReport,
    TrafficReport,
    UsageResponse,
)
from swarmlet.runtime.clock import SECOND, Seconds, WallClock
from swarmlet.runtime.pacing import RoundGate
from swarmlet.state import formats
from swarmlet.state.commands import ChangeNodes, ChangeTasks, NodeChange
from swarmlet.state.store import ChangeSet

log = structlog.get_logger()

#: Reports of one agent that may wait for their commit (agents send at most REPORT_WINDOW).
MAX_OPEN_REPORTS: Final = 2 * REPORT_WINDOW

#: Seconds between two descriptions of a node that go into the log.
DESCRIBE_EVERY: Final = Seconds(0.5)

#: Seconds for an agent to introduce itself.
HELLO_TIMEOUT: Final = 10.0

#: Seconds to read what an agent said before it hung up: its goodbye may have crossed our words.
FINAL_READ_TIMEOUT: Final = 0.1

#: Seconds for a node's older session to answer when another one comes. The same daemon ends one
#: before it begins the next: only a copy of the whole running machine makes it answer.
ANSWER: Final = 1.0
OWN_ANSWER: Final = 0.25

#: Heartbeats that arrive together in a large cluster: a wake-up costs more than a heartbeat does.
BEAT_GROUP: Final = 100

#: The part of its period by which a heartbeat is moved at once. More would make the node suspect.
MAX_BEAT_SHIFT: Final = 0.1

#: The part of a heartbeat over which a large cluster is told new settings.
SETTINGS_SPREAD: Final = 0.1

#: Messages of agents that are handled in one round of a busy event loop.
MESSAGES_PER_ROUND: Final = 32

#: Probes that a node behind address translation must miss before it counts as behind NAT.
NAT_PROBES: Final = 2

#: Where a daemon listens unless it says otherwise.
DEFAULT_PORT: Final = 2377


class LivenessListener(Protocol):
    """Who wants to know what is heard of nodes: the failure detector's owner."""

    def on_heartbeat(self, node_id: str) -> None:
        """A node said something."""
        ...

    def on_session_end(self, node_id: str, goodbye: GoodbyeReason | None) -> None:
        """A node's session ended, with a goodbye or without."""
        ...

    def on_probe_result(self, number: int, *, reachable: bool) -> None:
        """An agent answered a probe."""
        ...


class Dispatcher:
    """All sessions of one leadership."""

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
        #: Where the daemons of nodes that said hello listen.
        self.ports: dict[str, int] = {}
        #: Where other nodes reach them. The state may not have it yet.
        self.hosts: dict[str, str] = {}
        self._started = trio.Event()
        self._stopped = False
        self._settings = assignments.session_settings(replica.view)
        #: The commit of each node's newest report.
        self._last_report: dict[str, trio.Event] = {}
        self.sessions: dict[str, DispatcherSession] = {}
        self.usage = UsagePoller(replica, self.sessions)
        #: What was said of copies of nodes that were refused: by node, and by the copy's host.
        self._copies: dict[str, dict[str, str]] = {}

    async def run(self) -> None:
        """Pass changes of the state on to the sessions, until cancelled (all sessions end then)."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._fanout.run)
                with self._replica.watch() as watch:
                    self._started.set()
                    while True:
                        await watch.wait()
                        change, reset = watch.take()
                        period = self._period()
                        self._spread(change, reset=reset)
                        if self._period() < period:
                            nursery.start_soon(self._poll_old_agents, period)
        finally:
            self._stopped = True
            for session in self.sessions.values():
                session.scope.cancel()

    def _spread(self, change: ChangeSet, *, reset: bool) -> None:
        view = self._replica.view
        if reset or change.nodes or change.cluster:
            before = self._settings
            settings = self._settings = assignments.session_settings(view)
            affected = self.sessions if reset or settings != before else change.nodes
            size = settings[Role.WORKER].cluster_size
            spacing = SETTINGS_SPREAD * self._period() / size if size else 0.0
            grown = not reset and _has_only_grown(before[Role.WORKER], settings[Role.WORKER])
            for position, session in enumerate(filter(None, map(self.sessions.get, affected))):
                node = view.node(session.node_id)
                if node is None:
                    session.scope.cancel()  # removed: its next connection is told so
                else:
                    role = roles.effective_role(node)
                    delay = (
                        math.inf if grown and node.id not in change.nodes else position * spacing
                    )
                    session.set_settings(settings[role], delay=delay)

    async def serve(
        self, stream: trio.abc.Stream, node_id: str, host: str, *, caller: str = ""
    ) -> None:
        """Serve one agent until its connection ends or another takes its place.

        ``host`` is where others reach the node, ``caller`` where this connection comes from.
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
        hello = await _hello(channel)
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
                node_id, channel, scope, hello=hello, host=caller, position=self._lineage.position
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
                        self._forget_credentials(node_id)

    async def _node_exists(self, node_id: str) -> bool:
        """Whether the cluster has this node; only a quorum may say that it has not.

        A leader that was deposed without noticing does not know who joined since.
        Raises ConnectionLost while there is no quorum.
        """
        if self._replica.view.node(node_id) is None:
            try:
                await self._barrier()
            except Unavailable as exc:
                raise ConnectionLost(exc.message) from exc
        return self._replica.view.node(node_id) is not None

    async def _replace_session(self, session: DispatcherSession) -> bool:
        """Have a node's newest session be its only one; False for that of a copy of the node.

        An older one may be dead without knowing it, so it is asked. If it lives there are two
        machines, and the first keeps its place; behind a change of leaders either may be here
        first, but only one had a session before (unless its memory was copied, too).
        """
        node_id, hello = session.node_id, session.hello
        if hello.copy:
            await self._refuse_copy(session)
            return False
        while (old := self.sessions.get(node_id)) is not None:
            same_instance = hello.instance != "" and hello.instance == old.hello.instance
            is_alive = await old.ping(within=OWN_ANSWER if same_instance else ANSWER)
            if self.sessions.get(node_id) is not old:
                continue
            if is_alive and (same_instance or old.hello.resumed or not hello.resumed):
                await self._refuse_copy(session)
                return False
            self.sessions[node_id] = session
            if is_alive:
                await self._refuse_copy(old)
            old.scope.cancel()
            break
        if self._stopped:
            raise ConnectionLost("this manager is no longer the leader")
        self.sessions[node_id] = session
        return True

    async def _refuse_copy(self, copy: DispatcherSession) -> None:
        """Tell a machine that it is a copy of a node, and operators where it is."""
        refusal = IdentityInUse(copy.node_id)
        with suppress(ConnectionLost):
            await copy.channel.send(
                SessionRefused(
                    code=refusal.code, message=f"{refusal.message}; {refusal.advice}", compared=True
                )
            )
        warnings = self._copies.setdefault(copy.node_id, {})
        if copy.host in warnings:
            return
        timestamp = dt.datetime.fromtimestamp(self._now() // SECOND, dt.UTC)
        warning = f"{timestamp:%Y-%m-%d %H:%M} UTC: refused a copy of this node at {copy.host}"
        warnings[copy.host] = warning
        log.error("cloned-node-refused", node=copy.node_id, host=copy.host)
        node = self._replica.view.node(copy.node_id)
        if node is not None and node.status.state is NodeState.READY:
            change = NodeChange(id=node.id, status=replace(node.status, message=warning))
            await self._committer.submit(ChangeNodes(changes=(change,))).wait()

    async def _serve_session(self, session: DispatcherSession, hello: Hello, host: str) -> None:
        self._liveness.on_heartbeat(session.node_id)
        self.ports[session.node_id] = hello.listen_port
        self.traffic.forget(session.node_id)
        if hello.reads == formats.FIRST:
            self.traffic.sleep_blockers[session.node_id] = OLD_RELEASE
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
        """Send all that a node works by, then each change. Raises ConnectionLost."""
        try:
            await self._fanout.serve(session)
        except ConnectionLost:
            await trio.sleep(FINAL_READ_TIMEOUT)
            raise

    async def _host_of(self, node_id: str, hello: Hello, host: str) -> str:
        """Where others reach a node: at the address that it names, if that leads there."""
        node = self._replica.view.node(node_id)
        stored_addr = node.status.addr if node is not None else ""
        if hello.addr in ("", host, stored_addr):
            return hello.addr or host
        if await self._is_reachable(node_id, f"{hello.addr}:{hello.listen_port}"):
            return hello.addr
        log.warning("advertised-address-not-reached", node=node_id, address=hello.addr, used=host)
        return host

    async def _is_behind_nat(self, session: DispatcherSession, host: str) -> bool:
        """Whether a worker's address is translated, and no connection gets through to it.

        A closed control port says little of the data path. So a node keeps its plain path while it
        keeps its address, also through an upgrade, or if that path has an address of its own.
        """
        view, hello = self._replica.view, session.hello
        node = view.node(session.node_id)
        if node is None or hello.source in ("", session.host) or view.format < formats.V0_3:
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
        """End the sessions of upgraded nodes, so that the new format stores their descriptions."""
        for session in self.sessions.values():
            if session.hello.description.network_version:
                session.scope.cancel()

    async def _register(self, session: DispatcherSession, host: str) -> None:
        """Record what the node says of itself and that it is ready, if that is news."""
        node_id, hello = session.node_id, session.hello
        node = self._replica.view.node(node_id)
        if node is None:
            return
        warnings = "; ".join(self._copies.get(node_id, {}).values())
        status = NodeStatus(state=NodeState.READY, addr=host, since=self._now(), message=warnings)
        # What it lost while it was away it shall not start again, if others do the work. Committed
        # in order: before the node is ready, and is told its tasks.
        stops = lost_nodes.stop_ended(self._replica.view, node_id, hello.running)
        if stops:
            self._committer.submit(ChangeTasks(changes=tuple(stops)))
        same_status = replace(node.status, since=status.since) == status
        description = self._validate_description(session, hello.description)
        if node.description == description and same_status:
            return
        change = NodeChange(
            id=node_id,
            description=description,
            status=node.status if same_status else status,
        )
        await self._committer.submit(ChangeNodes(changes=(change,))).wait()

    def _handle_description(
        self, session: DispatcherSession, description: NodeDescription, nursery: trio.Nursery
    ) -> None:
        """Take what a node says of itself. Raises RemoteProtocolError."""
        agent_input.validate_description(description, session.node_id)
        session.described = description
        if not session.describing:
            nursery.start_soon(self._describe, session)

    def _validate_description(
        self, session: DispatcherSession, description: NodeDescription
    ) -> NodeDescription:
        """What a node may say of itself, as the log can record it."""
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
        if (level := self._replica.view.format) < formats.V0_3:
            validated = formats.downgrade(validated, level)
        return validated

    async def _describe(self, session: DispatcherSession) -> None:
        """Record what a node said of itself, if that is news: one at a time, and the newest."""
        session.describing = True
        while (description := session.described) is not None:
            session.described = None
            node = self._replica.view.node(session.node_id)
            description = self._validate_description(session, description)
            if node is not None and node.description != description:
                change = NodeChange(id=session.node_id, description=description)
                await self._committer.submit(ChangeNodes(changes=(change,))).wait()
                await trio.sleep(DESCRIBE_EVERY)
        session.describing = False

    def _forget_credentials(self, node_id: str) -> None:
        """Record that a node has thrown its certificate away: no rotation shall wait for it."""
        node = self._replica.view.node(node_id)
        if node is not None and node.description is not None:
            description = replace(node.description, credentials=Credentials())
            change = NodeChange(id=node_id, description=description)
            self._committer.submit(ChangeNodes(changes=(change,)))

    async def _read(self, session: DispatcherSession, nursery: trio.Nursery) -> None:  # noqa: C901, PLR0912 - one case for each message
        """Take what the agent says until it says goodbye. Raises ConnectionLost."""
        open_reports: set[int] = set()
        while True:
            message = await session.channel.receive()
            self._liveness.on_heartbeat(session.node_id)
            await self._gate.wait()
            match message:
                case Heartbeat():
                    response = HeartbeatResponse(shift=self._beat_shift())
                    news = (*session.take_position(), *session.take_settings())
                    await session.channel.reply(response, *news)
                case StatusReport():
                    # Agents keep a window far below this: to stop reading here would be to stop
                    # hearing their beats.
                    if len(open_reports) >= MAX_OPEN_REPORTS:
                        raise RemoteProtocolError(f"node {session.node_id} sends too many reports")
                    open_reports.add(message.seq)
                    nursery.start_soon(self._report, session, message, open_reports)
                case DescriptionUpdate():
                    self._handle_description(session, message.description, nursery)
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
                case Hello():
                    return

    def _record_traffic(self, node_id: str, report: TrafficReport) -> None:
        view, now = self._replica.view, trio.current_time()
        self.traffic.record(view, node_id, report.tasks, report.waiting, now)
        if report.cannot_wake:
            self.traffic.sleep_blockers[node_id] = NO_PACKET_LOG

    def _handle_probe_result(self, session: DispatcherSession, answer: ProbeResponse) -> None:
        if not session.handle_ping_response(answer):
            self._liveness.on_probe_result(answer.seq, reachable=answer.heard)

    async def _report(
        self, session: DispatcherSession, report: StatusReport, open_reports: set[int]
    ) -> None:
        view, node_id = self._replica.view, session.node_id
        previous = self._last_report.get(node_id)
        if previous is None or previous.is_set():  # otherwise the state is about to change
            report = agent_input.without_recorded(view, report)
        commits = [
            self._committer.submit(c) for c in agent_input.report_commands(view, node_id, report)
        ]
        if commits:
            self._last_report[node_id] = commits[-1]
            await commits[-1].wait()
        await self._gate.wait()  # hundreds of reports share a commit
        open_reports.discard(report.seq)
        if acks := session.acknowledge(report.seq, may_wait=self._fanout.is_scheduled(node_id)):
            await session.channel.reply(*acks)

    def _period(self) -> float:
        return self._settings[Role.WORKER].heartbeat / SECOND

    def _beat_shift(self) -> float:
        """Seconds from now to the nearest time at which a group of heartbeats shall arrive."""
        size = self._settings[Role.WORKER].cluster_size
        period = self._period()
        shift = -math.remainder(trio.current_time(), period * BEAT_GROUP / (size or BEAT_GROUP))
        return max(-MAX_BEAT_SHIFT * period, min(shift, MAX_BEAT_SHIFT * period))

    async def _poll_old_agents(self, old_period: float) -> None:
        """Keep the sessions of the first release alive after the heartbeat became shorter.

        Such an agent sleeps out the old period, but expects to hear from the leader within the new
        one. A question and its answer stand in for the heartbeat in both directions.
        """
        until = trio.current_time() + old_period

        async def poll(session: DispatcherSession, phase: float) -> None:
            await trio.sleep(phase * self._period())
            while self.sessions.get(session.node_id) is session and trio.current_time() < until:
                if session.welcomed:
                    await session.ping(within=SEND_TIMEOUT)
                await trio.sleep(self._period())

        sessions = [s for s in self.sessions.values() if s.hello.reads == formats.FIRST]
        async with trio.open_nursery() as nursery:
            for position, session in enumerate(sessions, start=1):
                nursery.start_soon(poll, session, position / len(sessions))

    async def request_probe(self, via: str, seq: int, node_id: str) -> None:
        """Ask an agent to find out whether another node answers it."""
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
        """Where the daemon of a node answers probes."""
        node = self._replica.view.node(node_id)
        host = daemon_host(node) if node else ""
        return f"{host}:{self.ports.get(node_id, DEFAULT_PORT)}"


def _has_only_grown(old: SessionSettings, new: SessionSettings) -> bool:
    """Whether the news is only a larger cluster. It can wait for the answer to a heartbeat."""
    resized = replace(
        old, cluster_size=new.cluster_size, heartbeat=max(old.heartbeat, new.heartbeat)
    )
    return new.cluster_size > old.cluster_size and new == resized


async def _hello(channel: Channel[AgentMessage]) -> Hello:
    """The first message of a session. Raises ConnectionLost or RemoteProtocolError."""
    with trio.move_on_after(HELLO_TIMEOUT):
        return agent_input.validate_hello(await channel.receive(), channel.peer)
    raise ConnectionLost(f"{channel.peer} did not say hello in time")


_REMOVED: Final = SessionRefused(
    code="node-removed",
    message="this node was removed from the cluster; run swarmlet leave on it and join again",
    compared=True,
)
