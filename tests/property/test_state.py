"""The state machine: total, deterministic, forward only; its store: indexes never drift."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.control.nodeset import NodeSet
from swarmlet.model.objects import StoreObject, Task, TaskState
from swarmlet.runtime.clock import Instant
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import AnyCommand, Batch, decode, encode
from swarmlet.state.store import Store

from tests.examples import given_shared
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
    """Apply a log; also the entries as they would be in Raft's."""
    store = store or Store()
    entries = []
    for at, entry in log:
        entries.append(encode(tuple(resolved(store, command) for command in entry), at))
        fsm.apply(store, decode(entries[-1]), store.index + 1)
    return store, entries


def objects(store: Store) -> dict[tuple[type[StoreObject], str], StoreObject]:
    found: list[StoreObject] = [one for table in store.core_tables() for one in table]
    found += [*store.attached_containers(), *store.secrets.all(), *store.configs.all()]
    if store.cluster:
        found.append(store.cluster)
    return {(type(one), one.id): one for one in found}


@given(commands, instants)
def test_every_command_survives_its_encoding(command, at):
    data = encode((command,), at)
    assert decode(data).commands == (command,)
    assert encode(decode(data).commands, at) == data


@given_shared(logs)
def test_two_replicas_of_one_log_hold_the_same_bytes(log):
    """Also when one of them starts from the other's snapshot in the middle."""
    one, entries = replay(log)
    other = Store()
    for index, entry in enumerate(entries, start=1):
        if index == len(entries) // 2:
            other = snapshot.restore_store(snapshot.snapshot_store(other)())
        fsm.apply(other, decode(entry), index)
    assert snapshot.snapshot_store(one)() == snapshot.snapshot_store(other)()
    assert snapshot.digest(one)() == snapshot.digest(other)()


@given_shared(logs)
def test_a_snapshot_brings_back_tables_and_indexes(log):
    store, _ = replay(log)
    data = snapshot.snapshot_store(store)()
    again = snapshot.restore_store(data)
    assert snapshot.snapshot_store(again)() == data
    for name in _INDEXES:
        assert getattr(again, name) == getattr(store, name), name
    for network in store.networks():
        assert again.address_owners(network.id) == store.address_owners(network.id)


@given_shared(logs)
def test_histories_are_of_services_that_are_there(log):
    store, _ = replay(log)
    assert store.histories.keys() <= {service.id for service in store.services()}


@given_shared(logs)
def test_versions_grow_and_tell_what_changed(log):
    store = Store()
    for at, entry in log:
        before = objects(store)
        replay([(at, entry)], store)
        for key, new in objects(store).items():
            old = before.get(key)
            assert new is old or new == old or new.version == store.index
            assert old is None or new.version >= old.version


@given_shared(logs, logs)
def test_a_change_of_a_node_conflicts_with_other_peoples_changes_alone(log, more):
    """Whatever is noted between reading and writing: what counts is whether the spec was set."""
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
def test_what_follows_by_itself_is_settled(log):
    """Nobody wants an ended task; one that nobody wants ends, or an agent has to end it."""
    store, _ = replay(log)
    for task in store.tasks():
        state = task.status.state
        assert state.ended <= (task.desired >= TaskState.SHUTDOWN)
        assert task.is_active or state.ended or state >= TaskState.ASSIGNED
        assert state < TaskState.ASSIGNED or state.ended or task.node_id


@given_shared(logs, logs)
def test_what_was_refused_changes_nothing(log, more):
    store, _ = replay(log)
    for at, entry in more:
        for command in entry:
            before = objects(store), store.snapshot_pools()
            batch = Batch(1, at, (resolved(store, command),))
            (outcome,) = fsm.apply(store, batch, store.index + 1)
            assert outcome is None or (objects(store), store.snapshot_pools()) == before


@given(logs, st.integers(1, 4))
def test_a_node_set_led_by_changes_equals_one_built_anew(log, stride):
    store = Store()
    nodes = NodeSet()
    for number, (at, entry) in enumerate(log):
        replay([(at, entry)], store)
        if number % stride == 0:
            nodes.update(store, store.take_change())
    nodes.update(store, store.take_change())
    assert nodes.loads == NodeSet.from_view(store).loads
    nodes.reset(store)
    assert nodes.loads == NodeSet.from_view(store).loads


@given_shared(logs)
def test_a_snapshot_reads_as_plain_msgpack(log):
    """Other tools can look into it: no object needs this package to be read."""
    store, _ = replay(log)
    assert msgspec.msgpack.decode(snapshot.snapshot_store(store)())[0] == store.format
