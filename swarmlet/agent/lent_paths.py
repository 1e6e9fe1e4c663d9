"""Copies a client's files into its one-off before the start, and back after the end.

A folder gets an anonymous volume, which goes with the container. Only the engine reads the
archives, so that they can reach nothing but that container.
"""

import posixpath
from collections.abc import Sequence

import trio

from swarmlet.engine.client import Engine
from swarmlet.errors import NotFound
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.one_offs import LentPath
from swarmlet.model.specs import Mount, VolumeOptions
from swarmlet.rpc.channel import stream_errors
from swarmlet.rpc.multiplex import SharedStream


def volumes_for(paths: Sequence[LentPath]) -> list[Mount]:
    empty = VolumeOptions(no_copy=True)  # or the image's files would go to the client
    folders = (path.target for path in paths if path.is_folder)
    return [Mount(type="volume", target=folder, volume_options=empty) for folder in folders]


async def receive(engine: Engine, container: str, path: LentPath, client: SharedStream) -> None:
    """Copy the client's files in. Raises SwarmletError, also if the archive breaks off."""
    with stream_errors("the client"):
        await engine.put_archive(container, path.target if path.is_folder else "/", client)
    if not path.is_folder:
        return
    for mount in (await engine.inspect(container))["Mounts"]:
        is_anonymous = ENGINE_ID.fullmatch(mount.get("Name") or "")  # never a folder of the node
        if is_anonymous and mount["Destination"] == posixpath.normpath(path.target):
            # A new volume is root's, so an image with another user could not write its backup.
            await trio.Path(mount["Source"]).chmod(0o777)


async def give_back(engine: Engine, container: str, path: LentPath, client: SharedStream) -> None:
    """Send the files back. Raises SwarmletError. Only a whole archive is followed by an EOF."""
    with stream_errors("the client"):
        try:
            async with engine.archive(container, path.target) as chunks:
                async for chunk in chunks:
                    await client.send_all(chunk)
        except NotFound:
            raise NotFound(f"the one-off has ended, but {path.target} is gone from it") from None
        await client.send_eof()
