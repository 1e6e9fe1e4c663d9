"""The scheduler's messages name no service that a client of the task's stack must not see."""

import pytest
from msgspec.structs import replace
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import ApiClient
from swarmlet.state.commands import PutCluster

from tests.fakes.placement import PlacementWorld, policy
from tests.fakes.world import a_service

SHOP = {STACK_LABEL: "shop"}


@pytest.fixture
def world():
    """One node, and a viewer of the stack shop."""
    world = PlacementWorld(1)
    world.history_limit(5)
    viewer = ApiClient(
        name="ann",
        serial="1",
        created_at=0,
        expires_at=0,
        roots=(),
        role=ClientRole.VIEWER,
        stacks=("shop",),
    )
    cluster = world.store.cluster
    world.ok(PutCluster(cluster=replace(cluster, api_clients=(viewer,)), expect=cluster.version))
    return world


@pytest.mark.parametrize(
    ("labels", "name"), [({}, "a service outside this stack"), (SHOP, "name-web")]
)
def test_an_anti_affinity_error_hides_the_name_of_a_service_outside_the_stack(world, labels, name):
    world.deploy(replicas=1, labels=policy(anti_affinity="name-db") | labels)
    world.deploy("db", replicas=1, labels=SHOP)
    assert world.refusals() == [
        f"no suitable node (anti-affinity with {name} not satisfied on 1 node)"
    ]


def test_a_preemption_event_hides_the_name_of_a_service_outside_the_stack(world):
    world.deploy("batch", replicas=1, cpus=8, labels=SHOP)
    world.service(a_service(replicas=1, cpus=4, labels=policy(priority=5)))
    world.settle()
    [event] = world.events()
    assert event.endswith("is preempted on host-n0 by a service outside this stack")
