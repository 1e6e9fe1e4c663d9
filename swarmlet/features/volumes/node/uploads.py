"""Unpacks a user's tar archive into temporary volumes, from which a restore takes it."""

import os
import shlex
import stat
import tarfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from swarmlet.errors import InvalidInput
from swarmlet.features.volumes.archive_stream import ArchiveStream, TakeUpload, UploadReport
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.capture import TAR
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.naming import DATA_MARKS
from swarmlet.model.volumes.requests import RESTORE_ID_LABEL, RESTORED_LABEL

#: The first bytes of each kind of compression. tar does not look for them in a pipe.
_COMPRESSORS: Final = {
    b"\x1f\x8b": "gzip",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    **{b"BZh%d1AY&SY" % level: "bzip2" for level in range(1, 10)},
}

#: The last bytes of every whole archive.
_END: Final = bytes(1024)

#: The archives of macOS cause a warning for each file, which would hide the reason of a failure.
_EXTRACT: Final = ("--extract", "--file=-", "--warning=none")

_CHOWN: Final = ("chown", "--recursive", "--no-dereference")


async def take_upload(storage: VolumeStorage, request: TakeUpload, stream: ArchiveStream) -> None:
    """Make the temporary volumes, and report them. Raises SwarmletError or OSError."""
    present = await storage.find(request.name)
    async with storage.work_folder() as work:
        top = Path(await trio.Path(work).resolve(), "top")
        await files.in_own_thread(lambda: make_like(top, present))
        began_at = (await trio.Path(top).stat()).st_mtime_ns
        async with files.keeping_reserve(work):
            await _extract(stream, top)
        folders, warnings = await files.in_own_thread(lambda: _find_volumes(request, top, present))
        warnings += await _mend_owners(folders[request.name], present, began_at)
        volumes: list[str] = []
        for name, folder in folders.items():
            volume = request.temporary
            if name != request.name:
                volume += f"-{len(volumes)}"
            # By these labels, a restore takes all of them together.
            labels = {RESTORED_LABEL: name, RESTORE_ID_LABEL: request.temporary}
            await storage.adopt_volume(volume, folder, labels)
            volumes.append(volume)
    await stream.send(UploadReport(tuple(volumes), tuple(warnings)))


def make_like(folder: Path, present: Path | None) -> None:
    """Create a folder with the owner and mode of the ``present`` volume, if there is one.

    They apply if the archive has no entry for its top folder.
    """
    folder.mkdir()
    folder.chmod(0o755)
    if present:
        status = present.stat()
        os.chown(folder, status.st_uid, status.st_gid)
        folder.chmod(stat.S_IMODE(status.st_mode))


async def _extract(stream: ArchiveStream, folder: Path) -> None:
    head = b""
    while (piece := await stream.receive_piece()) and len(head + piece) < len(_END):
        head += piece
    head += piece
    compressor = next((name for magic, name in _COMPRESSORS.items() if head.startswith(magic)), "")
    options = []
    if compressor:
        files.require_program(compressor)
        options.append(f"--{compressor}")
    else:
        _require_header(head)
    tail = head
    try:
        async with files.piped(*TAR, *_EXTRACT, *options, end="stdin", cwd=folder) as pipe:
            await pipe.send_all(head)
            while piece and (piece := await stream.receive_piece()):
                await pipe.send_all(piece)
                tail = tail[-len(_END) :] + piece[-len(_END) :]
    except files.ProgramFailed as exc:
        raise InvalidInput(
            f"the archive cannot be unpacked: {exc.message}",
            advice="make it again, or upload a folder",
        ) from exc
    # tar accepts an archive that is cut off between two files. A compressor notices that itself.
    if not compressor and not tail.endswith(_END):
        raise InvalidInput("the archive ends early", advice="make it again")


def _require_header(head: bytes) -> None:
    """Refuse an upload that does not begin with a tar header, before tar reads all of it."""
    try:
        tarfile.TarInfo.frombuf(head[: tarfile.BLOCKSIZE], "utf-8", "surrogateescape")
    except tarfile.HeaderError:
        raise InvalidInput(
            "the upload is no tar archive, or an empty one",
            advice="unpack it on your machine, and upload the folder; --no-unpack keeps a file",
        ) from None


def _entries(folder: Path) -> list[str]:
    """The names in a folder, without the files in which macOS keeps the attributes of others."""
    with suppress(FileNotFoundError):
        return sorted(path.name for path in folder.iterdir() if not path.name.startswith("._"))
    return []


def _is_folder(path: Path) -> bool:
    """Whether a path is a folder, with no link on the way: that would lead to the node's files."""
    return path.is_dir() and path.resolve() == path


