"""Many volumes wait for one repository."""

from collections import Counter
from unittest import mock

import pytest
import trio
from swarmlet.control.volumes import planner

from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.story import story
from tests.sim.stories.test_backups import latest, until_saved

NAMES = [f"volume{number}" for number in range(5)]


@pytest.fixture(autouse=True)
def _no_rechecks(monkeypatch):
    """Only the queue itself may wake a volume."""
    monkeypatch.setattr(planner, "QUEUE_RECHECK", 10**18)


def being_saved(world) -> list[str]:
    return [name for name in NAMES if world.view.volumes.get(name).background]


def counts(plan: mock.Mock) -> Counter[str]:
    return Counter(call.args[1].id for call in plan.call_args_list)


async def hold_one_backup(world, machine) -> dict[str, str]:
    """Let one backup hang. Returns the volumes that wait for it, each with its latest backup."""
    for name in NAMES:
        machine.engine.create_volume(name, {})
        await world.create(writer_spec(name, name, {}))
    assert await world.archivist.enable()
    # The first round makes the repository's record, whose change has all volumes planned.
    await until_saved(world)
    assert await world.archivist.back_up()
    [first] = await world.until(lambda: being_saved(world), every=0.001)
    world.volumes.restic.is_silent = True
    await trio.sleep(5)  # past second 20, in which another change of the state wakes all volumes
    return {name: latest(world, name) for name in NAMES if name != first}


@story(uses="backups")
async def test_a_volume_that_waits_for_a_repository_is_planned_only_when_it_is_its_turn(world, n1):
    waiting = await hold_one_backup(world, n1)
    with mock.patch.object(planner, "plan", wraps=planner.plan) as plan:
        await trio.sleep(10)
        assert counts(plan).keys().isdisjoint(waiting)
        world.volumes.restic.is_silent = False
        await world.until(lambda: all(latest(world, n) != old for n, old in waiting.items()))
    # The last in the queue has seen three more backups end than the first.
    plans = [counts(plan)[name] for name in waiting]
    assert max(plans) - min(plans) < len(waiting) - 1


@story(uses="backups")
async def test_a_volume_that_no_longer_needs_its_turn_passes_it_on(world, n1):
    waiting = await hold_one_backup(world, n1)
    real_plan, passing = planner.plan, set()

    def plan(view, group, inputs):
        """Nothing is due for any but the last in the queue."""
        if group.id in waiting and len(passing) < len(waiting) - 1:
            passing.add(group.id)
        return planner.VolumePlan() if group.id in passing else real_plan(view, group, inputs)

    with mock.patch.object(planner, "plan", plan):
        world.volumes.restic.is_silent = False
        await world.until(lambda: any(latest(world, n) != old for n, old in waiting.items()), 15)
    assert await world.archivist.back_up()  # for those that have passed
