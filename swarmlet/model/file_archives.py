"""The archive in a secret or config that is unpacked: a tar file of one file or folder.

A node unpacks it as root for a deployer who is not. So it is read into plain values first, and
whatever could leave its folder, gain rights or fill the node is refused or dropped here.
"""

import enum
import re
import tarfile
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.model.quantities import format_bytes, quote_input

#: The bytes that the archives of one task may take when they are unpacked.
MAX_UNPACKED: Final = 32 << 20

#: The entries of one folder that can be placed into a volume. Their record must fit into the 4 KiB
#: that ext4 has for a folder's extended attributes.
MAX_PLACED: Final = 250

#: Even an empty file takes memory.
_PAGE: Final = 4096

MAX_DEPTH: Final = 64
_MAX_ID: Final = 2**32 - 2

#: zlib's ``wbits`` for the format of gzip.
_GZIP: Final = 31
_GZIP_MAGIC: Final = b"\x1f\x8b"

#: The records of a POSIX extended header that are read: names too long for the plain header.
_PAX_NAME: Final = re.compile(rb"^\d+ (path|linkpath)=(.*)$", re.MULTILINE)

_TOO_LARGE: Final = f"it is larger than {format_bytes(MAX_UNPACKED)} when it is unpacked"

#: The names on the way from the top of an archive to an entry; none for the top itself.
EntryPath = tuple[str, ...]


class EntryKind(enum.Enum):
    """The kind of an archive's entry. The values are tar's type flags."""

    FILE = tarfile.REGTYPE
    FOLDER = tarfile.DIRTYPE
    LINK = tarfile.SYMTYPE


class ArchiveEntry(NamedTuple):
    """A file, folder or link in an archive. ``data`` is the content, or the link's target."""

    path: EntryPath
    kind: EntryKind
    mode: int
    uid: int = 0
    gid: int = 0
    data: bytes = b""


