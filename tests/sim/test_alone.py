"""After a quorum is lost for good, one Raft member continues alone with its whole log."""

import pytest
from swarmlet.consensus.core.messages import AppendEntries, PreVote, PreVoteReply, RemovalRejected
from swarmlet.consensus.core.raft import SPLIT_PEER_TTL, RaftCore
from swarmlet.consensus.core.replication import FORCED_TERM_GAP, generation_of

from tests.sim.lab import SMALL, Lab, led
from tests.sim.raft import PowerCutError


def lost(lab: Lab, survivor: str) -> None:
    """Turn off all members except the survivor, and drop all messages in flight."""
    for i in set(lab.cores) - {survivor}:
        del lab.cores[i]
    lab.queues.clear()


def leads_alone(core: RaftCore) -> bool:
    return core.is_leader and core.may_read and core.configuration.members == (core.me,)


@pytest.mark.parametrize("settings", [None, SMALL], ids=["entries", "snapshot"])
def test_force_new_cluster_keeps_entries_not_yet_known_to_be_committed(settings):
    """A leader responds to clients before its followers learn that the entry is committed."""
    lab = led("abc", settings=settings)
    for value in range(40):
        lab.put("a", value)
        lab.beat()
    lab.put("a", 77)
    lab.round("a")
    lab.flow("a", "b")
    lab.flow("b", "a")  # committed, and answered
    assert lab.values("a") == {"k": 77}
    assert lab.values("b") == {"k": 39}
    lost(lab, "b")
    lab.beat(30)
    assert not lab.cores["b"].is_leader
    b = lab.start("b", alone=True)
    lab.beat(3)
    assert leads_alone(b)
    assert lab.values("b") == {"k": 77}
    lab.put("b", 78)
    lab.beat(2)
    assert lab.values("b") == {"k": 78}


def test_forcing_a_new_cluster_can_be_repeated_after_a_power_cut_at_any_moment():
    """The member leads alone only once its disk has the new configuration."""
    for operations in range(6):
        lab = led("abc")
        lost(lab, "b")
        b = lab.start("b", alone=True)
        lab.disks["b"].operations_left = operations
        try:
            lab.beat(4)
        except PowerCutError:
            b = lab.start("b")  # a normal restart, without forcing
            lab.beat(30)
            assert b.is_leader is (b.configuration.members == ("b",))
            b = lab.start("b", alone=True)
            lab.beat(4)
        assert leads_alone(b)
        assert lab.values("b") == {"k": 1}
        again = lab.start("b", alone=True)
        last = again.wal.last
        assert again.term == b.term + FORCED_TERM_GAP, "nodes accept an older state by this term"
        lab.beat(4)
        assert leads_alone(again)
        assert again.wal.last == last + 1  # the no-op of its term


def test_former_members_that_return_do_not_disturb_a_forced_new_cluster():
    """They form a quorum of the old cluster, but elect nobody once notified of their removal."""
    lab = led("abc")
    lost(lab, "b")
    b = lab.start("b", alone=True)
    lab.beat(4)
    term = b.term
    lab.put("b", 5)
    lab.beat(2)
    for i in "ac":
        lab.start(i)
    lab.beat(60)
    assert leads_alone(b)
    assert b.term == term
    assert lab.values("b") == {"k": 5}
    assert not any(lab.cores[i].is_leader for i in "ac")


def test_members_can_be_added_after_force_new_cluster():
    """A former member's name can be reused with an empty disk."""
    lab = led("abc")
    lost(lab, "b")
    b = lab.start("b", alone=True)
    lab.beat(4)
    for i, members in (("a", "ab"), ("d", "abd")):
        lab.join(i)
        b.add_learner(i)
        lab.beat(5)
        assert b.has_caught_up(i)
        b.change_members(set(members))
        lab.beat(5)
        assert lab.values(i) == lab.values("b")
    lab.elect("a")
    assert lab.cores["a"].is_leader


def parted(*, write: bool) -> Lab:
    """Return a split cluster: ``b`` continued alone and is off; ``a`` and ``c`` have a leader."""
    lab = led("abc")
    lost(lab, "b")
    lab.start("b", alone=True)
    lab.beat(4)
    lab.put("b", 5)
    lab.beat(2)
    lost(lab, "")
    lab.start("a")
    lab.start("c")
    lab.beat(60)
    leader = leaders(lab)[0]
    if write:
        lab.put(leader, 7)
        lab.beat(5)
        assert lab.values("a") == lab.values("c") == {"k": 7}
    return lab


def meet(lab: Lab, times: int = 100) -> None:
    """Let former members connect to ``b`` repeatedly, and receive its removal notices."""
    for _ in range(times):
        for i in set(lab.cores) - {"b"}:
            notice = lab.cores["b"].removal_notice(i)
            lab.post("b", [(i, notice)] if notice is not None else [])
        lab.beat()


def leaders(lab: Lab) -> list[str]:
    return [i for i, core in sorted(lab.cores.items()) if core.is_leader]


def rivals(lab: Lab) -> dict[str, list[str]]:
    return {i: core.split_peers(lab.now) for i, core in sorted(lab.cores.items())}


def test_both_sides_of_a_split_cluster_detect_it_and_keep_their_writes():
    """Both sides have acknowledged writes, so only an operator can choose between them."""
    lab = parted(write=True)
    b = lab.start("b")
    meet(lab)
    for _ in range(2):
        assert leads_alone(b)
        assert len(leaders(lab)) == 2
        assert lab.values("b") == {"k": 5}
        assert lab.values("a") == lab.values("c") == {"k": 7}
        assert rivals(lab) == {"a": ["b"], "b": ["a", "c"], "c": ["b"]}
        for i in "ac":  # a restart must not make them give way in silence
            lab.start(i)
        meet(lab)


