"""A staging copy of a volume, which is updated while tasks are paused, and then backed up.

A file that the repository has already needs no room. It gets a *placeholder*: a file with the same
name, size and attributes that is one hole. All calls block, and belong in a trio thread.
"""

import errno
import os
import shutil
import stat
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.features.volumes.node.files import PathTest, signature_of, walk

#: Bytes that are compared at a time, and written if they differ.
_BLOCK: Final = 128 << 10

#: What reading an entry raises if a task has removed it, or replaced it by another kind.
_REPLACED: Final = frozenset(
    {errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EINVAL, errno.ENXIO}
    | {errno.ENODATA, errno.ESPIPE}
)

_TOP: Final = b"."

#: In place of a signature: the next update copies the entry again.
_UNSETTLED: Final = 0

_Identity = tuple[int, int, int]


class SavedFile(NamedTuple):
    """The size and the modification time of a file in a restic snapshot."""

    size: int
    modified_at: int


class Stage:
    """Makes the new folder ``target`` equal to ``source``. Methods raise OSError."""

    def __init__(self, source: Path, target: Path) -> None:
        self.source = source
        self.target = target
        #: By relative path, for everything in the target: its signature when it was copied.
        self._signatures: dict[bytes, int] = {}
        #: The inodes in the target whose content was copied. Other regular files are placeholders.
        self._filled: set[int] = set()
        self._may_change = True
        self._saved: Mapping[bytes, SavedFile] = {}

    def add_placeholders(self, saved: Iterable[int]) -> None:
        """Create placeholders without content for the entries whose signature is in ``saved``."""
        self._update(saved, has_content=False)

    def update(self, settled: Iterable[int]) -> None:
        """Copy all changed files from the volume to the staging copy.

        Later updates skip the files whose signature is still one of the ``settled`` ones.
        """
        self._update(settled, has_content=True)

    def mirror_saved(self, saved: Mapping[bytes, SavedFile], ignores: PathTest | None) -> None:
        """Copy everything in one pass, with placeholders for the files that are ``saved``.

        The copy is not of a single instant, so it suits only a database whose log makes it
        consistent.
        """
        self._saved = saved
        self._update((), has_content=True, ignores=ignores)
        for path in saved.keys() & self._signatures.keys():
            target = self._in_target(path)
            if _is(target, _is_file) and os.lstat(target).st_ino not in self._filled:
                os.truncate(target, saved[path].size)
                os.utime(target, ns=(saved[path].modified_at, saved[path].modified_at))

    def finish(self) -> None:
        """Make the last update, while nothing writes to the source."""
        self._may_change = False
        self.update(())

    def count_placeholders(self) -> int:
        entries = walk(os.fsencode(self.target))
        return sum(stat.S_ISREG(s.st_mode) and s.st_ino not in self._filled for _, s in entries)

    @contextmanager
    def _unless_replaced(self) -> Generator[None]:
        """Ignore an error caused by a running task replacing the entry that is being copied.

        The next update copies it.
        """
        try:
            yield
        except OSError as exc:
            if not (self._may_change and exc.errno in _REPLACED):
                raise

    def _in_source(self, path: bytes) -> bytes:
        return os.fsencode(self.source) + path.removeprefix(_TOP)

    def _in_target(self, path: bytes) -> bytes:
        return os.fsencode(self.target) + path.removeprefix(_TOP)

    def _update(
        self, signatures: Iterable[int], *, has_content: bool, ignores: PathTest | None = None
    ) -> None:
        trusted = {signature for signature in signatures}  # noqa: C416 - set() would hold the GIL
        self.target.mkdir(parents=True, exist_ok=True)
        found: dict[bytes, int] = {}
        folders = {_TOP: self.source.stat()}
        first_names: dict[_Identity, bytes] = {}
        copied: set[bytes] = set()
        for path, status in walk(os.fsencode(self.source), ignores):
            trio.from_thread.check_cancelled()
            signature = signature_of(path, status)
            is_folder = stat.S_ISDIR(status.st_mode)
            # A name that a task replaces can be listed twice. If it turned from a folder into a
            # link, the files of that folder would be written outside the target.
            if path in found or _parent(path) not in folders:
                continue
            if not (has_content or is_folder or signature in trusted):
                continue
            first_name = first_names.get(_identity(status))
            is_current = self._signatures.get(path) == signature and first_name not in copied
            found[path] = _UNSETTLED
            with self._unless_replaced():
                if not is_current:
                    copied.add(path)
                    is_filled = has_content and path not in self._saved
                    self._copy(path, status, first_name, has_content=is_filled)
                if is_current or signature in trusted:
                    found[path] = signature
                if is_folder:
                    folders[path] = status
                elif status.st_nlink > 1:
                    first_names.setdefault(_identity(status), path)
        # What was below a folder has gone with it. Its path may now lead through a link.
        gone = [path for path in self._signatures if path not in found and _parent(path) in folders]
        for path in gone:
            _remove(self._in_target(path))
        # Last, because each change in a folder sets its mtime.
        for path in folders.keys() & {_TOP, *copied, *map(_parent, (*copied, *gone))}:
            with self._unless_replaced():
                _copy_attributes(self._in_source(path), self._in_target(path), folders[path])
        self._signatures = found

    def _copy(
        self, path: bytes, status: os.stat_result, first_name: bytes | None, *, has_content: bool
    ) -> None:
        """Copy one entry. ``first_name`` is a hard link to it that the target has already."""
        source = self._in_source(path)
        target = self._in_target(path)
        if stat.S_ISDIR(status.st_mode):
            if not _is(target, _is_folder):
                _remove(target)
                os.mkdir(target)  # noqa: PTH102
            return
        # A file stays, so that only the blocks that differ are written. Not if it has a second
        # name, which may belong to another file by now.
        if first_name or not (stat.S_ISREG(status.st_mode) and _is(target, _is_lone_file)):
            _remove(target)
            if first_name:
                os.link(self._in_target(first_name), target, follow_symlinks=False)
            elif stat.S_ISLNK(status.st_mode):
                os.symlink(os.readlink(source), target)  # noqa: PTH115, PTH211
            else:
                os.mknod(target, stat.S_IFMT(status.st_mode) | 0o600, status.st_rdev)
        if stat.S_ISREG(status.st_mode):
            inode = os.lstat(target).st_ino
            if not has_content:
                os.truncate(target, status.st_size)
            elif not (first_name and inode in self._filled):
                self._filled.add(inode)  # first: a file that vanishes now leaves no placeholder
                _copy_content(source, target, status)
        _copy_attributes(source, target, status)


