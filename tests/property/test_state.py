"""The state machine is deterministic and only moves forward; its indexes stay consistent."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.control.nodeset import NodeSet
from swarmlet.model.objects import StoreObject, Task, TaskState
from swarmlet.runtime.clock import Instant
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import AnyCommand, Batch, decode, encode
from swarmlet.state.store import Store

from tests.examples import given_few, given_shared
from tests.fakes.world import address_owners
from tests.property.commands import commands, instants, logs, resolved

Log = list[tuple[Instant, tuple[AnyCommand, ...]]]

_INDEXES = (
    "_nodes",
    "_services",
    "_tasks",
    "service_names",
    "_globals",
    "_active_tasks",
    "_stopping",
    "_steady",
    "_unsteady",
    "_down",
    "tombstones",
    "_tasks_by_service",
    "_tasks_by_node",
    "_tasks_by_slot",
    "_unassigned",
    "_networks",
    "network_names",
    "_services_by_network",
    "_published",
    "_containers_by_node",
    "histories",
)


def replay(log: Log, store: Store | None = None) -> tuple[Store, list[bytes]]:
    """Apply a log to a store; returns the store and the encoded Raft entries."""
    store = store or Store()
    entries = []
    for at, entry in log:
        entries.append(encode(tuple(resolved(store, command) for command in entry), at))
        fsm.apply(store, decode(entries[-1]), store.index + 1)
    return store, entries


def objects(store: Store) -> dict[tuple[type[StoreObject], str], StoreObject]:
    items: list[StoreObject] = [item for table in store.core_tables() for item in table]
    items += [*store.attached_containers(), *store.secrets.all(), *store.configs.all()]
    if store.cluster:
        items.append(store.cluster)
    return {(type(item), item.id): item for item in items}


@given(commands, instants)
def test_every_command_survives_its_encoding(command, at):
    data = encode((command,), at)
    assert decode(data).commands == (command,)
    assert encode(decode(data).commands, at) == data


@given_shared(logs)
def test_two_replicas_of_one_log_hold_the_same_bytes(log):
    """This also holds when one replica restores a snapshot in the middle."""
    first, entries = replay(log)
    other = Store()
    for index, entry in enumerate(entries, start=1):
        if index == len(entries) // 2:
            other = snapshot.restore_store(snapshot.snapshot_store(other)())
        fsm.apply(other, decode(entry), index)
    assert snapshot.snapshot_store(first)() == snapshot.snapshot_store(other)()
    assert snapshot.digest(first)() == snapshot.digest(other)()


@given_shared(logs)
def test_a_snapshot_brings_back_tables_and_indexes(log):
    store, _ = replay(log)
    data = snapshot.snapshot_store(store)()
    again = snapshot.restore_store(data)
    assert snapshot.snapshot_store(again)() == data
    for name in _INDEXES:
        assert getattr(again, name) == getattr(store, name), name
    for network in store.networks():
        assert address_owners(again, network.id) == address_owners(store, network.id)


@given_shared(logs)
def test_only_existing_services_have_a_history(log):
    store, _ = replay(log)
    assert store.histories.keys() <= {service.id for service in store.services()}


@given_shared(logs)
def test_a_changed_object_gets_the_log_index_as_its_version(log):
    store = Store()
    for at, entry in log:
        before = objects(store)
        replay([(at, entry)], store)
        for key, new in objects(store).items():
            old = before.get(key)
            assert new is old or new == old or new.version == store.index
            assert old is None or new.version >= old.version


@given_shared(logs, logs)
def test_only_spec_changes_make_a_node_update_conflict(log, more):
    """Status changes between the read and the write do not count."""
    store, _ = replay(log)
    read = {node.id: node for node in store.nodes()}
    untouched = set(read)
    for at, entry in more:
        for command in entry:
            replay([(at, (command,))], store)
            untouched = {i for i in untouched if (n := store.node(i)) and n.spec == read[i].spec}
    for node in store.nodes():
        if node.id in untouched:
            assert store.last_edit_index(node.id) <= read[node.id].version
        elif node.id in read:
            assert store.last_edit_index(node.id) > read[node.id].version


def _step(old: Task, new: Task) -> bool:
    return (
        new.status.state >= old.status.state
        and new.desired >= old.desired
        and old.node_id in {"", new.node_id}
        and (new.spec, new.spec_version, new.slot) == (old.spec, old.spec_version, old.slot)
    )


@given_shared(logs)
def test_tasks_only_move_forward(log):
    store = Store()
    for at, entry in log:
        # An entry may delete a task and create one of the same id; then it is another task.
        before = {task.id: task for task in store.tasks()}
        for command in entry:
            replay([(at, (command,))], store)
            for task in store.tasks():
                assert task.id not in before or _step(before[task.id], task)
            before = {task.id: task for task in store.tasks()}


@given_shared(logs)
def test_desired_and_observed_task_states_stay_consistent(log):
    """An ended task is not desired. An undesired task has ended, or has an agent to stop it."""
    store, _ = replay(log)
    for task in store.tasks():
        state = task.status.state
        assert state.ended <= (task.desired >= TaskState.SHUTDOWN)
        assert task.is_active or state.ended or state >= TaskState.ASSIGNED
        assert state < TaskState.ASSIGNED or state.ended or task.node_id


@given_shared(logs, logs)
def test_a_refused_command_changes_nothing(log, more):
    store, _ = replay(log)
    for at, entry in more:
        for command in entry:
            before = objects(store), store.snapshot_pools()
            batch = Batch(1, at, (resolved(store, command),))
            (outcome,) = fsm.apply(store, batch, store.index + 1)
            assert outcome is None or (objects(store), store.snapshot_pools()) == before


@given_few(logs, st.integers(1, 4))
def test_incrementally_updated_node_loads_equal_those_computed_from_scratch(log, stride):
    store = Store()
    nodes = NodeSet()
    for number, (at, entry) in enumerate(log):
        replay([(at, entry)], store)
        if number % stride == 0:
            nodes.update(store, store.take_change())
    nodes.update(store, store.take_change())
    assert nodes.loads == NodeSet.from_view(store).loads


@given_shared(logs)
def test_a_snapshot_reads_as_plain_msgpack(log):
    """Other tools can decode a snapshot without this package."""
    store, _ = replay(log)
    assert msgspec.msgpack.decode(snapshot.snapshot_store(store)())[0] == store.format
