"""Unpacks archives into volumes, and opens subpaths of volumes.

All functions block.

A container may change the volume meanwhile. So each folder is opened relative to its parent, and
never through a link, which could lead to any file of the node.

Each folder has the record of its entries (:mod:`swarmlet.agent.core.placed_files`) in an extended
attribute. No listing shows that, and moves, copies and backups take it along.
"""

import errno
import os
import posixpath
import stat
import threading
from collections import defaultdict
from collections.abc import Collection, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.agent.core import placed_files
from swarmlet.agent.core.placed_files import FOLDER, FileVerdict, Placed, Record, key_of
from swarmlet.model.file_archives import MAX_DEPTH, MAX_UNPACKED, ArchiveEntry, EntryKind, EntryPath

_ENTRIES: Final = "user.swarmlet.placed"

#: In a folder's record: the mode and owner that the folder itself was given.
_ITSELF: Final = key_of("")

#: On a volume's top folder: the archive that each of the latest placers has placed.
_PLACERS: Final = "user.swarmlet.placers"
_MAX_PLACERS: Final = 32

#: A file's name until it is whole. Always the same, so that the next try removes what a crash left.
_UNFINISHED: Final = ".swarmlet-unfinished"

#: Two tasks that start at once would each write a record without the other's files.
_LOCK: Final = threading.Lock()


class Owner(NamedTuple):
    """The owner to give to unpacked files. Without ``gid``, they keep the archive's group."""

    uid: int
    gid: int | None = None


def ids_for(entry: ArchiveEntry, owner: Owner | None) -> tuple[int, int]:
    if owner is None:
        return entry.uid, entry.gid
    return owner.uid, entry.gid if owner.gid is None else owner.gid


class FilePlacement(NamedTuple):
    """Files to unpack into a folder of a volume, for the replica that ``placer`` names."""

    entries: Sequence[ArchiveEntry]
    subpath: str
    owner: Owner | None
    placer: str
    #: Whether another container runs with the volume.
    is_in_use: bool
    #: The files that must stay as they are, because they have a journal outside their folder.
    journaled: Collection[EntryPath] = ()


def differing_files(
    volume: Path, placement: FilePlacement, subpaths: Collection[str]
) -> dict[str, EntryPath]:
    """Those subpaths that are files which an archive could replace or delete, with their paths."""
    wanted = {entry.path: entry for entry in placement.entries}
    found = {}
    for subpath in subpaths:
        with suppress(OSError):  # it is not there yet
            top, path = _resolved(volume, placement.subpath), _resolved(volume, subpath)
            if not path or path[: len(top)] != top:
                continue
            with opened_subpath(volume, "/".join(path[:-1])) as folder:
                present = _present_content(folder, path[-1])
            entry = wanted.get(path[len(top) :])
            content = placed_files.content_of(entry.kind, entry.data) if entry else None
            if present not in {None, FOLDER, content}:
                found[subpath] = path[len(top) :]
    return found


def place(volume: Path, placement: FilePlacement) -> list[EntryPath]:
    """Unpack an archive into a volume.

    Returns the paths that were not updated because of a conflict. Raises OSError.
    """
    with _LOCK, _opened(volume) as top:
        path = _resolved(volume, placement.subpath)
        placer = key_of(f"{placement.placer}\0{placement.subpath}")
        archive = _Archive(placement.entries)
        version = archive.digests[()]
        placers = _read(top, _PLACERS)
        is_repeated = placers.pop(placer, None) == version
        # In an update, a task that is not yet replaced may restart. It must not take the new files
        # from the services that run with them. A rollback differs: it changes the placer's archive.
        only_looks = is_repeated and placement.is_in_use
        placing = _Placing(archive, placement, only_looks=only_looks)
        placing.place_top(top, path)
        latest = [*placers.items(), (placer, version)][-_MAX_PLACERS:]
        _write(top, _PLACERS, dict(latest))
        return placing.conflicts


def make_subpath(volume: Path, subpath: str, owner: Owner | None) -> None:
    """Make a folder at a subpath that is missing. Raises OSError."""
    path = _resolved(volume, subpath)
    if path:
        with _LOCK, _opened(volume) as top, _made_folders(top, path[:-1], owner) as parent:
            _make_missing_folder(parent, path[-1], owner)


