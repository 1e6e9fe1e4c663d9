"""The failure detector's two steps, suspect and down, on a fake clock."""

from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.control.liveness import (
    OWN_SILENCE_LIMIT,
    RESTART_GRACE,
    STALL_THRESHOLD,
    TICK,
    FailureDetector,
    LivenessTimeouts,
    has_newer_certificate,
)
from swarmlet.model.objects import NodeCause, NodeState, NodeStatus
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import Instant

SETTINGS = LivenessTimeouts(suspect_after=1.7, down_after=3.3)
READY, SUSPECT, DOWN = NodeState.READY, NodeState.DISCONNECTED, NodeState.DOWN


class Bench:
    """A failure detector with punctual ticks, and the node states that it produces."""

    def __init__(self, *names: str, state: NodeState = NodeState.READY, me: str = "") -> None:
        self.now = 100.0
        self.detector = FailureDetector(SETTINGS, self.now, own_id=me)
        self.linked = True
        self._unreached = False
        self.states = dict.fromkeys(names or ("n",), state)
        self.history: list[tuple[float, str, NodeState]] = []
        self.probes: list[str] = []
        self._wake_at = self.now
        self.tick()

    def tick(self) -> None:
        result = self.detector.tick(self.now, self.states, has_link=self.linked)
        self._unreached = result.unreached
        for change in result.transitions:
            self.states[change.node_id] = change.state
            self.history.append((self.now, change.node_id, change.state))
        self.probes += result.probes
        self._wake_at = result.wake_at
        assert self._wake_at > self.now

    def live(self, *silent: str, seconds: float, dead: Collection[str] = ()) -> None:
        """Let time pass: ``silent`` nodes answer only probes, ``dead`` ones nothing."""
        for _ in range(round(seconds * 2)):
            self.advance(0.5)
            for name in self.states.keys() - {*silent, *dead}:
                self.beat(name)
            for name in (*silent, *dead):
                self.detector.on_probe_result(name, self.now, reachable=name in silent)

    def advance(self, seconds: float) -> None:
        """Let time pass, with every tick on time."""
        end = self.now + seconds
        while self._wake_at <= end:
            self.now = self._wake_at
            self.tick()
        self.now = end

    def is_unreached(self) -> bool:
        return self._unreached

    def beat(self, name: str = "n") -> None:
        self.detector.on_heartbeat(name, self.now)
        self.tick()

    def when(self, state: NodeState, name: str = "n") -> float:
        return next(
            at for at, node, new_state in self.history if (node, new_state) == (name, state)
        )


@pytest.fixture
def bench():
    bench = Bench()
    bench.detector.on_heartbeat("n", bench.now)
    return bench


def test_a_silent_node_is_suspect_then_down(bench):
    bench.advance(5)
    assert bench.when(SUSPECT) == pytest.approx(101.7)
    assert bench.when(DOWN) == pytest.approx(103.3)
    assert bench.probes == ["n", "n"]


def test_a_late_heartbeat_within_the_timeout_changes_no_state(bench):
    for _ in range(10):
        bench.advance(1.6)
        bench.beat()
    assert bench.history == []


def test_a_heartbeat_makes_a_suspect_node_ready_at_once(bench):
    bench.advance(2)
    bench.beat()
    assert bench.states["n"] is READY
    bench.advance(2)
    assert bench.probes == ["n", "n"]


def test_a_heartbeat_makes_a_down_node_ready_again(bench):
    bench.advance(10)
    bench.beat()
    assert [state for _, _, state in bench.history] == [SUSPECT, DOWN, READY]


def test_a_lost_connection_alone_does_not_mark_a_node_down(bench):
    """A daemon that was killed and returns within the timeout goes unnoticed."""
    bench.detector.on_disconnect("n", bench.now)
    bench.advance(1.6)
    bench.detector.on_heartbeat("n", bench.now)
    bench.advance(1.6)
    assert bench.history == []


