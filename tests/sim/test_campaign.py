"""Fixed seeds of the simulator; scripts/simulate runs as many more as there is time for."""

import pytest

from tests.cases import few_of
from tests.sim.linearizable import Op, is_linearizable
from tests.sim.raft import Registers, Sim, ViolationError, WatchedCore

#: Each eight cover 1, 3, 5 and 7 members, with and without membership changes.
SEEDS = range(80)


@pytest.mark.parametrize("seed", few_of(SEEDS, always=SEEDS[:8]))
def test_the_raft_simulation_violates_no_invariant(seed, monkeypatch):
    """Crashes, partitions, slow and torn disks, transfers and membership changes do no harm.

    Pickle is disabled, so PySyncObj's serialisation is never used.
    """
    for name in ("loads", "dumps"):
        monkeypatch.setattr(f"pickle.{name}", None)
        monkeypatch.setattr(f"pysyncobj.pickle.{name}", None)
    sim = Sim(seed)
    sim.run()
    assert sim.stats["operations"] > 0


def test_the_same_seed_gives_the_same_raft_simulation():
    first, second = Sim(7, seconds=12), Sim(7, seconds=12)
    first.run()
    second.run()
    assert first.stats == second.stats
    assert first.history == second.history


class LeadsAlone(WatchedCore):
    """A faulty core that takes itself for the only voter."""

    def _reconfigure(self) -> None:
        self._last_led_term = self.term


def test_the_raft_simulation_notices_two_leaders_of_a_term():
    with pytest.raises(ViolationError, match=r"both lead|another entry"):
        Sim(0, core=LeadsAlone).run()


def test_the_raft_simulation_notices_wrong_answers(monkeypatch):
    apply = Registers.apply
    monkeypatch.setattr(Registers, "apply", lambda *call: apply(*call) and apply(*call))
    with pytest.raises(ViolationError, match="not linearizable"):
        Sim(5, seconds=8).run()


def test_a_stale_read_is_not_linearizable():
    """The checker itself notices a read that misses an earlier write."""
    write = Op("k", "write", 1, begun=0.0, done=1.0, result=1)
    stale = Op("k", "read", 0, begun=2.0, done=3.0, result=None)
    assert not is_linearizable([write, stale])
    assert is_linearizable([write, Op("k", "read", 0, begun=0.5, done=3.0, result=None)])