@contextmanager
def opened_subpath(volume: Path, subpath: str) -> Generator[int]:
    """Yield an O_PATH descriptor of a file or folder. Raises OSError."""
    with ExitStack() as stack:
        descriptor = stack.enter_context(_opened(volume))
        for name in _resolved(volume, subpath):
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor)
            stack.callback(os.close, descriptor)
            if stat.S_ISLNK(os.fstat(descriptor).st_mode):  # it was made just now
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        yield descriptor


# --- folders ------------------------------------------------------------------------------------


def _resolved(volume: Path, subpath: str) -> EntryPath:
    """Resolve the symlinks in a subpath. As in Docker, they must stay inside the volume."""
    top = volume.resolve()
    try:
        path = Path(os.path.realpath(top / posixpath.normpath(subpath)))
    except (RecursionError, ValueError):  # a very long chain of links, or a NUL
        raise OSError(errno.ELOOP, "it is no valid path") from None
    if subpath.startswith("/") or not path.is_relative_to(top):
        raise OSError(errno.EXDEV, "it leads out of the volume")
    return path.relative_to(top).parts


@contextmanager
def _opened(name: Path | str, parent: int | None = None) -> Generator[int]:
    follows = 0 if parent is None else os.O_NOFOLLOW
    descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | follows, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _made_folders(top: int, path: EntryPath, owner: Owner | None) -> Generator[int]:
    with ExitStack() as stack:
        folder = top
        for name in path:
            _make_missing_folder(folder, name, owner)
            folder = stack.enter_context(_opened(name, folder))
        yield folder


def _make_missing_folder(parent: int, name: str, owner: Owner | None) -> None:
    try:
        os.mkdir(name, dir_fd=parent)
    except FileExistsError:
        return
    entry = ArchiveEntry((), EntryKind.FOLDER, 0o755)
    with _opened(name, parent) as folder:
        _set_details(folder, entry.mode, *ids_for(entry, owner))
    # Or it would count as data, and a later archive could not give the parent its owner.
    with suppress(OSError):  # a subpath alone needs no extended attributes
        _write(parent, _ENTRIES, _read(parent, _ENTRIES) | {key_of(name): Placed(FOLDER)})


def _read(folder: int, attribute: str) -> Record:
    try:
        return placed_files.decode(os.getxattr(folder, attribute))
    except OSError as exc:
        if exc.errno == errno.ENODATA:
            return {}
        raise


def _write(folder: int, attribute: str, record: Record) -> None:
    if record == _read(folder, attribute):
        return
    # After a power cut, a record that is newer than the files would turn them into data.
    os.fsync(folder)
    os.setxattr(folder, attribute, placed_files.encode(record))
    os.fsync(folder)


# --- files --------------------------------------------------------------------------------------


@contextmanager
def _opened_file(folder: int, name: str) -> Generator[int | None]:
    """Open a regular file and yield its descriptor; None for any other kind of entry.

    Opening a device could have effects on the node.
    """
    with ExitStack() as stack:
        handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=folder)
        stack.callback(os.close, handle)
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            yield None
            return
        # O_NONBLOCK: a container's lease on the file must not keep every start waiting.
        descriptor = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
        stack.callback(os.close, descriptor)
        yield descriptor


def _present_content(folder: int, name: str) -> bytes | None:
    try:
        status = os.lstat(name, dir_fd=folder)
    except OSError as exc:
        if exc.errno in {errno.ENOENT, errno.ENAMETOOLONG}:
            return None
        raise
    if stat.S_ISDIR(status.st_mode):
        return FOLDER
    if stat.S_ISLNK(status.st_mode):
        target = os.readlink(os.fsencode(name), dir_fd=folder)
        return placed_files.content_of(EntryKind.LINK, target)
    with _opened_file(folder, name) as file:
        if file is None or status.st_size > MAX_UNPACKED:
            return placed_files.FOREIGN
        return placed_files.content_of(EntryKind.FILE, os.read(file, status.st_size + 1))


def _has_changed_partner(folder: int, record: Record, name: str) -> bool:
    """Whether a file is a part of a database that a program has written to.

    The writes may all be in the journal, and a database beside another one's journal is destroyed.
    """
    for partner in placed_files.partners_of(name):
        placed = record.get(key_of(partner))
        if _present_content(folder, partner) != (placed.content if placed else None):
            return True
    return False


