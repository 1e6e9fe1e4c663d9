"""Remembers at which ports the versions of a service listened, also when their tasks are gone."""

import zlib
from typing import Final

import msgspec

from swarmlet.model.objects import Task
from swarmlet.model.serving import MAX_PORTS
from swarmlet.state import formats
from swarmlet.state.store import Store, StoreView

#: Versions that are remembered for each service.
_VERSIONS: Final = 8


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
