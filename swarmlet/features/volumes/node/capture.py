"""Saves the files of volumes into a restic snapshot or a tar file, as they were at one instant.

Paused tasks never wait for a repository or a network: files are cloned or copied on the node's
disk, and saved from there when the tasks run again (docs/design/volumes.md).
"""

import os
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files, tar_tags
from swarmlet.features.volumes.node.files import FileScan
from swarmlet.features.volumes.node.postgres.backup_mode import BackupMode, BackupModes
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.log_repository import backup_tags
from swarmlet.features.volumes.node.quiesce import WITHOUT_COPY, QuiescedFiles, VolumeQuiescer
from swarmlet.features.volumes.node.restic import (
    AFTER_COMMAND,
    INCOMPLETE,
    STOPPED,
    UNCHANGED,
    UNPAUSED,
    Backup,
    Repository,
)
from swarmlet.features.volumes.node.stage import SavedFile, Stage
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of
from swarmlet.model.volumes.requests import BackUpVolumes
from swarmlet.runtime.clock import SECOND, Instant

#: Attempts at a backup without a pause, during which files may vanish under restic.
_LIVE_PASSES: Final = 3

#: tar's exit status if files have changed while it read them. It is 2 if it could not read some.
_TAR_CHANGED: Final = 1

#: Inodes that a stage leaves free, as it leaves ``files.RESERVE`` bytes.
_SPARE_INODES: Final = 1000