def test_an_announced_shutdown_marks_a_node_down_at_once(bench):
    bench.detector.on_goodbye("n", bench.now, restart=False)
    bench.tick()
    assert bench.states["n"] is DOWN
    bench.detector.on_disconnect("n", bench.now)
    bench.advance(60)
    assert len(bench.history) == 1


def test_an_announced_restart_gets_a_longer_timeout(bench):
    bench.detector.on_goodbye("n", bench.now, restart=True)
    bench.detector.on_disconnect("n", bench.now)
    bench.advance(RESTART_GRACE - 0.1)
    assert bench.history == []
    bench.advance(5)
    assert bench.when(SUSPECT) == pytest.approx(100 + RESTART_GRACE)
    assert bench.when(DOWN) == pytest.approx(100 + RESTART_GRACE + 1.6)


def test_a_silent_node_that_answers_probes_gets_twice_the_timeout():
    """It may have lost only its path to the leader, but its tasks must still be replaced."""
    bench = Bench("n", "b", "c")
    bench.live(seconds=1)
    bench.live("n", seconds=10)
    assert bench.when(DOWN) == pytest.approx(101 + 6.6, abs=0.5)


def test_a_silent_node_goes_down_once_its_last_successful_probe_expires():
    bench = Bench("n", "b", "c")
    bench.live(seconds=1)
    bench.live("n", seconds=2.5)
    bench.live(dead=["n"], seconds=3)
    assert bench.states["n"] is DOWN


OTHERS = [f"n{i}" for i in range(4)]


@pytest.mark.parametrize("others", [["n0"], ["n0", "n1"], OTHERS])
def test_a_leader_that_nobody_reaches_declares_nobody_down(others):
    """No node goes down in a minute of this, and each is ready again once it reconnects."""
    bench = Bench("me", *others, me="me")
    bench.live(seconds=1)
    bench.live(*others, seconds=60)
    assert bench.is_unreached()
    for back in range(len(others)):
        bench.live(*others[back + 1 :], seconds=0.5)
    assert not bench.is_unreached()
    assert DOWN not in {state for _, _, state in bench.history}
    assert set(bench.states.values()) == {READY}


def test_nodes_that_answer_probes_stay_up_if_half_of_all_cannot_reach_the_leader():
    """Two managers reach it, two workers do not: their port to it is closed."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.live("n0", "n1", seconds=60)
    assert bench.is_unreached()
    assert DOWN not in bench.states.values()


def test_a_dead_node_is_detected_even_while_the_leader_is_unreachable():
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.live(*OTHERS, seconds=20)
    bench.live(*OTHERS[1:], dead=["n0"], seconds=5)
    assert [name for name, state in bench.states.items() if state is DOWN] == ["n0"]


@pytest.mark.parametrize("lost", [["n0", "n1"], OTHERS[:3], OTHERS])
def test_many_nodes_that_die_at_once_go_down_on_time(lost):
    """A rack loses power: its nodes answer no probes either."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.live(dead=lost, seconds=5)
    assert {name for name, state in bench.states.items() if state is DOWN} == set(lost)
    assert [bench.when(DOWN, name) for name in lost] == pytest.approx([104.3] * len(lost))


def test_a_leader_without_a_network_link_marks_no_node_down():
    """Its cable is pulled for a minute. Afterwards the nodes get a new leader's timeout."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.linked = False
    bench.live(dead=OTHERS, seconds=60)
    assert bench.detector.is_isolated()
    bench.linked = True
    bench.live(dead=OTHERS, seconds=6)
    assert DOWN not in bench.states.values()
    bench.live(dead=OTHERS, seconds=1)
    assert {bench.states[name] for name in OTHERS} == {DOWN}


def test_an_overloaded_leader_that_gets_no_heartbeats_marks_no_node_down():
    """Even its own working node is silent: the machines are too busy to find a new leader."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live("me", dead=OTHERS, seconds=60)
    assert DOWN not in bench.states.values()
    bench.live(dead=OTHERS, seconds=7)
    assert bench.states == {"me": READY, **dict.fromkeys(OTHERS, DOWN)}


