"""The agent's session with the leader: it sends heartbeats and statuses, and gets assignments.

A session that ends is followed by the next one. Nothing in this module touches a container.
"""

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, Protocol

import trio

from swarmlet import __version__
from swarmlet.agent.last_leader import LastLeader
from swarmlet.errors import EngineUnavailable, IdentityInUse, OlderLeader, SwarmletError
from swarmlet.model.defaults import HEARTBEAT
from swarmlet.model.objects import HostShutdown, NodeDescription, TaskState, TaskStatus
from swarmlet.model.specs import Role
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.frames import RemoteProtocolError
from swarmlet.rpc.core.messages import (
    REPORT_WINDOW,
    Assignments,
    DescriptionUpdate,
    ForwardingAck,
    ForwardingUpdate,
    Goodbye,
    GoodbyeReason,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    ManagerMessage,
    Payloads,
    Peer,
    PositionUpdate,
    ProbeRequest,
    ProbeResponse,
    Redirect,
    RequestReport,
    SessionRefused,
    SessionSettings,
    ShutdownNotice,
    StatusAck,
    StatusReport,
    TrafficReport,
    UsageRequest,
    UsageResponse,
    Welcome,
)
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import log
from swarmlet.runtime.clock import Nanos, Rng, Seconds
from swarmlet.runtime.polling import check_early, coarse_deadline
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state import formats

#: Heartbeat periods without a message from the manager after which the session is closed.
SILENCE: Final = 2.2

#: Seconds between two rounds of connection attempts, before jitter.
RETRY: Final = 0.25

#: Seconds that each node of a large cluster adds to the retry delay. A new session costs the leader
#: about twice as much, so agents that lose their leader reconnect over twice that time.
SPREAD_PER_NODE: Final = 0.004

#: The longest spread in heartbeats: the last agent must be back before a new leader misses it.
MAX_SPREAD: Final = 0.8

#: Seconds per node of a large cluster, and in total, for which a report of only transient states is
#: delayed. The leader's cost depends on the number of messages, not of statuses.
GATHER_PER_NODE: Final = 0.001
MAX_GATHER: Final = 0.5

#: The minimum of that delay: most containers are created by then.
MIN_GATHER: Final = 0.1

#: No step waits for these states. But after the loss of a node, STARTING shows that a task may have
#: written data, so it must not be delayed for long.
_TRANSIENT: Final = frozenset({TaskState.ACCEPTED, TaskState.PREPARING, TaskState.STARTING})

#: Timeout in seconds for a goodbye to get a session, and again for the leader to close it.
GOODBYE_WAIT: Final = 1.5

#: First and longest connect timeout in seconds. A dead host sends nothing, and the next manager
#: must be tried long before the leader declares this node down. Each timeout raises the next.
DIAL_FIRST: Final = 0.75
DIAL_MAX: Final = 5.0

#: Timeout in seconds for the reply to Hello, which may need a commit.
ANSWER_TIMEOUT: Final = 5.0

#: Seconds that Hello waits for a new description. No heartbeat is sent meanwhile, so a longer wait
#: for a slow engine would make the node count as down.
DESCRIBE_TIMEOUT: Final = 0.25

#: Seconds between two refreshes of the node's description, as in Docker.
DESCRIBE_AGAIN: Final = 20.0

#: Statuses in one report; a node that returns with thousands sends several.
MAX_REPORT: Final = 500


class NodeRemoved(SwarmletError):
    """This node was removed from the cluster, or another machine has its identity."""

    code = "node-removed"


