"""Each Raft fix is needed: without it, its scenario fails."""

from contextlib import suppress

import pytest

from tests.sim.ablations import ABLATIONS, ablated
from tests.sim.cured import DIRECTED
from tests.sim.raft import ViolationError


def test_every_removed_raft_fix_has_a_scenario():
    assert set(ABLATIONS) == set(DIRECTED)


@pytest.mark.parametrize("name", DIRECTED)
def test_each_raft_scenario_passes_with_all_fixes_in_place(name):
    assert not DIRECTED[name]()


@pytest.mark.parametrize("name", DIRECTED)
def test_each_raft_scenario_fails_without_its_fix(name):
    with ablated(name), suppress(ViolationError):
        assert DIRECTED[name]()
