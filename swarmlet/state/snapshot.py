"""The whole store as bytes: one versioned msgpack array. Checksums and encryption are below it."""

import hashlib
import heapq
import sys
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final, Generic, TypeVar

import msgpack
import msgspec
from msgspec.structs import replace

from swarmlet.errors import Damaged
from swarmlet.model.deployments import Deployment
from swarmlet.model.job_runs import ScheduleStatus
from swarmlet.model.lineage import Epoch
from swarmlet.model.objects import (
    AttachedContainer,
    Cluster,
    Config,
    Network,
    Node,
    Revision,
    Secret,
    Service,
    StoredImage,
    Task,
)
from swarmlet.model.specs import Labels
from swarmlet.model.volumes import VolumeGroup
from swarmlet.runtime.checkpoints import checkpoint
from swarmlet.state import formats
from swarmlet.state.commands import FORMAT
from swarmlet.state.ipam import PoolSnapshot
from swarmlet.state.store import Store

_T = TypeVar("_T")


class Snapshot(msgspec.Struct, Generic[_T], frozen=True, array_like=True, gc=False):
    """Everything that is replicated. ``format`` is the highest of the log so far.

    So whoever could read the log can read it, and knows in what the cluster writes.
    """

    format: int
    index: int
    cluster: Cluster | None
    nodes: list[Node]
    services: list[Service]
    tasks: list[_T]
    networks: list[Network] = msgspec.field(default_factory=list[Network])
    rested: list[PoolSnapshot] = msgspec.field(default_factory=list[PoolSnapshot])
    containers: list[AttachedContainer] = msgspec.field(default_factory=list[AttachedContainer])
    secrets: list[Secret] = msgspec.field(default_factory=list[Secret])
    configs: list[Config] = msgspec.field(default_factory=list[Config])
    histories: dict[str, tuple[Revision, ...]] = msgspec.field(
        default_factory=dict[str, tuple[Revision, ...]]
    )
    tombstones: dict[str, Labels] = msgspec.field(default_factory=dict[str, Labels])
    images: list[StoredImage] = msgspec.field(default_factory=list[StoredImage])
    schedules: dict[str, ScheduleStatus] = {}
    volumes: list[VolumeGroup] = msgspec.field(default_factory=list[VolumeGroup])
    epochs: list[Epoch] = msgspec.field(default_factory=list[Epoch])
    deployments: dict[str, tuple[Deployment, ...]] = {}


#: Tables that are not in the first release: the format that each came with.
TABLES_SINCE: Final = {
    "tombstones": formats.V0_2,
    "images": formats.V0_2,
    "schedules": formats.V0_2,
    "volumes": formats.V0_2,
    "epochs": formats.V0_3,
    "deployments": formats.V0_3,
}

#: Tasks are decoded one by one: each comes with a copy of its spec, which is dropped at once.
_decoder: Final = msgspec.msgpack.Decoder(Snapshot[msgspec.Raw])
_task_decoder: Final = msgspec.msgpack.Decoder(Task)

#: Objects that are encoded at once, and tasks that are sorted at once: no other thread runs then.
_PIECE: Final = 20
_SORT_RUN: Final = 1_000


def snapshot_store(store: Store) -> Callable[[], bytes]:
    """Copy the tables (objects are immutable); the result encodes them, in any thread."""
    snapshot = _from_store(store)

    def encode() -> bytes:
        tables = _tables(snapshot)
        chunks = [_header(tables)]
        for table in tables:
            chunks.append(_header(table))
            chunks.extend(
                msgspec.msgpack.encode(piece).removeprefix(_header(piece))
                for piece in _pieces(table)
            )
        return b"".join(chunks)

    return encode


def digest(store: Store) -> Callable[[], bytes]:
    """As :func:`snapshot_store`, but the result is a digest of the tables.

    It is the same on all managers that have applied the same log. An empty table counts for
    nothing: a later release may have more of them.
    """
    snapshot = _from_store(store)

    def compute() -> bytes:
        checksum = hashlib.sha256()
        for table in _tables(snapshot):
            for piece in _pieces(table):
                checksum.update(msgspec.msgpack.encode(piece))
        return checksum.digest()

    return compute


def _tables(snapshot: Snapshot[Task]) -> list[object]:
    """The fields that the format of a snapshot has, with the tasks sorted."""
    by_id = attrgetter("id")
    runs: list[list[Task]] = []
    for start in range(0, len(snapshot.tasks), _SORT_RUN):
        runs.append(sorted(snapshot.tasks[start : start + _SORT_RUN], key=by_id))
        checkpoint()
    tasks: list[Task] = []
    for task in heapq.merge(*runs, key=by_id):
        tasks.append(task)
        if len(tasks) % _PIECE == 0:
            checkpoint()
    tables = msgspec.structs.asdict(replace(snapshot, tasks=tasks))
    return [table for name, table in tables.items() if TABLES_SINCE.get(name, 0) <= snapshot.format]


def _pieces(table: object) -> Iterator[object]:
    """A list or a dict as short ones; any other value as it is."""
    if not isinstance(table, list | dict):
        yield table
        return
    items = list(table.items()) if isinstance(table, dict) else table
    for start in range(0, len(items), _PIECE):
        yield type(table)(items[start : start + _PIECE])
        checkpoint()


def _header(value: object) -> bytes:
    """What msgpack writes before the items of a list or a dict."""
    if not isinstance(value, list | dict):
        return b""
    packer = msgpack.Packer(buf_size=16)
    pack = packer.pack_array_header if isinstance(value, list) else packer.pack_map_header
    return bytes(pack(len(value)))


def _from_store(store: Store) -> Snapshot[Task]:
    return Snapshot(
        store.format,
        store.index,
        store.cluster,
        *store.tables(),
        store.snapshot_pools(),
        store.attached_containers(),
        store.secrets.ordered(),
        store.configs.ordered(),
        store.histories(),
        dict(sorted(store.tombstones.items())),
        store.images.ordered(),
        schedules=dict(sorted(store.schedules.items())),
        volumes=store.volumes.ordered(),
        epochs=list(store.epochs),
        deployments=dict(sorted(store.deployments.items())),
    )


def _decode(data: bytes) -> tuple[Snapshot[msgspec.Raw], list[Task]]:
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
    """The same tasks, with one object for what they have in common."""
    # By the encoded form: equal labels may differ in order, and all managers hold the same bytes.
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
    for network in snapshot.networks:  # first: the others have addresses in them
        store.put_network(network)
    store.restore_pools(snapshot.rested)
    for node in snapshot.nodes:
        store.put_node(node)
    for secret in snapshot.secrets:
        store.secrets.put(secret)
    for config in snapshot.configs:
        store.configs.put(config)
    for image in snapshot.images:
        store.images.put(image)
    for service in snapshot.services:
        store.put_service(service)
    store.restore_histories(snapshot.histories)
    store.schedules.update(snapshot.schedules)
    store.deployments.update(snapshot.deployments)
    store.epochs = tuple(snapshot.epochs)
    store.tombstones.update(snapshot.tombstones)
    store.replace_volumes((), snapshot.volumes)
    for task in tasks:
        store.put_task(task)
    for container in snapshot.containers:
        store.put_container(container)
    return store
