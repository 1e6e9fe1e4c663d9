"""Proves that a backup location holds no repository, before ``restic init`` writes there.

restic cannot be trusted with that. Before 0.15 it takes every error for a missing file, and before
0.17 it looks only for the file ``config``. Its new key and config make all backups unreadable.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.s3 import S3Folder

#: restic names its files by their hashes. Other files in such a folder are none of its business.
_FILE_OF_RESTIC: Final = re.compile(r"config|\w+/(\w\w/)?[0-9a-f]{64}")

#: The config comes last, because restic writes it last when it creates a repository.
_PARTS_WITH_BACKUPS: Final = ("snapshots/", "index/", "data/", "config")


class _Folder:
    """A backup location on a file system, with the methods of :class:`.S3Folder`."""

    def __init__(self, location: str) -> None:
        self._root = Path(location)

    async def names(self, start: str) -> list[str]:
        return await trio.to_thread.run_sync(self._names, start)

    def _names(self, start: str) -> list[str]:
        def fail_unless_absent(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        top = self._root / start.rpartition("/")[0]
        names: list[str] = []
        for folder, subfolders, files in os.walk(top, onerror=fail_unless_absent):
            names += (str(Path(folder, file).relative_to(self._root)) for file in files)
            if top == self._root:
                subfolders.clear()
        return [name for name in names if name.startswith(start)]

    async def delete(self, name: str) -> None:
        await trio.Path(self._root, name).unlink()


def _place(location: str, credentials: Mapping[str, str]) -> S3Folder | _Folder:
    return S3Folder(location, credentials) if location.startswith("s3:") else _Folder(location)


async def lacks_keys(location: str, credentials: Mapping[str, str]) -> bool:
    """Whether a listing shows no key in a repository. restic blames the password for that."""
    try:
        names = await _place(location, credentials).names("keys/")
    except (FailedPrecondition, OSError):
        return False
    return not any(map(_FILE_OF_RESTIC.fullmatch, names))


async def clear_for_new_repository(location: str, credentials: Mapping[str, str]) -> None:
    """Raise FailedPrecondition unless a complete listing shows no backups in a location.

    Keys without anything else are left from a creation that broke off, and are deleted: restic
    would take one of them for the new repository's.
    """
    place = _place(location, credentials)

    async def files_of_restic(start: str) -> list[str]:
        return list(filter(_FILE_OF_RESTIC.fullmatch, await place.names(start)))

    try:
        keys = await files_of_restic("keys/")
        remains = [name for part in _PARTS_WITH_BACKUPS for name in await files_of_restic(part)]
        if not remains:
            for key in keys:
                await place.delete(key)
            return
    except (FailedPrecondition, OSError) as exc:
        reason = exc.message if isinstance(exc, FailedPrecondition) else exc.strerror
        raise FailedPrecondition(
            f"no repository is created, because it is unknown whether the place has one: {reason}"
        ) from exc
    raise FailedPrecondition(
        "the place has backups, but the store does not give out their file config, so nothing is "
        "written there; bring that file back, for example from the bucket's old versions, or name "
        "another place"
    )
