"""Decides for each mounted local path whether its files are uploaded, or are cluster data.

Paths are absolute here. Only what is remembered uses their names, such as ``./data``, which are
the same on every machine that deploys the stack.
"""

import enum
import posixpath
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet.model.naming import PATH_SUFFIX
from swarmlet.model.system_paths import is_within
from swarmlet.stack.compose.mount_items import (
    bound_device,
    clean_path,
    mounts_of,
    paths_in,
    stable_key,
)
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.load import YamlNode
from swarmlet.stack.project import Project, absolute_path

#: The characters for a stack's name and the words of a path. With the hash, the suffix and the
#: digest of a version, they make the 64 that the name of a secret can have.
_NAME_ROOM: Final = 40

#: The characters of a stack's name that fit into the names of all secrets and configs for paths.
MAX_STACK_NAME: Final = 38

#: A path that begins with one of the two variables that differ between machines.
_MACHINE_VARIABLE: Final = re.compile(r"(?:\$\{\w+:?-)*\$\{?(PWD|HOME)\b")


class Found(enum.Enum):
    """Whether a local path is missing, a file, or a folder with or without real files."""

    MISSING = enum.auto()
    EMPTY = enum.auto()
    #: Only folders, and files such as ``.gitkeep``.
    PLACEHOLDERS = enum.auto()
    FILE = enum.auto()
    FOLDER = enum.auto()

    @property
    def has_files(self) -> bool:
        return self in (Found.FILE, Found.FOLDER)


class Keeping(enum.Enum):
    """How the cluster keeps the files of a mounted path. The values are stored."""

    #: Nobody writes to it, so each task gets its files.
    READ = "read"
    #: A volume, into which each deployment sends the files.
    SENT = "sent"
    #: A volume, into which nothing is sent.
    DATA = "data"
    #: A folder of a node, which the stack used before its file was read as Compose does.
    NODE = "node"


class PathRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a stack remembers about one mounted path.

    ``source`` is the node's folder, or the path's absolute spelling.
    """

    keeping: Keeping
    is_file: bool = False
    source: str = ""
    #: The files of a folder that were last sent. Nobody can read them from its secret.
    files: tuple[str, ...] = ()
    #: The mounts that the last deployed file gave its volume, each as ``SERVICE:TARGET``. Releases
    #: before 0.7 decide by them, and have left no other trace of the services that they removed.
    uses: tuple[str, ...] = ()


class LocalPath(NamedTuple):
    """A path of this machine that a service mounts."""

    name: str
    is_written: bool
    found: Found = Found.MISSING
    #: The first files of a folder, as paths that start there.
    files: tuple[str, ...] = ()
    #: Those of its remembered files that this machine does not have.
    absent: tuple[str, ...] = ()
    #: Its mounts, each as ``SERVICE:TARGET``.
    uses: tuple[str, ...] = ()
    #: Whether the file spells it as an absolute path.
    is_absolute: bool = False


class AbsoluteMount(NamedTuple):
    """How services mount an absolute path. ``is_computed``: a variable gives it."""

    is_written: bool = False
    is_computed: bool = False
    uses: tuple[str, ...] = ()


@dataclass(frozen=True)
class PathFacts:
    """What is known about a project's mounted paths before anything is decided.

    ``send`` and ``no_send`` are the paths given with ``--send`` and ``--no-send``.
    """

    #: The folder from which the names of paths start.
    folder: str = "/"
    mounted: Mapping[str, LocalPath] = field(default_factory=dict[str, LocalPath])
    #: By the names of the paths.
    remembered: Mapping[str, PathRecord] = field(default_factory=dict[str, PathRecord])
    send: Collection[str] = ()
    no_send: Collection[str] = ()
    #: Sent folders whose files stay here this time, since they would be mixed into other data.
    withheld: Collection[str] = ()
    #: New paths that only services mount which this command leaves as they are.
    postponed: Collection[str] = ()

    def path_named(self, name: str) -> str:
        return self._paths_by_name.get(name) or absolute_path(name, self.folder)

    @cached_property
    def _paths_by_name(self) -> dict[str, str]:
        paths: dict[str, str] = {}
        for path, local in self.mounted.items():
            paths.setdefault(local.name, path)
        return paths


def _upwards(path: str) -> Iterator[str]:
    """Yield a path, and then each folder above it up to the root."""
    yield path
    while (parent := posixpath.dirname(path)) != path:
        yield parent
        path = parent


def volume_name(stack: str, name: str) -> str:
    return f"{stack}_{volume_key(stack, name)}"


def volume_key(stack: str, name: str) -> str:
    """The key of a path's volume, and of the secret with its files."""
    return stable_key(name, words_for(stack)) + PATH_SUFFIX