def test_a_leader_whose_own_node_is_dead_still_marks_dead_nodes_down():
    bench = Bench("me", *OTHERS, me="me")
    bench.live(dead=["me", *OTHERS], seconds=7)
    assert set(bench.states.values()) == {DOWN}


def test_a_late_probe_result_does_not_revive_a_down_node(bench):
    bench.advance(4)
    bench.detector.on_probe_result("n", bench.now, reachable=True)
    bench.advance(10)
    assert [state for _, _, state in bench.history] == [SUSPECT, DOWN]


def test_a_probe_result_for_a_responsive_node_is_ignored(bench):
    bench.advance(2)
    bench.beat()
    bench.detector.on_probe_result("n", bench.now, reachable=True)
    bench.detector.on_probe_result("nobody", bench.now, reachable=True)
    bench.advance(5)
    assert bench.when(DOWN) == pytest.approx(105.3)


def test_a_new_leader_doubles_the_timeouts():
    bench = Bench()
    bench.advance(10)
    assert bench.when(SUSPECT) == pytest.approx(103.4)
    assert bench.when(DOWN) == pytest.approx(106.6)


@pytest.mark.parametrize("state", [DOWN, SUSPECT])
def test_a_new_leader_keeps_a_node_down_or_suspect_until_its_heartbeat(state):
    """A longer timeout is no sign of life."""
    bench = Bench(state=state)
    bench.advance(3)
    assert bench.states["n"] is state
    bench.beat()
    assert bench.states["n"] is READY


def test_the_timeout_of_a_new_node_starts_when_it_joins(bench):
    bench.advance(50)
    bench.states["new"] = NodeState.UNKNOWN
    bench.tick()
    bench.advance(3)
    assert bench.states["new"] is NodeState.UNKNOWN
    bench.beat("new")
    assert bench.states["new"] is READY


def test_a_frozen_leader_marks_no_node_suspect_when_it_resumes(bench):
    """SIGSTOP for a minute: beats wait in the sockets, the first tick comes before them."""
    bench.advance(0.9)
    bench.now += 60
    bench.tick()
    assert bench.history == []
    bench.advance(0.5)
    bench.beat()
    assert bench.history == []


def test_a_dead_node_is_still_detected_after_the_leader_was_frozen(bench):
    bench.now += 60
    bench.tick()
    bench.advance(3.4)
    assert bench.states["n"] is DOWN


def test_a_freeze_of_the_leader_does_not_revive_a_down_node(bench):
    bench.advance(10)
    bench.now += 60
    bench.tick()
    bench.advance(10)
    assert [state for _, _, state in bench.history] == [SUSPECT, DOWN]


def test_a_removed_node_gets_no_state_changes(bench):
    del bench.states["n"]
    bench.advance(10)
    assert bench.history == []


gaps = st.lists(st.floats(0.01, 8), min_size=1, max_size=12)


@given(gaps)
def test_a_node_is_suspect_and_down_exactly_after_the_timeouts(gaps):
    bench = Bench()
    bench.beat()
    for gap in gaps:
        beat_at = bench.now
        bench.advance(gap)
        # Rounding of sums of floats; ticks are exact.
        silence = bench.now - beat_at
        if silence < SETTINGS.suspect_after - 1e-6:
            assert bench.states["n"] is READY
        elif silence > SETTINGS.down_after + 1e-6:
            assert bench.states["n"] is DOWN
        elif SETTINGS.suspect_after + 1e-6 < silence < SETTINGS.down_after - 1e-6:
            assert bench.states["n"] is SUSPECT
        bench.beat()


