"""Sends a manager files of a backup or of a volume, as a tar archive."""

import os
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import trio

from swarmlet.errors import NotFound
from swarmlet.features.volumes.archive_stream import (
    ArchiveStream,
    DamageReport,
    ExportTogether,
    ExportVolume,
    ReadFiles,
)
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.capture import TAR, VolumeCapture
from swarmlet.features.volumes.node.reading import BackupReader, explaining_lost_key
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes.labels import is_archive

#: Bytes in one piece of an archive: what a pipe holds.
_PIECE: Final = 1 << 16

#: The extended attributes that belong to the data, unlike the node's labels and swarmlet's marks.
_DATA_ATTRIBUTES: Final = ("user.*", "system.posix_acl_*", "security.capability")
_OWN_ATTRIBUTES: Final = "user.swarmlet.*"
_WITH_ATTRIBUTES: Final = (
    "--xattrs",
    *(f"--xattrs-include={pattern}" for pattern in _DATA_ATTRIBUTES),
    f"--xattrs-exclude={_OWN_ATTRIBUTES}",
)


async def send_files(storage: VolumeStorage, request: ReadFiles, stream: ArchiveStream) -> None:
    """Restore the files into a work folder, and send them. Raises SwarmletError or OSError.

    ``restic dump`` would need no room, but it cannot send a link, and fails only halfway through.
    """
    async with _while_wanted(stream), storage.work_folder() as work:
        try:
            await _restore(storage, request, work)
        except RepositoryDamaged as exc:
            if not request.takes_damage_report:
                raise
            await stream.send(DamageReport(exc.message, exc.damage))
            return
        path = await _restored_path(request, work)
        folder, name = (path, ".") if request.contents else (path.parent, path.name)
        await _send_archive(folder, name, stream)


@asynccontextmanager
async def _while_wanted(stream: ArchiveStream) -> AsyncGenerator[None]:
    """Cancel the block when the manager closes the stream."""

    async def end_with_the_request() -> None:
        await stream.wait_closed()
        wanted.cancel()

    with trio.CancelScope() as wanted:
        async with files.in_background(end_with_the_request):
            yield


async def send_together(
    storage: VolumeStorage, capture: VolumeCapture, request: ExportTogether, stream: ArchiveStream
) -> None:
    """Send volumes as they were at one instant. Raises SwarmletError or OSError."""
    for name, stamp in request.stamps.items():
        await storage.require_stamp([name], stamp)
    names = list(request.stamps)
    async with _while_wanted(stream):
        async with capture.at_one_instant(names, request.max_pause, request.database) as folders:
            top = folders[names[0]].parents[1]
            # They need the format pax, in which BusyBox's tar cannot read a file of 8 GiB.
            has_attributes = await files.in_own_thread(lambda: _have_attributes(folders.values()))
            options = _WITH_ATTRIBUTES if has_attributes else ()
            await _send_pieces(top, files.relative_folders(folders.values()), stream, options)
        await stream.send(b"")  # only now is it known that nothing has written to the files


def _have_attributes(folders: Iterable[Path]) -> bool:
    """Whether any file has extended attributes of its own, or an ACL. Call it in a trio thread."""
    for root in map(os.fsencode, folders):
        inner = (root + b"/" + path for path, _ in files.walk(root))
        if _has_attributes(root) or any(map(_has_attributes, inner)):
            return True
    return False


def _has_attributes(path: bytes) -> bool:
    with suppress(OSError):  # not every file system has them
        for name in os.listxattr(path, follow_symlinks=False):
            is_of_data = any(fnmatchcase(name, pattern) for pattern in _DATA_ATTRIBUTES)
            if is_of_data and not fnmatchcase(name, _OWN_ATTRIBUTES):
                return True
    return False


async def send_volume(storage: VolumeStorage, request: ExportVolume, stream: ArchiveStream) -> None:
    """Send a volume's present files. Raises SwarmletError or OSError."""
    # An empty volume of this name would pass for a backup.
    await storage.require_stamp([request.name], request.stamp)
    folder = await storage.folder(request.name)
    entry = trio.Path(folder, request.entry)
    if not (await entry.is_symlink() or await entry.exists()):
        raise NotFound(f"volume {request.name} has no {request.entry}")
    await _send_archive(folder, request.entry or ".", stream)


async def _send_archive(folder: Path, name: str, stream: ArchiveStream) -> None:
    await _send_pieces(folder, [name], stream)
    await stream.send(b"")


async def _send_pieces(
    folder: Path, names: Iterable[str], stream: ArchiveStream, options: Iterable[str] = ()
) -> None:
    argv = (
        "tar",
        "--create",
        "--numeric-owner",
        "--no-unquote",
        *options,
        "--file=-",
        "--",
        *names,
    )
    async with files.piped(*argv, end="stdout", cwd=folder) as pipe:
        while piece := await pipe.receive_some(_PIECE):
            await stream.send(bytes(piece))


async def _restore(storage: VolumeStorage, request: ReadFiles, work: Path) -> None:
    spec = request.backup
    if is_archive(spec.repository):
        async with files.keeping_reserve(work):
            await files.run(*TAR, "--extract", f"--file={spec.repository}", cwd=work)
        return
    repository = Repository(spec.repository, request.secret, await storage.restic_cache())
    reader = BackupReader(repository, request.name, storage.work_folder)
    with explaining_lost_key(spec):
        chosen = await reader.choose(spec.backup_id, for_restore=True, refuted=request.refuted)
    async with reader.explaining(chosen):
        await repository.restore_path(chosen, Path("/", request.name, "_data", request.path), work)


async def _restored_path(request: ReadFiles, work: Path) -> Path:
    path = await trio.Path(work).resolve() / request.name / "_data" / request.path
    folder = path if request.contents else path.parent
    # A link on the way would lead to the node's own files. A link at the end is sent as a link.
    is_inside = await folder.resolve() == folder and await folder.is_dir()
    if is_inside and (await path.is_symlink() or await path.exists()):
        return Path(path)
    kind = "folder" if request.contents else "file or folder"
    raise NotFound(
        f"this backup of volume {request.name} has no {kind} /{request.path}",
        advice="try an earlier backup, or check the path: links are not followed, and * is not "
        "expanded; to see a folder's files, copy it to - and add | tar -t",
    )