def _find_volumes(
    request: TakeUpload, top: Path, present: Path | None
) -> tuple[dict[str, Path], list[str]]:
    """The unpacked folder of each volume, the requested one first; and warnings."""
    warnings: list[str] = []
    names = _entries(top)
    if request.subpath is not None:
        folders = {request.name: top / request.subpath}
        if not _is_folder(top / request.subpath):
            raise InvalidInput(
                f"the upload has no folder {request.subpath}",
                advice=f"it begins with {', '.join(names[:10]) or 'nothing'}",
            )
    elif names and all(_is_folder(top / name / "_data") for name in names):
        folders, warnings = _volumes_of_backup(request, top, names)
    else:
        folders = {request.name: top}
        warnings = _check_depth(top, _entries(present) if present else ())
    if _has_only_note(folders[request.name]):
        raise InvalidInput(
            "the upload has no data: it is a copy of a folder whose data was in the cluster",
            advice="take another backup; swarmlet volume backups lists those of the cluster",
        )
    # The empty folder of a disk that is not mounted would start a database anew.
    if not _entries(folders[request.name]):
        raise InvalidInput("the upload is empty", advice="--from /dev/null empties a volume")
    return folders, warnings


def _has_only_note(top: Path) -> bool:
    has_note = False
    for _, folders, names in os.walk(top):
        if any(not name.startswith(".") for name in names):
            return False
        if DATA_MARKS in folders:
            folders.remove(DATA_MARKS)
            has_note = True
    return has_note


def _volumes_of_backup(
    request: TakeUpload, top: Path, names: list[str]
) -> tuple[dict[str, Path], list[str]]:
    """Find the volumes in an archive of ``volume backup``, each in a folder ``NAME/_data``.

    Returns their folders by name, and warnings about those that are left out.
    """
    if len(names) == 1:
        return {request.name: top / names[0] / "_data"}, []
    if request.name not in names:
        raise InvalidInput(
            f"the archive has the volumes {', '.join(names)}",
            advice=f"choose one, as with --subpath {shlex.quote(f'{names[0]}/_data')}",
        )
    taken = [request.name, *(name for name in names if name in request.companions)]
    warnings = [f"volume {name} of the archive is left out" for name in names if name not in taken]
    return {name: top / name / "_data" for name in taken}, warnings


def _check_depth(top: Path, present: Collection[str]) -> list[str]:
    """Look out for files that are one folder too deep, as after ``tar -c data``.

    A database would not find them, and start empty. Returns warnings, or raises InvalidInput if the
    volume's ``present`` entries show where the files belong.
    """
    folder = top
    while len(names := _entries(folder)) == 1 and _is_folder(folder / names[0]):
        if names[0] in present:
            break
        folder /= names[0]
    if folder == top:
        return []
    inner = str(folder.relative_to(top))
    way = f"to make that folder the volume's top, add --subpath {shlex.quote(inner)}"
    if common := set(names).intersection(present):
        raise InvalidInput(
            f"the volume has {min(common)} at its top, but the upload has it in the folder {inner}",
            advice=f"{way}; to keep the folder, add --subpath .",
        )
    return [f"all files are in the folder {inner}; {way}"]


async def _mend_owners(folder: Path, present: Path | None, began_at: int) -> list[str]:
    """Change the owner of uploaded files so that the service can write, and return notes on it.

    This applies only if all files have one owner.
    """
    users, has_unlisted = await files.in_own_thread(lambda: _owners(folder, began_at))
    if len(users) != 1:
        return []
    ((user, group),) = users.items()
    status = await trio.Path(present).stat() if present else None
    # The user of a laptop means nothing on a node. A volume of root shows no better one.
    if status and status.st_uid not in {0, user}:
        await files.run(*_CHOWN, f"+{status.st_uid}:+{status.st_gid}", folder)
        return [f"the files of user {user} now belong to user {status.st_uid}, as the volume does"]
    if user and has_unlisted:
        await files.run(*_CHOWN, "--from=+0", f"+{user}:+{group}", folder)
    return []


def _owners(folder: Path, began_at: int) -> tuple[dict[int, int], bool]:
    """The owners of unpacked files, as group by user, and whether the archive omitted folders.

    tar gives such folders to root, and they keep the time at which it made them.
    """
    unpacking = range(began_at, files.file_clock() + 1)
    users = {}
    has_unlisted = folder.stat().st_mtime_ns in unpacking
    for _, status in files.walk(os.fsencode(folder)):
        if stat.S_ISDIR(status.st_mode) and status.st_mtime_ns in unpacking:
            has_unlisted = True
        else:
            users[status.st_uid] = status.st_gid
    return users, has_unlisted