class StatusReporter:
    """Queues task statuses until the leader acknowledges them. Keeps only each task's newest."""

    def __init__(self) -> None:
        self._pending: dict[str, TaskStatus] = {}
        self._sent: dict[int, dict[str, TaskStatus]] = {}
        self._seq = 0
        #: Seconds for which transient statuses wait for others.
        self.delay = 0.0
        self._urgent = Wakeup()
        self._wake = Wakeup()
        self._has_capacity = Wakeup()

    def put(self, task_id: str, status: TaskStatus) -> None:
        self._pending[task_id] = status
        self._wake.set()
        if status.state not in _TRANSIENT:
            self._urgent.set()

    def restart(self) -> None:
        """Queue all unacknowledged statuses again, for a new session."""
        for seq in sorted(self._sent, reverse=True):
            self._pending = self._sent[seq] | self._pending
        self._sent.clear()
        self._has_capacity.notify()
        if self._pending:
            self._wake.set()

    def acknowledge(self, seq: int) -> None:
        """Drop a batch of task statuses that the leader has committed."""
        self._sent.pop(seq, None)
        self._has_capacity.notify()

    async def next(self) -> StatusReport:
        while len(self._sent) >= REPORT_WINDOW:
            await self._has_capacity.wait()
        await self._wake.wait()
        if self.delay:
            with trio.move_on_after(self.delay):
                await self._urgent.wait()
        batch = dict(list(self._pending.items())[:MAX_REPORT])
        for task_id in batch:
            del self._pending[task_id]
        if not self._pending:
            self._wake.clear()
            self._urgent.clear()
        self._seq += 1
        self._sent[self._seq] = batch
        return StatusReport(seq=self._seq, statuses=tuple(batch.items()))


class SessionHandler(Protocol):
    """The interface through which an agent's session queries and controls its node."""

    @property
    def listen_port(self) -> int: ...

    def advertised_ip(self) -> str:
        """This node's advertised IP address; "" if the leader should use the source address."""

    @property
    def instance(self) -> str:
        """A random ID of this process, which tells apart machines with the same identity."""

    async def dial(self, addr: str) -> trio.abc.Stream:
        """Connect to ``host:port`` on the AGENT protocol. Raises ConnectionLost."""

    async def probe_readiness(self, node_id: str, addr: str) -> bool:
        """Whether another node's daemon answers at an address, and could run tasks."""

    async def describe(self, *, within: float) -> NodeDescription:
        """This node's description. Raises EngineUnavailable or EngineError.

        The engine's previous answer is used, if there is one, unless it answers ``within`` seconds.
        """

    async def wait_engine_lost(self) -> None:
        """Wait until the engine has been unavailable for longer than a restart takes."""

    def statuses(self) -> dict[str, TaskStatus]:
        """The latest status of each task on this node."""

    async def running(self) -> tuple[str, ...]:
        """The IDs of the tasks that have a process; empty until the engine has listed them."""

    def usage(self, request: UsageRequest) -> UsageResponse: ...

    def on_assignments(self, work: Payloads | Assignments) -> None: ...

    def on_forwarding(self, forwarding: ForwardingUpdate) -> None: ...

    async def wait_forwarding_applied(self) -> None:
        """Wait until the kernel has applied all forwarding records received so far."""

    def on_settings(self, settings: SessionSettings) -> None: ...


