"""The table of volume groups, and its indexes."""

from collections.abc import Collection, Iterator

from swarmlet.model.objects import Task
from swarmlet.model.volumes import VolumeGroup, task_volumes


class VolumeTable:
    """Groups by the names of their volumes. Only the store calls the writing methods."""

    def __init__(self) -> None:
        self._groups: dict[str, VolumeGroup] = {}
        self._related: dict[str, set[str]] = {}
        self._tasks: dict[str, set[str]] = {}

    def __bool__(self) -> bool:
        return bool(self._groups)

    def get(self, name: str) -> VolumeGroup | None:
        """The group of a volume."""
        return self._groups.get(name)

    def ordered(self) -> list[VolumeGroup]:
        """All groups, in the snapshot's order."""
        return [group for name, group in sorted(self._groups.items()) if name == group.id]

    def related(self, ident: str) -> Collection[str]:
        """Identifiers of the groups that name a node, a service or the key of a repository."""
        return self._related.get(ident, ())

    def task_ids(self, name: str) -> Collection[str]:
        """The tasks that mount a volume, ended ones included. It need not be in a group."""
        return self._tasks.get(name, ())

    def add(self, group: VolumeGroup) -> None:
        """Insert a group whose names are free."""
        self._groups.update(dict.fromkeys(group.names, group))
        for ident in _references(group):
            self._related.setdefault(ident, set()).add(group.id)

    def remove(self, group: VolumeGroup) -> None:
        """Remove a stored group."""
        for name in group.names:
            del self._groups[name]
        for ident in set(_references(group)):
            _discard(self._related, ident, group.id)

    def add_task(self, task: Task) -> None:
        """Index a new task."""
        for name in task_volumes(task):
            self._tasks.setdefault(name, set()).add(task.id)

    def remove_task(self, task: Task) -> None:
        """Forget a task."""
        for name in task_volumes(task):
            _discard(self._tasks, name, task.id)


def _references(group: VolumeGroup) -> Iterator[str]:
    yield group.primary
    yield from (service_id for service_id, _ in group.owners)
    yield from (copy.node_id for copy in group.copies)
    yield from (stale.node_id for stale in group.stale)
    for op in filter(None, (group.requested, *group.operations)):
        yield from (op.target, op.repository) if op.repository else (op.target,)


def _discard(index: dict[str, set[str]], key: str, ident: str) -> None:
    index[key].discard(ident)
    if not index[key]:
        del index[key]
