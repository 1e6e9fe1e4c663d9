"""An update is refused if its image cannot run on the node that has the service's volume."""

import pytest
from msgspec.structs import replace
from swarmlet.control.platforms import check_platform
from swarmlet.errors import FailedPrecondition
from swarmlet.model.specs import Placement, Platform

from tests.fakes.world import a_node
from tests.unit.control.volumes.cluster import deployed

ARM = Platform(architecture="arm64", os="linux")


def only_for_arm(spec):
    return replace(
        spec, task_template=replace(spec.task_template, placement=Placement(platforms=(ARM,)))
    )


def with_arm_node(policy):
    world = deployed(volumes_policy=policy)
    world.nodes(a_node("small", platform=ARM))
    return world


def test_an_image_that_cannot_run_on_the_node_of_the_volume_is_refused():
    world = with_arm_node("stay")
    with pytest.raises(FailedPrecondition, match="the nodes that have its volumes are linux/amd64"):
        check_platform(world.store, only_for_arm(world.found().spec), world.found())


@pytest.mark.parametrize("policy", ["none", "move"])
def test_an_arm_image_is_accepted_if_the_volume_policy_lets_tasks_change_nodes(policy):
    world = with_arm_node(policy)
    assert not check_platform(world.store, only_for_arm(world.found().spec), world.found())


def test_an_update_is_accepted_if_the_image_was_already_wrong_for_the_volumes_node():
    world = with_arm_node("stay")
    stuck = replace(world.found(), spec=only_for_arm(world.found().spec))
    assert not check_platform(world.store, stuck.spec, stuck)


def test_an_image_is_not_blamed_if_no_node_meets_the_constraints():
    world = deployed(volumes_policy="none")
    spec = world.found().spec
    placement = Placement(platforms=(ARM,), constraints=("node.labels.disk==ssd",))
    spec = replace(spec, task_template=replace(spec.task_template, placement=placement))
    assert check_platform(world.store, spec, world.found()) == []