class AgentSession:
    """Keeps a session with the current leader. ``saved_addrs`` returns more addresses to try."""

    def __init__(
        self,
        node: SessionHandler,
        *,
        managers: Sequence[Peer],
        saved_addrs: Callable[[], Sequence[str]] = tuple,
        last_leader: LastLeader | None = None,
        rng: Rng,
    ) -> None:
        self._node = node
        self._last_leader = last_leader or LastLeader()
        #: The address of a leader that this node rejects as outdated, until the next session.
        self.older_leader = ""
        self._managers = list(managers)
        self._saved_addrs = saved_addrs
        self._announced_addrs: dict[str, str] = {}
        self._dial_scope = trio.CancelScope()
        self._rng = rng
        self._reporter = StatusReporter()
        self._traffic = TrafficReport()
        self._traffic_changed = Wakeup()
        self._requests: RequestReport | None = None
        self._requests_changed = Wakeup()
        self._channel: Channel[ManagerMessage] | None = None
        self._hint: str | None = None
        self._period = HEARTBEAT
        self._beat_timer = trio.CancelScope()
        #: When the latest records arrived that the node has confirmed in this session.
        self._confirmed_at = -math.inf
        self._cluster_size = 0
        self._role = Role.WORKER
        self._leaving = False
        self._shutdown: HostShutdown | None = None
        self._backoff_timer = trio.CancelScope()
        self._dial_timeout = DIAL_FIRST
        self._session_count = 0
        self._connected = Wakeup()
        self._disconnected = Wakeup()
        self._disconnected.set()
        self._description_changed = Wakeup()
        self._address_changed = Wakeup()
        self._stopped = False
        self._resumed = self._copy = False
        self._digests: tuple[tuple[str, bytes], ...] = ()
        #: Whether a leader exists and has not yet accepted or refused this node.
        self.awaits_leader = False
        self._logged_ends: set[tuple[str, str]] = set()  # manager and reason, since a session began
        self._disconnected_since = -math.inf  # no session yet

    def disconnected_for(self) -> Seconds:
        """Seconds since the last session ended; 0 during a session."""
        return Seconds(0 if self._channel else trio.current_time() - self._disconnected_since)

    @property
    def manager(self) -> str:
        """The address of the leader that holds the session; "" while there is none."""
        return self._channel.peer if self._channel is not None else ""

    def set_managers(self, managers: Sequence[Peer]) -> None:
        """Replace the list of managers to dial, unless the new list is empty."""
        self._managers = list(managers) or self._managers

    def record_manager_address(self, manager: Peer) -> tuple[Peer, ...]:
        """Store a manager's new address; return all addresses announced since the last session."""
        if self._channel is None and self._announced_addrs.get(manager.id) != manager.addr:
            log.info("manager-found", node=manager.id, address=manager.addr)
            self._announced_addrs[manager.id] = self._hint = manager.addr
            self._dial_scope.cancel()  # it may be dialling an outdated address
            self._backoff_timer.cancel()
        return tuple(Peer(*entry) for entry in self._announced_addrs.items())

    def reregister(self) -> None:
        """End the current session, so that the next one registers this node's new address."""
        self._address_changed.set()

    def refresh_description(self) -> None:
        """Send the node's changed description to the leader, if there is a session."""
        self._description_changed.set()

    def report(self, task_id: str, status: TaskStatus) -> None:
        """Report a task's status, now or as soon as there is a session."""
        self._reporter.put(task_id, status)

    def report_traffic(self, report: TrafficReport, *, changed: bool) -> None:
        """Store the latest traffic report for new sessions; send it now if it has ``changed``."""
        self._traffic = report
        if changed:
            self._traffic_changed.set()

    def report_requests(self, report: RequestReport) -> None:
        """Send a request report if it has changed, and again in each new session."""
        if report != self._requests:
            self._requests = report
            self._requests_changed.set()

    async def announce_shutdown(self, shutdown: HostShutdown) -> None:
        """Tell the leader that this host shuts down: now, and in each later session."""
        self._shutdown = shutdown
        if self._channel is not None:
            with suppress(ConnectionLost):
                await self._channel.send(ShutdownNotice(shutdown=shutdown))

    async def send_goodbye(self, reason: GoodbyeReason) -> None:
        """Send the leader the reason why this node stops, and start no further session.

        Waits briefly for a session, since leadership may just have moved, and gives up silently.
        Then waits for the leader to close the connection: closing first could lose the message.
        """
        self._leaving = True
        self._backoff_timer.cancel()
        with trio.move_on_after(GOODBYE_WAIT):
            await self._connected.wait()
        self._stopped = True
        if self._channel is not None:
            try:
                await self._channel.send(Goodbye(reason=reason))
            except ConnectionLost:
                log.info("goodbye-not-sent")
            with trio.move_on_after(GOODBYE_WAIT):
                await self._disconnected.wait()

    async def wait_disconnected(self) -> None:
        """Wait until there is no session."""
        await self._disconnected.wait()

    async def report_clone(self) -> None:
        """Report to the leader that this machine is a clone of its node. Never fails or hangs."""
        self._copy = True
        with trio.move_on_after(ANSWER_TIMEOUT), suppress(NodeRemoved):
            await self.run()

    async def run(self) -> None:
        """Reconnect to the leader until cancelled or after a goodbye. Raises NodeRemoved."""
        failed: set[str] = set()
        while not self._stopped:
            for addr in self._managers_to_try(last=failed):
                if await self._try_session(addr) and self._spread():
                    await self._resume(addr)
                    failed = {addr}
                    break
                failed.add(addr)
                if self._hint in failed:
                    self._hint = None  # a follower redirected to a dead leader
                if self._hint is not None or self._stopped:
                    break
            else:
                failed.clear()
                await self._back_off(trio.current_time())

    async def _try_session(self, addr: str) -> bool:
        """Run a session with a manager; return whether it was accepted. Raises NodeRemoved."""
        count_before = self._session_count
        refusal = ""
        try:
            await self._connect_and_run(addr)
        except* NodeRemoved as group:
            refusal = str(group.exceptions[0])
        except* SwarmletError as group:
            # A broken connection, a protocol error or an engine outage ends only the session.
            self.awaits_leader = False
            if group.subgroup(OlderLeader):
                self.older_leader = addr
            self._log_disconnect(addr, str(group.exceptions[0]))
        if refusal:
            raise NodeRemoved(refusal)
        return self._session_count != count_before

    async def _resume(self, addr: str) -> None:
        """In a large cluster, retry the last leader after a random delay until it fails; back off.

        If only the connection broke, the node must return before the leader declares it down. The
        backoff keeps all agents from dialling the next leader at once. Raises NodeRemoved.
        """
        while True:
            await self._sleep_until(trio.current_time() + self._spread() * self._rng.random() / 2)
            if self._stopped or not await self._try_session(addr):
                break
        await self._back_off(self._disconnected_since, width=2)

    def _spread(self) -> float:
        """Seconds over which agents spread their reconnects. Managers are few, and do not wait."""
        if self._role is Role.MANAGER or self._leaving:
            return 0.0
        return min(SPREAD_PER_NODE * self._cluster_size, MAX_SPREAD * _seconds(self._period))

    async def _back_off(self, since: float, *, width: int = 1) -> None:
        factor = 0.5 + width * self._rng.random()
        await self._sleep_until(since + max(RETRY, self._spread()) * factor)

    async def _sleep_until(self, deadline: float) -> None:
        with trio.move_on_at(deadline) as self._backoff_timer:
            await trio.sleep_forever()

    def _log_disconnect(self, addr: str, reason: str) -> None:
        """Log each reason once, so that a long outage does not flood the log."""
        if (addr, reason) not in self._logged_ends:
            self._logged_ends.add((addr, reason))
            log.info("session-ended", manager=addr, reason=reason)

    def _managers_to_try(self, *, last: Collection[str]) -> list[str]:
        """Addresses to try: the hinted leader first, the others from a random start."""
        addresses = [peer.addr for peer in self._managers]
        start = int(self._rng.random() * len(addresses)) if addresses else 0
        rotated = addresses[start:] + addresses[:start]
        order = list(
            dict.fromkeys((*self._announced_addrs.values(), *rotated, *self._saved_addrs()))
        )
        order.sort(key=lambda addr: addr in last)
        hint = self._hint
        self._hint = None
        return [hint, *(a for a in order if a != hint)] if hint else order

    async def _connect_and_run(self, addr: str) -> None:
        """Run one session. Raises NodeRemoved, or a SwarmletError that ends only the session."""
        # Query the engine before dialling, so that the manager does not wait for Hello.
        self._address_changed.clear()
        description = await self._node.describe(within=DESCRIBE_TIMEOUT)
        running = await self._node.running()
        stream = await self._dial(addr)
        channel: Channel[ManagerMessage] = Channel(stream, ManagerMessage, peer=addr)
        try:
            hello = Hello(
                description=description,
                listen_port=self._node.listen_port,
                addr=self._node.advertised_ip(),
                source=stream.local_host if isinstance(stream, TlsStream) else "",
                swarmlet_version=__version__,
                reads=formats.NEWEST,
                instance=self._node.instance,
                resumed=self._resumed,
                copy=self._copy,
                running=running,
                digests=self._digests,
                position=self._last_leader.position,
                shutdown=self._shutdown,
            )
            if not await self._handshake(channel, hello):
                return
            log.info("session-started", manager=addr)
            self._logged_ends.clear()
            self._announced_addrs.clear()
            self._channel = channel
            self._session_count += 1
            self._disconnected.clear()
            self._connected.set()
            if self._shutdown is not None and hello.shutdown is None:  # it began in the handshake
                await self.announce_shutdown(self._shutdown)
            await self._run_session(channel, description)
        finally:
            if self._channel is not None:
                self._channel = None
                self._disconnected_since = trio.current_time()
                self._disconnected.set()
                self._connected.clear()
            await channel.aclose()

    async def _dial(self, addr: str) -> trio.abc.Stream:
        # A handshake that is given up has cost a busy manager as much as one that succeeds.
        with trio.move_on_after(max(self._dial_timeout, self._spread())) as self._dial_scope:
            return await self._node.dial(addr)
        self._dial_timeout = min(self._dial_timeout * 1.5, DIAL_MAX)
        raise ConnectionLost(f"{addr} does not answer")

    async def _handshake(self, channel: Channel[ManagerMessage], hello: Hello) -> bool:
        """Send Hello; return whether the manager is the leader and accepts this node."""
        await channel.send(hello)
        self.awaits_leader = True
        answer = await _receive_answer(channel)
        self._dial_timeout = DIAL_FIRST
        match answer:
            case Welcome() if self._copy:  # an older version, which does not tell copies apart
                raise NodeRemoved("another machine has the identity of this node")
            case Welcome():
                self._last_leader.require_compared(compared=answer.position is not None)
                self._last_leader.record(answer.position, urgent=True)
                self._resumed = True
                self.older_leader = ""
                self._apply_settings(
                    SessionSettings(
                        heartbeat=answer.heartbeat,
                        managers=answer.managers,
                        role=answer.role,
                        credentials=answer.credentials,
                        cluster_size=answer.cluster_size,
                        port_labels=answer.port_labels,
                        log_labels=answer.log_labels,
                        ends_tasks=answer.ends_tasks,
                    )
                )
                return True
            case Redirect():
                self._cluster_size = answer.cluster_size
                self.set_managers(answer.managers)
                self._hint = answer.leader.addr if answer.leader else None
                self.awaits_leader = self._hint is not None
                return False
            case SessionRefused():
                self._last_leader.require_compared(compared=answer.compared)
                raise _refusal_error(answer)
            case _:
                raise RemoteProtocolError("the manager did not answer hello")

    async def _run_session(
        self, channel: Channel[ManagerMessage], description: NodeDescription
    ) -> None:
        self._reporter.restart()
        self._confirmed_at = -math.inf
        for task_id, status in self._node.statuses().items():
            self._reporter.put(task_id, status)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_heartbeats, channel)
            nursery.start_soon(self._send_reports, channel)
            nursery.start_soon(self._send_traffic, channel)
            nursery.start_soon(self._send_requests, channel)
            nursery.start_soon(self._send_descriptions, channel, description)
            nursery.start_soon(self._end_without_engine)
            nursery.start_soon(self._end_on_address_change)
            while True:
                self._handle_message(await self._listen(channel), channel, nursery)

    async def _listen(self, channel: Channel[ManagerMessage]) -> ManagerMessage:
        """Wait for a message. Raises ConnectionLost after too long a silence."""
        with trio.move_on_after(_seconds(self._period) * SILENCE):
            return await channel.receive()
        raise ConnectionLost(f"{channel.peer} sends nothing")

    def _handle_message(
        self, message: ManagerMessage, channel: Channel[ManagerMessage], nursery: trio.Nursery
    ) -> None:
        match message:
            case Payloads() | Assignments():
                self._node.on_assignments(message)
            case ForwardingUpdate():
                self._node.on_forwarding(message.decompress())
                self._digests = message.digests
                if message.last and message.confirm:
                    nursery.start_soon(self._confirm, channel, message.seq)
            case StatusAck():
                self._reporter.acknowledge(message.seq)
            case SessionSettings():
                self._apply_settings(message)
            case PositionUpdate():
                self._last_leader.record(message.position, urgent=message.orders)
            case ProbeRequest():
                nursery.start_soon(self._answer_probe, channel, message)
            case UsageRequest():
                nursery.start_soon(channel.send, self._node.usage(message))
            case HeartbeatResponse():
                self._beat_timer.deadline += message.shift
            case SessionRefused():
                raise _refusal_error(message)
            case Redirect() | Welcome():
                raise RemoteProtocolError("the manager sent a second welcome")

    def _apply_settings(self, settings: SessionSettings) -> None:
        self.set_managers(settings.managers)
        if settings.heartbeat < self._period:
            # The leader applies the new period at once. All agents get it together, so add jitter.
            soon = trio.current_time() + _seconds(settings.heartbeat) * self._rng.random()
            self._beat_timer.deadline = min(self._beat_timer.deadline, soon)
        self._period = settings.heartbeat
        self._role = settings.role
        self._cluster_size = settings.cluster_size
        delay = GATHER_PER_NODE * settings.cluster_size
        self._reporter.delay = min(max(delay, MIN_GATHER), MAX_GATHER)
        self._node.on_settings(settings)

    async def _confirm(self, channel: Channel[ManagerMessage], seq: int) -> None:
        arrived_at = trio.current_time()
        await self._node.wait_forwarding_applied()
        await channel.send(ForwardingAck(seq=seq))
        self._confirmed_at = arrived_at

    async def _send_heartbeats(self, channel: Channel[ManagerMessage]) -> None:
        while True:
            self._beat_timer = trio.move_on_at(trio.current_time() + _seconds(self._period))
            if not self._cluster_size or await self._wait_beat_needed():
                await channel.reply(Heartbeat())
            check_early(min(_seconds(self._period), _seconds(HEARTBEAT)))
            with self._beat_timer:
                await trio.sleep_forever()

    async def _wait_beat_needed(self) -> bool:
        """Delay a heartbeat while acks of forwarding updates replace it; False if it is skipped.

        The following heartbeat keeps its time, or all nodes would send theirs at the same moment.
        """
        with self._beat_timer as timer:
            confirmed_at = trio.current_time() - _seconds(self._period)
            while confirmed_at < self._confirmed_at:
                confirmed_at = self._confirmed_at
                await trio.sleep_until(confirmed_at + _seconds(self._period))
        self._beat_timer = trio.move_on_at(timer.deadline)
        return not timer.cancelled_caught

    async def _end_without_engine(self) -> None:
        """End the session when the engine is lost, so that the leader reschedules the tasks."""
        await self._node.wait_engine_lost()
        raise EngineUnavailable("the Docker Engine does not answer")

    async def _end_on_address_change(self) -> None:
        await self._address_changed.wait()
        raise ConnectionLost("the address of this node changed")

    async def _send_reports(self, channel: Channel[ManagerMessage]) -> None:
        while True:
            await channel.send(await self._reporter.next())

    async def _send_traffic(self, channel: Channel[ManagerMessage]) -> None:
        if self._traffic != TrafficReport():
            self._traffic_changed.set()
        while True:
            await self._traffic_changed.take()
            await channel.send(self._traffic)

    async def _send_requests(self, channel: Channel[ManagerMessage]) -> None:
        self._requests_changed.clear()
        while True:
            if self._requests is not None:
                await channel.send(self._requests)
            await self._requests_changed.take()

    async def _send_descriptions(
        self, channel: Channel[ManagerMessage], last_sent: NodeDescription
    ) -> None:
        while True:
            with trio.move_on_at(coarse_deadline(DESCRIBE_AGAIN)):
                await self._description_changed.wait()
            self._description_changed.clear()
            description = await self._node.describe(within=math.inf)
            if description != last_sent:
                await channel.send(DescriptionUpdate(description=description))
                last_sent = description

    async def _answer_probe(self, channel: Channel[ManagerMessage], request: ProbeRequest) -> None:
        healthy = await self._node.probe_readiness(request.node_id, request.addr)
        await channel.send(ProbeResponse(seq=request.seq, heard=healthy))


async def _receive_answer(channel: Channel[ManagerMessage]) -> ManagerMessage:
    """Receive the manager's reply to Hello. Raises ConnectionLost on a timeout."""
    with trio.move_on_after(ANSWER_TIMEOUT):
        return await channel.receive()
    raise ConnectionLost(f"{channel.peer} does not answer hello")


def _refusal_error(refusal: SessionRefused) -> SwarmletError:
    """The exception for a refused session. NodeRemoved makes the node stop its tasks."""
    if refusal.code in {NodeRemoved.code, IdentityInUse.code}:
        return NodeRemoved(refusal.message)
    if refusal.code == OlderLeader.code:
        return OlderLeader()
    return RemoteProtocolError(f"the manager refuses this session: {refusal.message}")


def _seconds(period: Nanos) -> float:
    return period / 1e9
