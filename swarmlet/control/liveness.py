"""Two-step failure detection: a silent node is *suspect* first and *down* later.

A state machine without I/O: the dispatcher reports heartbeats with its monotonic clock, and calls
:meth:`FailureDetector.tick`. The detector's records last for one leadership; the resulting node
states are in the store. Rules (docs/design/manager.md):

* Only silence counts. A lost connection is not death: a daemon that restarts within the time is
  never noticed.
* A goodbye before a restart extends the timeout; one before a shutdown counts at once.
* Peers probe a suspect node. While one of them reaches it, its timeout is doubled.
* A new leader doubles the timeout of nodes that have not connected, counted from its own start.
  While other nodes still connect, such a node may be queued: it gets the usual timeout from the
  last connection on.
* When the timeouts become shorter, silence counts from the change.
* When the detector itself was late (the leader was frozen), all deadlines move by as much.
* While the leader is steadily slow, no node goes down, and none is suspect as soon as usual. It is
  slow if its ticks keep coming late, or if the heartbeats of its own working node do.
* If most other nodes are silent but answer probes, the leader is the unreachable one: no node that
  answers probes goes down. Nor does any while the leader has no link, or receives no heartbeats at
  all, not even from its own working node.
* When most nodes of a large cluster are silent at once, they have a minute more. The last ones keep
  that time while others still return.
* When all other nodes are silent at once, the leader's own network is the likelier cause. They go
  down only after half the time of the longest stall.
* A down node is *awaited* until its silence is longer than a stall (:mod:`.stalls`).

The last two rules do not apply if a user has set the time after which a node is down.
"""

import enum
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from swarmlet.model import causes
from swarmlet.model.defaults import (
    HEARTBEAT,
    cluster_size,
    failure_timeouts,
    heartbeat_period,
    longest_stall,
)
from swarmlet.model.objects import NodeCause, NodeState, NodeStatus
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import SECOND, Instant, Seconds, next_tick

#: The timeout for a daemon that announced a restart. Its containers keep running meanwhile.
RESTART_GRACE: Final = Seconds(15.0)

#: Seconds for which no node is down while most nodes of a large cluster are silent.
MASS_SILENCE_GRACE: Final = 60.0

#: A tick that is later than this many seconds means that the leader stalled, not the nodes.
STALL_THRESHOLD: Final = 1.0

#: The leader is slow if its ticks of the last SLOW_WINDOW seconds were late by more than SLOW_DELAY
#: together. One tick counts for at most TICK, so that a single stall is no slowness.
SLOW_WINDOW: Final = 5.0
SLOW_DELAY: Final = 1.0

#: Silence after which even a slow leader calls a node suspect, so that clients avoid a dead one.
SLOW_SUSPECT_AFTER: Final = 10.0

#: For how long the silence of the leader's own working node is put down to slowness. Afterwards
#: its agent has some other fault, which must not end all failure detection.
OWN_SILENCE_LIMIT: Final = 60.0

#: Longest time between two ticks, so that a freeze is noticed.
TICK: Final = 0.5

#: Seconds between two probes of a suspect node, and for which a probe's success counts.
ASK_AGAIN: Final = 1.0
PROBE_RESULT_TTL: Final = 3.0


#: The tolerance for a former leader's clock being ahead.
_CLOCK_DIFFERENCE: Final = 3600 * SECOND

_MESSAGES: Final = {
    NodeCause.SILENT: "heartbeat failure",
    NodeCause.UNHEARD: "not heard since this manager began to lead",
    NodeCause.HEARD_BY_OTHERS: "heartbeat failure, though other nodes heard it",
    NodeCause.SHUT_DOWN: "the node shut down",
}


class LivenessTimeouts(msgspec.Struct, frozen=True):
    """Silence in seconds after which a node is suspect, and down.

    ``stretch`` is the factor by which the cluster's size slows heartbeats and probes down.
    ``longest_stall`` is the silence for which a down node is still awaited.
    """

    suspect_after: float
    down_after: float
    stretch: float = 1.0
    longest_stall: float = 0.0

    @classmethod
    def for_cluster(cls, spec: ClusterSpec, nodes: int = 0) -> "LivenessTimeouts":
        suspect, down = failure_timeouts(spec, nodes)
        stretch = heartbeat_period(ClusterSpec(), nodes) / HEARTBEAT
        return cls(suspect / SECOND, down / SECOND, stretch, longest_stall(spec) / SECOND)


