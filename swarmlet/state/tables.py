"""The kinds of tables that the store declares, and which changes count as edits by users."""

import copy
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Mapping
from types import GenericAlias
from typing import Any, Final, Generic, TypeVar

import msgspec

from swarmlet.model.https.routes import RouteRecord, guarded_names
from swarmlet.model.images.store import ImageReference
from swarmlet.model.objects import Cluster, Config, Node, Secret, StoredImage, Task
from swarmlet.model.volumes.records import VolumeGroup, task_volumes
from swarmlet.state import formats

_T = TypeVar("_T")
_V = TypeVar("_V")
_S = TypeVar("_S", Secret, Config)


def copy_with(table: _T, **attributes: object) -> _T:
    """A shallow copy of a table with some attributes replaced, for a view that shows other rows."""
    changed = copy.copy(table)
    vars(changed).update(attributes)
    return changed


class Table(ABC):
    """A table that saves and restores itself. Only ``apply`` and snapshots write to it.

    ``snapshot_type`` is the type of its contents in a snapshot; formats before ``since`` omit them.
    """

    #: The name of the store's attribute that holds the table; the store sets it.
    name = ""

    def __init__(self, snapshot_type: GenericAlias, since: int) -> None:
        self.snapshot_type: Final = snapshot_type
        self.since: Final = since

    @abstractmethod
    def ordered(self) -> list[Any] | dict[str, Any]:
        """A copy of the contents for a snapshot, in the same order on all managers."""

    @abstractmethod
    def restore(self, contents: Any) -> None:  # noqa: ANN401 - of the snapshot type
        """Fill an empty table with the result of :meth:`ordered`."""

    def watched_keys(self) -> Iterable[str]:
        """The keys to report as changed when a control loop starts; none if it is not watched."""
        return ()


class KeyedTable(Table, Mapping[str, _V]):
    """Immutable values by key: a read-only mapping, written with ``Store.put`` and ``delete``.

    If it is ``watched``, the written keys appear in change sets and wake the leader's loops.
    """

    def __init__(self, value_type: type[_V], *, since: int, watched: bool = True) -> None:
        super().__init__(GenericAlias(dict, (str, value_type)), since)
        self.watched: Final = watched
        self.rows: Final[dict[str, _V]] = {}

    def __getitem__(self, key: str) -> _V:
        return self.rows[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.rows)

    def __len__(self) -> int:
        return len(self.rows)

    def ordered(self) -> dict[str, _V]:
        """A copy of the table, sorted by key."""
        return {key: self.rows[key] for key in sorted(self.rows)}

    def restore(self, contents: Mapping[str, _V]) -> None:
        self.rows.update(contents)

    def watched_keys(self) -> Iterable[str]:
        """All keys, if the table is watched."""
        return self.rows if self.watched else ()


class SequenceTable(Table, Generic[_V]):
    """Immutable values in a fixed order."""

    def __init__(self, value_type: type[_V], *, since: int) -> None:
        super().__init__(GenericAlias(list, value_type), since)
        self.values: tuple[_V, ...] = ()

    def ordered(self) -> list[_V]:
        return list(self.values)

    def restore(self, contents: Iterable[_V]) -> None:
        self.values = tuple(contents)


class NameIndex(msgspec.Struct):
    """The identifiers of objects by name. Names that differ only in case conflict, as in DNS.

    Format 5 allowed such names, and objects from that time keep them.
    """

    owners: dict[str, str] = {}
    spellings: dict[str, set[str]] = {}

    def owner(self, name: str) -> str | None:
        return self.owners.get(name)

    def conflict(self, name: str, level: int) -> str:
        """An existing name that conflicts with ``name`` under log format ``level``, or ""."""
        if name in self.owners:
            return name
        spellings = self.spellings.get(name.lower(), ()) if level >= formats.V0_2 else ()
        return min(spellings, default="")

    def reserve(self, name: str, ident: str) -> None:
        self.owners[name] = ident
        self.spellings.setdefault(name.lower(), set()).add(name)

    def release(self, name: str) -> None:
        del self.owners[name]
        _discard(self.spellings, name.lower(), name)


