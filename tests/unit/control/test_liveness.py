"""Failure detection in two steps, on a clock of our own."""

from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.control.liveness import (
    RESTART_GRACE,
    STALL_THRESHOLD,
    TICK,
    UNHEARD,
    FailureDetector,
    LivenessTimeouts,
    has_newer_certificate,
)
from swarmlet.model.objects import NodeState, NodeStatus
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import Instant

SETTINGS = LivenessTimeouts(suspect_after=1.7, down_after=3.3)
READY, SUSPECT, DOWN = NodeState.READY, NodeState.DISCONNECTED, NodeState.DOWN


class Bench:
    """A detector with punctual ticks, and a store that believes it."""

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
        judgement = self.detector.tick(self.now, self.states, has_link=self.linked)
        self._unreached = judgement.unreached
        for change in judgement.transitions:
            self.states[change.node_id] = change.state
            self.history.append((self.now, change.node_id, change.state))
        self.probes += judgement.probes
        self._wake_at = judgement.wake_at
        assert self._wake_at > self.now

    def live(self, *silent: str, seconds: float, dead: Collection[str] = ()) -> None:
        """Let time pass; these live but only peers hear them, all others that live beat."""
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
        return next(at for at, node, found in self.history if (node, found) == (name, state))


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


def test_one_lost_beat_is_not_noticed(bench):
    for _ in range(10):
        bench.advance(1.6)
        bench.beat()
    assert bench.history == []


def test_a_suspect_that_speaks_is_ready_at_once(bench):
    bench.advance(2)
    bench.beat()
    assert bench.states["n"] is READY
    bench.advance(2)
    assert bench.probes == ["n", "n"]


def test_a_node_that_was_down_comes_back(bench):
    bench.advance(10)
    bench.beat()
    assert [state for _, _, state in bench.history] == [SUSPECT, DOWN, READY]


def test_a_lost_connection_is_not_death(bench):
    """A daemon that was killed and is back within the time was never away."""
    bench.detector.on_disconnect("n", bench.now)
    bench.advance(1.6)
    bench.detector.on_heartbeat("n", bench.now)
    bench.advance(1.6)
    assert bench.history == []


def test_a_shutdown_is_believed_at_once(bench):
    bench.detector.on_goodbye("n", bench.now, restart=False)
    bench.tick()
    assert bench.states["n"] is DOWN
    bench.detector.on_disconnect("n", bench.now)
    bench.advance(60)
    assert len(bench.history) == 1


def test_a_restart_has_its_own_grace(bench):
    bench.detector.on_goodbye("n", bench.now, restart=True)
    bench.detector.on_disconnect("n", bench.now)
    bench.advance(RESTART_GRACE - 0.1)
    assert bench.history == []
    bench.advance(5)
    assert bench.when(SUSPECT) == pytest.approx(100 + RESTART_GRACE)
    assert bench.when(DOWN) == pytest.approx(100 + RESTART_GRACE + 1.6)


def test_a_node_that_a_peer_hears_has_twice_the_time():
    """It may have lost its way to the leader: somebody must run its tasks."""
    bench = Bench("n", "b", "c")
    bench.live(seconds=1)
    bench.live("n", seconds=10)
    assert bench.when(DOWN) == pytest.approx(101 + 6.6, abs=0.5)


def test_one_that_dies_after_that_has_no_more_than_the_answer_counts():
    bench = Bench("n", "b", "c")
    bench.live(seconds=1)
    bench.live("n", seconds=2.5)
    bench.live(dead=["n"], seconds=3)
    assert bench.states["n"] is DOWN


OTHERS = [f"n{i}" for i in range(4)]


@pytest.mark.parametrize("others", [["n0"], ["n0", "n1"], OTHERS])
def test_a_leader_that_nobody_reaches_declares_nobody_down(others):
    """Not for a minute, though its own agent does, and one by one once they are reached again."""
    bench = Bench("me", *others, me="me")
    bench.live(seconds=1)
    bench.live(*others, seconds=60)
    assert bench.is_unreached()
    for back in range(len(others)):
        bench.live(*others[back + 1 :], seconds=0.5)
    assert not bench.is_unreached()
    assert DOWN not in {state for _, _, state in bench.history}
    assert set(bench.states.values()) == {READY}