class SessionState(enum.Enum):
    NONE = "none"  # not seen since this leadership began
    CONNECTED = "connected"
    LOST = "lost"
    RESTARTING = "restarting"  # said goodbye, its daemon restarts
    GONE = "gone"  # said goodbye, its host shuts down


class NodeTransition(msgspec.Struct, frozen=True):
    """A node's state changed, and why; a node that is ready again has no cause."""

    node_id: str
    state: NodeState
    cause: NodeCause | None

    @property
    def message(self) -> str:
        """The node's status message."""
        if self.cause is NodeCause.SILENT and self.state is NodeState.DISCONNECTED:
            return "heartbeat late: other nodes are asked whether they hear it"
        return _MESSAGES[self.cause] if self.cause else ""


class LivenessResult(msgspec.Struct, frozen=True):
    """The result of a tick: state changes, nodes for peers to probe, and the next tick's time.

    ``unreached``: most other nodes are alive, but cannot reach this leader.
    """

    transitions: tuple[NodeTransition, ...]
    probes: tuple[str, ...]
    wake_at: Seconds
    unreached: bool = False


class _NodeLiveness:
    __slots__ = ("heard_at", "probed_at", "reachable_until", "session", "silent", "silent_with_all")

    def __init__(self, heard_at: float) -> None:
        self.heard_at = heard_at
        self.session = SessionState.NONE
        self.silent = False  # suspect or down since its last heartbeat
        self.silent_with_all = False  # in this silence, the leader once heard no other node either
        self.probed_at = float("-inf")  # when peers last probed it
        self.reachable_until = float("-inf")  # when the last successful probe expires


