"""Two-step failure detection: a silent node is *suspect* first and *down* later.

A state machine without I/O: the dispatcher tells it what it hears, with its monotonic clock, and
asks it when the time came (:meth:`FailureDetector.tick`). What it knows is about this leadership
only; the judged states are in the store. Rules (docs/design/manager.md):

* Only silence counts. A lost connection is not death: a daemon that restarts within the time is
  never noticed.
* A goodbye before a restart gives a longer time; one before a shutdown is believed at once.
* While a peer still hears the node (asked when it becomes suspect), it has twice the time.
* A new leader gives every node it has not heard twice the time, counted from its own start. While
  other nodes still arrive, such a node may be waiting for its turn: it has the usual time from the
  last arrival on.
* When the times become shorter, silence counts from the change.
* When the detector itself was late (the leader was frozen), everybody's time is moved by as much.
* Where most of the others are silent and live all the same, it is the leader that is not reached:
  no node that answers its peers is down then. Nor is any while the leader has no link itself, or
  hears no node at all, not even its own, which works.
* When most nodes of a large cluster are silent at once, they have a minute more. The last ones keep
  that time while others still return.
"""

import enum
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from swarmlet.model.defaults import HEARTBEAT, cluster_size, failure_timeouts, heartbeat_period
from swarmlet.model.naming import NODE_SHUT_DOWN
from swarmlet.model.objects import HEARD_BY_OTHERS, NodeState, NodeStatus
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import SECOND, Instant, Seconds, next_tick

#: How long a daemon that said that it restarts may take, containers going on meanwhile.
RESTART_GRACE: Final = Seconds(15.0)

#: Seconds for which no node is down while most nodes of a large cluster are silent.
MASS_SILENCE_GRACE: Final = 60.0

#: Lateness of a tick above which the leader itself must have stood still, not the nodes.
STALL_THRESHOLD: Final = 1.0

#: Longest time between two ticks, so that a freeze is noticed.
TICK: Final = 0.5

#: Seconds between two questions to peers about a suspect, and for which their answer counts.
ASK_AGAIN: Final = 1.0
PROBE_RESULT_TTL: Final = 3.0


#: By so much the clock of a former leader may be ahead without being wrong.
_CLOCK_DIFFERENCE: Final = 3600 * SECOND

#: The status message of a node that was silent from the beginning of a leadership. Nobody knows for
#: how long before: all managers may have been off.
UNHEARD: Final = "not heard since this manager began to lead"


class LivenessTimeouts(msgspec.Struct, frozen=True):
    """Silence in seconds after which a node is suspect, and down.

    ``stretch`` is the factor by which the cluster's size slows heartbeats and probes down.
    """

    suspect_after: float
    down_after: float
    stretch: float = 1.0

    @classmethod
    def for_cluster(cls, spec: ClusterSpec, nodes: int = 0) -> "LivenessTimeouts":
        """Those of a cluster with so many nodes."""
        suspect, down = failure_timeouts(spec, nodes)
        return cls(
            suspect / SECOND, down / SECOND, heartbeat_period(ClusterSpec(), nodes) / HEARTBEAT
        )


class SessionState(enum.Enum):
    """What is known of a node's session with this leader."""

    NONE = "none"  # not seen since this leadership began
    CONNECTED = "connected"
    LOST = "lost"
    RESTARTING = "restarting"  # said goodbye, its daemon restarts
    GONE = "gone"  # said goodbye, its host shuts down


class NodeTransition(msgspec.Struct, frozen=True):
    """A node's state changed, and why (for its status message)."""

    node_id: str
    state: NodeState
    message: str


class LivenessResult(msgspec.Struct, frozen=True):
    """What a tick found. ``probes``: nodes to ask others about. Tick again at ``wake_at``.

    ``unreached``: most of the others live, and do not get through to this leader.
    """

    transitions: tuple[NodeTransition, ...]
    probes: tuple[str, ...]
    wake_at: Seconds
    unreached: bool = False


class _NodeLiveness:
    """What is known of one node."""

    __slots__ = ("answered_until", "asked_at", "heard_at", "session", "silent")

    def __init__(self, heard_at: float) -> None:
        self.heard_at = heard_at
        self.session = SessionState.NONE
        self.silent = False  # found suspect or down since it was last heard
        self.asked_at = float("-inf")  # when peers were asked about it
        self.answered_until = float("-inf")  # until when it counts that one of them heard it


