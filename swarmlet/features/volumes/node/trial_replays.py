"""Replays a database's log as a failover or a restore would, on files that are then discarded."""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from swarmlet.features.volumes.messages import RequestRefused, TryDatabase
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.clones import has_reflinks
from swarmlet.features.volumes.node.postgres.receiver import LogReceivers
from swarmlet.features.volumes.node.postgres.trial_start import TrialStarts
from swarmlet.features.volumes.node.restores import VolumeRestores
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes.requests import FetchVolumes, TryCopy, VolumeReply

#: Bytes that a trial leaves free. At the usual reserve, the node would stop receiving logs.
RESERVE: Final = 1 << 30


class TrialReplays:
    """Methods raise RequestRefused if nothing was learnt; else SwarmletError or OSError."""

    def __init__(
        self,
        storage: VolumeStorage,
        receivers: LogReceivers,
        restores: VolumeRestores,
        starts: TrialStarts,
    ) -> None:
        self._storage = storage
        self._receivers = receivers
        self._restores = restores
        self._starts = starts
        #: One at a time: nobody waits for them, and each needs memory and room for a database.
        self._lock = trio.Lock()

    async def run(self, request: TryDatabase) -> VolumeReply:
        """The reply has a message if the log replays, but the service's start was not shown."""
        trial = request.trial
        volume = trial.names[0]
        if isinstance(trial, TryCopy):
            data = await self._storage.data(volume, trial.snapshot)
        else:
            data = await self._storage.folder(volume)
        async with self._work_folder(data, is_cloned=isinstance(trial, TryCopy)) as work:
            top = await self._replay(trial, work)
            return VolumeReply(message=await self._starts.run(request, top))

    async def _replay(self, trial: TryCopy | FetchVolumes, work: Path) -> Path:
        """Returns the folder below ``work`` that has the volume's replayed files."""
        if isinstance(trial, TryCopy):
            return await self._receivers.replay_duplicate(trial, work)
        if not await self._restores.replay_into(trial, work):
            raise RequestRefused("no log is saved after the latest backup")
        return work / trial.names[0] / "_data"

    @asynccontextmanager
    async def _work_folder(self, data: Path, *, is_cloned: bool) -> AsyncGenerator[Path]:
        """A folder with room for a database that is as large as ``data``."""
        async with self._lock, self._storage.work_folder() as work:
            needed = RESERVE
            if not (is_cloned and await files.in_own_thread(lambda: has_reflinks(work))):
                needed += await files.in_own_thread(lambda: _size_of(data))
            free = await files.free_space(work)
            if free < needed:
                raise RequestRefused(
                    f"the node's disk has {format_bytes(free)} free, and it needs "
                    f"{format_bytes(needed)}"
                )
            try:
                async with files.keeping_reserve(work, RESERVE):
                    yield work
            except files.NoRoom as exc:
                raise RequestRefused(exc.message) from None


def _size_of(folder: Path) -> int:
    return sum(status.st_blocks * 512 for _, status in files.walk(os.fsencode(folder)))