@given(st.lists(st.tuples(st.floats(0.01, 1.5), st.floats(0, 30)), max_size=15))
def test_leader_freezes_never_mark_a_node_down_that_sends_heartbeats(events):
    """Heartbeats come at least every 1.5 s; between them the leader may freeze for any time."""
    bench = Bench()
    bench.beat()
    for gap, frozen in events:
        bench.advance(gap)
        bench.now += frozen
        bench.tick()
        bench.beat()
    assert DOWN not in {state for _, _, state in bench.history}


@given(st.lists(st.sampled_from(["beat", "lost", "restart", "shutdown", "heard", "wait"])))
def test_lasting_silence_marks_a_node_down_after_any_sequence_of_events(events):
    bench = Bench()
    for event in events:
        match event:
            case "beat":
                bench.beat()
            case "lost":
                bench.detector.on_disconnect("n", bench.now)
            case "heard":
                bench.detector.on_probe_result("n", bench.now, reachable=True)
            case "wait":
                bench.advance(1.0)
            case goodbye:
                bench.detector.on_goodbye("n", bench.now, restart=goodbye == "restart")
    bench.advance(RESTART_GRACE + 2 * SETTINGS.down_after)
    assert bench.states["n"] is DOWN


def test_the_down_timeout_exceeds_the_longest_uncompensated_stall():
    """A freeze that is too short to be detected must not mark a node down."""
    assert SETTINGS.down_after > STALL_THRESHOLD + TICK + 1.0


@pytest.mark.parametrize(
    ("state", "since", "message", "heard", "newer"),
    [
        (DOWN, 50, "heartbeat failure", True, False),  # off since before the certificate ended
        (DOWN, 150, "heartbeat failure", True, True),
        # All were off: nobody knows since when.
        (DOWN, 150, "not heard since this manager began to lead", False, False),
        (READY, 50, "", False, False),  # the same, a moment after the managers' start
        (READY, 50, "", True, True),
        (READY, 150, "", False, True),
        (DOWN, 10**17, "heartbeat failure", True, False),  # by a clock that was years ahead
    ],
)
def test_a_certificate_counts_as_replaced_if_its_node_was_connected_after_its_expiry(
    state, since, message, heard, newer
):
    """The expired certificate then comes from an old copy of the node's disk."""
    status = NodeStatus(state=state, since=Instant(since), message=message)
    assert has_newer_certificate(status, Instant(100), responsive=heard, now=Instant(200)) is newer


def test_a_node_that_never_contacted_the_new_leader_gets_a_cause_of_its_own():
    detector, known = FailureDetector(SETTINGS, 0.0), {"heard": READY, "silent": READY}
    detector.on_heartbeat("heard", 0.0)
    results = [detector.tick(tick * TICK, known) for tick in range(20)]
    found = {change.node_id: change.cause for change in results[-1].transitions}
    assert found == {"heard": NodeCause.SILENT, "silent": NodeCause.UNHEARD}


def test_nodes_queued_to_connect_to_a_new_leader_do_not_become_suspect():
    """A node that never connects gets the usual timeout from the last connection on."""
    names = [f"n{number}" for number in range(20)]
    bench = Bench(*names, "dead")
    for arrived in range(1, len(names) + 1):
        bench.advance(1)
        for name in names[:arrived]:
            bench.beat(name)
    last_arrival = bench.now
    assert not bench.history
    bench.live(seconds=5, dead=["dead"])
    assert {name for _, name, _ in bench.history} == {"dead"}
    assert bench.when(DOWN, "dead") == pytest.approx(last_arrival + SETTINGS.down_after)


def test_nodes_that_join_do_not_keep_a_dead_one_alive():
    bench = Bench("dead")
    start = bench.now
    for number in range(10):
        bench.states[f"new{number}"] = READY
        bench.live(seconds=1, dead=["dead"])
    assert bench.when(DOWN, "dead") == pytest.approx(start + 2 * SETTINGS.down_after)


