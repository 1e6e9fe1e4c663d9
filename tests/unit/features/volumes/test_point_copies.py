"""A node keeps and reads the copies of a point only where and while they belong."""

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import (
    MEET_FOR_POINT,
    REMOVE_POINT,
    TAKE_POINT,
    MeetForPoint,
    PointGroup,
    TakePoint,
)
from swarmlet.model.volumes.requests import SNAPSHOTS

from tests.unit.features.volumes.test_node_guards import NAMES, node

__all__ = ["node"]


async def take(node, folder: str) -> dict[str, str]:
    async def meet() -> None:
        for step in ("prepare", "pause", "go-on"):
            await node.call(MEET_FOR_POINT, MeetForPoint(folder, step))

    group = PointGroup(names=NAMES, stamp=0, database_path="", is_required=True)
    request = TakePoint(folder=folder, names=NAMES, groups=(group,), max_pause=60, timeout=60)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(meet)
        return await node.call(TAKE_POINT, request)


async def test_a_late_request_leaves_no_copy_for_a_point_that_was_removed(node):
    await node.call(REMOVE_POINT, "old")
    assert await take(node, "old.1") == {"data": "the point was removed"}
    assert await take(node, "new.1") == {}
    snapshots = node.engine.root / SNAPSHOTS
    assert list(snapshots.rglob("file")) == [snapshots / ".points/new.1/data/file"]
    assert node.file.read_text() == "precious"


async def test_a_restore_takes_no_folder_outside_the_points_for_a_point(node, tmp_path):
    (tmp_path / "other/data").mkdir(parents=True)
    (tmp_path / "other/data/file").write_text("foreign")
    with pytest.raises(FailedPrecondition, match="no folder of a point"):
        await node.fetch(repository="", point=str(tmp_path / "other"))
    assert node.snapshot_names() == set()
    assert node.file.read_text() == "precious"