def words_for(stack: str) -> int:
    """How many characters of a path or a name fit into the name of a stack's secret."""
    return max(_NAME_ROOM - len(stack), 0)


def is_path_volume(volume: str) -> bool:
    return volume.endswith(PATH_SUFFIX)


# --- the paths of a file ------------------------------------------------------------------------


def mounted_paths(project: Project, absolute: Mapping[str, str] = {}) -> dict[str, LocalPath]:
    """The paths of this machine that a project's services mount.

    A service whose profile is off counts where it shares a path with the others: what it writes
    later, as certbot does, must reach them. ``absolute`` names the absolute paths that count too.
    """
    paths: dict[str, LocalPath] = {}
    for source, subpath, node, is_read_only, use in _mounted_sources(project):
        place = posixpath.join(source, subpath)
        if name := _name_of(place, node, project) or absolute.get(clean_path(place)):
            path = clean_path(absolute_path(place, node.mark.source.folder))
            known = paths.get(path, LocalPath(name, is_written=False, is_absolute=path in absolute))
            paths[path] = known._replace(
                is_written=known.is_written or not is_read_only, uses=(*known.uses, use)
            )
    active = paths_in(project.root) & paths.keys()
    around_active = {outer for path in active for outer in _upwards(path)}
    return {
        path: local
        for path, local in paths.items()
        if path in around_active or not active.isdisjoint(_upwards(path))
    }


def absolute_mounts(project: Project) -> dict[str, AbsoluteMount]:
    """The absolute paths that services mount, which may mean this machine or the nodes."""
    mounts: dict[str, AbsoluteMount] = {}
    for source, subpath, node, is_read_only, use in _mounted_sources(project):
        path = clean_path(posixpath.join(source, subpath))
        if path.startswith("/") and not _name_of(path, node, project):
            known = mounts.get(path, AbsoluteMount())
            mounts[path] = AbsoluteMount(
                is_written=known.is_written or not is_read_only,
                is_computed=known.is_computed or node.template.startswith("$"),
                uses=(*known.uses, use),
            )
    return mounts


def _mounted_sources(project: Project) -> Iterator[tuple[str, str, YamlNode, bool, str]]:
    """Yield the paths that the project's services mount.

    Each item has the path as written, its subpath, its YAML node, whether it is read-only, and
    ``SERVICE:TARGET``.
    """
    root = project.as_written or project.root
    for name, service in node_at(root, "services").fields.items():
        for mount in mounts_of(service):
            use = f"{name}:{mount.target}"
            source = mount.node.fields.get("source", mount.node)
            if mount.type == "bind" or mount.source.startswith((".", "~")):
                yield mount.source, "", source, mount.is_read_only, use
            elif device := bound_device(node_at(root, "volumes", mount.source)):
                subpath = node_at(mount.node, "volume", "subpath").text
                yield device.text, subpath, device, mount.is_read_only, use


def _name_of(written: str, node: YamlNode, project: Project) -> str:
    """The name by which the stack knows a local path; "" if the path means one on the nodes."""
    if not written:
        return ""
    if written.startswith("~"):
        return clean_path(written)
    if not written.startswith("/"):
        return relative_name(absolute_path(written, node.mark.source.folder), project.folder)
    variable = _MACHINE_VARIABLE.match(node.template)
    start = project.variables.get(variable[1], "") if variable else ""
    if variable is None or not start or not is_within(written, start):
        return ""
    if variable[1] == "HOME":
        return clean_path(f"~/{written.removeprefix(start)}")
    return relative_name(written, project.folder)


def relative_name(path: str, folder: str) -> str:
    name = posixpath.relpath(path, folder)
    return name if name.split("/")[0] in (".", "..") else f"./{name}"


