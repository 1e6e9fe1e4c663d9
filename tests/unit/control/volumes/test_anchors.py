"""Volumes that are mounted with an anchor stay on their node, whatever their settings say."""

import pytest
from swarmlet.control.volumes import user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.anchors import Anchor, anchor_of

from tests.unit.control.volumes.cluster import deployed, lose, wait

ANCHOR = "srv.anchor"


def test_the_name_of_the_anchor_volume_for_a_host_folder_never_changes():
    key = "srv-my-data-5fe521.anchor"
    assert anchor_of("/srv/my_data/") == Anchor(key, f"/dev/.{key}")
    assert anchor_of("/srv/my/data").key != key


@pytest.mark.parametrize(("other", "stays"), [(ANCHOR, True), ("logs", False)])
def test_a_drain_does_not_move_the_volumes_of_a_service_that_is_tied_to_a_host_folder(other, stays):
    world = deployed("data", other, volumes_policy="move")
    world.availability("n1", Availability.DRAIN)
    wait(world, 60)
    assert (world.group("data").primary == "n1") == stays
    assert bool(world.running()) != stays


@pytest.mark.parametrize(("other", "stays"), [(ANCHOR, True), ("logs", False)])
def test_a_service_that_is_tied_to_a_host_folder_gets_no_automatic_failover(other, stays):
    world = deployed("data", other, volumes_copies="2")
    lose(world)
    assert (world.group("data").primary == "n1") == stays


def test_moving_a_volume_that_is_tied_to_a_host_folder_is_refused_with_advice():
    world = deployed("data", ANCHOR)
    with pytest.raises(FailedPrecondition, match="stands for a folder of node"):
        user_requests.require_no_anchor(world.store, world.group("data"), world.store.node("n2"))