def test_a_leader_that_half_of_the_others_do_not_reach_spares_them():
    """Two managers reach it, two workers do not: their port to it is closed."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.live("n0", "n1", seconds=60)
    assert bench.is_unreached()
    assert DOWN not in bench.states.values()


def test_who_dies_among_them_is_found():
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.live(*OTHERS, seconds=20)
    bench.live(*OTHERS[1:], dead=["n0"], seconds=5)
    assert [name for name, state in bench.states.items() if state is DOWN] == ["n0"]


@pytest.mark.parametrize("lost", [["n0", "n1"], OTHERS[:3], OTHERS])
def test_many_that_die_at_once_are_down_in_time(lost):
    """A rack without power: nobody hears them."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live(seconds=1)
    bench.live(dead=lost, seconds=5)
    assert {name for name, state in bench.states.items() if state is DOWN} == set(lost)
    assert [bench.when(DOWN, name) for name in lost] == pytest.approx([104.3] * len(lost))


def test_a_leader_without_a_link_blames_nobody():
    """Its cable is pulled for a minute: then the others have a new leader's time."""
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


def test_a_leader_that_no_node_gets_through_to_blames_nobody():
    """Not even its own, which works: the machines are too busy to find a new leader in time."""
    bench = Bench("me", *OTHERS, me="me")
    bench.live("me", dead=OTHERS, seconds=60)
    assert DOWN not in bench.states.values()
    bench.live(dead=OTHERS, seconds=7)
    assert bench.states == {"me": READY, **dict.fromkeys(OTHERS, DOWN)}


def test_a_leader_whose_own_node_does_not_work_finds_the_dead():
    bench = Bench("me", *OTHERS, me="me")
    bench.live(dead=["me", *OTHERS], seconds=7)
    assert set(bench.states.values()) == {DOWN}


def test_an_answer_that_comes_too_late_raises_nobody(bench):
    bench.advance(4)
    bench.detector.on_probe_result("n", bench.now, reachable=True)
    bench.advance(10)
    assert [state for _, _, state in bench.history] == [SUSPECT, DOWN]


def test_a_late_answer_about_a_node_that_speaks_is_forgotten(bench):
    bench.advance(2)
    bench.beat()
    bench.detector.on_probe_result("n", bench.now, reachable=True)
    bench.detector.on_probe_result("nobody", bench.now, reachable=True)
    bench.advance(5)
    assert bench.when(DOWN) == pytest.approx(105.3)


def test_a_new_leader_waits_twice_as_long():
    bench = Bench()
    bench.advance(10)
    assert bench.when(SUSPECT) == pytest.approx(103.4)
    assert bench.when(DOWN) == pytest.approx(106.6)


@pytest.mark.parametrize("state", [DOWN, SUSPECT])
def test_a_new_leader_does_not_raise_the_dead(state):
    """Grace is no sign of life: what the last leader found stays until the node speaks."""
    bench = Bench(state=state)
    bench.advance(3)
    assert bench.states["n"] is state
    bench.beat()
    assert bench.states["n"] is READY


def test_a_node_that_joins_has_its_time_from_then_on(bench):
    bench.advance(50)
    bench.states["new"] = NodeState.UNKNOWN
    bench.tick()
    bench.advance(3)
    assert bench.states["new"] is NodeState.UNKNOWN
    bench.beat("new")
    assert bench.states["new"] is READY


def test_a_frozen_leader_blames_nobody(bench):
    """SIGSTOP for a minute: beats wait in the sockets, the first tick comes before them."""
    bench.advance(0.9)
    bench.now += 60
    bench.tick()
    assert bench.history == []
    bench.advance(0.5)
    bench.beat()
    assert bench.history == []


def test_after_a_freeze_the_dead_are_still_found(bench):
    bench.now += 60
    bench.tick()
    bench.advance(3.4)
    assert bench.states["n"] is DOWN


