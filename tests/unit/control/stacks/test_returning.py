"""The leader replaces data only from a point that is ready, and on the nodes that have the data."""

import pytest
from swarmlet.control.stacks.points.returning import RunningReturn
from swarmlet.errors import FailedPrecondition
from swarmlet.model.return_points import DataReturn, PointState, ReturnPhase, ReturnPoint
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.records import (
    OperationKind,
    OperationPhase,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.state.commands import PutReturnPoint, ReplaceVolumeGroups

from tests.fakes.world import World, a_node

NAMES = ("shop_rows",)


def decide(world, phase: ReturnPhase):
    data = DataReturn(point="point", volumes=NAMES, phase=phase)
    return RunningReturn(world.store, "shop", Deployment(id="back", data=data), data).decide()


def fetched_on_a(*, primary: str) -> World:
    world = World()
    world.nodes(a_node("a"), a_node("b"))
    op = VolumeOperation(
        kind=OperationKind.RESTORE,
        phase=OperationPhase.FETCHED,
        target="a",
        names=NAMES,
        request_id="back",
    )
    group = VolumeGroup(names=NAMES, primary=primary, requested=op, operation=op)
    world.ok(ReplaceVolumeGroups(expect={}, groups=(group,)))
    return world


def test_no_install_begins_if_a_volume_has_left_the_node_that_has_fetched_its_data():
    command = decide(fetched_on_a(primary="a"), ReturnPhase.FETCHING)
    assert command.data.phase is ReturnPhase.INSTALLING
    with pytest.raises(FailedPrecondition, match="changed its node meanwhile; no data was"):
        decide(fetched_on_a(primary="b"), ReturnPhase.FETCHING)


def test_no_restore_is_requested_from_a_point_whose_copies_are_being_removed():
    world = World()
    point = ReturnPoint(id="point", stack="shop", state=PointState.DROPPED, nodes=("a",))
    world.ok(PutReturnPoint(point=point))
    with pytest.raises(FailedPrecondition, match="its point has been removed; no data was"):
        decide(world, ReturnPhase.ASKED)
