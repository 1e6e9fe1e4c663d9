"""A volume's stamp: a counter in a file that distinguishes it from other data of the same name.

Each install, copy and backup increases the stamp, and the cluster stores it. The engine removes the
file with the volume, and a disk restored from a snapshot has a lower stamp.
"""

from pathlib import Path
from typing import Final

import trio

from swarmlet.runtime import durable

FILE: Final = "swarmlet-stamp"


async def read_stamp(folder: Path) -> int:
    """The stamp of the volume whose data is in a folder; 0 if it has none."""
    try:
        return int(await trio.Path(folder.with_name(FILE)).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return 0


async def may_have_stamp(folder: Path) -> bool:
    """Whether a volume may have the stamp file that marks it as managed; True if in doubt."""
    try:
        await trio.Path(folder.with_name(FILE)).stat()
    except OSError as exc:
        return not isinstance(exc, FileNotFoundError | NotADirectoryError)
    return True


async def write_stamp(folder: Path, stamp: int) -> None:
    """Replace the stamp durably. Raises OSError."""
    await trio.to_thread.run_sync(durable.replace_file, folder.with_name(FILE), b"%d\n" % stamp)


async def remove_stamp(folder: Path) -> None:
    """Remove the stamp durably, also from a full disk. Raises OSError."""
    await trio.Path(folder.with_name(FILE)).unlink(missing_ok=True)
    await trio.to_thread.run_sync(durable.sync_directory, folder.parent)


def wrong_volume(name: str, stamp: int) -> str:
    """The error message for a volume that was recreated or reverted outside of swarmlet."""
    if stamp:
        return f"volume {name} has gone back to older data, as with a disk from a snapshot"
    return f"volume {name} was removed and made anew, but not by swarmlet"
