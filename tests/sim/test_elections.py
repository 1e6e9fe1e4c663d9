"""The first election after a leader is lost."""

import pytest
from swarmlet.consensus.interface import LAN

from tests.sim.lab import led


@pytest.mark.parametrize("ids", ["abc", "abcde"])
def test_followers_campaign_soon_after_the_shortest_timeout(ids):
    lab = led(ids)
    for _ in range(20):
        lab.beat()
        for member in ids[1:]:
            assert 0 <= lab.cores[member].deadline - lab.now - LAN.election_min < 0.03


def test_repeated_campaigns_are_spread_over_the_whole_range_of_timeouts():
    lab = led("abc")
    lab.isolate("b")
    timeouts = []
    for _ in range(20):
        lab.now += LAN.election_max + 0.01
        lab.round("b")
        timeouts.append(lab.cores["b"].deadline - lab.now)
    assert max(timeouts) - min(timeouts) > (LAN.election_max - LAN.election_min) / 2


@pytest.mark.parametrize("ids", ["abc", "abcde"])
def test_followers_that_time_out_together_elect_a_leader_in_one_term(ids):
    lab = led(ids)
    term = lab.cores["a"].term
    lab.isolate("a")
    lab.now += LAN.election_max + 0.01
    for member in ids[1:]:
        lab.round(member)
    lab.settle()
    assert [(lab.cores[m].leader_id, lab.cores[m].term) for m in ids[1:]] == [
        ("b", term + 1)
    ] * len(ids[1:])


def test_follower_with_a_longer_log_wins_against_an_earlier_name():
    lab = led("abc")
    lab.isolate("b")
    lab.put("a", 2)
    lab.beat()
    lab.cut.clear()
    lab.isolate("a")
    lab.now += LAN.election_max + 0.01
    for member in "bc":
        lab.round(member)
    lab.settle()
    assert lab.cores["c"].is_leader
