"""An update to an image for another processor is refused where a volume binds the service."""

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
def test_a_service_that_can_leave_its_node_may_change_its_processor(policy):
    world = with_arm_node(policy)
    assert not check_platform(world.store, only_for_arm(world.found().spec), world.found())


def test_a_service_that_already_cannot_run_on_its_node_can_still_be_changed():
    world = with_arm_node("stay")
    stuck = replace(world.found(), spec=only_for_arm(world.found().spec))
    assert not check_platform(world.store, stuck.spec, stuck)