def _identity(status: os.stat_result) -> _Identity:
    # A new entry can get the inode of a removed one, and a link must never pass for a file.
    return (status.st_dev, status.st_ino, stat.S_IFMT(status.st_mode))


def _parent(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]


def _is_folder(status: os.stat_result) -> bool:
    return stat.S_ISDIR(status.st_mode)


def _is_file(status: os.stat_result) -> bool:
    return stat.S_ISREG(status.st_mode)


def _is_lone_file(status: os.stat_result) -> bool:
    return stat.S_ISREG(status.st_mode) and status.st_nlink == 1


def _is(path: bytes, test: Callable[[os.stat_result], bool]) -> bool:
    """Whether a path exists, and passes a test. A link is not followed."""
    try:
        return test(os.lstat(path))
    except FileNotFoundError:
        return False


def _remove(path: bytes) -> None:
    try:
        os.unlink(path)  # noqa: PTH108
    except IsADirectoryError:
        shutil.rmtree(path)
    except FileNotFoundError:
        pass


@contextmanager
def _opened(path: bytes, flags: int) -> Generator[int]:
    """Open a file without following links or blocking: a task may have replaced the file."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _next_data(descriptor: int, offset: int, size: int) -> int:
    """The first offset from ``offset`` on that is not in a hole, or ``size``."""
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA)
    except OSError as exc:
        if exc.errno != errno.ENXIO:
            raise
        return size


def _copy_content(source: bytes, target: bytes, status: os.stat_result) -> None:
    """Write the blocks that differ. Zeros equal a hole, so a sparse file stays sparse."""
    with _opened(source, os.O_RDONLY) as original, _opened(target, os.O_RDWR) as copy:
        # If a folder above it is swapped and swapped back, its signature stays the same.
        if _identity(os.fstat(original)) != _identity(status):
            raise FileNotFoundError(errno.ENOENT, "it was replaced", source)
        size = status.st_size
        os.ftruncate(copy, size)
        offset = 0
        while True:
            trio.from_thread.check_cancelled()
            offset = min(_next_data(original, offset, size), _next_data(copy, offset, size))
            block = os.pread(original, max(0, min(_BLOCK, size - offset)), offset)
            if not block:
                return
            if block == os.pread(copy, len(block), offset):
                offset += len(block)
            else:
                offset += os.pwrite(copy, block, offset)


def _xattrs(path: bytes) -> list[str]:
    try:
        return os.listxattr(path, follow_symlinks=False)
    except OSError as exc:
        if exc.errno != errno.ENOTSUP:
            raise
        return []


def _copy_attributes(source: bytes, target: bytes, status: os.stat_result) -> None:
    # First, because a new owner clears capabilities and the setuid bit.
    os.chown(target, status.st_uid, status.st_gid, follow_symlinks=False)
    names = _xattrs(source)
    # Also the ACL that a new file has inherited. SELinux lets nobody remove its label.
    for name in set(_xattrs(target)) - {*names, "security.selinux"}:
        os.removexattr(target, name, follow_symlinks=False)
    for name in names:
        value = os.getxattr(source, name, follow_symlinks=False)
        os.setxattr(target, name, value, follow_symlinks=False)
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(target, stat.S_IMODE(status.st_mode))  # noqa: PTH101
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