def _set_details(descriptor: int, mode: int, uid: int, gid: int) -> None:
    os.fchown(descriptor, uid, gid)
    os.fchmod(descriptor, mode)


def _write_entry(folder: int, name: str, entry: ArchiveEntry) -> None:
    """Create or replace a file or a link, atomically and with the entry's own mode and owner."""
    with suppress(FileNotFoundError):
        os.unlink(_UNFINISHED, dir_fd=folder)
    if entry.kind is EntryKind.LINK:
        os.symlink(entry.data, _UNFINISHED, dir_fd=folder)
        os.chown(_UNFINISHED, entry.uid, entry.gid, dir_fd=folder, follow_symlinks=False)
    else:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with os.fdopen(os.open(_UNFINISHED, flags, 0o600, dir_fd=folder), "wb") as file:
            file.write(entry.data)
            file.flush()
            _set_details(file.fileno(), entry.mode, entry.uid, entry.gid)
            os.fsync(file.fileno())
    os.rename(_UNFINISHED, name, src_dir_fd=folder, dst_dir_fd=folder)


def _remove_placed(folder: int, record: Record, keys: set[bytes], depth: int = 0) -> None:
    """Delete the placed files that nobody has changed, and drop all ``keys`` from the record.

    Folders stay: another task may have one mounted, and Git leaves out those that are empty.
    """
    untouched = [
        name
        for name in (os.listdir(folder) if keys else ())
        if key_of(name) in keys and _present_content(folder, name) == record[key_of(name)].content
        if not _has_changed_partner(folder, record, name)
    ]
    for name in untouched:
        if record[key_of(name)].content == FOLDER:
            _empty_folder(folder, name, depth)
        else:
            os.unlink(name, dir_fd=folder)
    for key in keys:
        del record[key]


def _empty_folder(parent: int, name: str, depth: int = 0) -> None:
    if depth > MAX_DEPTH:
        return  # no archive has placed it; a container can write records of any depth
    with _opened(name, parent) as folder:
        record = _read(folder, _ENTRIES)
        _remove_placed(folder, record, record.keys() - {_ITSELF}, depth + 1)
        _write(folder, _ENTRIES, record)


# --- placing ------------------------------------------------------------------------------------


class _Archive:
    """An archive's entries by their folders, with their digests."""

    def __init__(self, entries: Sequence[ArchiveEntry]) -> None:
        self.top = entries[0]
        self.children = defaultdict[EntryPath, list[ArchiveEntry]](list)
        self.digests: dict[EntryPath, Placed] = {}
        for entry in reversed(entries):  # so that a folder comes after its entries
            content = placed_files.content_of(entry.kind, entry.data)
            children = self.children[entry.path]
            below = [(child.path[-1], self.digests[child.path]) for child in children]
            details = placed_files.details_of(entry.mode, entry.uid, entry.gid, below)
            self.digests[entry.path] = Placed(content, details)
            if entry.path:
                self.children[entry.path[:-1]].append(entry)