class FailureDetector:
    """The failure detector of one leadership. All times are monotonic seconds.

    ``own_id`` is the leader's own node: it hears itself whatever happens to its network.
    """

    def __init__(self, settings: LivenessTimeouts, started_at: float, *, own_id: str = "") -> None:
        self.settings = settings
        self._own_id = own_id
        self._records: dict[str, _NodeLiveness] = {}
        self._expected = started_at + TICK
        #: Nodes of the first tick that have not been heard since, and when the last one arrived.
        self._awaited_nodes: set[str] | None = None
        self._last_arrival = float("-inf")
        #: When there was last no mass silence, and until when one lasts unless more nodes return.
        self._majority_heard_at = started_at
        self._recovers_until = float("-inf")

    def configure(self, settings: LivenessTimeouts, now: float) -> None:
        """Judge by other times. Agents have kept to the old ones until now."""
        if settings.suspect_after < self.settings.suspect_after:
            for record in self._records.values():
                if not record.silent:
                    record.heard_at = now
        self.settings = settings

    def on_heartbeat(self, node_id: str, now: float) -> None:
        """The node was heard: whatever was suspected is over."""
        record = self._record(node_id, now)
        if self._awaited_nodes and node_id in self._awaited_nodes:
            self._awaited_nodes.remove(node_id)
            self._last_arrival = max(self._last_arrival, now)
        if record.silent and now < self._recovers_until:
            self._recovers_until = now + self.settings.suspect_after
        record.heard_at = max(record.heard_at, now)
        record.session = SessionState.CONNECTED
        record.silent = False
        record.asked_at = record.answered_until = float("-inf")

    def on_disconnect(self, node_id: str, now: float) -> None:
        """The connection broke without a goodbye. Nothing but silence follows from that."""
        record = self._record(node_id, now)
        if record.session is SessionState.CONNECTED:
            record.session = SessionState.LOST

    def has_seen(self, node_id: str) -> bool:
        """Whether the node was heard in this leadership."""
        record = self._records.get(node_id)
        return record is not None and record.session is not SessionState.NONE

    def on_goodbye(self, node_id: str, now: float, *, restart: bool) -> None:
        """The node ends its session on purpose."""
        record = self._record(node_id, now)
        record.heard_at = max(record.heard_at, now)
        record.session = SessionState.RESTARTING if restart else SessionState.GONE
        record.silent = False
        record.asked_at = record.answered_until = float("-inf")

    def on_probe_result(self, node_id: str, now: float, *, reachable: bool) -> None:
        """A peer answered whether it hears the node. One that does outweighs any that do not."""
        record = self._records.get(node_id)
        if record is not None and record.silent and reachable:
            record.answered_until = now + PROBE_RESULT_TTL * self.settings.stretch

    def is_unresponsive(self, node_id: str) -> bool:
        """Whether a node was found suspect or down since it was last heard."""
        record = self._records.get(node_id)
        return record is not None and record.silent

    def is_isolated(self) -> bool:
        """Whether no other node is heard."""
        others = self._peer_records()
        return bool(others) and not any(map(_is_responsive, others))

    def tick(
        self, now: float, nodes: Mapping[str, NodeState], *, has_link: bool = True
    ) -> LivenessResult:
        """Judge the nodes of the store, given the states they have there.

        ``has_link``: the leader's own network interface has a link.
        """
        self._compensate_for_stall(now)
        if self._awaited_nodes is None:
            self._awaited_nodes = {node_id for node_id in nodes if not self.has_seen(node_id)}
        for removed_id in self._records.keys() - nodes.keys():
            del self._records[removed_id]
        if self._is_overloaded(now):
            self._defer_down(self._records.values(), now)
        elif not has_link:
            _reset_deadlines(self._peer_records(), now)
        unreached = self._defer_reachable_suspects(now)
        transitions, probes = [], []
        wake_at, ask_again = next_tick(now, TICK), ASK_AGAIN * self.settings.stretch
        doubtful = sorted(self._nodes_to_evaluate(nodes, wake_at))
        self._defer_mass_silence(doubtful, nodes, now)
        for node_id in doubtful:
            record = self._record(node_id, now)
            state, deadline = self._evaluate(record, now)
            wake_at = min(wake_at, deadline)
            if state is NodeState.DISCONNECTED and now - record.asked_at >= ask_again:
                record.asked_at = now
                probes.append(node_id)
            record.silent |= state is not NodeState.READY
            if _needs_transition(record, nodes[node_id], state):
                transitions.append(NodeTransition(node_id, state, _message(record, state, now)))
        self._expected = wake_at
        return LivenessResult(tuple(transitions), tuple(probes), Seconds(wake_at), unreached)

    def _nodes_to_evaluate(self, nodes: Mapping[str, NodeState], until: float) -> list[str]:
        """All nodes but those that are connected, ready, and stay so until then: usually none."""
        recent, ready, connected = (
            until - self.settings.suspect_after,
            NodeState.READY,
            SessionState.CONNECTED,
        )
        return [
            node_id
            for node_id, state in nodes.items()
            if (record := self._records.get(node_id)) is None
            or not (state is ready and record.session is connected and record.heard_at > recent)
        ]

    def _peer_records(self) -> list[_NodeLiveness]:
        return [record for node_id, record in self._records.items() if node_id != self._own_id]

    def _is_overloaded(self, now: float) -> bool:
        """Whether no node gets through to this leader, not even its own, which could run tasks.

        After a change of the leader on machines that are too busy, all look for it for long. Were
        they down, the first to find it would get the tasks of all.
        """
        own_record = self._records.get(self._own_id)
        any_responsive = any(map(_is_responsive, self._records.values()))
        return (
            own_record is not None and _is_reachable_by_peer(own_record, now) and not any_responsive
        )

    def _defer_reachable_suspects(self, now: float) -> bool:
        """Keep suspects from being down that answer their peers, if they are most of the others.

        Returns whether they are. One or a few may have lost their own way out: those are judged as
        ever, or nobody would run their tasks.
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
        self, doubtful: list[str], nodes: Mapping[str, NodeState], now: float
    ) -> None:
        """Wait if most nodes of a large cluster are suspect: overload is the likely cause.

        Probes fail then too, and to replace all those tasks would add to the load. The nodes
        return one after the other, so the wait goes on while they do.
        """
        not_down = [node_id for node_id in doubtful if nodes[node_id] is not NodeState.DOWN]
        living = len(nodes) - len(doubtful) + len(not_down)
        silent = [self._records[node_id] for node_id in not_down if self.is_unresponsive(node_id)]
        is_majority = cluster_size(living) > 0 and 2 * len(silent) > living
        if is_majority:
            self._recovers_until = now + self.settings.suspect_after
        if now < min(self._recovers_until, self._majority_heard_at + MASS_SILENCE_GRACE) and silent:
            self._defer_down(silent, now)
        elif not is_majority:
            self._majority_heard_at, self._recovers_until = now, float("-inf")

    def _defer_down(self, records: Iterable[_NodeLiveness], now: float) -> None:
        """Keep silent nodes from being down now. They are asked about all the while."""
        for record in records:
            if record.silent:
                suspect_at, _ = self._deadlines(record, now)
                record.heard_at += max(0.0, now - suspect_at)

    def _record(self, node_id: str, now: float) -> _NodeLiveness:
        record = self._records.get(node_id)
        if record is None:
            record = self._records[node_id] = _NodeLiveness(now)
        return record

    def _compensate_for_stall(self, now: float) -> None:
        """Move everybody's time by ours when this tick comes far too late."""
        late = now - self._expected
        if late > STALL_THRESHOLD:
            for record in self._records.values():
                record.heard_at = min(now, record.heard_at + late)

    def _evaluate(self, record: _NodeLiveness, now: float) -> tuple[NodeState, float]:
        """The state that a node's silence deserves, and until when."""
        if record.session is SessionState.GONE:
            return NodeState.DOWN, float("inf")
        suspect_at, down_at = self._deadlines(record, now)
        if now < suspect_at:
            return NodeState.READY, suspect_at
        if now < down_at:
            return NodeState.DISCONNECTED, down_at
        return NodeState.DOWN, float("inf")

    def _deadlines(self, record: _NodeLiveness, now: float) -> tuple[float, float]:
        suspect, down = self.settings.suspect_after, self.settings.down_after
        if record.session is SessionState.RESTARTING:
            suspect, down = (
                max(suspect, RESTART_GRACE),
                max(suspect, RESTART_GRACE) + down - suspect,
            )
        elif record.session is SessionState.NONE:
            queued = self._last_arrival - record.heard_at
            suspect += suspect if record.silent else max(suspect, queued)
            down += max(down, queued)
        if _is_reachable_by_peer(record, now):
            down = max(down, 2 * self.settings.down_after)
        return record.heard_at + suspect, record.heard_at + down