def unpacked_size(entries: Iterable[ArchiveEntry]) -> int:
    return sum((len(entry.data) // _PAGE + 1) * _PAGE for entry in entries)


def require_placeable(entries: Iterable[ArchiveEntry]) -> None:
    """Raise ValueError if these entries do not fit into a volume's record of placed files."""
    sizes = Counter(entry.path[:-1] for entry in entries if entry.path)
    for folder, size in sizes.items():
        if size > MAX_PLACED:
            raise ValueError(
                f"its folder {_shown(folder)} has {size} entries, and at most {MAX_PLACED} of one "
                "folder can be placed into a volume"
            )


def _shown(path: EntryPath) -> str:
    return quote_input("/".join(path) or ".")


# --- packing ------------------------------------------------------------------------------------


def pack_archive(entries: Iterable[ArchiveEntry]) -> bytes:
    """A compressed archive. It holds no time, so that the same files give the same secret."""
    blocks = []
    for entry in sorted(entries, key=lambda entry: entry.path):
        is_single_file = not entry.path and entry.kind is EntryKind.FILE
        header = tarfile.TarInfo("file" if is_single_file else "/".join((".", *entry.path)))
        header.type = entry.kind.value
        header.mode = entry.mode
        header.uid = entry.uid
        header.gid = entry.gid
        content = b""
        if entry.kind is EntryKind.LINK:
            header.linkname = _text(entry.data)
        else:
            content = entry.data
        header.size = len(content)
        blocks.append(header.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape"))
        blocks.append(content + bytes(-len(content) % tarfile.BLOCKSIZE))
    blocks.append(bytes(2 * tarfile.BLOCKSIZE))
    return zlib.compress(b"".join(blocks), level=9, wbits=_GZIP)


# --- reading ------------------------------------------------------------------------------------


def read_archive(data: bytes) -> list[ArchiveEntry]:
    """The entries of a tar file, plain or gzipped, each after its folder. Raises ValueError.

    The first is the top. That is a file if the archive holds nothing but one file.
    """
    entries: dict[EntryPath, ArchiveEntry] = {}
    size = 0
    for header, content in _members(_decompressed(data)):
        entry = _entry(header, content, entries)
        if entry.path in entries:
            raise ValueError(f"it has {_shown(entry.path)} twice")
        entries[entry.path] = entry
        size += unpacked_size([entry])
        if size > MAX_UNPACKED:  # hard links, which become copies, are small in the tar file
            raise ValueError(_TOO_LARGE)
    if len(entries) == 1:
        [only] = entries.values()
        if only.kind is EntryKind.FILE:
            return [only._replace(path=())]
    return _with_folders(list(entries.values()))


def _decompressed(data: bytes) -> bytes:
    if not data.startswith(_GZIP_MAGIC):
        return data
    stream = zlib.decompressobj(wbits=_GZIP)
    try:
        tar = stream.decompress(data, MAX_UNPACKED + 1)
    except zlib.error:
        raise ValueError("it is a damaged gzip file") from None
    if len(tar) > MAX_UNPACKED:
        raise ValueError(_TOO_LARGE)
    if not stream.eof:
        raise ValueError("it ends early")
    return tar


def _members(tar: bytes) -> Iterator[tuple[tarfile.TarInfo, bytes]]:
    """Yield the header and the content of each member of a tar file.

    Not :class:`tarfile.TarFile`: in the Pythons that we support, a crafted extended header keeps it
    busy for minutes, and the daemon with it.
    """
    offset = 0
    long_names: dict[bytes, bytes] = {}
    while (block := tar[offset : offset + tarfile.BLOCKSIZE]) != bytes(tarfile.BLOCKSIZE):
        try:
            header = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        except tarfile.HeaderError:
            raise ValueError("it is no whole tar file, plain or compressed by gzip") from None
        offset += tarfile.BLOCKSIZE
        if not 0 <= header.size <= len(tar) - offset:
            raise ValueError("it ends early")
        content = tar[offset : offset + header.size]
        offset += header.size + -header.size % tarfile.BLOCKSIZE
        if header.type == tarfile.GNUTYPE_LONGNAME:
            long_names[b"path"] = content.rstrip(b"\0")
        elif header.type == tarfile.GNUTYPE_LONGLINK:
            long_names[b"linkpath"] = content.rstrip(b"\0")
        elif header.type == tarfile.XHDTYPE:
            long_names.update(_PAX_NAME.findall(content))
        elif header.type != tarfile.XGLTYPE:
            header.name = _text(long_names.pop(b"path", b"")) or header.name
            header.linkname = _text(long_names.pop(b"linkpath", b"")) or header.linkname
            yield header, content


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")


def _entry(
    header: tarfile.TarInfo, content: bytes, earlier: dict[EntryPath, ArchiveEntry]
) -> ArchiveEntry:
    path = _path(header.name)
    if not (0 <= header.uid <= _MAX_ID and 0 <= header.gid <= _MAX_ID):
        raise ValueError(f"{_shown(path)} has no valid owner")
    # Without setuid and setgid, by which a program would get the rights of its owner.
    file = ArchiveEntry(path, EntryKind.FILE, header.mode & 0o777, header.uid, header.gid, content)
    if header.type in {tarfile.REGTYPE, tarfile.AREGTYPE}:
        return file
    if header.isdir():
        return file._replace(kind=EntryKind.FOLDER, mode=header.mode & 0o3777, data=b"")
    if header.issym() and header.linkname and "\0" not in header.linkname:
        target = header.linkname.encode(errors="surrogateescape")
        return file._replace(kind=EntryKind.LINK, data=target)
    if header.islnk() and (original := earlier.get(_path(header.linkname))):
        return original._replace(path=path)
    raise ValueError(f"{_shown(path)} is no file, folder or link")


def _path(name: str) -> EntryPath:
    path = tuple(part for part in name.split("/") if part not in {"", "."})
    if name.startswith("/") or ".." in path or "\0" in name:
        raise ValueError(f"the name {quote_input(name)} leaves its folder")
    if len(path) > MAX_DEPTH:
        raise ValueError(f"{quote_input(name)} is more than {MAX_DEPTH} folders deep")
    return path


def _with_folders(given: Sequence[ArchiveEntry]) -> list[ArchiveEntry]:
    """The entries in order, with the folders that a tar file may leave out."""
    entries = {entry.path: entry for entry in given}
    parents = {entry.path[:depth] for entry in given for depth in range(len(entry.path))}
    for path in sorted({(), *parents}):
        folder = entries.setdefault(path, ArchiveEntry(path, EntryKind.FOLDER, 0o755))
        if folder.kind is not EntryKind.FOLDER:  # what lies below a link is written elsewhere
            raise ValueError(f"{_shown(path)} would have to be a folder")
    if unpacked_size(entries.values()) > MAX_UNPACKED:
        raise ValueError(_TOO_LARGE)
    return [entries[path] for path in sorted(entries)]
