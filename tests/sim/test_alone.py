"""A quorum that is lost for good: one member goes on alone, with all that it holds."""

import pytest
from swarmlet.consensus.core.raft import RaftCore
from swarmlet.consensus.core.replication import FORCED_TERM_GAP

from tests.sim.cured import SMALL
from tests.sim.lab import Lab, led
from tests.sim.raft import PowerCutError


def lost(lab: Lab, survivor: str) -> None:
    """All others are off, and what was on its way is gone."""
    for i in set(lab.cores) - {survivor}:
        del lab.cores[i]
    lab.queues.clear()


def leads_alone(core: RaftCore) -> bool:
    return core.is_leader and core.may_read and core.configuration.members == (core.me,)


@pytest.mark.parametrize("settings", [None, SMALL], ids=["entries", "snapshot"])
def test_the_survivor_keeps_what_others_acknowledged_without_its_knowing(settings):
    """A leader answers clients before its followers hear that the entry is committed."""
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


def test_it_can_be_repeated_after_a_power_cut_at_any_moment():
    """Until its disk has the new configuration it is the member that it was; then it leads."""
    for operations in range(6):
        lab = led("abc")
        lost(lab, "b")
        b = lab.start("b", alone=True)
        lab.disks["b"].operations_left = operations
        try:
            lab.beat(4)
        except PowerCutError:
            b = lab.start("b")  # as its daemon does that knows nothing of it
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


def test_others_that_come_back_change_nothing():
    """They have a quorum of what was; told that they are out, they do not elect each other."""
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


def test_new_members_make_it_a_cluster_again():
    """One of a former member's name too, once it has begun anew."""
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
    """``b`` went on alone and is off again; ``a`` and ``c`` came back and elected each other."""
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
    """Former members dial ``b`` again and again: it tells them that they are none."""
    for _ in range(times):
        for i in set(lab.cores) - {"b"}:
            notice = lab.cores["b"].removal_notice(i)
            lab.post("b", [(i, notice)] if notice is not None else [])
        lab.beat()


def leaders(lab: Lab) -> list[str]:
    return [i for i, core in sorted(lab.cores.items()) if core.is_leader]


def rivals(lab: Lab) -> dict[str, list[str]]:
    return {i: core.split_peers(lab.now) for i, core in sorted(lab.cores.items())}


def test_two_clusters_know_of_each_other_and_lose_nothing():
    """Both have acknowledged writes: only an operator can say which of them count."""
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


def test_one_that_has_written_keeps_it_without_a_quorum_too():
    lab = parted(write=True)
    lost(lab, "a")
    lab.start("a")
    lab.start("b")
    meet(lab)
    assert leaders(lab) == ["b"]
    assert not lab.cores["a"].removed
    assert rivals(lab) == {"a": ["b"], "b": ["a"]}


def test_a_leader_that_has_written_nothing_gives_way():
    lab = parted(write=False)
    b = lab.start("b")
    meet(lab)
    assert leads_alone(b)
    assert leaders(lab) == ["b"]
    assert all(lab.cores[i].removed for i in "ac")
    assert rivals(lab) == {"a": [], "b": [], "c": []}


def test_the_survivor_knows_the_others_after_its_log_was_cut():
    """Each segment begins with what must last; a second time alone is another fork."""
    lab = parted(write=True)
    for alone in (False, False, True):
        lab.start("b", alone=alone)
        for value in range(30):
            lab.put("b", value)
            lab.beat()
        meet(lab, 30)
        assert rivals(lab)["b"] == ["a", "c"]
    assert len(lab.cores["b"].wal.forks) == 2
