"""Volumes that are mounted with an anchor stay on their node, whatever their settings say."""

import pytest
from swarmlet.control.volumes import user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.anchors import Anchor, anchor_of

from tests.unit.control.volumes.cluster import deployed, lose, wait

ANCHOR = "srv.anchor"


def test_the_name_of_a_folders_anchor_never_changes():
    key = "srv-my-data-5fe521.anchor"
    assert anchor_of("/srv/my_data/") == Anchor(key, f"/dev/.{key}")
    assert anchor_of("/srv/my/data").key != key


@pytest.mark.parametrize(("other", "stays"), [(ANCHOR, True), ("logs", False)])
def test_a_drain_moves_no_volume_away_from_an_anchor(other, stays):
    world = deployed("data", other, volumes_policy="move")
    world.availability("n1", Availability.DRAIN)
    wait(world, 60)
    assert (world.group("data").primary == "n1") == stays
    assert bool(world.running()) != stays


@pytest.mark.parametrize(("other", "stays"), [(ANCHOR, True), ("logs", False)])
def test_no_copy_takes_over_by_itself_without_the_folder(other, stays):
    world = deployed("data", other, volumes_copies="2")
    lose(world)
    assert (world.group("data").primary == "n1") == stays


def test_a_move_is_refused_with_the_way_out():
    world = deployed("data", ANCHOR)
    with pytest.raises(FailedPrecondition, match="stands for a folder of node"):
        user_requests.require_no_anchor(world.store, world.group("data"), world.store.node("n2"))
