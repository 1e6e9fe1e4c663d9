"""Snapshots are encoded in pieces, and read without a copy of the spec for each task."""

from unittest import mock

import msgspec
import pytest
from swarmlet.consensus.core.entries import pack, pack_with_blob
from swarmlet.security import sealed
from swarmlet.state import formats, fsm, snapshot
from swarmlet.state.commands import DeleteService

from tests.fakes.world import World, a_node, a_service
from tests.unit.state.checked import CheckedWorld


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=45, labels={"stack": "shop"}))
    world.run()
    return world


def test_snapshot_encoded_in_pieces_equals_one_encoded_at_once(world, monkeypatch):
    data = snapshot.snapshot_store(world.store)()
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(data, type=snapshot.Snapshot)) == data
    monkeypatch.setattr(snapshot, "_SORT_RUN", 7)
    for task in reversed(world.wanted()):
        world.store.delete_task(task.id)
        world.store.put_task(task)
    assert snapshot.snapshot_store(world.store)() == data


@pytest.mark.parametrize("size", [0, 65_535, 65_536, 2 * sealed.CHUNK_BYTES + 1])
def test_large_state_is_packed_and_encrypted_like_a_small_one(size):
    state, key = b"x" * size, bytes(sealed.KEY_BYTES)
    assert pack_with_blob([1, "a"], state) == pack([1, "a", state])
    assert sealed.open_blob(key, sealed.seal_blob(key, state, context=b"c"), context=b"c") == state


def test_tasks_from_a_snapshot_share_their_spec(world):
    store = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert len({id(task.spec) for task in store.tasks()}) == 1


def test_a_new_leader_finishes_the_removal_of_a_large_service(world, monkeypatch):
    monkeypatch.setattr(fsm, "REMOVED_AT_ONCE", 44)
    world.store.take_change()
    world.ok(DeleteService(id="web"))
    assert not world.store.take_change().tasks
    world.store = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert world.store.removed_labels("web") == {"stack": "shop"}
    world.run()
    assert not list(world.store.tasks())
    assert world.store.removed_labels("web") is None


def test_a_snapshot_has_only_the_tables_that_managers_of_its_format_know():
    def table_count(level):
        world = CheckedWorld(level)
        world.do()
        return len(msgspec.msgpack.decode(snapshot.snapshot_store(world.store)()))

    assert table_count(formats.FIRST) < table_count(formats.V0_2) < table_count(formats.V0_3)


def test_other_threads_get_a_turn_after_each_piece_of_a_large_state(world):
    def turns(**sizes):
        with mock.patch.multiple(snapshot, checkpoint=mock.DEFAULT, **sizes) as patched:
            snapshot.digest(world.store)()
        return patched["checkpoint"].call_count

    whole = turns(_PIECE=100, _SORT_RUN=100)
    assert turns(_PIECE=100, _SORT_RUN=15) == whole + 2
    assert turns(_PIECE=15, _SORT_RUN=100) == whole + 3 + 2  # merged, and then encoded
