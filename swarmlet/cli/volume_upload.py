"""Copies a folder or a file of this machine into a new volume of the daemon's own engine."""

import os
import stat
import tarfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.cli.task import archives
from swarmlet.client.api import Client
from swarmlet.errors import SwarmletError

_TARGET: Final = "data"
_EMPTY_TAR: Final = bytes(2 * tarfile.BLOCKSIZE)


@contextmanager
def uploaded_volume(app: App, source: str) -> Generator[str]:
    """Yield the name of a temporary volume with a folder's contents, or with one file."""
    path = Path(os.path.realpath(source))
    with archives.file_errors("read", source):
        mode = path.stat().st_mode
    if not stat.S_ISDIR(mode) and not stat.S_ISREG(mode):
        raise CliError(f"{source} is no file or folder")
    top = _TARGET if stat.S_ISDIR(mode) else f"{_TARGET}/{Path(source).name}"
    name = f"swarmlet-upload-{os.urandom(5).hex()}"
    app.client.post("/volumes/create", {"Name": name})
    app.note(f"copying {source} to the temporary volume {name}")
    try:
        with _container_with(app.client, name) as container:
            archive = archives.pack(path, top, keeps_owners=True, warn=app.warn)
            app.client.upload(f"/containers/{container}/archive", {"path": "/"}, archive)
    except BaseException:
        _remove(app.client, f"/volumes/{name}")
        raise
    # After an error it stays: a restore that continues still reads it, and one that has failed can
    # be repeated without another copy.
    try:
        yield name
    except BaseException:
        app.note(f"the copy stays in volume {name}, until you run swarmlet volume rm {name}")
        raise
    app.client.delete(f"/volumes/{name}")


@contextmanager
def _container_with(client: Client, volume: str) -> Generator[str]:
    """An engine fills a volume only through a container. It never runs, so its image is empty."""
    with ExitStack() as made:
        query = {"fromSrc": "-", "repo": volume}
        client.post("/images/create", _EMPTY_TAR, query, {"Content-Type": "application/x-tar"})
        made.callback(_remove, client, f"/images/{volume}")
        mount = {"Type": "volume", "Source": volume, "Target": f"/{_TARGET}"}
        body = {"Image": volume, "Cmd": ["none"], "HostConfig": {"Mounts": [mount]}}
        container = client.post("/containers/create", body, {"name": volume})["Id"]
        made.callback(_remove, client, f"/containers/{container}")
        yield container


def _remove(client: Client, path: str) -> None:
    with suppress(SwarmletError):  # it would hide the error that has ended the copy
        client.delete(path)
