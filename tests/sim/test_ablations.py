"""Each Raft fix is needed: without it, a scenario or a seed of the simulator fails."""

import pytest
from swarmlet.errors import Damaged

from tests.sim.ablations import ABLATIONS, ablated
from tests.sim.cured import DIRECTED, FOUND_BY_SEEDS
from tests.sim.raft import Sim, ViolationError


def test_every_removed_raft_fix_has_a_scenario_or_seed_that_detects_it():
    assert set(ABLATIONS) == set(DIRECTED) | set(FOUND_BY_SEEDS)


@pytest.mark.parametrize("name", DIRECTED)
def test_each_raft_scenario_passes_with_all_fixes_in_place(name):
    assert not DIRECTED[name]()


@pytest.mark.parametrize("name", DIRECTED)
def test_each_raft_scenario_fails_without_its_fix(name):
    with ablated(name):
        assert DIRECTED[name]()


@pytest.mark.parametrize("name", FOUND_BY_SEEDS)
def test_the_raft_simulator_detects_a_removed_fix(name):
    """One of twenty seeds fails, though all of them pass with the fix."""
    with ablated(name), pytest.raises((ViolationError, Damaged)):
        _run_seeds(20)


def _run_seeds(count: int) -> None:
    for seed in range(count):
        Sim(seed).run()