class FailureDetector:
    """The failure detector of one leadership. All times are monotonic seconds.

    ``own_id`` is the leader's own node, whose heartbeats arrive whatever happens to the network.
    """

    def __init__(self, settings: LivenessTimeouts, started_at: float, *, own_id: str = "") -> None:
        self.settings = settings
        self._own_id = own_id
        self._records: dict[str, _NodeLiveness] = {}
        self._expected = started_at + TICK
        #: Nodes of the first tick that have not connected yet, and when the last of them connected.
        self._awaited_nodes: set[str] | None = None
        self._last_arrival = float("-inf")
        #: When there was last no mass silence, and until when one lasts unless more nodes return.
        self._majority_heard_at = started_at
        self._recovers_until = float("-inf")
        #: The times of the recent ticks that were late, each with its delay.
        self._late_ticks: deque[tuple[float, float]] = deque()
        self._own_heartbeat_at = started_at
        #: When the leader last found itself slow.
        self._slow_at = float("-inf")

    def configure(self, settings: LivenessTimeouts, now: float) -> None:
        """Change the timeouts. If they shrink, silence counts from now."""
        if settings.suspect_after < self.settings.suspect_after:
            for record in self._records.values():
                if not record.silent:
                    record.heard_at = now
        self.settings = settings

    def on_heartbeat(self, node_id: str, now: float) -> None:
        """Record a heartbeat, which clears any suspicion of the node."""
        record = self._record(node_id, now)
        if node_id == self._own_id:
            self._own_heartbeat_at = now
        if self._awaited_nodes and node_id in self._awaited_nodes:
            self._awaited_nodes.remove(node_id)
            self._last_arrival = max(self._last_arrival, now)
        if record.silent and now < self._recovers_until:
            self._recovers_until = now + self.settings.suspect_after
        record.heard_at = max(record.heard_at, now)
        record.session = SessionState.CONNECTED
        record.silent = record.silent_with_all = False
        record.probed_at = record.reachable_until = float("-inf")

    def on_disconnect(self, node_id: str, now: float) -> None:
        """Record a connection that broke without a goodbye. The node's timeouts stay the same."""
        record = self._record(node_id, now)
        if record.session is SessionState.CONNECTED:
            record.session = SessionState.LOST

    def has_seen(self, node_id: str) -> bool:
        """Whether the node has connected during this leadership."""
        record = self._records.get(node_id)
        return record is not None and record.session is not SessionState.NONE

    def on_goodbye(self, node_id: str, now: float, *, restart: bool) -> None:
        """Record that a node ended its session on purpose, for a restart or a shutdown."""
        record = self._record(node_id, now)
        record.heard_at = max(record.heard_at, now)
        record.session = SessionState.RESTARTING if restart else SessionState.GONE
        record.silent = record.silent_with_all = False
        record.probed_at = record.reachable_until = float("-inf")

    def on_probe_result(self, node_id: str, now: float, *, reachable: bool) -> None:
        """Record a peer's probe of a silent node. One success outweighs any number of failures."""
        record = self._records.get(node_id)
        if record is not None and record.silent and reachable:
            record.reachable_until = now + PROBE_RESULT_TTL * self.settings.stretch

    def is_unresponsive(self, node_id: str) -> bool:
        """Whether a node has become suspect or down since its last heartbeat."""
        record = self._records.get(node_id)
        return record is not None and record.silent

    def is_awaited(self, node_id: str, now: float) -> bool:
        """Whether a node's silence is still short enough to be a stall."""
        record = self._records.get(node_id)
        if record is None or record.session is SessionState.GONE:
            return False
        return now < record.heard_at + self.settings.longest_stall

    def is_isolated(self) -> bool:
        """Whether the leader has other nodes, and none of them is responsive."""
        others = self._peer_records()
        return bool(others) and not any(map(_is_responsive, others))

    def tick(
        self, now: float, nodes: Mapping[str, NodeState], *, has_link: bool = True
    ) -> LivenessResult:
        """Check the timeouts of all nodes, given their stored states.

        ``has_link``: the leader's own network interface has a link.
        """
        self._compensate_for_stall(now)
        if self._are_ticks_late(now) or self._is_own_heartbeat_late(now):
            self._slow_at = now
        if self._awaited_nodes is None:
            self._awaited_nodes = {node_id for node_id in nodes if not self.has_seen(node_id)}
        for removed_id in self._records.keys() - nodes.keys():
            del self._records[removed_id]
        if self._is_overloaded(now):
            self._defer_down(self._records.values(), now)
        elif not has_link:
            _reset_deadlines(self._peer_records(), now)
        unreached = self._defer_reachable_suspects(now)
        transitions = []
        probes = []
        wake_at = next_tick(now, TICK)
        probe_interval = ASK_AGAIN * self.settings.stretch
        candidates = sorted(self._nodes_to_evaluate(nodes, wake_at))
        self._defer_mass_silence(candidates, nodes, now)
        self._note_total_silence(nodes)
        for node_id in candidates:
            record = self._record(node_id, now)
            state, deadline = self._evaluate(record, now)
            wake_at = min(wake_at, deadline)
            if state is NodeState.DISCONNECTED and now - record.probed_at >= probe_interval:
                record.probed_at = now
                probes.append(node_id)
            record.silent |= state is not NodeState.READY
            if _needs_transition(record, nodes[node_id], state):
                cause = _cause_of_state(record, state, now)
                transitions.append(NodeTransition(node_id, state, cause))
        self._expected = wake_at
        return LivenessResult(tuple(transitions), tuple(probes), Seconds(wake_at), unreached)

    def _nodes_to_evaluate(self, nodes: Mapping[str, NodeState], until: float) -> list[str]:
        """The nodes whose state may change by ``until``: usually none."""
        recent = until - self.settings.suspect_after
        ready = NodeState.READY
        connected = SessionState.CONNECTED
        return [
            node_id
            for node_id, state in nodes.items()
            if (record := self._records.get(node_id)) is None
            or not (state is ready and record.session is connected and record.heard_at > recent)
        ]

    def _peer_records(self) -> list[_NodeLiveness]:
        return [record for node_id, record in self._records.items() if node_id != self._own_id]

    def _is_overloaded(self, now: float) -> bool:
        """Whether no node's heartbeats arrive, not even those of the leader's own working node.

        After a change of the leader on overloaded machines, all nodes need long to find it. If they
        were marked down, the first to connect would get all tasks.
        """
        own_record = self._records.get(self._own_id)
        any_responsive = any(map(_is_responsive, self._records.values()))
        return (
            own_record is not None and _is_reachable_by_peer(own_record, now) and not any_responsive
        )

    def _defer_reachable_suspects(self, now: float) -> bool:
        """Keep suspects that answer probes from going down, if they are most of the other nodes.

        Returns whether they are. A few such nodes may have a network fault of their own: those go
        down as usual, so that their tasks run elsewhere.
        """
        others = self._peer_records()
        alive = sum(_is_reachable_by_peer(record, now) for record in others if record.silent)
        if not alive:
            return False
        responsive = sum(map(_is_responsive, others))
        if responsive and alive < max(responsive, 2):
            return False
        reachable = [
            record for record in self._records.values() if _is_reachable_by_peer(record, now)
        ]
        self._defer_down(reachable, now)
        return True

    def _defer_mass_silence(
        self, candidates: list[str], nodes: Mapping[str, NodeState], now: float
    ) -> None:
        """Wait if most nodes of a large cluster are suspect: overload is the likely cause.

        Probes fail then too, and to replace all those tasks would add to the load. The nodes
        return one after the other, so the wait goes on while they do.
        """
        not_down = [node_id for node_id in candidates if nodes[node_id] is not NodeState.DOWN]
        living = len(nodes) - len(candidates) + len(not_down)
        silent = [self._records[node_id] for node_id in not_down if self.is_unresponsive(node_id)]
        is_majority = cluster_size(living) > 0 and 2 * len(silent) > living
        if is_majority:
            self._recovers_until = now + self.settings.suspect_after
        if now < min(self._recovers_until, self._majority_heard_at + MASS_SILENCE_GRACE) and silent:
            self._defer_down(silent, now)
        elif not is_majority:
            self._majority_heard_at = now
            self._recovers_until = float("-inf")

    def _note_total_silence(self, nodes: Mapping[str, NodeState]) -> None:
        """If all other live nodes are silent at once, mark each as part of that silence.

        Each keeps its mark until it is heard. After a fault of the leader's network they return one
        by one, and the first would otherwise bring all the others down.
        """
        if not self.is_isolated():
            return
        living = [
            record
            for node_id, record in self._records.items()
            if node_id != self._own_id and nodes[node_id] is not NodeState.DOWN
        ]
        if all(record.silent for record in living):
            for record in living:
                record.silent_with_all = True

    def _defer_down(self, records: Iterable[_NodeLiveness], now: float) -> None:
        """Postpone marking silent nodes as down. They stay suspect, and are still probed."""
        for record in records:
            if record.silent:
                suspect_at, _ = self._suspect_and_down_times(record, now)
                record.heard_at += max(0.0, now - suspect_at)

    def _record(self, node_id: str, now: float) -> _NodeLiveness:
        record = self._records.get(node_id)
        if record is None:
            record = self._records[node_id] = _NodeLiveness(now)
        return record

    def _compensate_for_stall(self, now: float) -> None:
        """Extend all deadlines by the leader's own stall if this tick comes far too late."""
        late = now - self._expected
        if late > STALL_THRESHOLD:
            for record in self._records.values():
                record.heard_at = min(now, record.heard_at + late)

    def _are_ticks_late(self, now: float) -> bool:
        """Record the delay of this tick, and return whether the recent ones add up to slowness."""
        if now > self._expected:
            self._late_ticks.append((now, min(now - self._expected, TICK)))
        while self._late_ticks and self._late_ticks[0][0] < now - SLOW_WINDOW:
            self._late_ticks.popleft()
        return sum(delay for _, delay in self._late_ticks) > SLOW_DELAY

    def _is_own_heartbeat_late(self, now: float) -> bool:
        """Whether the leader's own node works, and yet its heartbeats do not arrive in time.

        A node whose engine is lost has no session and fails its probe, so it still goes down.
        """
        record = self._records.get(self._own_id)
        if record is None or now - self._own_heartbeat_at > OWN_SILENCE_LIMIT:
            return False
        is_working = record.session is SessionState.CONNECTED or _is_reachable_by_peer(record, now)
        return is_working and now >= record.heard_at + self.settings.suspect_after

    def _evaluate(self, record: _NodeLiveness, now: float) -> tuple[NodeState, float]:
        """The state of a node by the length of its silence, and when that state ends."""
        if record.session is SessionState.GONE:
            return NodeState.DOWN, float("inf")
        suspect_at, down_at = self._suspect_and_down_times(record, now)
        # What a slow leader did not hear proves nothing, so silence counts from its recovery.
        down_at = max(down_at, self._slow_at + self.settings.down_after)
        if not record.silent:  # a suspect stays one, so that it is still probed
            after_recovery = self._slow_at + self.settings.suspect_after
            suspect_at = max(suspect_at, min(after_recovery, record.heard_at + SLOW_SUSPECT_AFTER))
        if now < suspect_at:
            return NodeState.READY, suspect_at
        if now < down_at:
            return NodeState.DISCONNECTED, down_at
        return NodeState.DOWN, float("inf")

    def _suspect_and_down_times(self, record: _NodeLiveness, now: float) -> tuple[float, float]:
        suspect = self.settings.suspect_after
        down = self.settings.down_after
        if record.session is SessionState.RESTARTING:
            with_grace = max(suspect, RESTART_GRACE)
            down = with_grace + down - suspect
            suspect = with_grace
        elif record.session is SessionState.NONE:
            queued = self._last_arrival - record.heard_at
            suspect += suspect if record.silent else max(suspect, queued)
            down += max(down, queued)
        if _is_reachable_by_peer(record, now):
            down = max(down, 2 * self.settings.down_after)
        if record.silent_with_all:
            # Not the whole stall: if the nodes are really lost, no replica of theirs serves.
            down = max(down, self.settings.longest_stall / 2)
        return record.heard_at + suspect, record.heard_at + down