class _Placing:
    """One pass that brings a volume up to date with an archive.

    With ``only_looks``, it changes no file's content.
    """

    def __init__(self, archive: _Archive, placement: FilePlacement, *, only_looks: bool) -> None:
        self._archive = archive
        self._owner = placement.owner
        self._journaled = placement.journaled
        self._only_looks = only_looks
        self.conflicts: list[EntryPath] = []

    def place_top(self, volume: int, path: EntryPath) -> None:
        top = self._archive.top
        if top.kind is EntryKind.FOLDER:
            with _made_folders(volume, path, self._owner) as folder:
                self._fill(folder, top)
            return
        if not path:
            raise OSError(errno.EISDIR, "it is a single file, so the mount needs a subpath")
        with _made_folders(volume, path[:-1], self._owner) as folder:
            record = _read(folder, _ENTRIES)
            if _present_content(folder, path[-1]) is None:
                # Even if a program has deleted it: the mount needs a file.
                record.pop(key_of(path[-1]), None)
                self._only_looks = False
            self._place(folder, record, path[-1], top)
            _write(folder, _ENTRIES, record)

    def _fill(self, folder: int, entry: ArchiveEntry) -> None:
        record = _read(folder, _ENTRIES)
        children = self._archive.children[entry.path]
        if not self._only_looks:
            self._own_folder(folder, record, entry)
            wanted = {_ITSELF, *(key_of(child.path[-1]) for child in children)}
            wanted |= {key_of(p[-1]) for p in self._journaled if p and p[:-1] == entry.path}
            _remove_placed(folder, record, record.keys() - wanted)
        for child in children:
            self._place(folder, record, child.path[-1], child)
        _write(folder, _ENTRIES, record)

    def _own_folder(self, folder: int, record: Record, entry: ArchiveEntry) -> None:
        """Set a folder's mode and owner, but only when they have changed in the archive."""
        wanted = Placed(FOLDER, placed_files.details_of(entry.mode, entry.uid, entry.gid))
        if record.get(_ITSELF) == wanted:
            return  # a program may have chowned it since
        record[_ITSELF] = wanted
        # Not a folder with data: a deployment from another laptop could lock its program out.
        if all(key_of(name) in record for name in os.listdir(folder)):
            _set_details(folder, entry.mode, *ids_for(entry, self._owner))

    def _place(self, folder: int, record: Record, name: str, entry: ArchiveEntry) -> None:
        """Bring one file or folder up to date, or note a conflict with a program's writes."""
        key = key_of(name)
        wanted = self._archive.digests[entry.path]
        placed = record.get(key)
        is_folder = entry.kind is EntryKind.FOLDER
        is_same_file = not is_folder and placed is not None and placed.content == wanted.content
        if is_same_file and (placed == wanted or self._only_looks):
            return  # nothing to do whatever the file is now, so it is not even read
        present = _present_content(folder, name)
        verdict = placed_files.judge(wanted.content, placed.content if placed else None, present)
        if verdict is FileVerdict.KEEP:
            if is_folder and placed != wanted:  # it is gone, and would have had to change
                self.conflicts.append(entry.path)
            return
        if verdict is FileVerdict.WRITE:
            if self._only_looks:
                return
            # An entry that looks untouched may hold data: in its journal, or in files below it.
            is_database = not is_folder and _has_changed_partner(folder, record, name)
            is_database |= entry.path in self._journaled
            if is_database or not _make_way(folder, name, present, for_folder=is_folder):
                verdict = FileVerdict.CONFLICT
        if verdict is FileVerdict.CONFLICT:
            self.conflicts.append(entry.path)
            return  # the record stays as it is, or the next run would take the entry for placed
        if is_folder:
            self._place_folder(folder, name, entry, is_new=verdict is FileVerdict.WRITE)
        elif verdict is FileVerdict.WRITE:
            keeps_details = placed is not None and placed.details == wanted.details
            self._write_file(folder, name, entry, keeps_details=keeps_details)
        elif placed is not None:
            # Only its mode or owner has changed, or a user has copied it in, perhaps as root.
            self._set_mode_and_owner(folder, name, entry)
        record[key] = wanted

    def _place_folder(self, folder: int, name: str, entry: ArchiveEntry, *, is_new: bool) -> None:
        if is_new:
            os.mkdir(name, 0o700, dir_fd=folder)
        with _opened(name, folder) as inner:
            self._fill(inner, entry)

    def _set_mode_and_owner(self, folder: int, name: str, entry: ArchiveEntry) -> None:
        with _opened_file(folder, name) as file:
            if file is not None:
                _set_details(file, entry.mode, *ids_for(entry, self._owner))

    def _write_file(
        self, folder: int, name: str, entry: ArchiveEntry, *, keeps_details: bool
    ) -> None:
        uid, gid = ids_for(entry, self._owner)
        mode = entry.mode
        if keeps_details:  # those that a program has given it, which may not do so again
            with suppress(FileNotFoundError):
                status = os.lstat(name, dir_fd=folder)
                if stat.S_ISREG(status.st_mode):
                    uid, gid, mode = status.st_uid, status.st_gid, status.st_mode & 0o777
        _write_entry(folder, name, entry._replace(mode=mode, uid=uid, gid=gid))


def _make_way(folder: int, name: str, present: bytes | None, *, for_folder: bool) -> bool:
    """Delete a placed entry where a folder is to replace a file, or a file a folder.

    Returns False if it is a folder that still has data.
    """
    if present == FOLDER:
        _empty_folder(folder, name)
        try:
            os.rmdir(name, dir_fd=folder)
        except OSError as exc:
            if exc.errno != errno.ENOTEMPTY:
                raise
            return False
    elif present is not None and for_folder:
        os.unlink(name, dir_fd=folder)
    return True
