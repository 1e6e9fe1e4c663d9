"""Reads the present files of a volume, and compares them with a path of this machine."""

import filecmp
import os
import tarfile
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common import archives
from swarmlet.cli.errors import CliError
from swarmlet.cli.stacks.data_marks import files_in
from swarmlet.cli.stacks.packing import PLACEHOLDERS
from swarmlet.client.api import RemoteError, if_route_is_unknown
from swarmlet.client.duplex import CHUNK
from swarmlet.client.typed import download
from swarmlet.errors import SwarmletError
from swarmlet.model.api.volume_operations import EXPORT, VolumeExportQuery
from swarmlet.stack.compose.paths import PathRecord

#: The search for a clash ends after so many entries of the top folder, or so many bytes of one.
_MAX_ENTRIES: Final = 20
_MAX_BYTES: Final = 32 << 20


def export(app: App, volume: str, entry: str = "") -> Generator[bytes]:
    """Yield a tar archive of a volume, or of one entry of its top folder."""
    too_old = CliError(
        "this manager's release cannot send the files of a volume",
        advice="upgrade it, or copy them out of a running service with swarmlet compose cp",
    )
    with if_route_is_unknown(too_old):
        yield from download(app.client, EXPORT, VolumeExportQuery(entry), name=volume)


def files_if_all_here(app: App, volume: str, path: str) -> set[Path] | None:
    """The local paths of a volume's files if all exist unchanged at ``path``; else None.

    Raises SwarmletError if the volume cannot be read.
    """
    top = Path(path)
    files = set()
    for entry, archive in _files(app, volume):
        local = top if top.is_file() else top / entry.name
        if not _is_same(archive, entry, local, top):
            return None
        files.add(local)
    return files


def has_files(app: App, volume: str, subpath: str = "") -> bool:
    """Whether a volume, or a part of it, has anything but folders. Raises SwarmletError."""
    files = _files_below(app, volume, subpath)
    return any(Path(entry.name).name not in PLACEHOLDERS for entry, _ in files)


def has_data_of_services(app: App, volume: str, subpath: str, sent: PathRecord, path: str) -> bool:
    """Whether services have created or filled a file in the volume of a sent path, or in a part.

    A file that ``path`` has too, with the same content, does not count. Raises SwarmletError.
    """
    top = Path(path)
    for entry, archive in _files_below(app, volume, subpath):
        local = top if top.is_file() else top / Path(entry.name).relative_to(subpath)
        if sent.is_file or str(Path(entry.name)) in sent.files:
            # Guides have people touch a file such as acme.json, for the service to fill.
            if entry.size and local.is_file() and not local.stat().st_size:
                return True
        elif local.name not in PLACEHOLDERS and not _is_same(archive, entry, local, top):
            return True
    return False


def may_read(app: App, volume: str) -> bool:
    """Whether the caller has the right to read a volume, which a client for pipelines may lack."""
    try:
        has_files(app, volume)
    except SwarmletError as error:
        return not is_forbidden(error)
    return True


def is_forbidden(error: SwarmletError) -> bool:
    return isinstance(error, RemoteError) and error.status == 403


def has_same_files(app: App, volume: str, path: str) -> bool | None:
    """Whether a volume and a path have the same files; None if the volume cannot be read."""
    try:
        return files_if_all_here(app, volume, path) == set(files_in(path))
    except SwarmletError:
        return None


def first_clash(app: App, volume: str, folder: str, names: Iterable[str]) -> str:
    """The first of these files that is found to differ in the volume; else ""."""
    top = Path(folder)
    wanted = [Path(name) for name in names]
    entries = list(dict.fromkeys(name.parts[0] for name in wanted))
    for outer in entries[:_MAX_ENTRIES]:
        try:
            for entry, archive in _files(app, volume, outer):
                name = Path(entry.name)
                if name in wanted and not _is_same(archive, entry, top / name, top):
                    return str(name)
                if entry.offset + entry.size > _MAX_BYTES:
                    break
        except SwarmletError as error:
            if not (isinstance(error, RemoteError) and error.status == 404):
                break
    return ""


def _files(
    app: App, volume: str, outer: str = ""
) -> Iterator[tuple[tarfile.TarInfo, tarfile.TarFile]]:
    with closing(export(app, volume, outer)) as chunks, archives.open_archive(chunks) as archive:
        for entry in archive:
            if not entry.isdir():
                yield entry, archive


def _files_below(
    app: App, volume: str, subpath: str
) -> Iterator[tuple[tarfile.TarInfo, tarfile.TarFile]]:
    """The files of a part of a volume; none if the volume lacks that part."""
    try:
        for entry, archive in _files(app, volume, subpath.partition("/")[0]):
            if Path(entry.name).is_relative_to(subpath):
                yield entry, archive
    except RemoteError as error:
        if not (subpath and error.status == 404):
            raise


def _is_same(archive: tarfile.TarFile, entry: tarfile.TarInfo, local: Path, top: Path) -> bool:
    try:
        if entry.issym():
            return os.readlink(local) == entry.linkname  # noqa: PTH115 - a Path would tidy the text
        if entry.islnk():
            return filecmp.cmp(local, top / entry.linkname, shallow=False)
        content = archive.extractfile(entry)
        if content is None or not local.is_file() or local.stat().st_size != entry.size:
            return False
        with local.open("rb") as file:
            while piece := content.read(CHUNK):
                if piece != file.read(len(piece)):
                    return False
    except OSError:
        return False
    return True
