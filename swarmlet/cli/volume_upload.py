"""Copies a folder, a tar archive or a file of this machine into temporary volumes of a node."""

import os
import stat
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common import archives
from swarmlet.cli.errors import CliError, UsageError
from swarmlet.client import typed
from swarmlet.client.api import if_route_is_unknown
from swarmlet.client.duplex import CHUNK
from swarmlet.model.api.volume_operations import UPLOAD, VolumeUploadQuery
from swarmlet.model.api.volumes import REMOVE_VOLUME, VolumeRemovalQuery
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes.labels import is_tar_name

STDIN: Final = "-"

#: Seconds between two notes on the progress of an upload.
_NOTE_EVERY: Final = 10.0


class Upload(NamedTuple):
    """Files to upload into a volume: a description for messages, and their tar archive."""

    title: str
    archive: Iterator[bytes]


class Uploaded(NamedTuple):
    volume: str
    node_id: str


def open_upload(app: App, source: str, *, unpacks: bool) -> Upload:
    """Check a local path or stdin, and return an upload that reads it only when consumed."""
    if source == STDIN:
        if sys.stdin.isatty():
            raise UsageError("an archive is not read from a terminal", advice="redirect stdin")
        chunks = iter(partial(os.read, sys.stdin.fileno(), CHUNK), b"")
        return Upload("the files of the archive on stdin", chunks)
    path = Path(os.path.realpath(source))
    with archives.file_errors("read", source):
        mode = path.stat().st_mode
    pack = partial(archives.pack, path, keeps_owners=True, warn=app.warn)
    if stat.S_ISDIR(mode):
        return Upload(f"the contents of the folder {source}", pack("."))
    if not stat.S_ISREG(mode):
        raise CliError(f"{source} is no file or folder", advice="- reads an archive from stdin")
    if unpacks and is_tar_name(source):
        return Upload(f"the files of the archive {source}", _read(path))
    return Upload(f"the one file {source}", pack(Path(source).name))


def _read(path: Path) -> Iterator[bytes]:
    with archives.file_errors("read", path), path.open("rb") as file:
        yield from iter(partial(file.read, CHUNK), b"")


@contextmanager
def uploaded(
    app: App, volume: str, upload: Upload, query: VolumeUploadQuery
) -> Generator[Uploaded]:
    """Yield a temporary volume with the files, on the node on which ``volume`` is restored."""
    app.note(f"uploading {upload.title}")
    archive = _with_progress(app, upload.archive)
    too_old = CliError("this manager's release has no --upload", advice="upgrade it first")
    with if_route_is_unknown(too_old):
        answer = typed.upload(app.client, UPLOAD, query, archive, name=volume)
    for warning in answer.warnings:
        app.warn(warning)
    names = answer.volumes
    # After an error they stay: a restore that continues still reads them, and one that has failed
    # can be repeated without another upload.
    try:
        yield Uploaded(names[0], answer.node_id)
    except BaseException:
        app.warn(
            f"the upload stays, for swarmlet volume restore --from {names[0]} {volume}; "
            f"then remove it: swarmlet volume rm {' '.join(names)}"
        )
        raise
    for name in names:
        typed.ask(app.client, REMOVE_VOLUME, VolumeRemovalQuery(node=answer.node_id), name=name)


def _with_progress(app: App, archive: Iterator[bytes]) -> Iterator[bytes]:
    sent = 0
    noted_at = app.monotonic()
    for chunk in archive:
        yield chunk
        sent += len(chunk)
        if app.monotonic() - noted_at >= _NOTE_EVERY:
            noted_at = app.monotonic()
            app.note(f"{format_bytes(sent)} sent")
