"""Remembers at which ports the versions of a service listened, also when their tasks are gone."""

import zlib
from collections.abc import Iterator
from typing import Final

import msgspec

from swarmlet.model.objects import Task
from swarmlet.model.serving import MAX_PORTS
from swarmlet.state import formats
from swarmlet.state.store import Store, StoreView

#: Versions that are remembered for each service.
_VERSIONS: Final = 8

#: A service with more tasks than this has no standbys. Each report would have to read them all.
MAX_COMPARED: Final = 16


def _digest(task: Task) -> int:
    """A number for a task's version that stays the same when a rollback brings it back."""
    return zlib.crc32(msgspec.msgpack.encode(task.spec.container, order="deterministic"))


def remember_ports(store: Store, task: Task, listens: tuple[int, ...] | None) -> None:
    """Record the listening ports that a task reports for its version, replacing its old ones."""
    is_new = listens != task.status.listens and store.effective_format >= formats.V0_4
    if listens is None or not is_new or store.service(task.service_id) is None:
        return
    before = store.listened.get(task.service_id, ())
    digest = _digest(task)
    versions = dict(before)
    ports = set(versions.pop(digest, ())).difference(task.status.listens or ()).union(listens)
    after = (*versions.items(), (digest, tuple(sorted(ports)[:MAX_PORTS])))[-_VERSIONS:]
    if after != before:
        store.put(store.listened, task.service_id, after)


def serving_tasks(view: StoreView, service_id: str) -> Iterator[Task]:
    """The tasks of a service that serve on live nodes, and whose ports are known."""
    down = view.down_nodes()
    for task in view.active_tasks(service_id):
        if task.status.listens is not None and task.serves and task.node_id not in down:
            yield task


def remember_standbys(store: Store, service_id: str) -> None:
    """Record the ports that one replica has open and another has not, until two have them open.

    The roles change during an update or a failover, so the tasks alone do not show them then.
    """
    if store.effective_format < formats.V0_5 or store.service(service_id) is None:
        return
    before = store.exclusive_ports.get(service_id, ())
    after = _exclusive_ports(store, service_id, before)
    if after == before:
        return
    if after:
        store.put(store.exclusive_ports, service_id, after)
    else:
        store.delete(store.exclusive_ports, service_id)


def _exclusive_ports(view: StoreView, service_id: str, known: tuple[int, ...]) -> tuple[int, ...]:
    """The ports that only one replica opens at a time: the ``known`` ones, brought up to date."""
    if len(view.active_tasks(service_id)) > MAX_COMPARED:
        return ()
    tasks = list(serving_tasks(view, service_id))
    listeners: dict[int, list[Task]] = {}
    for task in tasks:
        for port in set(task.status.listens or ()):
            listeners.setdefault(port, []).append(task)
    # A port on which no task listens stays, or it would be forgotten during each failover.
    ports = set(known)
    for port, listening in listeners.items():
        if len(listening) > 1:
            ports.discard(port)
            continue
        # Only the same version counts, or an update that adds a port would make standbys.
        others = (task for task in tasks if task is not listening[0])
        has_standby = any(task.spec_version == listening[0].spec_version for task in others)
        if has_standby:
            ports.add(port)
    return tuple(sorted(ports)[:MAX_PORTS])


def inherited_ports(view: StoreView, task: Task) -> tuple[int, ...]:
    """The ports that a task's version has listened on, or else those of the last version to run.

    A port is left out if the slot's last task did not listen on it, as a standby does not.
    """
    versions = view.listened.get(task.service_id)
    if not versions:
        return ()
    ports = dict(versions).get(_digest(task), versions[-1][1])
    others = (t for t in view.tasks_in_slot(task.slot_key) if t.id != task.id)
    seen = (other for other in others if other.status.listens is not None)
    last = max(seen, key=lambda other: (other.is_active, other.version, other.id), default=None)
    return tuple(port for port in ports if last is None or port in (last.status.listens or ()))
