"""Packs the local files and folders that are sent to the cluster with a stack."""

import os
import stat
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.cli.errors import BadValue
from swarmlet.model.file_archives import (
    MAX_UNPACKED,
    ArchiveEntry,
    EntryKind,
    EntryPath,
    pack_archive,
    read_archive,
    require_placeable,
    unpacked_size,
)
from swarmlet.model.naming import DATA_MARKS
from swarmlet.model.quantities import format_bytes
from swarmlet.model.validate.secrets import SECRET_BYTES
from swarmlet.stack.compose.paths import Found

#: Files that only keep an empty folder in a repository, or that a file manager leaves there.
PLACEHOLDERS: Final = frozenset({".gitkeep", ".keep", ".gitignore", ".DS_Store"})

#: The names of so many files of a folder are remembered. All must fit into one config.
_MAX_LISTED: Final = 500

_TOO_LARGE: Final = (
    f"it is larger than {format_bytes(SECRET_BYTES)} when it is compressed, "
    f"or than {format_bytes(MAX_UNPACKED)} as it is"
)


def look_at(path: str) -> Found:
    """Tell whether a path is missing, a file, or a folder with or without real files.

    The search stops at the first file, so a large folder takes no time.
    """
    try:
        if not stat.S_ISDIR(Path(path).stat().st_mode):
            return Found.FILE
    except (FileNotFoundError, NotADirectoryError):
        return Found.MISSING
    except OSError:
        return Found.FOLDER  # packing says what is wrong
    found = Found.EMPTY
    errors: list[OSError] = []
    for folder, folders, files in os.walk(path, onerror=errors.append):
        folders[:] = set(folders) - {DATA_MARKS}
        if set(files) - PLACEHOLDERS or any(Path(folder, name).is_symlink() for name in folders):
            return Found.FOLDER
        if folders or files:
            found = Found.PLACEHOLDERS
    return Found.FOLDER if errors else found


def list_files(path: str) -> tuple[str, ...]:
    """The first files of a folder, the topmost first, as paths that start there."""
    files: list[str] = []
    folders = [Path(path)]
    for folder in folders:
        with suppress(OSError):  # it is no folder, or packing says what is wrong
            for child in _children(folder):
                if child.is_dir() and not child.is_symlink():
                    folders.append(child)
                elif child.name not in PLACEHOLDERS:
                    # JSON cannot hold a name that is no text.
                    files += filter(str.isprintable, [str(child.relative_to(path))])
                if len(files) == _MAX_LISTED:
                    return tuple(files)
    return tuple(files)


def _children(folder: Path) -> list[Path]:
    return sorted(child for child in folder.iterdir() if child.name != DATA_MARKS)


def pack_path(path: str, without: Collection[str], *, is_placed: bool) -> bytes:
    """The archive of a file or a folder; of an empty folder if nothing is there. Raises BadValue.

    Each of ``without`` is an empty file in it, or with a final slash an empty folder: something
    else is mounted there. ``is_placed``: the archive goes into a volume.
    """
    left_out = {Path(name).parts: name.endswith("/") for name in without}
    entries: dict[EntryPath, ArchiveEntry] = {(): ArchiveEntry((), EntryKind.FOLDER, 0o755)}
    size = 0
    try:
        if look_at(path) is not Found.MISSING:
            for entry in _entries(Path(os.path.realpath(path)), (), left_out):
                entries[entry.path] = entry
                size += unpacked_size([entry])
                if size > MAX_UNPACKED:  # a database's folder is refused before it is all read
                    raise ValueError(_TOO_LARGE)  # noqa: TRY301
        for parts, is_folder in left_out.items():
            kind = EntryKind.FOLDER if is_folder else EntryKind.FILE
            entries[parts] = ArchiveEntry(parts, kind, 0o755)
        return _checked_archive(entries.values(), is_placed=is_placed)
    except OSError as error:
        why = f"{error.filename}: {error.strerror}"
        raise BadValue(f"{path} cannot be sent", why=why) from error
    except ValueError as error:
        raise BadValue(f"{path} cannot be sent", why=str(error)) from error


def _checked_archive(entries: Collection[ArchiveEntry], *, is_placed: bool) -> bytes:
    """Pack entries into an archive. Raises ValueError if the cluster or a node would refuse it."""
    archive = pack_archive(entries)
    if len(archive) >= SECRET_BYTES:
        raise ValueError(_TOO_LARGE)
    unpacked = read_archive(archive)
    if is_placed:
        require_placeable(unpacked)
    return archive


def _entries(
    path: Path, parts: EntryPath, left_out: Collection[EntryPath]
) -> Iterator[ArchiveEntry]:
    """Yield the archive entries for a path and all below it.

    Sockets and pipes in a folder are left out. Raises OSError or ValueError.
    """
    if parts in left_out:
        return
    status = path.lstat()
    mode = stat.S_IMODE(status.st_mode)
    entry = ArchiveEntry(parts, EntryKind.FILE, mode, status.st_uid, status.st_gid)
    if stat.S_ISREG(status.st_mode):
        with path.open("rb") as file:
            yield entry._replace(data=file.read(MAX_UNPACKED))
    elif stat.S_ISLNK(status.st_mode):
        # Systems give links different modes, which mean nothing.
        target = os.readlink(bytes(path))  # noqa: PTH115 - a Path would tidy the text
        yield entry._replace(kind=EntryKind.LINK, mode=0o777, data=target)
    elif stat.S_ISDIR(status.st_mode):
        yield entry._replace(kind=EntryKind.FOLDER)
        for child in _children(path):
            yield from _entries(child, (*parts, child.name), left_out)
    elif str(path) == os.devnull:  # Compose files name it for a secret that is not needed
        yield entry
    elif not parts:
        raise ValueError("it is no file or folder")


def comparable_form(archive: bytes) -> bytes:
    """The bytes by which two versions of an archive are compared.

    They leave out the compression and the ID of the user who deploys, or each deployment from
    another checkout would restart the services.
    """
    described = []
    for entry in read_archive(archive):
        is_own = (entry.uid, entry.gid) == (os.getuid(), os.getgid())
        owner = "own" if is_own else (entry.uid, entry.gid)
        head = ascii((entry.path, entry.kind.name, entry.mode, owner, len(entry.data)))
        described += [head.encode(), entry.data]
    return b"".join(described)
