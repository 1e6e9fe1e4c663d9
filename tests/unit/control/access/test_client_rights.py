"""Stored messages name no service that a client of the task's stack must not see."""

import pytest
from msgspec.structs import replace
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import ApiClient, TaskState
from swarmlet.model.specs import UpdateConfig
from swarmlet.state.commands import PutCluster

from tests.fakes.placement import PlacementWorld, policy
from tests.fakes.routes import route_labels
from tests.fakes.world import a_network, a_service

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


@pytest.mark.parametrize(("labels", "is_named"), [({}, False), (SHOP, True)])
def test_a_rollback_hides_the_service_outside_the_stack_that_took_its_route(
    world, labels, is_named
):
    world.networks(a_network("ingress"))
    world.fates = {"bad": TaskState.FAILED}
    update = UpdateConfig(parallelism=1, failure_action="rollback")
    world.service(a_service(labels=SHOP | route_labels("old.test"), update=update))
    world.run()
    world.update(a_service(image="bad", labels=SHOP | route_labels("new.test"), update=update))
    world.service(a_service("api", labels=labels | route_labels("old.test")))
    world.finish()
    reason = world.store.history("web")[-1].reason
    assert "its routes were not rolled back" in reason
    assert ("name-api" in reason) is is_named
