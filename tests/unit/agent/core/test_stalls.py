"""A stalled node is found within a few rounds, and a distant or lossy one is left in peace."""

import random
from collections import defaultdict

import pytest
from swarmlet.agent.core import stalls
from swarmlet.agent.core.stalls import ROUND, StallDetector
from swarmlet.agent.networks.stall_watch import PINGS_IN_DOUBT
from swarmlet.net.plan.traffic import REPORTS_PER_SECOND

from tests.cases import few_of


class Network:
    """Plays rounds of pings. ``lag`` are the whole rounds that a reply takes."""

    def __init__(self, *, lag=0, loss=0.0):
        self.detector = StallDetector()
        self.lag = lag
        self.loss = loss
        self.now = 0.0
        self.dead = set()
        self.suspect = set()
        self.pinged = []
        self._rng = random.Random(1)
        self._rounds = 0
        self._arriving = defaultdict(dict)

    def play(self, *connected, seconds=ROUND):
        """Play one round, in which these nodes get connections; return the stalled nodes."""
        detector = self.detector
        for node in connected:
            detector.on_connection(node, self.now)
        detector.begin_round(self.now, lambda node: node not in self.suspect)
        self.pinged = detector.watched
        for node in set(self.pinged) - self.dead:
            pings = PINGS_IN_DOUBT if detector.is_in_doubt(node) else 1
            if any(self._rng.random() >= self.loss for _ in range(pings)):
                self._arriving[self._rounds + self.lag][node] = detector.round
        self.now += seconds
        detector.end_round(self._arriving.pop(self._rounds, {}), self.now)
        self._rounds += 1
        return detector.stalled

    def rounds(self, count, *connected):
        return [self.play(*connected) for _ in range(count)]


def near(*nodes):
    network = Network()
    network.rounds(5, *nodes)
    return network


def test_no_node_is_pinged_while_there_are_no_connections_to_it():
    network = near(2)
    network.rounds(10)
    assert network.pinged == []


def test_a_node_is_pinged_until_the_kernel_would_report_its_next_connection():
    assert stalls.WATCH_FOR > 1 / REPORTS_PER_SECOND + ROUND


def test_a_fast_node_counts_as_stalled_after_three_missed_pings_and_as_back_after_five_answers():
    network = near(2, 3)
    network.dead = {2}
    assert network.rounds(3, 2, 3) == [set(), set(), {2}]
    assert network.rounds(50)[-1] == {2}
    network.dead = set()
    assert network.rounds(5) == [{2}, {2}, {2}, {2}, set()]


def test_one_connection_is_enough_to_detect_a_stall_of_a_node_that_never_answered_a_ping():
    network = Network()
    network.dead = {2}
    network.play(2)
    assert network.rounds(6)[-1] == {2}


@pytest.mark.parametrize("lag", [0, 1, 2, 4])
@pytest.mark.parametrize("pause", [1, 12])
@pytest.mark.parametrize("minutes", few_of([15, 120], always=[15]))
def test_delayed_and_lost_packets_do_not_count_as_a_stall(lag, pause, minutes):
    """With a connection in each round, or so few that each begins a new watch."""
    network = Network(lag=lag, loss=0.02)
    for _ in range(minutes * 600 // pause):
        assert not network.play(2)
        assert not any(network.rounds(pause - 1))


def test_a_host_that_was_itself_frozen_does_not_report_other_nodes_as_stalled():
    network = Network(lag=2)
    network.rounds(10, 2)
    network.dead = {2}
    network.rounds(2, 2)
    network.play(2, seconds=20)
    network.dead = set()
    assert not any(network.rounds(20, 2))


def test_a_node_that_answers_only_by_tcp_is_not_pinged_for_a_minute():
    network = near(2)
    network.dead = {2}
    network.play(2)
    assert network.detector.needs_other_probe(2)
    network.detector.excuse(2)
    assert not any(network.rounds(20, 2))
    assert network.pinged == []
    network.now += stalls.EXEMPT_FOR
    network.play(2)
    assert network.pinged == [2]


def test_a_node_that_returns_and_answers_by_tcp_first_is_still_watched():
    network = near(2)
    network.dead = {2}
    network.rounds(10, 2)
    network.detector.excuse(2)
    network.play(2)
    network.dead = set()
    network.rounds(10, 2)
    assert network.pinged == [2]


def test_nodes_that_fail_together_are_avoided_together_although_one_had_no_connection():
    network = near(2, 3)
    network.rounds(10)
    network.dead = {2, 3}
    assert next(filter(None, network.rounds(10, 2))) == {2, 3}


def test_pings_of_a_stalled_node_end_when_the_leader_suspects_it_or_the_stall_is_too_long():
    network = near(2, 3)
    network.dead = {2, 3}
    assert network.rounds(3)[-1] == {2, 3}
    network.suspect = {2}
    assert network.play() == {3}
    network.now += stalls.LONGEST_STALL
    assert network.play() == set()
    assert network.pinged == []


def test_the_number_of_pinged_nodes_is_limited_in_a_large_cluster():
    assert len(near(*range(2, 1000)).pinged) == stalls.MAX_WATCHED