def test_a_former_member_with_new_writes_keeps_them_without_a_quorum():
    lab = parted(write=True)
    lost(lab, "a")
    lab.start("a")
    lab.start("b")
    meet(lab)
    assert leaders(lab) == ["b"]
    assert not lab.cores["a"].removed
    assert rivals(lab) == {"a": ["b"], "b": ["a"]}


def test_former_members_without_new_writes_accept_their_removal():
    lab = parted(write=False)
    b = lab.start("b")
    meet(lab)
    assert leads_alone(b)
    assert leaders(lab) == ["b"]
    assert all(lab.cores[i].removed for i in "ac")
    assert rivals(lab) == {"a": [], "b": [], "c": []}


def test_a_forced_new_cluster_still_detects_the_split_after_restarts():
    """Each log segment begins with the forks. Forcing a second time adds another one."""
    lab = parted(write=True)
    for alone in (False, False, True):
        lab.start("b", alone=alone)
        for value in range(30):
            lab.put("b", value)
            lab.beat()
        meet(lab, 30)
        assert rivals(lab)["b"] == ["a", "c"]
    assert len(lab.cores["b"].wal.forks) == 2


@pytest.mark.parametrize("known", [0, 1, 2])
def test_a_forced_new_cluster_gets_a_higher_generation_than_any_that_its_node_knows(known):
    b = led("abc").start("b", alone=True, known_generation=known)
    assert generation_of(b.term) == known + 1


def test_the_other_half_of_a_split_cluster_is_reported_until_its_messages_stop():
    lab = parted(write=True)
    lab.start("b")
    meet(lab, 3)
    assert lab.cores["b"].contact_ids() == set()
    assert rivals(lab) == {"a": ["b"], "b": ["a", "c"], "c": ["b"]}
    lab.now += SPLIT_PEER_TTL + 1
    assert rivals(lab) == {"a": [], "b": [], "c": []}


def test_the_old_cluster_still_dials_a_removed_member_that_has_forced_a_new_cluster():
    lab = parted(write=True)
    assert lab.reconfigure(lab.leaders(), "ac")
    assert lab.cores["a"].contact_ids() == {"c"}
    lab.start("b")
    meet(lab, 3)
    assert lab.cores["a"].contact_ids() == {"b", "c"}


def test_a_rejected_removal_counts_as_a_split_only_after_force_new_cluster():
    lab = led("abc")
    lab.cores["a"].deliver("d", RemovalRejected(1), lab.now)
    assert lab.cores["a"].split_peers(lab.now) == []


def test_a_member_of_a_forced_cluster_follows_a_leader_that_is_not_in_its_configuration():
    lab = led("abc")
    lost(lab, "b")
    b = lab.start("b", alone=True)
    lab.beat(2)
    b.deliver("d", AppendEntries(b.term + 1, 0, b.wal.last, b.term, [], lab.now), lab.now)
    assert b.leader_id == "d"


def test_force_new_cluster_counts_from_the_current_term_not_that_of_the_last_entry():
    lab = led("abc")
    lab.campaign("b")
    term = lab.cores["b"].term
    assert lab.start("b", alone=True).term == term + FORCED_TERM_GAP


def notify(lab: Lab, member: str) -> None:
    """Give a former member the notice of ``b``, which has continued alone."""
    lab.cores[member].deliver("b", lab.start("b").removal_notice(member), lab.now)
    lab.stop("b")


def test_a_leader_that_a_forced_cluster_removes_steps_down_into_a_new_term():
    lab = parted(write=False)
    leader = lab.leaders()
    (follower,) = set("ac") - {leader}
    term = lab.cores[leader].term
    for member in "ac":
        notify(lab, member)
    assert (lab.cores[leader].term, lab.cores[follower].term) == (term + 1, term)


def test_a_member_accepts_removal_by_a_forced_cluster_though_its_configuration_is_newer():
    lab = parted(write=False)
    assert lab.reconfigure(lab.leaders(), "ac")
    notify(lab, "a")
    assert lab.cores["a"].removed


def test_a_removed_member_rejects_its_removal_once_it_has_acknowledged_a_new_write():
    lab = parted(write=False)
    leader = lab.leaders()
    (name,) = set("ac") - {leader}
    follower = lab.cores[name]
    notify(lab, name)
    lab.write(leader, 7)
    lab.stop(leader)
    lab.beat(5)
    assert (follower.removed, lab.answers[-1]) == (True, 7)
    notify(lab, name)
    assert not follower.removed
    assert follower.deadline <= lab.now + lab.settings.election_max


def test_removal_notices_from_the_other_half_of_a_split_cluster_do_not_delay_an_election():
    lab = parted(write=True)
    deadline = lab.cores["a"].deadline
    notify(lab, "a")
    assert lab.cores["a"].deadline == deadline


@pytest.mark.parametrize("votes", [False, True])
def test_a_former_member_that_is_added_again_is_told_the_term_of_the_forced_cluster(votes):
    lab = led("abc")
    lost(lab, "b")
    b = lab.start("b", alone=True)
    lab.beat(2)
    b.add_learner("a")
    if votes:
        assert lab.reconfigure("b", "ab")
    b.deliver("a", PreVote(2, 3, 1), lab.now)
    replies = [m for _, m in lab.round("b").now if isinstance(m, PreVoteReply)]
    assert [reply.current for reply in replies] == [b.term]


def test_the_managers_of_the_other_half_of_a_split_cluster_are_sorted_by_name():
    lab = led("abc")
    b = lab.start("b", alone=True)
    for member in "ca":
        b.deliver(member, RemovalRejected(1), lab.now)
    assert b.split_peers(lab.now) == ["a", "c"]
