"""Backs up volumes with restic or tar.

A backup has a folder ``NAME/_data`` for each volume, as the engine has.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.engine.core.volumes import hidden_data_warnings
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.capture import VolumeCapture
from swarmlet.features.volumes.node.commands import BackupCommands, CommandOutcome
from swarmlet.features.volumes.node.quiesce import VolumeQuiescer
from swarmlet.features.volumes.node.restic import (
    MADE_BY,
    NEW_VOLUME,
    Backup,
    Repository,
    RepositoryMissing,
)
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import earlier_volume
from swarmlet.model.volumes.labels import is_archive
from swarmlet.model.volumes.records import BackupRecord
from swarmlet.model.volumes.requests import BackUpVolumes, VolumeReply
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime import durable
from swarmlet.runtime.clock import Instant, format_time

TAR: Final = ("tar", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")


class VolumeBackups:
    """Backs up this node's volumes. Methods raise SwarmletError or OSError."""

    def __init__(
        self,
        engine: Engine,
        storage: VolumeStorage,
        pauser: ContainerPauser,
        quiescer: VolumeQuiescer,
    ) -> None:
        self._engine = engine
        self._storage = storage
        self._capture = VolumeCapture(storage, pauser, quiescer)
        self._quiescer = quiescer
        self._commands = BackupCommands(engine, storage, pauser)

    async def back_up(self, request: BackUpVolumes) -> VolumeReply:
        """Back up volumes, first running the service's pre-backup command if a task is running."""
        spec = request.backup
        if request.is_scheduled and spec.pause:
            await self._quiescer.refuse_futile_pause(request.names, request.max_pause, "backup")
        write = self._to_archive if is_archive(spec.repository) else self._to_repository
        reply = await write(request)
        if spec.command and not request.container:
            reply = replace(reply, message=f"{reply.message}, without the command: no task runs")
        hidden: set[str] = set()
        for container in await self._storage.running_users(request.names):
            with suppress(NotFound):
                details = await self._engine.inspect(container["Id"])
                hidden.update(hidden_data_warnings(details, request.names))
        return replace(reply, warnings=(*reply.warnings, *sorted(hidden)))

    async def _run_command(self, request: BackUpVolumes) -> CommandOutcome:
        """Run the command that comes before the backup, if any."""
        if not (request.backup.command and request.container):
            return CommandOutcome()
        return await self._commands.run(request.backup.command, request.container, request.names)

    # --- tar --------------------------------------------------------------------------------------

    async def _to_archive(self, request: BackUpVolumes) -> VolumeReply:
        path = trio.Path(request.backup.repository)
        if await path.exists():
            raise FailedPrecondition(f"{path} exists already")
        command = await self._run_command(request)
        partial = path.with_name(path.name + durable.TEMPORARY)
        await partial.unlink(missing_ok=True)
        await partial.touch(durable.OWNER_ONLY, exist_ok=False)

        async def write(folders: Collection[Path], allowed: Collection[int] = ()) -> None:
            argv = (*TAR, "--create", "--sparse", f"--file={partial}")
            async with files.keeping_reserve(Path(path.parent)):
                cwd = next(iter(folders)).parents[1]
                await files.run(*argv, *files.relative_folders(folders), cwd=cwd, allowed=allowed)

        try:
            if request.backup.pause:
                clone = await self._quiescer.can_clone(request.names)
                async with self._quiescer.quiesce(
                    request.names, request.max_pause, purpose="backup", clone=clone
                ) as quiesced:
                    await write(quiesced.folders.values())
            else:  # tar ends with 1 if files changed, and with 2 if it could not read some
                await write([await self._storage.folder(name) for name in request.names], [1])
            await files.run("sync", str(partial))
            await partial.rename(path)
            await files.run("sync", str(path.parent))
        finally:
            with trio.CancelScope(shield=True):
                await partial.unlink(missing_ok=True)
        return VolumeReply(
            message=f"backed up to {path}",
            warnings=command.warnings,
            has_failed_part=command.has_failed_part,
        )

    # --- restic -----------------------------------------------------------------------------------

    async def _to_repository(self, request: BackUpVolumes) -> VolumeReply:
        spec = request.backup
        names = request.names
        repository = Repository(spec.repository, request.secret, await self._storage.restic_cache())
        # Before the command and the pause, so that a wrong password or place disturbs no task.
        repository_id = await _open_as_before(repository, request)
        earlier = [b for b in await repository.backups() if not set(names).isdisjoint(b.names)]
        last = _last_record(request, repository_id)
        new_since = {} if spec.is_new else request.new_since
        foreign = earlier_volume.earlier_backup([b.listed for b in earlier], new_since, last)
        if foreign:
            repository.marks.append(NEW_VOLUME)
        if request.cluster_id:
            repository.marks.append(f"{MADE_BY}:{request.cluster_id}")
        command = await self._run_command(request)
        warnings = list(command.warnings)
        saved = await self._capture.save(request, repository, earlier)
        # Older backups expire only after this, so a backup that fails never costs a good one.
        backups = await repository.confirm(saved.id, names, saved.read)
        if foreign:
            rank = next(backup.rank for backup in earlier if backup.id == foreign.id)
            since = Instant(max(rank + 1, last.since if last else 0))
            warnings.append(
                "this volume is new, and the backups of an earlier one with its name are kept, the "
                f"last being {foreign.id[:8]} of {format_time(foreign.data_at)}; a restore needs "
                "--backup until swarmlet volume backup --anew accepts the new volume"
            )
        elif last:
            since = last.since
        elif earlier and not request.inherits:
            # Its backups must not push out the ones with other data.
            since = Instant(earlier[-1].rank + 1)
            warnings.append(
                f"the repository has {len(earlier)} earlier backups of another volume with this "
                "name; they are kept, and swarmlet volume backups lists them"
            )
        else:
            since = Instant(0)
        if not command.has_failed_part:  # bad dumps must not push out the good ones
            warnings += await _forget_expired(repository, request, backups, since)
        ident = backups[-1].id
        return VolumeReply(
            message=f"backed up as {ident[:8]} to {spec.repository}",
            warnings=tuple(warnings),
            record=BackupRecord(
                repository=spec.repository,
                repository_id=repository_id,
                backup_id=ident,
                since=since,
            ),
            earlier=foreign,
            pause=saved.pause,
            has_failed_part=command.has_failed_part,
        )


