"""Backs up volumes with restic or tar.

A backup has a folder ``NAME/_data`` for each volume, as the engine has.
"""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

import trio
from msgspec.structs import replace

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.engine.core.volumes import hidden_data_warnings
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.volumes.node import damage, expiry, files
from swarmlet.features.volumes.node.capture import Captured, TarFile, VolumeCapture
from swarmlet.features.volumes.node.commands import BackupCommands, CommandOutcome
from swarmlet.features.volumes.node.postgres.backup_mode import BackupModes
from swarmlet.features.volumes.node.quiesce import VolumeQuiescer
from swarmlet.features.volumes.node.restic import (
    ARCHITECTURE,
    BY_HAND,
    FAILED_COMMAND,
    MADE_BY,
    NEW_VOLUME,
    Backup,
    Repository,
    latest_of_each,
)
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import checks, earlier_volume, unpaused
from swarmlet.model.volumes.checks import MAX_REMEMBERED, SHORT_ID, Damage, DamagedBackup
from swarmlet.model.volumes.labels import is_archive
from swarmlet.model.volumes.records import CLUSTER_KEY, BackupRecord
from swarmlet.model.volumes.requests import (
    BackUpVolumes,
    CheckRepository,
    ListedBackup,
    VolumeReply,
)
from swarmlet.runtime import durable
from swarmlet.runtime.clock import Instant, format_time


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
        self._capture = VolumeCapture(storage, pauser, quiescer, BackupModes(engine, storage))
        self._quiescer = quiescer
        self._commands = BackupCommands(engine, storage, pauser)

    async def back_up(self, request: BackUpVolumes) -> VolumeReply:
        """Back up volumes, first running the service's pre-backup command if a task is running."""
        spec = request.backup
        if spec.pause and not request.is_live:
            purpose = "archive" if is_archive(spec.repository) else "backup"
            await self._quiescer.refuse_futile_pause(request.names, request.max_pause, purpose)
        write = self._to_archive if is_archive(spec.repository) else self._to_repository
        reply = await write(request)
        if spec.command and not request.container:
            reply = replace(reply, message=f"{reply.message}, without the command: no task runs")
        hidden: set[str] = set()
        for container in await self._storage.running_users(request.names):
            with suppress(SwarmletError):  # the backup is made, and must not count as failed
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
        try:
            pause = await self._capture.archive(request, TarFile(Path(partial)))
            await files.sync_one(Path(partial))
            await partial.rename(path)
            await files.sync_one(Path(path.parent))
        finally:
            with trio.CancelScope(shield=True):
                await partial.unlink(missing_ok=True)
        return VolumeReply(
            message=f"backed up to {path}",
            warnings=command.warnings,
            pause=pause,
            has_failed_part=command.has_failed_part,
        )

    # --- restic -----------------------------------------------------------------------------------

    async def _to_repository(self, request: BackUpVolumes) -> VolumeReply:
        spec = request.backup
        names = request.names
        repository = await self._repository(request)
        # Before the command and the pause, so that a wrong password or place disturbs no task.
        repository_id = await _open_as_before(repository, request)
        listed = await repository.backups()
        earlier = _with_any_of(names, listed)
        last = _last_record(request, repository_id)
        new_since = {} if spec.is_new else request.new_since
        foreign = earlier_volume.earlier_backup([b.listed for b in earlier], new_since, last)
        command = await self._run_command(request)
        repository.marks = _marks(request, command, is_of_new_volume=foreign is not None)
        saved, verdict = await self._save_whole(request, repository, earlier)
        # Older backups expire only after this, so a backup that fails never costs a good one.
        backups = await repository.confirm(saved.id, names, saved.read, saved.late_tags)
        since, series_warning = _series_start(request, earlier, last, foreign)
        vanished, expired_before = _vanished_and_expired(
            last, listed, repository.unreadable, request
        )
        # Only a check can tell whether another group has let a common backup expire.
        is_loss_certain = not set(vanished) <= set(request.common)
        found = verdict.damage or (Damage(reason=damage.VANISHED) if is_loss_certain else None)
        ended = expiry.Expiry()
        # Bad dumps must not push out the good ones. And what a damaged repository still has may
        # mend it, or be the last that is whole.
        if not (command.has_failed_part or found):
            ended = await expiry.forget_expired(repository, request, backups, since)
        found = found or ended.damage
        ident = backups[-1].id
        if found and not verdict.is_whole:  # else it would look whole until the next check
            own = DamagedBackup(id=ident[:SHORT_ID], names=names, data_at=backups[-1].data_at)
            found = replace(found, backups=(own,))
        kept = [b.id[:SHORT_ID] for b in _with_any_of(names, backups) if b.id not in ended.expired]
        warnings = (
            *command.warnings,
            series_warning,
            *ended.warnings,
            _damage_warning(found, verdict),
        )
        trust = unpaused.judge(backups[-1].listed, names, spec.command)
        mark = f" ({unpaused.NOTES[trust]})" if trust else ""
        return VolumeReply(
            message=f"backed up as {ident[:8]} to {spec.repository}{mark}",
            warnings=tuple(filter(None, warnings)),
            record=BackupRecord(
                repository=spec.repository,
                repository_id=repository_id,
                backup_id=ident,
                since=since,
                names=names,
                kept=(*vanished, *kept)[-MAX_REMEMBERED:],
                rank=backups[-1].rank,
                unpaused=trust,
            ),
            earlier=foreign,
            pause=saved.pause,
            has_failed_part=command.has_failed_part or not verdict.is_whole,
            damage=found,
            needs_check=verdict.has_healed or ended.is_unchecked or bool(vanished),
            expired=(*expired_before, *sorted(ident[:SHORT_ID] for ident in ended.expired)),
        )

    async def _repository(self, request: BackUpVolumes | CheckRepository) -> Repository:
        cache = await self._storage.restic_cache()
        repository = Repository(request.backup.repository, request.secret, cache)
        repository.lost_hosts = request.lost_hosts
        return repository

    async def _save_whole(
        self, request: BackUpVolumes, repository: Repository, earlier: Sequence[Backup]
    ) -> tuple[Captured, damage.BackupVerdict]:
        tries: list[Captured] = []

        async def save(damaged: Collection[str] | None) -> list[str]:
            rereads = damaged is not None
            tries.append(await self._capture.save(request, repository, earlier, rereads=rereads))
            return [tries[-1].id]

        work_folder = self._storage.work_folder
        altered: Collection[str] = request.altered
        if altered and request.last is None:  # a copy of a damaged repository may be whole
            async with damage.inspecting(repository, work_folder) as inspector:
                altered = await inspector.read_again(altered)
        verdict = await damage.save_whole(repository, save, altered, work_folder)
        return tries[-1], verdict

    async def check(self, request: CheckRepository) -> VolumeReply:
        """Check a repository, and reply with its damage, if any."""
        repository = await self._repository(request)
        await repository.open_known(request.order.repository_id, anew=_anew_command(request))
        verdict = await damage.check(repository, request.order, self._storage.work_folder)
        return VolumeReply(damage=verdict.damage, returned=verdict.returned)