def _reset_deadlines(records: Iterable[_NodeLiveness], now: float) -> None:
    """Restart the nodes' timeouts as a new leader does, because no heartbeat could arrive."""
    for record in records:
        if record.session is not SessionState.GONE:
            record.session = SessionState.NONE
            record.heard_at = now


def _is_reachable_by_peer(record: _NodeLiveness, now: float) -> bool:
    """Whether a peer's probe has recently reached a silent node."""
    return now < record.reachable_until


def _is_responsive(record: _NodeLiveness) -> bool:
    return not record.silent and record.session in {SessionState.CONNECTED, SessionState.RESTARTING}


#: From better to worse.
_SEVERITY: Final = {
    NodeState.READY: 0,
    NodeState.UNKNOWN: 0,
    NodeState.DISCONNECTED: 1,
    NodeState.DOWN: 2,
}


def _needs_transition(record: _NodeLiveness, stored_state: NodeState, new_state: NodeState) -> bool:
    """Whether a node's stored state must change to the newly evaluated one.

    Silence can make the state worse at any time. Only a heartbeat makes it better: neither a late
    probe result nor an extended deadline does.
    """
    if _SEVERITY[new_state] > _SEVERITY[stored_state]:
        return True
    responsive = record.session is not SessionState.NONE and not record.silent
    return new_state is NodeState.READY and stored_state is not NodeState.READY and responsive


def _cause_of_state(record: _NodeLiveness, state: NodeState, now: float) -> NodeCause | None:
    if record.session is SessionState.GONE:
        return NodeCause.SHUT_DOWN
    if state is NodeState.READY:
        return None
    if record.session is SessionState.NONE:
        return NodeCause.UNHEARD
    if state is NodeState.DOWN and _is_reachable_by_peer(record, now):
        return NodeCause.HEARD_BY_OTHERS
    return NodeCause.SILENT


def has_newer_certificate(
    status: NodeStatus, expired: Instant, *, responsive: bool, now: Instant
) -> bool:
    """Whether a node must have replaced a certificate that ended at ``expired``.

    The node was connected after that time, which the expired certificate would not allow.
    ``responsive`` refers to this leadership. A time in the future is from a wrong clock, and proves
    nothing.
    """
    if status.state is NodeState.READY and responsive:
        return True
    if causes.of_node(status) is NodeCause.UNHEARD:
        return False  # ``since`` is when a leader missed the node, which may have been off for long
    return expired < status.since <= now + _CLOCK_DIFFERENCE