def _reset_deadlines(records: Iterable[_NodeLiveness], now: float) -> None:
    """Give nodes a new leader's time: they could not be heard."""
    for record in records:
        if record.session is not SessionState.GONE:
            record.session, record.heard_at = SessionState.NONE, now


def _is_reachable_by_peer(record: _NodeLiveness, now: float) -> bool:
    """Whether a peer has heard a node that the leader does not hear."""
    return now < record.answered_until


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
    """Whether the judgement changes what the store says.

    Silence can make a node worse at any time. Better it gets only by being heard again: neither a
    peer's late answer nor time that was forgiven brings it back.
    """
    if _SEVERITY[new_state] > _SEVERITY[stored_state]:
        return True
    responsive = record.session is not SessionState.NONE and not record.silent
    return new_state is NodeState.READY and stored_state is not NodeState.READY and responsive


def _message(record: _NodeLiveness, state: NodeState, now: float) -> str:
    if record.session is SessionState.GONE:
        return NODE_SHUT_DOWN
    if state is not NodeState.READY and record.session is SessionState.NONE:
        return UNHEARD
    if state is NodeState.DISCONNECTED:
        return "heartbeat late: other nodes are asked whether they hear it"
    if state is NodeState.DOWN:
        return HEARD_BY_OTHERS if _is_reachable_by_peer(record, now) else "heartbeat failure"
    return ""


def has_newer_certificate(
    status: NodeStatus, expired: Instant, *, responsive: bool, now: Instant
) -> bool:
    """Whether a node must have replaced a certificate that ended at ``expired``.

    It was heard after that, which it cannot have been with this one. ``responsive``: in this
    leadership. A time in the future is from a wrong clock, and proves nothing.
    """
    if status.state is NodeState.READY and responsive:
        return True
    return expired < status.since <= now + _CLOCK_DIFFERENCE and status.message != UNHEARD