def _anew_command(request: BackUpVolumes | CheckRepository) -> str:
    """The command line that creates a service's own repository anew; "" for the cluster's."""
    if request.backup.secret_id == CLUSTER_KEY:
        return ""
    return f"swarmlet volume backup --new-repository {request.names[0]}"


async def _open_as_before(repository: Repository, request: BackUpVolumes) -> str:
    """Open the repository of the earlier backups, or create the first one. Returns its ID."""
    if request.repository_id:
        # A node must not create this one: the admin's password would not open it.
        return await repository.open_known(request.repository_id)
    if request.last is None or request.backup.is_new:
        return await repository.open(create=True)
    return await repository.open_known(request.last.repository_id, anew=_anew_command(request))


def _last_record(request: BackUpVolumes, repository_id: str) -> BackupRecord | None:
    """The record of the previous backup, unless a user has begun anew in another repository.

    The old record would make what that repository holds count as this volume's own, and expire.
    """
    last = request.last
    if last and request.backup.is_new and last.repository_id != repository_id:
        return None
    return last


def _marks(request: BackUpVolumes, command: CommandOutcome, *, is_of_new_volume: bool) -> list[str]:
    """The tags that say what kind of backup this is."""
    applies = {
        NEW_VOLUME: is_of_new_volume,
        f"{MADE_BY}:{request.cluster_id}": bool(request.cluster_id),
        f"{ARCHITECTURE}:{request.architecture}": bool(request.architecture),
        BY_HAND: request.is_by_hand,
        FAILED_COMMAND: command.has_failed_part,
    }
    return [tag for tag in applies if applies[tag]]


def _series_start(
    request: BackUpVolumes,
    earlier: Sequence[Backup],
    last: BackupRecord | None,
    foreign: ListedBackup | None,
) -> tuple[Instant, str]:
    """The time at which this volume's own backups begin, and a warning if there are older ones.

    Those belong to an earlier volume with the same name.
    """
    if foreign:
        rank = next(backup.rank for backup in earlier if backup.id == foreign.id)
        return Instant(max(rank + 1, last.since if last else 0)), (
            "this volume is new, and the backups of an earlier one with its name are kept, the "
            f"last being {foreign.id[:8]} of {format_time(foreign.data_at)}; a restore needs "
            "--backup until swarmlet volume backup --anew accepts the new volume"
        )
    if last:
        return last.since, ""
    if request.is_first:  # an earlier try may have been saved, although it then gave way
        known_since = max(request.new_since.get(name, math.inf) for name in request.names)
        earlier = [
            backup
            for backup in earlier
            if backup.cluster_id != request.cluster_id or backup.data_at < known_since
        ]
    if earlier and not request.inherits:
        # Its backups must not push out the ones with other data.
        return Instant(earlier[-1].rank + 1), (
            f"the repository has {len(earlier)} earlier backups of another volume with this "
            "name; they are kept, and swarmlet volume backups lists them"
        )
    return Instant(0), ""


def _with_any_of(names: Collection[str], backups: Sequence[Backup]) -> list[Backup]:
    return [backup for backup in backups if not set(names).isdisjoint(backup.names)]


def _vanished_and_expired(
    last: BackupRecord | None,
    listed: Sequence[Backup],
    unreadable: Collection[str],
    request: BackUpVolumes,
) -> tuple[list[str], list[str]]:
    """The remembered backups that are gone: those that should be there, and the others."""
    remembered = last.kept if last else ()
    absent = checks.absent(remembered, (backup.id for backup in listed))
    latest = latest_of_each(request.names, listed, last.rank if last else 0)
    excused = checks.perhaps_expired(remembered, latest, request.unexpired, unreadable)
    vanished = [ident for ident in absent if ident not in excused]
    return vanished, [ident for ident in absent if ident in excused]


def _damage_warning(found: Damage | None, verdict: damage.BackupVerdict) -> str:
    if found is None:
        return "the store had lost data, which is saved again" if verdict.has_healed else ""
    affected = "earlier backups may be damaged" if verdict.is_whole else "this backup is damaged"
    return f"{found.reason}, so {affected}; see swarmlet status"
