"""Fixed seeds of the simulated cluster. They run as a program: it fixes Python's hash seed."""

import ast
import subprocess
from functools import cache

import pytest

from tests.releases import TODAY
from tests.sim.cluster.ablations import ABLATIONS
from tests.sim.cluster.world import CYCLE, RARE_STATES

#: Seeds that take about half a minute each: the first, the step and how many. The last two keep
#: to a theme: volumes, of which few fail over, and automation.
BATCHES = ((0, 1, 20), (20, 1, 20), (40, 1, 20), (60, 1, 20), (86, CYCLE, 14), (87, CYCLE, 8))
#: Two seeds, for rare states of volumes that none of those reaches.
BATCHES += ((466, 340, 2),)

#: For each guard: where the search begins, and the promises that may break without it.
MISSED_AT = {
    "obey-any-leader": (303, (2,)),
    "compare-indexes-only": (2223, (2,)),
    "forget-last-leader": (923, (2,)),
    "rolled-back-manager-continues": (223, (2, 8)),
    "delete-log": (1, (3,)),
    "empty-member-votes": (3100, (2,)),
    "demote-without-counting": (861, (6,)),
    "report-role-at-once": (1, (6,)),
    "repair-not-written-down": (422, (8,)),
    "sign-by-own-clock": (144, (3,)),
    "age-by-clock": (364, (4,)),
    "renewal-needs-disk": (165, (8,)),
    "start-beside-ending-task": (526, (4,)),
    "start-first-on-one-volume": (626, (4,)),
    "volume-known-by-name": (1846, (3, 5)),
    "any-copy-is-a-last-copy": (1386, (4,)),
    "copy-of-any-age": (7866, (4,)),
    "groups-never-split": (2526, (8,)),
    "repository-for-all": (526, (5,)),
    "repository-made-anew": (1926, (5,)),
    "any-snapshot-is-a-backup": (3726, (5,)),
    "no-version-to-fall-back-on": (127, (10,)),
    "return-to-interrupted-deployment": (5128, (14,)),
    "name-for-any-service": (650, (16,)),
    "policy-without-address": (72, (17,)),
    "order-not-continued": (90, (15,)),
    "main-stops-first": (94, (18,)),
    "group-serves-without-sidecar": (54, (18,)),
    "sleep-while-busy": (47, (11,)),
    "shrink-without-figures": (7, (11,)),
    "move-what-runs-once": (7, (11,)),
    "step-without-evidence": (207, (12,)),
    "run-without-time-limit": (27, (13,)),
    "waiting-run-keeps-its-spec": (7, (13,)),
}

#: Seeds that a search tries, if a change of the code has moved the one that it began with.
SEARCHED = 150


def simulate(*words: object) -> subprocess.CompletedProcess[str]:
    argv = [TODAY / "scripts/simulate", "--cluster", *map(str, words)]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


@cache
def batch(first: int, step: int, count: int) -> subprocess.CompletedProcess[str]:
    return simulate("--step", step, first, count)


@pytest.mark.parametrize("seeds", BATCHES, ids=str)
def test_the_cluster_simulation_violates_no_invariant(seeds):
    run = batch(*seeds)
    assert run.returncode == 0, run.stdout + run.stderr


def test_the_simulation_seeds_reach_every_rare_state():
    totals = [ast.literal_eval(batch(*seeds).stdout.rpartition("CPU: ")[2]) for seeds in BATCHES]
    assert not set(RARE_STATES).difference(*totals)


def test_the_same_seed_gives_the_same_cluster_simulation():
    """Earlier runs in the same process have no effect."""
    alone, after_another = simulate("--story", 4, 1).stdout, simulate("--story", 3, 2).stdout
    (digest,) = (line for line in alone.splitlines() if line.startswith("digest of seed 4"))
    assert digest in after_another.splitlines()


@pytest.mark.parametrize("guard", ABLATIONS)
def test_the_cluster_simulation_detects_each_removed_guard(guard):
    first, promises = MISSED_AT[guard]
    run = simulate("--ablate", guard, "--step", CYCLE, first, SEARCHED)
    assert any(f"\npromise {number}: " in run.stdout for number in promises), run.stdout
