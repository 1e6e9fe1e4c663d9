"""A manager that was demoted joins again, with its former name and an empty disk."""

import pytest
from swarmlet.consensus.core import raft
from swarmlet.consensus.interface import RaftSettings

from tests.sim.lab import led


def once_alone(settings):
    """A cluster of ``a`` whose history has a time when ``b`` was its only member."""
    lab = led("ba", settings=settings)
    b = lab.cores["b"]
    b.change_members({"b"})
    for value in range(20):
        lab.put("b", value)
        lab.beat()
    lab.join("a")
    b.add_learner("a")
    lab.beat(3)
    b.change_members({"a", "b"})
    lab.beat(2)
    lab.elect("a").change_members({"a"})
    lab.beat(2)
    assert lab.cores["a"].configuration.members == ("a",)
    return lab


@pytest.mark.parametrize("snapshot_entries", [5000, 20], ids=["entries", "snapshot"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_partitioned_learner_never_elects_itself_from_an_old_member_list(
    monkeypatch, snapshot_entries, restarts
):
    monkeypatch.setattr(raft, "MESSAGE_BYTES", 1)  # one entry a message
    for messages in range(1, 12):
        lab = once_alone(RaftSettings(snapshot_entries=snapshot_entries, retain_entries=1))
        lab.join("b")
        lab.cores["a"].add_learner("b")
        for _ in range(messages):
            lab.now += lab.settings.heartbeat + 0.01
            lab.flow("b", "a")
            lab.flow("a", "b", 1)
        lab.isolate("b")
        if restarts:
            lab.start("b")
        lab.beat(12)
        assert not lab.cores["b"].is_leader, f"after {messages} messages"
        lab.cut.clear()
        lab.beat(12)
        assert lab.cores["a"].has_caught_up("b")
        assert lab.values("b") == lab.values("a") == {"k": 19}