def test_shortened_heartbeat_timeouts_count_from_the_time_of_the_change(bench):
    bench.detector.configure(LivenessTimeouts(suspect_after=17, down_after=33), bench.now)
    bench.advance(9)
    changed = bench.now
    bench.detector.configure(SETTINGS, changed)
    bench.advance(5)
    assert bench.when(SUSPECT) == pytest.approx(changed + SETTINGS.suspect_after)


@pytest.mark.parametrize(
    ("nodes", "suspect", "down"),
    [(3, 1.7, 3.3), (299, 1.7, 3.3), (503, 4.25, 8.25), (1003, 8.5, 16.5), (4095, 34, 66)],
)
def test_timeouts_match_the_documented_values_at_each_cluster_size(nodes, suspect, down):
    settings = LivenessTimeouts.for_cluster(ClusterSpec(), nodes)
    assert (settings.suspect_after, settings.down_after) == pytest.approx((suspect, down))


@pytest.mark.parametrize(
    ("size", "silent", "down_at"), [(100, 51, 63.5), (100, 50, 4), (99, 90, 4)]
)
def test_mass_silence_in_a_large_cluster_delays_down_by_a_minute(size, silent, down_at):
    detector = FailureDetector(LivenessTimeouts(suspect_after=2, down_after=4), 0)
    states = {f"n{number}": NodeState.READY for number in range(size)}
    times: dict[NodeState, list[float]] = {}
    for now in (half / 2 for half in range(140)):
        for node_id in list(states)[silent if now else 0 :]:
            detector.on_heartbeat(node_id, now)
        for transition in detector.tick(now, states).transitions:
            states[transition.node_id] = transition.state
            times.setdefault(transition.state, []).append(now)
    assert times == {NodeState.DISCONNECTED: [2] * silent, NodeState.DOWN: [down_at] * silent}


@pytest.mark.parametrize(("per_tick", "down", "down_at"), [(10, 5, 18), (1, 87, 63.5)])
def test_after_mass_silence_the_grace_period_lasts_while_nodes_return(per_tick, down, down_at):
    """From 5 s on the nodes return one after the other, but five are dead."""
    detector = FailureDetector(LivenessTimeouts(suspect_after=2, down_after=4), 0)
    states = {f"n{number}": NodeState.READY for number in range(205)}
    times = []
    for tick in range(140):
        now, back = tick / 2, min(200, max(1, per_tick * (tick - 9)))
        for node_id in list(states)[: back if now else None]:
            detector.on_heartbeat(node_id, now)
        for transition in detector.tick(now, states).transitions:
            states[transition.node_id] = transition.state
            times += [now] * (transition.state is DOWN)
    assert times == [down_at] * down


def crawl(bench: Bench, seconds: float, *, late: float, heard: Collection[str] = ()) -> None:
    """Let time pass while each tick comes ``late``, and only the nodes in ``heard`` get through."""
    end = bench.now + seconds
    while bench.now < end:
        bench.now = bench._wake_at + late
        for name in heard:
            bench.detector.on_heartbeat(name, bench.now)
        bench.tick()


@pytest.mark.parametrize("heard", [(), ("me",)])
@pytest.mark.parametrize("late", [0.4, 0.9, 1.5])
def test_a_leader_whose_ticks_keep_coming_late_calls_no_node_down(late, heard):
    bench = Bench("me", "w", me="me")
    bench.live(seconds=2)
    crawl(bench, 120, late=late, heard=heard)
    assert DOWN not in {state for _, _, state in bench.history}


def test_a_leader_whose_own_heartbeats_are_late_calls_no_node_down():
    bench = Bench("me", "w", "x", me="me")
    bench.live(seconds=2)
    bench.live(dead=("me", "w"), seconds=30)
    assert DOWN not in {state for _, _, state in bench.history}


def test_a_slow_leader_keeps_clients_away_from_a_node_that_stays_silent():
    bench = Bench("me", "w", me="me")
    bench.live(seconds=2)
    crawl(bench, 20, late=0.5, heard=["me"])
    assert bench.states == {"me": READY, "w": SUSPECT}


