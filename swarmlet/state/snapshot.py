"""The store as bytes: one versioned msgpack array. Consensus adds checksums and encryption."""

import hashlib
import heapq
import sys
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final, cast

import msgpack
import msgspec
from msgspec.structs import replace

from swarmlet.errors import Damaged, InvalidInput
from swarmlet.model.objects import AttachedContainer, Cluster, Network, Node, Service, Task
from swarmlet.runtime.checkpoints import checkpoint
from swarmlet.state import formats
from swarmlet.state.commands import FORMAT
from swarmlet.state.frozen_copies import as_in_format
from swarmlet.state.ipam import PoolSnapshot
from swarmlet.state.store import Store


class _CoreTables(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The start of a snapshot: the objects that share indexes and address pools in the store.

    ``format`` is the highest in the log so far, so any manager that can read the log can read this.
    """

    format: int
    index: int
    cluster: Cluster | None
    nodes: list[Node]
    services: list[Service]
    #: Decoded one by one: each task comes with a copy of its spec, which is dropped at once.
    tasks: list[msgspec.Raw]
    networks: list[Network] = []
    rested: list[PoolSnapshot] = []
    containers: list[AttachedContainer] = []


#: A whole snapshot: the core tables, then the declared ones, which are empty if they are missing.
Snapshot: Final = cast(
    "type[_CoreTables]",
    msgspec.defstruct(
        "Snapshot",
        [(table.name, table.snapshot_type, table.ordered()) for table in Store().tables],
        bases=(_CoreTables,),
    ),
)

_decoder: Final = msgspec.msgpack.Decoder(Snapshot)
_task_decoder: Final = msgspec.msgpack.Decoder(Task)

#: How many objects are encoded, and tasks sorted, in one call, during which no other thread runs.
_PIECE: Final = 20
_SORT_RUN: Final = 1_000


def snapshot_store(store: Store) -> Callable[[], bytes]:
    """Copy the tables now, and return a function that encodes the copy in any thread."""
    copy = _copy_tables(store)
    level = store.format

    def encode() -> bytes:
        tables = copy()
        chunks = [_header(tables)]
        for table in tables:
            chunks.append(_header(table))
            chunks.extend(
                _encode(piece, level).removeprefix(_header(piece))
                for piece in _split_into_pieces(table)
            )
        return b"".join(chunks)

    return encode


def digest(store: Store) -> Callable[[], bytes]:
    """Copy the tables now, and return a function that computes their digest in any thread.

    The digest is the same on all managers that have applied the same log. An empty table does not
    affect it, because a later version may have more tables.
    """
    copy = _copy_tables(store)
    level = store.format

    def compute() -> bytes:
        checksum = hashlib.sha256()
        for table in copy():
            for piece in _split_into_pieces(table):
                checksum.update(_encode(piece, level))
        return checksum.digest()

    return compute


def _encode(piece: object, level: int) -> bytes:
    return msgspec.msgpack.encode(piece if level >= FORMAT else as_in_format(piece, level))


def _copy_tables(store: Store) -> Callable[[], list[object]]:
    """Copy the store's tables now; returns a function that later lists them for encoding."""
    nodes, services, tasks, networks = store.core_tables()
    before = [store.format, store.index, store.cluster, nodes, services]
    after = [networks, store.snapshot_pools(), store.attached_containers()]
    declared = [table.ordered() for table in store.tables if table.since <= store.format]
    return lambda: [*before, _sort_tasks(tasks), *after, *declared]


def _sort_tasks(tasks: list[Task]) -> list[Task]:
    by_id = attrgetter("id")
    runs: list[list[Task]] = []
    for start in range(0, len(tasks), _SORT_RUN):
        runs.append(sorted(tasks[start : start + _SORT_RUN], key=by_id))
        checkpoint()
    merged: list[Task] = []
    for task in heapq.merge(*runs, key=by_id):
        merged.append(task)
        if len(merged) % _PIECE == 0:
            checkpoint()
    return merged


def _split_into_pieces(table: object) -> Iterator[object]:
    """Split a list or a dict into short ones; yield any other value whole."""
    if not isinstance(table, list | dict):
        yield table
        return
    items = list(table.items()) if isinstance(table, dict) else table
    for start in range(0, len(items), _PIECE):
        yield type(table)(items[start : start + _PIECE])
        checkpoint()


def _header(value: object) -> bytes:
    """The msgpack header of a list or a dict; nothing for any other value."""
    if not isinstance(value, list | dict):
        return b""
    packer = msgpack.Packer(buf_size=16)
    pack = packer.pack_array_header if isinstance(value, list) else packer.pack_map_header
    return bytes(pack(len(value)))


def _decode(data: bytes) -> tuple[_CoreTables, list[Task]]:
    try:
        snapshot = _decoder.decode(data)
        tasks = list(_deduplicate(map(_task_decoder.decode, snapshot.tasks)))
    except msgspec.DecodeError as exc:
        raise Damaged(f"the state in a snapshot cannot be read: {exc}") from exc
    if snapshot.format > FORMAT:
        raise Damaged(
            f"the snapshot has format {snapshot.format}, this version reads up to {FORMAT}",
            advice="upgrade this manager to the version that wrote it",
        )
    return snapshot, tasks


def _deduplicate(tasks: Iterator[Task]) -> Iterator[Task]:
    """Yield the tasks so that equal specs, names and ports share one object in memory."""
    # Compare encoded forms: equal labels may differ in order, which the bytes must keep.
    templates: dict[bytes, Task] = {}
    for task in tasks:
        common = (task.service_id, task.service_name, task.spec, task.spec_version, task.ports)
        first = templates.setdefault(msgspec.msgpack.encode(common), task)
        yield replace(
            task,
            service_id=first.service_id,
            service_name=first.service_name,
            spec=first.spec,
            spec_version=first.spec_version,
            ports=first.ports,
            node_id=sys.intern(task.node_id),
        )


def restore_store(data: bytes) -> Store:
    """Build a store from a snapshot. Raises Damaged when it cannot be read."""
    snapshot, tasks = _decode(data)
    store = Store()
    store.index = snapshot.index
    store.format = store.effective_format = max(snapshot.format, formats.FIRST)
    if snapshot.cluster is not None:
        store.put_cluster(snapshot.cluster)
    for network in snapshot.networks:  # first: other objects have addresses in them
        store.put_network(network)
    store.restore_pools(snapshot.rested)
    for node in snapshot.nodes:
        store.put_node(node)
    for service in snapshot.services:
        store.put_service(service)
    for table in store.tables:
        table.restore(getattr(snapshot, table.name))
    for task in tasks:
        store.put_task(task)
    for container in snapshot.containers:
        store.put_container(container)
    return store


def read_backup(state: bytes) -> Store:
    """The state in a backup. Raises InvalidInput for one that this version cannot use."""
    try:
        store = restore_store(state)
    except Damaged as exc:
        raise InvalidInput(
            f"this backup cannot be restored: {exc.message}",
            advice="use the version of swarmlet that wrote it, or a later one",
        ) from exc
    if store.cluster is None:
        raise InvalidInput("this backup cannot be restored: it contains no cluster")
    return store
