"""Reads the lists of volumes' backups on this machine, which need not be in a cluster yet."""

import tempfile
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
import trio

from swarmlet.control.recovery.volumes import (
    BackupLists,
    RepositoryAccess,
    access_of,
    backup_settings,
)
from swarmlet.control.volumes.node_requests import secret_of
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.node.restores import read_backups
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.requests import ListedBackup
from swarmlet.state.store import StoreView

#: What reading can fail with: restic, the disk, or an answer of restic that cannot be read.
READ_FAILURES: Final = (SwarmletError, OSError, msgspec.DecodeError)

#: Repositories that are read at once. restic takes up to 100 MB to open one.
_AT_ONCE: Final = 3


@contextmanager
def temporary_cache() -> Generator[Path]:
    """A folder for restic's cache, which has only encrypted files."""
    with tempfile.TemporaryDirectory(prefix="swarmlet-restic-") as folder:
        yield Path(folder)


async def read_lists(view: StoreView, places: Iterable[BackupSpec]) -> BackupLists:
    lists: dict[RepositoryAccess, Sequence[ListedBackup] | str] = {}
    limiter = trio.CapacityLimiter(_AT_ONCE)
    specs = backup_settings(view)

    async def read(place: BackupSpec, secret: bytes) -> None:
        try:
            async with limiter:
                with temporary_cache() as cache:
                    listed = await read_backups(place.repository, secret, cache, specs)
                    lists[access_of(place)] = listed
        except READ_FAILURES as exc:
            lists[access_of(place)] = str(exc)

    async with trio.open_nursery() as nursery:
        for place in places:
            nursery.start_soon(read, place, secret_of(view, place))
    return lists