def test_a_dead_node_goes_down_once_the_leader_has_recovered():
    bench = Bench("me", "w", me="me")
    bench.live(seconds=2)
    crawl(bench, 20, late=0.5, heard=["me"])
    bench.live(dead=["w"], seconds=10)
    assert bench.states == {"me": READY, "w": DOWN}


def test_the_node_of_the_leader_goes_down_when_its_engine_is_lost():
    bench = Bench("me", "w", me="me")
    bench.live(seconds=2)
    bench.detector.on_disconnect("me", bench.now)
    bench.live(dead=["me"], seconds=4)
    assert bench.states == {"me": DOWN, "w": READY}


def test_failure_detection_goes_on_if_the_leaders_own_agent_never_reconnects():
    bench = Bench("me", "w", "x", me="me")
    bench.live(seconds=2)
    bench.detector.on_disconnect("me", bench.now)
    bench.live("me", dead=["w"], seconds=OWN_SILENCE_LIMIT + 10)
    assert bench.states["w"] is DOWN


def by_default(*workers: str, labels: dict[str, str] | None = None) -> Bench:
    """A leader and its workers, with a cluster's own timeouts. All were last heard at 102."""
    bench = Bench("me", *workers, me="me")
    bench.detector.configure(LivenessTimeouts.for_cluster(ClusterSpec(labels=labels or {})), 100)
    bench.live(seconds=2)
    return bench


@pytest.mark.parametrize("workers", [["a"], ["a", "b"], ["a", "b", "c", "d"]])
def test_no_node_goes_down_while_the_leader_is_cut_off_from_all_for_ten_seconds(workers):
    bench = by_default(*workers)
    bench.live(dead=workers, seconds=10)
    assert {bench.states[name] for name in workers} == {SUSPECT}
    bench.live(dead=workers[1:], seconds=2)  # they do not return together
    bench.live(seconds=1)
    assert DOWN not in {state for _, _, state in bench.history}


def test_nodes_are_declared_down_in_the_end_even_if_all_of_them_are_silent_at_once():
    bench = by_default("a", "b")
    bench.live(dead=["a", "b"], seconds=20)
    assert bench.when(DOWN, "a") == bench.when(DOWN, "b") == pytest.approx(117)


def test_nodes_count_as_silent_together_although_their_last_heartbeats_are_a_period_apart():
    bench = by_default("a", "b")
    bench.live(dead=["a"], seconds=1)
    bench.live(dead=["a", "b"], seconds=10)
    assert bench.states == {"me": READY, "a": SUSPECT, "b": SUSPECT}


def test_a_single_node_goes_down_in_the_usual_time_after_an_earlier_silence_of_all_nodes():
    bench = by_default("a", "b")
    bench.live(dead=["a", "b"], seconds=5)
    bench.live(seconds=1)
    bench.live(dead=["a"], seconds=5)
    assert bench.when(DOWN, "a") == pytest.approx(111.3)


def test_an_explicit_down_after_applies_even_if_all_nodes_are_silent_and_allows_no_stall():
    bench = by_default("a", "b", labels={"swarmlet.failure.down-after": "5"})
    bench.live(dead=["a", "b"], seconds=6)
    assert bench.when(DOWN, "a") == bench.when(DOWN, "b") == pytest.approx(107)
    assert not bench.detector.is_awaited("a", bench.now)


def test_a_silent_node_counts_as_stalled_for_thirty_seconds_unless_it_has_shut_down():
    bench = by_default("a", "b", "c")
    bench.detector.on_goodbye("b", bench.now, restart=False)
    assert not bench.detector.is_awaited("b", bench.now)
    bench.live(dead=["a", "b"], seconds=29.5)
    assert bench.detector.is_awaited("a", bench.now)
    bench.live(dead=["a", "b"], seconds=0.5)
    assert not bench.detector.is_awaited("a", bench.now)