def test_a_freeze_does_not_raise_the_dead(bench):
    bench.advance(10)
    bench.now += 60
    bench.tick()
    bench.advance(10)
    assert [state for _, _, state in bench.history] == [SUSPECT, DOWN]


def test_a_removed_node_is_forgotten(bench):
    del bench.states["n"]
    bench.advance(10)
    assert bench.history == []


gaps = st.lists(st.floats(0.01, 8), min_size=1, max_size=12)


@given(gaps)
def test_down_after_its_time_of_silence_and_never_before(gaps):
    bench = Bench()
    bench.beat()
    for gap in gaps:
        spoke = bench.now
        bench.advance(gap)
        # Rounding of sums of floats; ticks are exact.
        silence = bench.now - spoke
        if silence < SETTINGS.suspect_after - 1e-6:
            assert bench.states["n"] is READY
        elif silence > SETTINGS.down_after + 1e-6:
            assert bench.states["n"] is DOWN
        elif SETTINGS.suspect_after + 1e-6 < silence < SETTINGS.down_after - 1e-6:
            assert bench.states["n"] is SUSPECT
        bench.beat()


@given(st.lists(st.tuples(st.floats(0.01, 1.5), st.floats(0, 30)), max_size=15))
def test_freezes_of_the_leader_never_make_a_beating_node_down(story):
    """Beats at least each 1.5 s; between them the leader may stand still for any time."""
    bench = Bench()
    bench.beat()
    for gap, frozen in story:
        bench.advance(gap)
        bench.now += frozen
        bench.tick()
        bench.beat()
    assert DOWN not in {state for _, _, state in bench.history}


@given(st.lists(st.sampled_from(["beat", "lost", "restart", "shutdown", "heard", "wait"])))
def test_whatever_was_said_silence_is_down_in_the_end(story):
    bench = Bench()
    for event in story:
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


def test_the_constants_fit_together():
    """A freeze too short to be forgiven must not cost a node its life."""
    assert SETTINGS.down_after > STALL_THRESHOLD + TICK + 1.0


@pytest.mark.parametrize(
    ("state", "since", "message", "heard", "newer"),
    [
        (DOWN, 50, "heartbeat failure", True, False),  # off since before the certificate ended
        (DOWN, 150, "heartbeat failure", True, True),
        (DOWN, 150, UNHEARD, False, False),  # all were off: nobody knows since when
        (READY, 50, "", False, False),  # the same, a moment after the managers' start
        (READY, 50, "", True, True),
        (READY, 150, "", False, True),
        (DOWN, 10**17, "heartbeat failure", True, False),  # by a clock that was years ahead
    ],
)
def test_a_certificate_was_replaced_if_its_node_was_heard_after_its_end(
    state, since, message, heard, newer
):
    """Then it is that of an old copy of the disk."""
    status = NodeStatus(state=state, since=Instant(since), message=message)
    assert has_newer_certificate(status, Instant(100), responsive=heard, now=Instant(200)) is newer


def test_of_a_node_that_was_silent_from_the_beginning_that_is_said():
    detector, known = FailureDetector(SETTINGS, 0.0), {"heard": READY, "silent": READY}
    detector.on_heartbeat("heard", 0.0)
    judged = [detector.tick(tick * TICK, known) for tick in range(20)]
    said = {one.node_id: one.message == UNHEARD for one in judged[-1].transitions}
    assert said == {"heard": False, "silent": True}


def test_nodes_that_wait_for_their_turn_at_a_new_leader_are_not_silent():
    """The one that never comes has the usual time from the last arrival on."""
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


def test_shorter_times_count_from_their_change(bench):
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
def test_the_documented_times_at_each_size(nodes, suspect, down):
    settings = LivenessTimeouts.for_cluster(ClusterSpec(), nodes)
    assert (settings.suspect_after, settings.down_after) == pytest.approx((suspect, down))


@pytest.mark.parametrize(
    ("size", "silent", "down_at"), [(100, 51, 63.5), (100, 50, 4), (99, 90, 4)]
)
def test_most_nodes_of_a_large_cluster_are_down_a_minute_later(size, silent, down_at):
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
def test_after_mass_silence_the_rest_has_time_while_nodes_return(per_tick, down, down_at):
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
