"""Under any mix of policies, a rebalance moves no task twice and leaves nothing to move."""

import random

import pytest
from msgspec.structs import replace
from swarmlet.control.nodeset import NodeSet
from swarmlet.model.specs import Placement, PlacementPreference, SpreadOver, UpdateConfig

from tests.cases import few_of
from tests.fakes.placement import PlacementWorld, policy
from tests.fakes.world import a_node, a_service

NAMES = "abcd"
ZONES = (PlacementPreference(spread=SpreadOver(spread_descriptor="node.labels.zone")),)
RELATIONS = ("affinity", "anti_affinity", "soft_affinity", "soft_anti_affinity")
#: Seeds in which two tasks need each other's node, so that one rebalance has two rounds.
DETOURS = (1048, 1072, 1339, 2531, 2699, 2800)


def random_service(rng, name):
    settings = {
        "strategy": "pack",
        "prefer": "node.labels.zone==x",
        "resources": "measured",
        "priority": rng.randint(-1, 1),
        rng.choice(RELATIONS): "name-" + rng.choice(NAMES.replace(name, "")),
    }
    return a_service(
        name,
        replicas=rng.randint(1, 5),
        cpus=rng.choice([0, 0.5, 1, 2]),
        labels=policy(**{key: value for key, value in settings.items() if rng.random() < 0.35}),
        placement=Placement(preferences=rng.choice([(), (), ZONES])),
        update=UpdateConfig(
            parallelism=rng.randint(0, 2), order=rng.choice(["start-first", "stop-first"])
        ),
    )


@pytest.mark.parametrize("seed", few_of([*range(20), *DETOURS], always=[*range(4), *DETOURS]))
def test_a_rebalance_never_moves_tasks_back_and_forth(seed):
    rng, world = random.Random(seed), PlacementWorld(2)
    for name in NAMES:
        world.service(random_service(rng, name))
        world.run()
    for number in range(2, rng.randint(3, 5)):
        labels = {"zone": rng.choice("xy")}
        world.nodes(a_node(f"n{number}", cpus=rng.choice([4, 8, 16]), labels=labels))
    world.run()
    # Tasks that wait would take the room that moves free, and so change the problem.
    for name in NAMES:
        old = world.found(name)
        mode = a_service(replicas=world.places(name).total()).spec.mode
        world.service(replace(old, spec=replace(old.spec, mode=mode)))
    world.run()

    if seed in DETOURS:
        assert world.plan().is_partial
        world.rebalance()
    plan, expected = world.plan(), {name: world.places(name) for name in NAMES}
    assert not plan.is_partial
    sources = {(task.service_id, task.node_id) for task, _ in plan.moves}
    for task, target in plan.moves:
        assert (task.service_id, target) not in sources
        expected[task.service_id].update({task.node_id: -1, target: 1})
    world.rebalance()

    assert {name: world.places(name) for name in NAMES} == expected, world.events()
    assert not world.plan().moves
    for load in NodeSet.from_view(world.store).loads.values():
        assert load.cpus <= load.capacity.nano_cpus
