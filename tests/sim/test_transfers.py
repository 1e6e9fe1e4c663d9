"""A leader hands over to a chosen successor, without a timeout and without losing a write."""

import pytest
from swarmlet.consensus.core.messages import RaftHeartbeat, TimeoutNow

from tests.sim.lab import Lab, led


def hand_over(lab: Lab, successor: str) -> None:
    lab.cores["a"].start_transfer(successor, until=lab.now + 1)
    lab.round("a")


def test_a_transfer_target_is_elected_at_once_though_the_others_still_hear_the_leader():
    lab = led("abcde")
    term = lab.cores["a"].term
    hand_over(lab, "c")
    lab.settle()
    assert (lab.leaders(), lab.cores["c"].term) == ("c", term + 1)


def test_a_successor_that_lags_gets_all_writes_before_it_campaigns():
    lab = led("abc")
    term = lab.cores["a"].term
    lab.write("a", 2, 3, among="ab")
    lab.queues.clear()
    hand_over(lab, "c")
    lab.beat()
    assert (lab.leaders(), lab.cores["c"].term, lab.shown()) == ("c", term + 1, {3})


def test_a_write_during_a_transfer_is_refused_instead_of_getting_an_unknown_outcome():
    lab = led("abc")
    hand_over(lab, "b")
    lab.put("a", 2)
    assert lab.round("a").appended == []
    lab.flow("a", "b")
    lab.cores["a"].deliver("b", lab.queues["b", "a"].pop(), lab.now)
    assert [entry.index for entry in lab.round("a").appended] == [None]
    lab.settle()
    assert (lab.leaders(), lab.shown()) == ("b", {1})


def test_a_leader_continues_if_its_successor_does_not_answer():
    lab = led("abc")
    lab.isolate("c")
    hand_over(lab, "c")
    lab.put("a", 2)
    lab.beat(3)
    assert lab.answers == [1]
    lab.beat(2)
    assert (lab.leaders(), lab.answers) == ("a", [1, 2])


def test_a_lost_timeout_now_is_sent_again():
    lab = led("abc")
    hand_over(lab, "b")
    lab.queues.clear()
    lab.beat()
    assert lab.leaders() == "b"


def test_a_heartbeat_after_timeout_now_does_not_delay_the_successors_election():
    lab = led("abc")
    hand_over(lab, "b")
    lab.post("a", lab.cores["a"].heartbeats(lab.now))
    lab.cores["a"].replicate_all()
    lab.round("a")
    lab.settle()
    assert lab.leaders() == "b"


def test_a_transfer_to_a_member_that_is_no_voter_ends_at_once():
    lab = led("abc")
    lab.add_learner("a", "d")
    hand_over(lab, "d")
    lab.write("a", 2)
    assert (lab.leaders(), lab.shown()) == ("a", {2})


def test_a_former_leader_that_is_elected_again_does_not_resume_its_transfer():
    lab = led("abc")
    hand_over(lab, "b")
    lab.settle()
    assert lab.wins("a", asking="b")
    lab.write("a", 2)
    assert (lab.leaders(), lab.shown()) == ("a", {2})


def test_only_a_voter_obeys_timeout_now_and_only_from_the_leader_of_its_current_term():
    lab = led("abc")
    lab.elect("b")
    a = lab.elect("a")
    lab.add_learner("a", "d")
    term = a.term
    for sender, receiver, of_term in (("a", "c", term - 2), ("b", "c", term), ("a", "d", term)):
        lab.post(sender, [(receiver, TimeoutNow(of_term))])
        lab.settle()
        lab.isolate(receiver)
        lab.beat(5)  # nor may it skip the pre-vote later
        lab.cut.clear()
        lab.beat()
        assert (lab.leaders(), a.term) == ("a", term)


def orders(lab: Lab) -> list[str]:
    return [to for to in "bc" for m in lab.queues["a", to] if isinstance(m, TimeoutNow)]


def test_timeout_now_is_sent_to_a_new_successor_at_once_and_repeated_only_per_heartbeat():
    lab = led("abc")
    hand_over(lab, "b")
    lab.round("a")
    hand_over(lab, "c")
    assert orders(lab) == ["b", "c"]


def test_a_successor_that_has_just_connected_gets_its_entries_before_the_next_heartbeat():
    lab = led("abc")
    lab.cores["a"].set_streams("c", dials=False, dialled=False)
    lab.write("a", 2)
    lab.cores["a"].set_streams("c", dials=True, dialled=True)
    hand_over(lab, "c")
    lab.settle()
    assert lab.leaders() == "c"


def test_a_leader_that_loses_its_majority_during_a_transfer_refuses_the_waiting_write():
    lab = led("abc")
    hand_over(lab, "b")
    lab.put("a", 2)
    lab.now += lab.settings.leader_timeout + 0.01
    assert [entry.index for entry in lab.round("a").appended] == [None]


def test_a_successor_campaigns_with_a_configuration_that_arrived_together_with_timeout_now():
    lab = led("abc")
    lab.add_learner("a", "d")
    assert lab.reconfigure("a", "abcd", among="a")
    lab.post("a", [("b", TimeoutNow(lab.cores["a"].term))])
    lab.flow("a", "b")
    assert len(lab.queues["b", "d"]) == 1


@pytest.mark.parametrize(
    ("sender", "receiver", "behind"), [("a", "c", 1), ("b", "c", 0), ("a", "d", 0)]
)
def test_heartbeats_still_reset_the_election_timer_after_an_invalid_timeout_now(
    sender, receiver, behind
):
    """As a successor, it would campaign in spite of them, and get votes during the lease."""
    lab = led("abc")
    lab.add_learner("a", "d")
    core, later = lab.cores[receiver], lab.now + 0.5
    core.deliver(sender, TimeoutNow(core.term - behind), lab.now)
    core.answer_heartbeat("a", RaftHeartbeat(core.term, later), later)
    assert core.deadline >= later + lab.settings.election_min


def test_a_successor_does_not_campaign_if_it_hears_of_a_newer_leader_first():
    lab = led("abc")
    b, old_term = lab.cores["b"], lab.cores["a"].term
    assert lab.wins("c", asking="a")
    b.deliver("a", TimeoutNow(old_term), lab.now)
    lab.queues["c", "b"].popleft()  # the vote request is lost
    lab.flow("c", "b")
    assert (b.leader_id, b.term) == ("c", old_term + 1)