class NamedTable(Table, Generic[_S]):
    """Secrets or configs, by identifier and by name."""

    def __init__(self, value_type: type[_S]) -> None:
        super().__init__(GenericAlias(list, value_type), formats.FIRST)
        self._objects: dict[str, _S] = {}
        self.names = NameIndex()

    def get(self, ident: str) -> _S | None:
        return self._objects.get(ident)

    def by_name(self, name: str) -> _S | None:
        ident = self.names.owner(name)
        return None if ident is None else self._objects[ident]

    def all(self) -> Iterable[_S]:
        return self._objects.values()

    def put(self, new: _S) -> None:
        """Insert or replace an object. Its name must not change."""
        self._objects[new.id] = new
        self.names.reserve(new.spec.name, new.id)

    def delete(self, ident: str) -> None:
        self.names.release(self._objects.pop(ident).spec.name)

    def ordered(self) -> list[_S]:
        """All objects, sorted by identifier."""
        return [self._objects[k] for k in sorted(self._objects)]

    def restore(self, contents: Iterable[_S]) -> None:
        for stored in contents:
            self.put(stored)


class ImageTable(Table):
    """The catalog of the image store: images by repository and digest, and by tag."""

    def __init__(self, *, since: int) -> None:
        super().__init__(GenericAlias(list, StoredImage), since)
        self._repositories: dict[str, dict[str, StoredImage]] = {}
        self.tags: dict[tuple[str, str], StoredImage] = {}

    def __bool__(self) -> bool:
        return bool(self._repositories)

    def count(self) -> int:
        return sum(map(len, self._repositories.values()))

    def ordered(self) -> list[StoredImage]:
        """All images, sorted by identifier."""
        images = [image for group in self._repositories.values() for image in group.values()]
        return sorted(images, key=lambda image: image.id)

    def restore(self, contents: Iterable[StoredImage]) -> None:
        for image in contents:
            self.put(image)

    def in_repository(self, repository: str) -> Collection[StoredImage]:
        return self._repositories.get(repository, {}).values()

    def get(self, image_id: str) -> StoredImage | None:
        """The image with this identifier (``repository@digest``)."""
        repository, _, digest = image_id.partition("@")
        return self.find(repository, digest)

    def find(self, repository: str, reference: str) -> StoredImage | None:
        """The image of a repository with this tag or digest."""
        tagged = self.tags.get((repository, reference))
        return tagged or self._repositories.get(repository, {}).get(reference)

    def resolve(self, image: str) -> StoredImage | None:
        """The stored image for the image reference in a spec."""
        reference = ImageReference.parse(image)
        return self.find(reference.repository, reference.digest or reference.tag)

    def put(self, image: StoredImage) -> None:
        """Insert or replace an image. No other image may have its tags."""
        if old := self.get(image.id):
            self.remove(old)
        self._repositories.setdefault(image.repository, {})[image.digest] = image
        self.tags.update(((image.repository, tag), image) for tag in image.tags)

    def remove(self, image: StoredImage) -> None:
        for tag in image.tags:
            del self.tags[image.repository, tag]
        del self._repositories[image.repository][image.digest]
        if not self._repositories[image.repository]:
            del self._repositories[image.repository]


class VolumeTable(Table):
    """Volume groups by the names of their volumes, and the tasks that mount each volume."""

    def __init__(self, *, since: int) -> None:
        super().__init__(GenericAlias(list, VolumeGroup), since)
        self._groups: dict[str, VolumeGroup] = {}
        self._related: dict[str, set[str]] = {}
        self._tasks: dict[str, set[str]] = {}
        self._tasks_by_service: dict[str, dict[str, set[str]]] = {}

    def __bool__(self) -> bool:
        return bool(self._groups)

    def get(self, name: str) -> VolumeGroup | None:
        """The volume group that contains the volume with this name."""
        return self._groups.get(name)

    def ordered(self) -> list[VolumeGroup]:
        """All volume groups, sorted by identifier."""
        return [group for name, group in sorted(self._groups.items()) if name == group.id]

    def restore(self, contents: Iterable[VolumeGroup]) -> None:
        for group in contents:
            self.add(group)

    def watched_keys(self) -> Iterable[str]:
        """The identifiers of all volume groups."""
        return (group.id for group in self._groups.values())

    def related(self, ident: str) -> Collection[str]:
        """The IDs of the volume groups that refer to a node, service or backup repository."""
        return self._related.get(ident, ())

    def task_ids(self, name: str) -> Collection[str]:
        """The IDs of all tasks, including ended ones, that mount a volume."""
        return self._tasks.get(name, ())

    def service_ids(self, name: str) -> Collection[str]:
        """The IDs of the services whose tasks mount the volume with this name."""
        return self._tasks_by_service.get(name, {}).keys()

    def add(self, group: VolumeGroup) -> None:
        """Insert a volume group. Its volumes must be in no other group."""
        self._groups.update(dict.fromkeys(group.names, group))
        for ident in _owner_references(group):
            self._related.setdefault(ident, set()).add(group.id)

    def remove(self, group: VolumeGroup) -> None:
        for name in group.names:
            del self._groups[name]
        for ident in set(_owner_references(group)):
            _discard(self._related, ident, group.id)

    def add_task(self, task: Task) -> None:
        for name in task_volumes(task):
            self._tasks.setdefault(name, set()).add(task.id)
            by_service = self._tasks_by_service.setdefault(name, {})
            by_service.setdefault(task.service_id, set()).add(task.id)

    def remove_task(self, task: Task) -> None:
        for name in task_volumes(task):
            _discard(self._tasks, name, task.id)
            _discard(self._tasks_by_service[name], task.service_id, task.id)
            if not self._tasks_by_service[name]:
                del self._tasks_by_service[name]


