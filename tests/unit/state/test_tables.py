"""Declared tables: their changes reach the leader's loops, and their rows reach snapshots."""

from swarmlet.control.dirty import take_batch
from swarmlet.model.stacks import Deployment
from swarmlet.state import formats, fsm, snapshot
from swarmlet.state.commands import Command
from swarmlet.state.store import ChangeSet, Store, full_change_set

HISTORY = (Deployment(id="a"),)


def test_every_command_has_an_apply_function():
    """A module with apply functions registers them only if fsm.py imports it."""
    assert fsm.APPLY_FUNCTIONS.keys() == set(Command.__subclasses__())


def test_tables_are_declared_in_the_order_of_their_formats():
    """A snapshot is an array: an older format can omit tables only at its end."""
    added_in = [table.since for table in Store().tables]
    assert added_in == sorted(added_in)


def test_written_and_deleted_keys_of_a_watched_table_reach_a_loop_once():
    store, backlog = Store(), ChangeSet()
    store.put(store.deployments, "old", HISTORY)
    store.take_change()
    store.put(store.deployments, "new", HISTORY)
    backlog.merge(store.take_change())
    store.delete(store.deployments, "old")
    backlog.merge(store.take_change())
    assert backlog
    assert take_batch(store, backlog, 1).of(store.deployments) == {"old", "new"}
    assert not backlog
    assert full_change_set(store).of(store.deployments) == {"new"}


def test_write_to_an_unwatched_table_wakes_no_loop():
    store = Store()
    store.put(store.tombstones, "web", {"a": "b"})
    assert not store.take_change()
    assert not full_change_set(store).of(store.tombstones)


def test_snapshot_and_digest_do_not_depend_on_the_order_of_writes():
    stores = Store(), Store()
    for store, keys in zip(stores, ("ab", "ba"), strict=True):
        store.format = formats.V0_3
        for key in keys:
            store.put(store.deployments, key, HISTORY)
    assert len({snapshot.snapshot_store(store)() for store in stores}) == 1
    assert len({snapshot.digest(store)() for store in stores}) == 1