async def _open_as_before(repository: Repository, request: BackUpVolumes) -> str:
    """Open the repository of the earlier backups, or create the first one. Returns its ID."""
    if request.repository_id:
        # A node must not create this one: the admin's password would not open it.
        await repository.open_known(request.repository_id)
        return request.repository_id
    last = None if request.backup.is_new else request.last
    advice = (
        "mount or restore its storage, or begin anew: "
        f"swarmlet volume backup --new-repository {request.names[0]}"
    )
    try:
        ident = await repository.open(create=last is None)
    except RepositoryMissing as exc:
        if last is None:
            raise
        raise FailedPrecondition(
            f"the repository with the earlier backups is not there; {advice} ({exc.message})"
        ) from exc
    if last and last.repository_id not in {"", ident}:
        raise FailedPrecondition(
            f"another repository has replaced the one with the earlier backups; {advice}"
        )
    return ident


def _last_record(request: BackUpVolumes, repository_id: str) -> BackupRecord | None:
    """The record of the previous backup, unless a user has begun anew in another repository.

    The old record would make what that repository holds count as this volume's own, and expire.
    """
    last = request.last
    if last and request.backup.is_new and last.repository_id != repository_id:
        return None
    return last


async def _forget_expired(
    repository: Repository, request: BackUpVolumes, backups: Sequence[Backup], since: Instant
) -> list[str]:
    """Remove the backups that the retention does not keep. Returns warnings."""
    retention = request.backup.retention or Retention(last=request.backup.keep)
    expired_ids = expired(backups, request.names, retention, since)
    expired_ids.discard(request.verified_id)  # all newer ones may be unusable
    warnings = []
    gone = [f"{b.id[:8]} of {format_time(b.data_at)}" for b in backups if b.id in expired_ids]
    if gone and not request.is_scheduled:  # a user who adds a backup does not expect to lose one
        warnings.append(f"keep removes {len(gone)} of the backups: {', '.join(gone[::-1])}")
    try:
        await repository.forget(request.names, backups, expired_ids)
    except FailedPrecondition as exc:
        # A prune needs an exclusive lock. The new backup is good all the same.
        warnings.append(f"older ones may stay until the next backup: {exc.message}")
    return warnings


def expired(
    backups: Sequence[Backup], names: Collection[str], retention: Retention, since: Instant
) -> set[str]:
    """The IDs of the backups of these volumes that ``retention`` does not keep."""
    # Backups before ``since`` are of another volume with the same name, and never expire.
    own = [b for b in backups if b.rank >= since and not set(names).isdisjoint(b.names)]
    if not since:
        # A user has gone back to the earlier volume. The new one's backups must not push its out.
        own = [backup for backup in own if not backup.is_of_new_volume]
    # Each volume's newest backup stays. A volume that has left the group gets no new ones, so it
    # would end up with none.
    newest = {name: backup.id for backup in backups for name in backup.names}
    kept = set(newest.values())
    for name in names:
        series = [backup for backup in own if name in backup.names]
        # If the two dates of a backup differ, a clock was wrong, and either may be the true one.
        own_dates = [backup.data_at for backup in series]
        repository_dates = [backup.rank for backup in series]
        for position in retention.kept(own_dates) | retention.kept(repository_dates):
            kept.add(series[position].id)
    return {backup.id for backup in own} - kept
