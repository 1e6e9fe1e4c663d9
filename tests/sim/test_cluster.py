"""A seed of each theme of the simulated cluster, and that its stories leave nothing out.

The seeds run as a program, which fixes Python's hash seed.
"""

import importlib
import pkgutil
import subprocess
from functools import cache

import pytest

from tests.cases import few_of
from tests.releases import TODAY
from tests.sim import stories
from tests.sim.cluster import world
from tests.sim.cluster.ablations import ABLATIONS
from tests.sim.cluster.postgres import world as with_database

#: The seeds with a theme of faults, and one for each further user.
USERS = (
    world.WITH_PIPELINE,
    world.WITH_CERTIFICATES,
    world.WITH_POLICIES,
    world.WITH_SIDECARS,
    world.WITH_BUDGETS,
    world.WITH_OBSERVER,
    world.WITH_STALLS_ALONE,
    world.WITHOUT_SETTINGS,
    world.WITH_BACKUPS,
)

#: Batches of seeds: the first one, the step and the count.
OF_THEMES = (0, 1, len(world.THEMES))
OF_USERS = (USERS[0][0], 2, len(USERS))
OF_TEAM = (world.WITH_TEAM[0], 1, 1)
#: A volume that loses its node, and a pipeline.
FEW = (6, 2, 2)


@cache
def simulate(first, step, count, *options):
    words = (*options, "--story", "--step", step, first, count)
    argv = [TODAY / "scripts/simulate", *map(str, words)]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


def all_stories():
    for module in pkgutil.iter_modules(stories.__path__, f"{stories.__name__}."):
        members = vars(importlib.import_module(module.name))
        yield from (test for name, test in members.items() if name.startswith("test_"))


@pytest.mark.parametrize(
    ("first", "step", "count"), few_of([FEW, OF_TEAM, OF_THEMES, OF_USERS], always=[FEW, OF_TEAM])
)
def test_random_runs_of_the_cluster_violate_no_invariant(first, step, count):
    run = simulate(first, step, count)
    assert run.returncode == 0, run.stdout[-20_000:] + run.stderr


@pytest.mark.parametrize(("first", "count"), few_of([(0, 1), (1, 7)], always=[(0, 1)]))
def test_random_runs_with_a_database_lose_no_commit(first, count):
    run = simulate(first, 1, count, "--database")
    assert run.returncode == 0, run.stdout[-20_000:] + run.stderr


def test_the_same_seed_gives_the_same_cluster_simulation():
    """Earlier runs in the same process have no effect."""
    alone = simulate(8, 1, 1).stdout
    after_others = simulate(*FEW).stdout
    (digest,) = (line for line in alone.splitlines() if line.startswith("digest of seed 8"))
    assert digest in after_others.splitlines()


def test_each_ablated_safeguard_has_a_story_that_fails_without_it():
    assert {guard for test in all_stories() for guard in test.guards} == ABLATIONS.keys()


def test_each_rare_state_has_a_story_that_reaches_it():
    states = {*world.RARE_STATES, *with_database.RARE_STATES}
    assert not states.difference(*(test.reaches for test in all_stories()))
