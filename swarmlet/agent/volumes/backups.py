"""Backs up volumes with restic or tar, and fetches backups as snapshots.

A backup has a folder ``NAME/_data`` for each volume, as the engine has.
"""

import datetime as dt
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from swarmlet import clock, durable
from swarmlet.agent.volumes import files
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.agent.volumes.storage import VolumeStorage
from swarmlet.clock import SECOND, Instant
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import parse_instant
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.volume_labels import is_archive, parse_backup_secret
from swarmlet.model.volume_requests import BackUpVolumes, FetchVolumes, VolumeReply

#: Seconds for the command before a backup, and between two looks whether it has ended.
COMMAND_TIMEOUT: Final = 3600.0
_COMMAND_CHECK: Final = 0.25

_TAR: Final = ("tar", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")

#: restic's status if it could not read some files.
_INCOMPLETE: Final = 3


class _ResticSnapshot(msgspec.Struct):
    id: str
    time: str
    tags: list[str] = []


class _ResticSummary(msgspec.Struct):
    snapshot_id: str


def time_options(latest: Instant, now: Instant) -> tuple[str, ...]:
    """Options of restic that date a backup after the latest one, also if a clock was wrong.

    Their times say which backups are forgotten, and which one is restored.
    """
    if latest < now:
        return ()
    local = dt.datetime.fromtimestamp(latest // SECOND + 1, dt.UTC).astimezone()
    return (f"--time={local:%Y-%m-%d %H:%M:%S}",)


class _Repository:
    """A repository of restic. The tags of a snapshot are ``volume:NAME`` or ``warm-up:NAME``."""

    def __init__(self, location: str, secret: bytes, cache: Path) -> None:
        files.require_program("restic")
        try:
            credentials = parse_backup_secret(secret, location)
        except ValueError as exc:
            raise FailedPrecondition(str(exc)) from None
        settings = {"RESTIC_REPOSITORY": location, "RESTIC_CACHE_DIR": str(cache)}
        self._env = {**os.environ, **credentials, **settings}
        self._latest = Instant(0)

    async def run(self, *argv: str | Path, **options: Any) -> bytes:  # noqa: ANN401 - those of files.run
        return await files.run("restic", *argv, env=self._env, **options)

    async def snapshots(self, *tags: str) -> list[_ResticSnapshot]:
        """Those with one of the tags, the oldest first."""
        output = await self.run("snapshots", "--json", "--no-lock", *(f"--tag={t}" for t in tags))
        found = msgspec.json.decode(output, type=list[_ResticSnapshot] | None) or []
        return sorted(found, key=lambda snapshot: parse_instant(snapshot.time))

    async def open(self, *tags: str) -> list[_ResticSnapshot]:
        """The same, for a writer: make the repository, or remove the locks of dead processes."""
        try:
            await self.run("unlock")
        except FailedPrecondition as exc:
            if "unable to open config file" not in exc.message:
                raise
            await self.run("init")
            return []
        earlier = await self.snapshots(*tags)
        self._latest = parse_instant(earlier[-1].time) if earlier else Instant(0)
        return earlier

    async def back_up(self, kind: str, folders: Sequence[Path], parent: str, **options: Any) -> str:  # noqa: ANN401
        """Make a snapshot; returns its identifier."""
        output = await self.run(
            *("backup", "--json", "--quiet"),
            f"--parent={parent}" if parent else "--force",
            *time_options(self._latest, clock.wall_clock()),
            *(f"--tag={kind}:{folder.parent.name}" for folder in folders),
            *_relative(folders),
            cwd=folders[0].parents[1],
            **options,
        )
        summary = output.strip().rpartition(b"\n")[2]
        return msgspec.json.decode(summary, type=_ResticSummary).snapshot_id

    async def restore(self, ident: str, folder: Path) -> None:
        """Write the files of a snapshot into a folder."""
        argv = ("restic", "restore", "--verify", "--no-lock", ident, f"--target={folder}")
        await files.run_with_reserve(folder, *argv, env=self._env)


class VolumeBackups:
    """The backups of one node. Methods raise SwarmletError or OSError."""

    def __init__(self, engine: Engine, storage: VolumeStorage, pauser: ContainerPauser) -> None:
        self._engine = engine
        self._storage = storage
        self._pauser = pauser

    async def back_up(self, request: BackUpVolumes) -> VolumeReply:
        """Run the command, if a task runs, and make a backup."""
        folders = [await self._storage.folder(name) for name in request.names]
        if request.backup.command and request.container:
            await self._run_command(request.container, request.backup.command)
        write = self._to_archive if is_archive(request.backup.repository) else self._to_repository
        message = await write(request, folders)
        if request.backup.command and not request.container:
            message += ", without the command: no task runs"
        return VolumeReply(message=message)

    async def _run_command(self, container: str, command: str) -> None:
        ident = await self._engine.execute(container, ["sh", "-c", command])
        status = None
        with trio.move_on_after(COMMAND_TIMEOUT):
            while status is None:
                await trio.sleep(_COMMAND_CHECK)
                details = await self._engine.inspect_exec(ident)
                status = None if details["Running"] else details["ExitCode"]
        if status != 0:
            end = f"ended with status {status}" if status else "did not end within an hour"
            raise FailedPrecondition(f"the command before the backup {end}")

    async def _to_archive(self, request: BackUpVolumes, folders: list[Path]) -> str:
        path = trio.Path(request.backup.repository)
        if await path.exists():
            raise FailedPrecondition(f"{path} exists already")
        partial = path.with_name(path.name + durable.TEMPORARY)
        await partial.unlink(missing_ok=True)
        await partial.touch(durable.OWNER_ONLY, exist_ok=False)
        argv = (*_TAR, "--create", "--sparse", f"--file={partial}", *_relative(folders))
        target, cwd = Path(path.parent), folders[0].parents[1]
        try:
            if request.backup.pause:
                async with self._pauser.paused(request.names, request.max_pause):
                    scans = {folder: await files.scan(folder) for folder in folders}
                    await files.run_with_reserve(target, *argv, cwd=cwd)
                    for folder, scan in scans.items():
                        await files.require_unchanged(folder, scan)
            else:
                await files.run_with_reserve(target, *argv, cwd=cwd, allowed=[1])  # files changed
            await files.run("sync", str(partial))
            await partial.rename(path)
            await files.run("sync", str(path.parent))
        finally:
            with trio.CancelScope(shield=True):
                await partial.unlink(missing_ok=True)
        return f"backed up to {path}"

    async def _repository(self, request: BackUpVolumes | FetchVolumes) -> _Repository:
        cache = await self._storage.root() / ".restic-cache"
        return _Repository(request.backup.repository, request.secret, cache)

    async def _to_repository(self, request: BackUpVolumes, folders: list[Path]) -> str:
        spec, repository = request.backup, await self._repository(request)
        tag = f"volume:{request.names[0]}"
        earlier = await repository.open(tag, f"warm-up:{request.names[0]}")
        complete = [snapshot.id for snapshot in earlier if tag in snapshot.tags]
        warm_ups = [snapshot.id for snapshot in earlier if tag not in snapshot.tags]
        parent = complete[-1] if complete else ""
        if spec.pause:
            warm_up, ident = await self._in_two_passes(request, repository, folders, parent)
            warm_ups.append(warm_up)
        else:
            await files.flush(folders[0])
            ident = await repository.back_up("volume", folders, parent, allowed=[_INCOMPLETE])
        expired = [*complete, ident][: -spec.keep] if spec.keep else []
        remark = ""
        prune = ["--prune"] if expired else []
        try:
            if warm_ups or expired:
                await repository.run("forget", *prune, *warm_ups, *expired)
        except FailedPrecondition as exc:  # it needs the repository for itself
            remark = f" (older ones stay until the next backup: {exc.message})"
        return f"backed up as {ident[:8]}{remark} to {spec.repository}"

    async def _in_two_passes(
        self, request: BackUpVolumes, repository: _Repository, folders: list[Path], parent: str
    ) -> tuple[str, str]:
        """The first pass runs beside the tasks, so the pause covers only what changed since."""
        scans = {folder: await files.scan(folder) for folder in folders}
        await files.flush(folders[0])
        warm_up = await repository.back_up("warm-up", folders, parent, allowed=[_INCOMPLETE])
        async with self._pauser.paused(request.names, request.max_pause) as group:
            changed = {f: (await files.scan(f, scans[f].settled)).changed for f in folders}
            await trio.to_thread.run_sync(_touch, changed)
            scans = {folder: await files.scan(folder) for folder in folders}
            ident = await repository.back_up("volume", folders, warm_up, process_group=group)
            intact = [(await files.scan(f)).fingerprint == scans[f].fingerprint for f in folders]
        if not all(intact):
            await repository.run("forget", ident)
            raise FailedPrecondition("files changed during the pause")
        return warm_up, ident

    async def fetch(self, request: FetchVolumes) -> VolumeReply:
        """Unpack a backup into a snapshot of each volume that it holds."""
        storage, first = self._storage, request.names[0]
        await storage.discard(first)
        await storage.begin(first)
        unpacked = (await storage.data(first)).parent.with_name("unpacked")
        await files.remove(unpacked)
        await trio.Path(unpacked).mkdir()
        try:
            data_at = await self._unpack(request, unpacked)
            names = [name for name in request.names if await _is_folder(unpacked, name)]
            if first not in names:
                raise NotFound(f"the backup does not hold volume {first}")
            for name in names:
                await storage.discard(name)
                await storage.begin(name)
                await trio.Path(unpacked, name, "_data").rename(await storage.data(name))
                await storage.seal(name, request.attempt, {})
        finally:
            with trio.CancelScope(shield=True):  # it may have filled the disk
                await files.remove(unpacked)
                await storage.discard(first)
        return VolumeReply(names=tuple(names), data_at=data_at)

    async def _unpack(self, request: FetchVolumes, folder: Path) -> Instant:
        """Returns the time of the backup."""
        spec, name = request.backup, request.names[0]
        if is_archive(spec.repository):
            argv = (*_TAR, "--extract", f"--file={spec.repository}")
            await files.run_with_reserve(folder, *argv, cwd=folder)
            return Instant((await trio.Path(spec.repository).stat()).st_mtime_ns)
        repository = await self._repository(request)
        snapshots = await repository.snapshots(f"volume:{name}")
        matches = [snapshot for snapshot in snapshots if snapshot.id.startswith(spec.backup_id)]
        if not matches:
            known = ", ".join(f"{s.id[:8]} ({s.time[:16]})" for s in snapshots[-10:]) or "none"
            raise NotFound(f"there is no such backup of volume {name}; the latest are: {known}")
        await repository.restore(matches[-1].id, folder)
        return parse_instant(matches[-1].time)


def _relative(folders: Sequence[Path]) -> list[str]:
    return [f"{folder.parent.name}/{folder.name}" for folder in folders]


async def _is_folder(root: Path, name: str) -> bool:
    """Whether a backup holds a volume. A link would lead out of it."""
    path = await trio.Path(root).resolve() / name / "_data"
    return await path.resolve() == path and await path.is_dir()


def _touch(changed: dict[Path, list[bytes]]) -> None:
    """Give files a new ctime, so that restic reads them again."""
    for folder, paths in changed.items():
        for path in (folder / os.fsdecode(relative) for relative in paths):
            status = path.lstat()
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
