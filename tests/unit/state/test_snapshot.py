"""Snapshots are encoded in pieces, and read without a copy of the spec for each task."""

import msgspec
import pytest
from swarmlet.consensus.core.entries import pack, pack_with_blob
from swarmlet.security import sealed
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import DeleteService

from tests.fakes.world import World, a_node, a_service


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