# --- decisions ----------------------------------------------------------------------------------


class Decided(NamedTuple):
    path: str
    name: str
    record: PathRecord

    @property
    def is_holder(self) -> bool:
        """Whether the path is kept in a volume or in a folder of a node."""
        return self.record.keeping is not Keeping.READ

    def subpath_of(self, path: str) -> str:
        """Where a path lies within this one; "" for this one itself."""
        return path.removeprefix(self.path).lstrip("/")


class PathPlan:
    """The decisions about a stack's paths: those that it remembers, and the new ones.

    ``volumes`` are the names of the cluster's volumes. ``on_nodes`` has the folder of the nodes
    for each path that services write to there already.
    """

    def __init__(
        self, stack: str, facts: PathFacts, volumes: Collection[str], on_nodes: Mapping[str, str]
    ) -> None:
        self._stack = stack
        self._facts = facts
        self._volumes = volumes
        self._on_nodes = on_nodes
        self._decided: dict[str, Decided] = {}
        for name, record in facts.remembered.items():
            path = facts.path_named(name)
            self._decided[path] = Decided(path, name, record)
        # Outer paths come first, since those inside them may become their parts.
        for path, local in sorted(facts.mounted.items()):
            name = self._decided[path].name if path in self._decided else local.name
            if decision := self._decide(path, local):
                self._decided[path] = Decided(path, name, decision)
            else:
                self._decided.pop(path, None)
        # Without these indexes, each question about a path would go through all other paths.
        self._holders_below = self._index_holders()
        self._uses_by_holder = self._index_uses()
        self._all_uses = {use for local in facts.mounted.values() for use in local.uses}

    def _index_holders(self) -> dict[str, list[Decided]]:
        below: dict[str, list[Decided]] = {}
        for path, decided in sorted(self._decided.items()):
            if decided.is_holder:
                _, *folders = _upwards(path)
                for folder in folders:
                    below.setdefault(folder, []).append(decided)
        return below

    def _index_uses(self) -> dict[str, set[str]]:
        uses: dict[str, set[str]] = {}
        for path, local in self._facts.mounted.items():
            if holder := self.holder(path):
                uses.setdefault(holder.path, set()).update(local.uses)
        return uses

    @cached_property
    def records(self) -> dict[str, PathRecord]:
        """The decision for each path, by its name, to be stored for the next deployment."""
        return {each.name: self._record_of(each) for _, each in sorted(self._decided.items())}

    def uses_of(self, holder: Decided) -> tuple[str, ...]:
        """The mounts of a volume and of its parts, each as ``SERVICE:TARGET``."""
        return tuple(sorted(self._uses_by_holder.get(holder.path, ())))

    def _record_of(self, decided: Decided) -> PathRecord:
        record = self._with_files(decided)
        local = self._facts.mounted.get(decided.path)
        if local and local.is_absolute and record.keeping is not Keeping.NODE:
            record = replace(record, source=decided.path)
        # A path that the file has ceased to name keeps each use until another path takes it.
        former = tuple(use for use in record.uses if use not in self._all_uses)
        return replace(record, uses=self.uses_of(decided) or former)

    def holder(self, path: str) -> Decided | None:
        """The nearest path at or above this one that is kept in a volume or a node's folder."""
        outer = map(self._decided.get, _upwards(path))
        return next((each for each in outer if each and each.is_holder), None)

    def inside(self, path: str) -> list[Decided]:
        """The volumes and folders of nodes that are below a path."""
        return self._holders_below.get(path, [])

    def has_volume(self, name: str) -> bool:
        return volume_name(self._stack, name) in self._volumes

    def assumes_no_volume(self, path: str) -> bool:
        """Whether the decision for a path would differ if some node already had its volume."""
        name = self._facts.mounted[path].name
        volumes = {*self._volumes, volume_name(self._stack, name)}
        return PathPlan(self._stack, self._facts, volumes, self._on_nodes).records != self.records

    def lacks_files(self, path: str, found: Found) -> bool:
        """Whether a path had files in an earlier deployment that this machine does not have."""
        if path in self._facts.withheld:
            return True
        decided = self._decided.get(path)
        if decided is None or path in self._facts.send or found.has_files:
            return False
        record = decided.record
        # An empty folder was emptied on purpose, unless Docker made it in place of a missing file.
        # But a guide's mkdir in another checkout must not empty a volume, which may have data.
        has_placed_files = record.keeping is Keeping.SENT and bool(record.files)
        return found is not Found.EMPTY or record.is_file or has_placed_files

    def dropped_files(self, path: str) -> tuple[str, ...]:
        """The files that were sent with a folder, and that this deployment takes away."""
        decided = self._decided.get(path)
        return self._facts.mounted[path].absent if decided and self._is_sent_now(decided) else ()

    def _is_sent_now(self, decided: Decided) -> bool:
        local = self._facts.mounted.get(decided.path)
        if local is None or decided.record.keeping not in (Keeping.READ, Keeping.SENT):
            return False
        return not self.lacks_files(decided.path, local.found)

    def _with_files(self, decided: Decided) -> PathRecord:
        if not self._is_sent_now(decided):
            return decided.record
        apart = [inner.path for inner in self.inside(decided.path)]
        files = (
            file
            for file in self._facts.mounted[decided.path].files
            if not any(is_within(posixpath.join(decided.path, file), inner) for inner in apart)
        )
        return replace(decided.record, files=tuple(files))

    def _decide(self, path: str, local: LocalPath) -> PathRecord | None:
        """Decide how the cluster keeps a path.

        Returns None if the path is covered by an outer one, or if it has no files and is only read.
        """
        before = self._decided[path].record if path in self._decided else None
        holder = self.holder(path)
        if holder and holder.path == path:
            return self._revised(path, local.found, holder.record)
        if holder and not self._may_leave(path, local, holder):
            return None
        keeping = self._first_keeping(path, local, had_files=before is not None)
        if keeping is None:
            return None
        source = self._on_nodes[path] if keeping is Keeping.NODE else ""
        if before and self.lacks_files(path, local.found):
            return replace(before, keeping=keeping, source=source)
        return PathRecord(keeping, local.found is Found.FILE, source)

    def _may_leave(self, path: str, local: LocalPath, outer: Decided) -> bool:
        """Whether a path inside another mounted path is kept apart from that outer one."""
        earlier = self._facts.remembered.get(outer.name)
        if earlier and earlier.keeping is not Keeping.READ:
            return False  # its data may be in the outer volume already
        if path in self._facts.send or path in self._facts.no_send or self.has_volume(local.name):
            return True
        # What a local run of Compose leaves in a data folder must not travel with the outer files.
        is_data = local.is_written and not local.found.has_files
        return is_data and outer.record.keeping is Keeping.SENT

    def _first_keeping(self, path: str, local: LocalPath, *, had_files: bool) -> Keeping | None:
        is_asked_for = path in self._facts.send
        if path in self._facts.no_send:
            return Keeping.DATA
        if path in self._on_nodes and not is_asked_for:
            return Keeping.NODE
        if self.has_volume(local.name):
            # It was imported or restored. A file from here would be mixed into a database's files.
            return Keeping.SENT if is_asked_for or local.found is Found.FILE else Keeping.DATA
        has_files = local.found.has_files or (had_files and self.lacks_files(path, local.found))
        if local.is_written:
            return Keeping.SENT if has_files or is_asked_for else Keeping.DATA
        return Keeping.READ if has_files else None

    def _revised(self, path: str, found: Found, record: PathRecord) -> PathRecord:
        """Update the record of a path that an earlier deployment has decided on.

        A volume stays a volume, and only the user changes whether files are sent into it.
        """
        if path in self._facts.no_send:
            return PathRecord(Keeping.DATA, record.is_file)
        if path in self._facts.send and path not in self._facts.withheld:
            return PathRecord(Keeping.SENT, is_file=found is Found.FILE)
        if record.keeping is Keeping.SENT and found.has_files:
            return replace(record, is_file=found is Found.FILE)
        if record.keeping is Keeping.DATA and found is Found.FILE and not record.is_file:
            # Compose makes only folders, so the user has now written a file that was forgotten.
            return PathRecord(Keeping.SENT, is_file=True)
        return record
