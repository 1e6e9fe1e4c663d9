"""A backup of one volume is restored into another, and never into the volume itself."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import node_requests, operations, refresh
from swarmlet.errors import InvalidInput
from swarmlet.features.volumes.node import files
from swarmlet.model.volumes.records import OperationPhase, VolumeGroup

from tests.unit.features.volumes.test_archives import files_in, tar_of
from tests.unit.features.volumes.test_route_guards import cluster
from tests.unit.features.volumes.test_server import put, server_of

__all__ = ["cluster"]

SHOP = VolumeGroup(names=("shop_data", "shop_wal"), primary="n1")


def sources_into(into, *others, exists=True):
    group = VolumeGroup(names=(into, *others), primary="n2" if exists else "")
    return refresh.sources_into(group, into, SHOP, "shop_data", SHOP.names)


def test_each_volume_of_a_backup_is_restored_into_the_target_with_the_corresponding_name():
    pairs = [("test_data", "shop_data"), ("test_wal", "shop_wal")]
    assert list(sources_into("test_data", "test_cache", "test_wal").items()) == pairs
    assert list(sources_into("test_data", exists=False).items()) == pairs
    made_by_as = {"old": "shop_data", "old-shop_wal": "shop_wal"}
    assert sources_into("old", "old-shop_wal") == sources_into("old", exists=False) == made_by_as


def test_a_volume_that_is_not_mounted_with_the_named_one_is_left_alone():
    assert sources_into("test_data") == {"test_data": "shop_data"}


def test_a_restore_into_other_volumes_is_refused_if_the_wal_volume_has_no_counterpart():
    with pytest.raises(InvalidInput, match="also has volume shop_wal"):
        sources_into("test_data", "test_journal")


@pytest.mark.parametrize("names", [["shop_data"], ["shop_wal"], ["test_data", "shop_wal"]])
def test_a_backup_is_not_restored_into_its_own_volumes(names):
    with pytest.raises(InvalidInput, match="is part of the data that this backup is of"):
        sources_into(*names)


@pytest.fixture
async def place(cluster, tmp_path, monkeypatch):
    """A backup of ``data`` and ``logs``; and the volume ``staging`` on n3."""
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    await cluster.create("staging", "n3")
    put(cluster.engines["n3"].folder("staging") / "test-rows", "old")
    folders = {"data/_data": None, "logs/_data": None}
    (archive := tmp_path / "b.tar").write_bytes(tar_of(folders | {"data/_data/rows": "real"}))
    return str(archive)


@pytest.mark.parametrize(("discard", "kept"), [(False, [{"test-rows": "old"}]), (True, [])])
async def test_a_restore_into_another_volume_runs_on_that_volumes_node_and_spares_the_source(
    cluster, place, discard, kept
):
    world, engine = cluster.world, cluster.engines["n3"]
    before = world.group()
    await cluster.post(
        "data/restore", Repository=place, Name="staging", Replace=True, Discard=discard
    )
    node = server_of(engine)
    op = operations.claim(world.store, world.group("staging").requested, world.now)
    replies = []
    for phase in (OperationPhase.PREPARE, OperationPhase.INSTALL):
        step = replace(op, phase=phase, snapshot=op.attempt)
        ((node_id, request),) = node_requests.requests(
            world.store, world.group("staging"), step, {}
        )
        assert node_id == "n3"
        replies.append(await node.handle(request))
    assert files_in(engine.folder("staging")) == {"rows": "real"}
    assert [files_in(engine.folder(name)) for name in engine.labels if name != "staging"] == kept
    # To follow the usual advice, "restore logs", would replace production's data.
    assert replies[0].warnings == ("volume logs was saved with it, and is left out",)
    assert world.group() == before


async def test_a_restore_under_a_new_name_does_not_overwrite_an_existing_companion_volume(
    cluster, place
):
    await cluster.create("new-logs", "n2")
    reply = await cluster.post("data/restore", Repository=place, Name="new", Replace=True)
    assert "new-logs exists already" in reply.message


@pytest.mark.parametrize("body", [{"Replace": True}, {"Discard": True}])
async def test_a_restore_with_replace_but_without_a_name_is_refused(cluster, place, body):
    assert (
        "Replace needs a Name"
        in (await cluster.post("data/restore", Repository=place, **body)).message
    )


async def test_a_refused_restore_over_another_volume_advises_the_option_into(cluster, place):
    way = "swarmlet volume restore --into staging data"
    index = cluster.world.store.index
    assert (
        way in (await cluster.post("data/restore", Repository=place, Name="staging")).json["advice"]
    )
    assert way in (await cluster.post("staging/restore", Repository="data")).json["advice"]
    assert cluster.world.store.index == index
    cluster.stop_service()
    assert (await cluster.post("staging/restore", Repository="data")).json["ID"]
