"""Saves the files of volumes into a restic snapshot, as they were at one instant."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.quiesce import VolumeQuiescer
from swarmlet.features.volumes.node.restic import INCOMPLETE, Backup, Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes.requests import BackUpVolumes
from swarmlet.runtime.clock import SECOND, Instant

#: Attempts at a backup without a pause, during which files may vanish under restic.
_LIVE_PASSES: Final = 3


class Captured(NamedTuple):
    """A restic snapshot's ID, and the start and end times of reading its files, if known."""

    id: str
    read: tuple[int, int] | None = None
    #: For how long tasks were paused, in nanoseconds.
    pause: int = 0


class VolumeCapture:
    """Saves this node's volumes. Methods raise SwarmletError or OSError."""

    def __init__(
        self, storage: VolumeStorage, pauser: ContainerPauser, quiescer: VolumeQuiescer
    ) -> None:
        self._storage = storage
        self._pauser = pauser
        self._quiescer = quiescer

    async def save(
        self,
        request: BackUpVolumes,
        repository: Repository,
        earlier: Sequence[Backup],
        *,
        rereads: bool = False,
    ) -> Captured:
        """Make an unchecked snapshot. ``earlier`` are the backups that have these volumes.

        With ``rereads``, restic reads every file, so that it saves again what the store has lost.
        """
        names = request.names
        seconds = request.max_pause
        after = earlier[-1].rank if earlier else Instant(0)
        if request.backup.pause and await self._quiescer.can_clone(names):
            async with self._quiescer.quiesce(
                names, seconds, purpose="backup", clone=True
            ) as quiesced:
                clones = quiesced.folders.values()
                return Captured(await repository.save("unchecked", clones, parent="", after=after))
        folders = [await self._storage.folder(name) for name in names]
        parent = "" if rereads else await self._trusted_parent(folders, earlier)
        began_at = files.file_clock()
        before = {name: await files.scan(f) for name, f in zip(names, folders, strict=True)}
        await files.flush(folders[0])
        if not request.backup.pause:
            ident = await _save_live(repository, folders, parent, after)
            return Captured(ident, (began_at, files.file_clock()))
        # The first pass runs while tasks do, so the pause covers only what changed since.
        parent = await repository.save(
            "warm-up", folders, parent=parent, after=after, allowed=[INCOMPLETE]
        )
        settled = {name: scan.settled for name, scan in before.items()}
        async with self._quiescer.quiesce(
            names, seconds, purpose="backup", clone=False, signatures=settled
        ) as quiesced:
            for name, folder in quiesced.folders.items():
                await files.renew_ctimes(folder, quiesced.scans[name].changed)
                quiesced.scans[name] = await files.scan(folder)
            ident = await repository.save(
                "unchecked",
                folders,
                parent=parent,
                after=after,
                process_group=quiesced.process_group,
            )
        return Captured(ident, (began_at, files.file_clock()))

    async def _trusted_parent(self, folders: Sequence[Path], earlier: Sequence[Backup]) -> str:
        """The ID of the backup to pass as restic's ``--parent``, or "" to read all files again.

        restic skips files with an unchanged ctime, but an mmap write to a dirty page sets none. So
        the files that changed during the parent backup get a new ctime here.
        """
        parent = earlier[-1] if earlier else None
        if parent is None or parent.read is None:
            return ""
        began_at, ended_at = parent.read
        changed = {f: await files.changed_between(f, began_at, ended_at) for f in folders}
        if any(changed.values()):
            async with self._pauser.between_pauses():  # else a copy would see it as a write
                for folder, paths in changed.items():
                    await files.renew_ctimes(folder, paths)
            await trio.sleep(files.SETTLE_TIME / SECOND)  # else they are read in the pause
        return parent.id


async def _save_live(
    repository: Repository, folders: Sequence[Path], parent: str, after: Instant
) -> str:
    """Back up without a pause, retrying until one pass can read every file that it finds."""
    for _ in range(_LIVE_PASSES - 1):
        try:
            return await repository.save("unchecked", folders, parent=parent, after=after)
        except files.ProgramFailed as exc:
            if exc.status != INCOMPLETE:
                raise
    return await repository.save("unchecked", folders, parent=parent, after=after)