#: What ``stat --file-system`` calls the file systems that need no network. It calls ext4 ext2/ext3.
_LOCAL: Final = frozenset({"ext2/ext3", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlayfs"})

TAR: Final = ("tar", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")


class TarFile(NamedTuple):
    """A tar file that is being written. Methods raise FailedPrecondition."""

    path: Path

    async def write(
        self, folders: Collection[Path], allowed: Collection[int], *options: str
    ) -> None:
        """Create the tar file from volumes' folders. ``allowed`` exit statuses are no failure."""
        argv = ("--create", "--sparse", *options, *files.relative_folders(folders))
        await self._run(*argv, cwd=next(iter(folders)).parents[1], allowed=allowed)

    async def append(self, top: Path, paths: Iterable[str]) -> None:
        await self._run("--append", *paths, cwd=top)

    async def _run(self, *argv: str, cwd: Path, allowed: Collection[int] = ()) -> None:
        async with files.keeping_reserve(self.path.parent):
            await files.run(*TAR, f"--file={self.path}", *argv, cwd=cwd, allowed=allowed)


class Captured(NamedTuple):
    """A restic snapshot's ID, and the start and end times of reading its files, if known."""

    id: str
    read: tuple[int, int] | None = None
    #: For how long tasks were paused, in nanoseconds.
    pause: int = 0
    #: Further tags, for what was known only after the files had been read.
    late_tags: tuple[str, ...] = ()


class VolumeCapture:
    """Saves this node's volumes. Methods raise SwarmletError or OSError."""

    def __init__(
        self,
        storage: VolumeStorage,
        pauser: ContainerPauser,
        quiescer: VolumeQuiescer,
        modes: BackupModes,
    ) -> None:
        self._modes = modes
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
        """Save volumes as a restic snapshot, without checking it yet.

        ``earlier`` are the existing backups of these volumes. With ``rereads``, restic reads every
        file, so that it saves again what the store has lost.
        """
        async with self._modes.entered(request.database) as mode:
            if mode:
                return await self._save_database(
                    request, repository, earlier, mode, rereads=rereads
                )
        return await self._save_files(request, repository, earlier, rereads=rereads)

    async def _save_database(
        self,
        request: BackUpVolumes,
        repository: Repository,
        earlier: Sequence[Backup],
        mode: BackupMode,
        *,
        rereads: bool,
    ) -> Captured:
        """Back up a running database in PostgreSQL's backup mode.

        A second snapshot combines its files with those that are written when that mode ends.
        """
        after = earlier[-1].rank if earlier else Instant(0)
        save = partial(repository.save, after=after)
        volumes = {name: await self._storage.folder(name) for name in request.names}
        folders = list(volumes.values())
        parent = "" if rereads else await self._trusted_parent(folders, earlier)
        began_at = files.file_clock()
        await files.flush(folders[0])
        left_out = mode.patterns(*files.relative_folders([volumes[mode.volume]]))
        # A file that restic could not read is copied below, or fails the backup there.
        warm_up = await save(
            "warm-up", folders, parent=parent, left_out=left_out, allowed=[INCOMPLETE]
        )
        read = (began_at, files.file_clock())
        saved = await repository.saved_files(warm_up)
        async with self._stages(volumes) as stages:
            for name, stage in stages.items():
                ignores = mode.ignores if name == mode.volume else None
                own = _below(saved, *files.relative_folders([stage.source]))
                await files.in_own_thread(partial(stage.mirror_saved, own, ignores))
            unread = await _count_placeholders(stages)
            top = stages[mode.volume].target
            await mode.close(top)
            ident = await save(
                "unchecked",
                [stage.target for stage in stages.values()],
                parent=warm_up,
                unread=unread,
                any_inode=True,
                warm_up=warm_up,
                own_tags=await backup_tags(request.database, volumes[mode.volume], top),
            )
        return Captured(ident, read)

    async def _save_files(
        self,
        request: BackUpVolumes,
        repository: Repository,
        earlier: Sequence[Backup],
        *,
        rereads: bool,
    ) -> Captured:
        names = request.names
        after = earlier[-1].rank if earlier else Instant(0)
        tags = []
        if request.database:
            top = await self._storage.folder(volume_of(request.database.path))
            tags = await backup_tags(request.database, top)
        save = partial(repository.save, after=after, own_tags=tags)
        if request.backup.pause:
            async with self._cloned(names, request.max_pause, "backup") as clones:
                if clones:
                    ident = await save("unchecked", clones.folders.values(), parent="")
                    return Captured(ident, pause=clones.pause)
        volumes = {name: await self._storage.folder(name) for name in names}
        folders = list(volumes.values())
        parent = "" if rereads else await self._trusted_parent(folders, earlier)
        began_at = files.file_clock()
        if not request.backup.pause:
            save_live = partial(save, parent=parent, own_tags=_unpaused_tags(request))
            async with self._watching(request, volumes) as late_tags:
                ident = await _save_live(partial(save_live, "unchecked", folders))
            return Captured(ident, (began_at, files.file_clock()), late_tags=tuple(late_tags))

        before = await _scan_and_flush(volumes)
        # The first pass runs while tasks do, so the pause covers only what changed since.
        warm_up = await save("warm-up", folders, parent=parent, allowed=[INCOMPLETE])
        read = (began_at, files.file_clock())
        if await _is_unchanged(volumes, before):
            # Files that nothing writes are of one instant without a pause, and need no room.
            with _unless_incomplete():
                ident = await save("unchecked", folders, parent=warm_up)
                if await _is_unchanged(volumes, before):
                    return Captured(ident, read)

        await _require_room_for_changes(volumes, before)
        async with self._stages(volumes) as stages:
            copies = [stage.target for stage in stages.values()]
            for name, stage in stages.items():
                await files.in_own_thread(partial(stage.add_placeholders, before[name].settled))
            # Only to this pass do placeholders pass for files by their size and mtime. A file
            # that changes can keep both, so the last pass must compare inodes and ctimes again.
            unread = await _count_placeholders(stages)
            parent = await save("warm-up", copies, parent=warm_up, unread=unread, any_inode=True)
            pause = await self._quiescer.fill(stages, request.max_pause, "backup")
            unread = await _count_placeholders(stages)
            ident = await save("unchecked", copies, parent=parent, unread=unread, warm_up=warm_up)
        return Captured(ident, read, pause)

    @asynccontextmanager
    async def _watching(
        self, request: BackUpVolumes, volumes: Mapping[str, Path]
    ) -> AsyncGenerator[list[str]]:
        """Yield a list that gets the tags for what has not happened to volumes during the block."""
        if request.backup.command:
            await trio.sleep(max(files.SETTLE_TIME, 0) / SECOND)  # else its dump counts as changing
        had_writers = bool(await self._storage.writers(request.names))
        before = await _scan_and_flush(volumes)
        tags: list[str] = []
        yield tags
        for name, folder in volumes.items():
            if await _is_unchanged({name: folder}, before):
                tags.append(f"{UNCHANGED}:{name}")
        if len(tags) == len(volumes) and not had_writers:
            tags.append(STOPPED)

    async def archive(self, request: BackUpVolumes, tar: TarFile) -> int:
        """Write a tar file. Returns the pause in nanoseconds."""
        place = tar.path.parent
        names = request.names
        seconds = request.max_pause
        volumes = {name: await self._storage.folder(name) for name in names}
        async with self._modes.entered(request.database) as mode:
            if mode:
                await self._archive_database(volumes, tar, mode)
                return 0
        if not request.backup.pause:
            await self._archive_live(request, volumes, tar)
            return 0
        async with self._cloned(names, seconds, "archive") as clones:
            if clones:
                await tar.write(clones.folders.values(), ())
                return clones.pause

        before = await _scan_and_flush(volumes)
        folder = volumes[names[0]]
        size = sum(scan.changed_size for scan in before.values())
        if (await trio.Path(place).stat()).st_dev == (await trio.Path(folder).stat()).st_dev:
            size *= 2  # the tar file needs as much again
        if not await _lack_of_room(folder, size, _count_entries(before.values())):
            async with self._stages(volumes) as stages:
                pause = await self._quiescer.fill(stages, seconds, "archive")
                await tar.write([stage.target for stage in stages.values()], ())
            return pause

        # Without room for a copy, tar reads the volumes. A first try shows how long it takes.
        started_at = trio.current_time()
        await tar.write(volumes.values(), [_TAR_CHANGED])
        needed = trio.current_time() - started_at
        if await _is_unchanged(volumes, before):
            return 0
        if not await _is_local(place):
            raise FailedPrecondition(
                f"the node's disk has no room for a copy of the volume, and paused tasks must not "
                f"wait for the network behind {place}; back up to a folder there instead of a tar "
                f"file, which needs room only for the files that change"
            )
        await self._quiescer.refuse_long_pause(names, needed, seconds)
        async with self._quiescer.quiesce(names, seconds, purpose="archive", clone=False) as paused:
            await tar.write(volumes.values(), ())
        return paused.pause

    async def _archive_live(
        self, request: BackUpVolumes, volumes: Mapping[str, Path], tar: TarFile
    ) -> None:
        """Write a tar file without a pause, with the tags that say so."""
        tags = _unpaused_tags(request)
        most = [*tags, STOPPED, *(f"{UNCHANGED}:{name}" for name in volumes)]
        async with self._watching(request, volumes) as late_tags:
            await tar.write(volumes.values(), [_TAR_CHANGED], tar_tags.option_with_room(most))
        await trio.to_thread.run_sync(tar_tags.write, tar.path, [*tags, *late_tags])

    async def _archive_database(
        self, volumes: Mapping[str, Path], tar: TarFile, mode: BackupMode
    ) -> None:
        (name,) = files.relative_folders([volumes[mode.volume]])
        left_out = [f"--exclude={pattern}" for pattern in mode.patterns(name)]
        await tar.write(volumes.values(), [_TAR_CHANGED], "--anchored", *left_out)
        async with self._storage.work_folder() as work:
            await trio.Path(work, name).mkdir(parents=True)
            paths = await mode.close(work / name)
            await tar.append(work, [str(Path(name, os.fsdecode(path))) for path in paths])

    @asynccontextmanager
    async def at_one_instant(
        self,
        names: Sequence[str],
        seconds: float,
        database: DatabaseAccess | None,
        *,
        must_copy: bool = False,
    ) -> AsyncGenerator[Mapping[str, Path]]:
        """Yield a folder with consistent files for each volume. No task is paused in the block.

        With ``must_copy``, no folder is the volume itself, so the caller may take them away.
        """
        if not (database and database.is_live):
            await self._quiescer.refuse_futile_pause(names, seconds, "export")
            async with self._cloned(names, seconds, "export") as clones:
                if clones:
                    await _make_ordinary(clones.folders, database)
                    yield clones.folders
                    return

        volumes = {name: await self._storage.folder(name) for name in names}
        before = await _scan_and_flush(volumes)
        size = sum(scan.changed_size for scan in before.values())
        if lack := await _lack_of_room(volumes[names[0]], size, _count_entries(before.values())):
            if must_copy:
                raise FailedPrecondition(f"its disk {lack}")
            if await self._storage.writers(names) or await _waits_for_copy(volumes, database):
                raise FailedPrecondition(
                    f"volume {names[0]} is copied on its node first, but the disk there {lack}",
                    advice="make room, or stop the services that write to it",
                )
            yield volumes
            for name, folder in volumes.items():  # a task may have started meanwhile
                await files.require_unchanged(folder, before[name])
            return

        async with self._stages(volumes) as stages:
            copies = {name: stage.target for name, stage in stages.items()}
            async with self._modes.entered(database) as mode:
                if mode:
                    for name, stage in stages.items():
                        ignores = mode.ignores if name == mode.volume else None
                        await files.in_own_thread(partial(stage.mirror_saved, {}, ignores))
                    await mode.close(copies[mode.volume])
                else:
                    await self._quiescer.fill(stages, seconds, "export")
                    await _make_ordinary(copies, database)
            yield copies

    @asynccontextmanager
    async def _cloned(
        self, names: Sequence[str], seconds: float, purpose: str
    ) -> AsyncGenerator[QuiescedFiles | None]:
        """Yield clones of the volumes; or None, with no task paused, if cloning is impossible."""
        if await self._quiescer.can_clone(names):
            pause = self._quiescer.quiesce(names, seconds, purpose=purpose, clone=True)
            async with pause as quiesced:
                if quiesced.is_clone:
                    yield quiesced
                    return
        yield None

    @asynccontextmanager
    async def _stages(self, volumes: Mapping[str, Path]) -> AsyncGenerator[dict[str, Stage]]:
        async with self._storage.work_folder() as work, files.keeping_reserve(work):
            yield {name: Stage(f, work / name / f.name) for name, f in volumes.items()}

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
            await trio.sleep(files.SETTLE_TIME / SECOND)  # else they count as changing
        return parent.id


async def _make_ordinary(copies: Mapping[str, Path], database: DatabaseAccess | None) -> None:
    """Take swarmlet's settings out of a copied database, or its commits would wait for ever."""
    if database:
        folder = DataFolder(copies[volume_of(database.path)], database.path)
        await trio.to_thread.run_sync(folder.make_ordinary)


async def _waits_for_copy(volumes: Mapping[str, Path], database: DatabaseAccess | None) -> bool:
    if database is None:
        return False
    folder = DataFolder(volumes[volume_of(database.path)], database.path)
    settings = await trio.to_thread.run_sync(folder.read_settings)
    return bool(postgres_settings.required_terms(settings))


def _unpaused_tags(request: BackUpVolumes) -> list[str]:
    return [UNPAUSED, AFTER_COMMAND] if request.backup.command else [UNPAUSED]


async def _save_live(save: Callable[[], Awaitable[str]]) -> str:
    """Back up without a pause, retrying until one pass can read every file that it finds."""
    for _ in range(_LIVE_PASSES - 1):
        with _unless_incomplete():
            return await save()
    return await save()


@contextmanager
def _unless_incomplete() -> Generator[None]:
    """Ignore restic's failure in the block if it only could not read some files.

    They may have vanished meanwhile.
    """
    try:
        yield
    except files.ProgramFailed as exc:
        if exc.status != INCOMPLETE:
            raise


async def _scan_and_flush(volumes: Mapping[str, Path]) -> dict[str, FileScan]:
    """Scan volumes, then flush their file system.

    After the flush, every write changes a settled file's signature, even a write through mmap.
    """
    scans = {name: await files.scan(folder) for name, folder in volumes.items()}
    await files.flush(next(iter(volumes.values())))
    return scans


async def _is_unchanged(volumes: Mapping[str, Path], before: Mapping[str, FileScan]) -> bool:
    """Whether it is certain that nothing has written to volumes since their scans."""
    for name, folder in volumes.items():
        scan = await files.scan(folder, before[name].settled)
        # Only the fingerprint shows a file that was removed from the top folder.
        if scan.changed or scan.fingerprint != before[name].fingerprint:
            return False
    return True


def _below(saved: Mapping[str, SavedFile], folder: str) -> dict[bytes, SavedFile]:
    """The saved files below one volume's folder, by relative paths as a scan has them."""
    top = f"/{folder}"
    return {
        os.fsencode(f".{path.removeprefix(top)}"): file
        for path, file in saved.items()
        if path.startswith(f"{top}/")
    }


async def _count_placeholders(stages: Mapping[str, Stage]) -> int:
    return sum([await files.in_own_thread(stage.count_placeholders) for stage in stages.values()])


def _count_entries(scans: Iterable[FileScan]) -> int:
    return sum(len(scan.changed) + len(scan.unchanged) for scan in scans)


async def _require_room_for_changes(
    volumes: Mapping[str, Path], before: Mapping[str, FileScan]
) -> None:
    scans = [await files.scan(folder, before[name].settled) for name, folder in volumes.items()]
    size = sum(scan.changed_size for scan in scans)
    if lack := await _lack_of_room(next(iter(volumes.values())), size, _count_entries(scans)):
        raise FailedPrecondition(
            f"the files that keep changing are copied on the node first, but its disk {lack}, so "
            f"the tasks were not paused; make room, {WITHOUT_COPY}"
        )


async def _lack_of_room(folder: Path, size: int, entries: int) -> str:
    """Says what a folder's disk lacks for so many bytes and entries; "" if nothing."""
    free = await files.free_space(folder)
    if free < size + files.RESERVE:
        return f"has {format_bytes(free)} free and needs {format_bytes(size + files.RESERVE)}"
    disk = await trio.to_thread.run_sync(os.statvfs, folder)
    has_inode_limit = disk.f_files > 0  # btrfs has none
    if has_inode_limit and disk.f_favail < entries + _SPARE_INODES:
        return f"has {disk.f_favail} free inodes and needs {entries + _SPARE_INODES}"
    return ""


async def _is_local(folder: Path) -> bool:
    kind = await files.run("stat", "--file-system", "--format=%T", folder)
    return kind.decode().strip() in _LOCAL
