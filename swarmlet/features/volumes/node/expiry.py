"""Removes the backups of volumes that are no longer kept."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import damage
from swarmlet.features.volumes.node.postgres import moments
from swarmlet.features.volumes.node.postgres.log_repository import database_volume
from swarmlet.features.volumes.node.restic import Backup, Repository
from swarmlet.model.volumes import log_pieces, retention
from swarmlet.model.volumes.checks import Damage
from swarmlet.model.volumes.requests import BackUpVolumes
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime import clock
from swarmlet.runtime.clock import Instant, format_time


class Expiry(NamedTuple):
    """How the removal of expired backups has ended."""

    #: The backups that were to be removed, and may or may not be gone.
    expired: Collection[str] = ()
    warnings: Sequence[str] = ()
    damage: Damage | None = None
    #: The repository was rewritten, and could not be checked afterwards.
    is_unchecked: bool = False


async def forget_expired(
    repository: Repository, request: BackUpVolumes, backups: Sequence[Backup], since: Instant
) -> Expiry:
    """Remove the backups that the retention does not keep, and check what is left."""
    if request.keeps_by_default:
        now = clock.wall_clock()
        recent = {b.id for b in backups if retention.is_recent(b.rank, now, by_hand=b.is_by_hand)}
        ids = expired(backups, request.names, retention.DEFAULT, since) - recent
        ids -= await _needed_by_log(repository, backups, ids, now)
    else:
        rule = request.backup.retention or Retention(last=request.backup.keep)
        ids = expired(backups, request.names, rule, since)
    ids.discard(request.verified_id)  # all newer ones may be unusable
    warnings = []
    gone = [f"{b.id[:8]} of {format_time(b.data_at)}" for b in backups if b.id in ids]
    if gone and not request.is_scheduled:  # a user who adds a backup does not expect to lose one
        warnings.append(f"keep removes {len(gone)} of the backups: {', '.join(gone[::-1])}")
    try:
        await repository.forget(request.names, backups, ids)
    except FailedPrecondition as exc:
        # A prune needs an exclusive lock. The new backup is good all the same.
        warnings.append(f"older ones may stay until the next backup: {exc.message}")
    if not ids:
        return Expiry(warnings=warnings)
    # A prune moves the data of the kept backups into new files, which the store may have lost.
    try:
        findings = await damage.inspect(repository)
    except FailedPrecondition:
        return Expiry(ids, warnings, is_unchecked=True)
    return Expiry(ids, warnings, damage.as_damage(findings) if findings else None)


async def _needed_by_log(
    repository: Repository, backups: Sequence[Backup], ids: Collection[str], now: Instant
) -> set[str]:
    """The backups at which the promised log begins, for the databases that ``ids`` are of."""
    volumes = {database_volume([b]) for b in backups if b.id in ids} - {""}
    own = [backup for backup in backups if database_volume([backup]) in volumes]
    try:
        return await moments.promised_backups(repository, own, now)
    except (FailedPrecondition, OSError):  # any of the recent ones may be needed
        return {backup.id for backup in own if now - backup.data_at < log_pieces.RECENT}


def expired(
    backups: Sequence[Backup], names: Collection[str], rule: Retention, since: Instant
) -> set[str]:
    """The IDs of the backups of these volumes that a ``rule`` does not keep."""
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
        kept |= _kept(series, rule)
        # A failed backup must not take the place of a good one.
        kept |= _kept([backup for backup in series if not backup.failure], rule)
    return {backup.id for backup in own} - kept


def _kept(series: Sequence[Backup], rule: Retention) -> set[str]:
    # If the two dates of a backup differ, a clock was wrong, and either may be the true one.
    own_dates = [backup.data_at for backup in series]
    repository_dates = [backup.rank for backup in series]
    return {series[position].id for position in rule.kept(own_dates) | rule.kept(repository_dates)}