class RouteTable(Table):
    """The HTTP routes in effect, by the identifier of their service and by host name."""

    def __init__(self, *, since: int) -> None:
        super().__init__(GenericAlias(dict, (str, tuple[RouteRecord, ...])), since)
        self._routes: dict[str, tuple[RouteRecord, ...]] = {}
        self._hosts: dict[str, dict[str, tuple[str, RouteRecord]]] = {}
        #: The number of pairs of a host name and a path.
        self.name_count = 0
        self._guarded_names: frozenset[str] | None = None

    def __len__(self) -> int:
        return len(self._routes)

    def __iter__(self) -> Iterator[str]:
        """The identifiers of the services that have routes."""
        return iter(self._routes)

    def of(self, service_id: str) -> tuple[RouteRecord, ...]:
        return self._routes.get(service_id, ())

    def hosts(self) -> Collection[str]:
        """The host names of all routes, the redirecting ones included."""
        return self._hosts.keys()

    def of_host(self, host: str) -> Mapping[str, tuple[str, RouteRecord]]:
        """The routes of a host name by path, each with the identifier of its service."""
        return self._hosts.get(host, {})

    def guarded_names(self) -> frozenset[str]:
        if self._guarded_names is None:
            self._guarded_names = guarded_names(r for rs in self._routes.values() for r in rs)
        return self._guarded_names

    def tls_of(self, host: str) -> str:
        """The TLS setting on which the routes of a host name agree; "" if it has no route."""
        return next((route.tls for _, route in self.of_host(host).values()), "")

    def put(self, service_id: str, routes: tuple[RouteRecord, ...]) -> None:
        """Replace the routes of a service. No other service may have their names and paths."""
        self._guarded_names = None
        for route in self._routes.pop(service_id, ()):
            self.name_count -= len(route.names)
            for host in route.names:
                del self._hosts[host][route.path]
                if not self._hosts[host]:
                    del self._hosts[host]
        for route in routes:
            self.name_count += len(route.names)
            for host in route.names:
                self._hosts.setdefault(host, {})[route.path] = service_id, route
        if routes:
            self._routes[service_id] = routes

    def ordered(self) -> dict[str, tuple[RouteRecord, ...]]:
        """The routes of each service, sorted by its identifier."""
        return dict(sorted(self._routes.items()))

    def restore(self, contents: Mapping[str, tuple[RouteRecord, ...]]) -> None:
        for service_id, routes in contents.items():
            self.put(service_id, routes)

    def watched_keys(self) -> Iterable[str]:
        """The identifiers of all services that have routes."""
        return self._routes


def _owner_references(group: VolumeGroup) -> Iterator[str]:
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


# --- edits --------------------------------------------------------------------------------------
# An edit is a user's change of the cluster or of a node, as opposed to a status set by managers.
# Both raise the version, but a user's update conflicts only with another edit.


def is_edit(old: Node | Cluster | None, new: Node | Cluster) -> bool:
    """Whether the change from ``old`` to ``new`` was made by a user."""
    if isinstance(old, Cluster) and isinstance(new, Cluster):
        return _user_settings(old) != _user_settings(new) or _are_tokens_rotated(old, new)
    return old is None or old.spec != new.spec


def _user_settings(cluster: Cluster) -> object:
    """The fields of the cluster that users set.

    A CA rotation proceeds automatically, so only its target counts. API clients do not count:
    users see them as separate objects.
    """
    return cluster.spec, cluster.unlock_key, (cluster.next_ca or cluster.root_ca).cert


def _are_tokens_rotated(old: Cluster, new: Cluster) -> bool:
    """Whether a user rotated the join tokens. They also change with the CA, which is no edit."""
    return old.tokens != new.tokens and old.root_ca == new.root_ca
