"""Schedules the checks of backup repositories, and acts on their results.

See docs/design/backups.md. One check serves all volumes in a repository. Whichever of their groups
is free first runs it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes import settings
from swarmlet.model import capabilities
from swarmlet.model.cron import NEVER
from swarmlet.model.specs import Role
from swarmlet.model.volumes.checks import (
    MAX_LISTED,
    SHARES,
    SHORT_ID,
    CheckOrder,
    Damage,
    RepositoryCheck,
    check_key,
)
from swarmlet.model.volumes.log_pieces import END_OF_LOG
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    BackupRecord,
    BackupSpec,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.requests import ListedBackup, VolumeReply
from swarmlet.model.volumes.retention import is_recent
from swarmlet.runtime.clock import SECOND, Instant, format_time, remaining
from swarmlet.state.commands import AnyCommand, NoteExpiredBackups, PutRepositoryCheck
from swarmlet.state.repositories import LOCK_LIFETIME, check_of, with_damage_of_original
from swarmlet.state.store import StoreView

#: The time between two scheduled checks.
PERIOD: Final = 24 * 3600 * SECOND

#: The backoff after a check without a verdict triples up to MAX_RETRY: each try may download data.
FIRST_RETRY: Final = 20 * SECOND
MAX_RETRY: Final = 3600 * SECOND

_MAX_GIVEN_UP: Final = 1000


def are_on(view: StoreView) -> bool:
    """Whether backup repositories are checked now.

    They are not during a rehearsal or a recovery: a check may write, and would cause a delay.
    """
    if view.is_rehearsal or view.is_recovering:
        return False
    return view.supports(capabilities.BACKUP_CHECKS)


def usual_record(view: StoreView, group: VolumeGroup) -> BackupRecord | None:
    """A volume group's record of its backups in the repository that restores use by default."""
    return group.backup_record(settings.usual_place(view, group)) if group.backups else None


def usual_check(view: StoreView, group: VolumeGroup) -> RepositoryCheck | None:
    record = usual_record(view, group)
    return check_of(view, record.repository, record.repository_id) if record else None


def users_of(view: StoreView, check: RepositoryCheck) -> list[tuple[VolumeGroup, BackupRecord]]:
    """The volume groups that rely on a repository, each with its record of backups there."""
    records = ((group, usual_record(view, group)) for group in view.volumes.ordered())
    return [
        (group, record)
        for group, record in records
        if record and check_key(record.repository, record.repository_id) == check.key
    ]


def lost_hosts(view: StoreView, now: Instant) -> dict[str, Instant]:
    """The host names of recently lost machines, whose locks in repositories may be removed.

    Each has a time: locks that were taken before it count as abandoned.
    """
    down = [node for node in view.nodes() if node.id in view.down_nodes()]
    lost_at = {**view.removed_hosts, **{node.hostname: node.status.since for node in down}}
    present = {node.hostname for node in view.nodes() if node.id not in view.down_nodes()}
    return {
        # A new machine may have got the name, and its later locks count.
        hostname: at if hostname in present else Instant(NEVER)
        for hostname, at in lost_at.items()
        if abs(now - at) < LOCK_LIFETIME
    }


# --- before a check -------------------------------------------------------------------------------


def time_until_check(check: RepositoryCheck, now: Instant) -> int:
    """The time until the next check of a backup repository; 0 if it is due."""
    if check.requested > check.answered:
        return 0
    if check.failures:
        backoff = min(FIRST_RETRY * 3 ** min(check.failures - 1, 10), MAX_RETRY)
        return remaining(check.failed_at, backoff, now)
    return remaining(check.scheduled_at, PERIOD, now)


def check_for(view: StoreView, group: VolumeGroup, repository: str) -> RepositoryCheck:
    """What checks have found in one of a group's repositories."""
    record = group.backup_record(repository)
    return check_of(view, repository, record.repository_id if record else "")


def nodes_with_access(view: StoreView, check: RepositoryCheck, backup: BackupSpec) -> list[str]:
    """The ready nodes that are known to reach a repository, and that have its password anyway."""
    nodes = [group.primary for group, _ in users_of(view, check)]
    if backup.secret_id == CLUSTER_KEY:
        nodes += sorted(node.id for node in view.nodes() if node.role is Role.MANAGER)
    return [node_id for node_id in nodes if settings.is_ready(view, node_id)]


def _reads_data(check: RepositoryCheck, now: Instant) -> bool:
    """Whether this check also reads a part of the data, as only scheduled checks do.

    Checks after backups read none, to limit the cost.
    """
    return not remaining(check.scheduled_at, PERIOD, now)


def order(
    check: RepositoryCheck,
    began_at: Instant,
    expected: Iterable[tuple[tuple[str, ...], Sequence[str]]],
) -> CheckOrder:
    """Build the instructions for a repository's check.

    ``expected`` has the IDs of the backups of each group of volumes.
    """
    return CheckOrder(
        repository_id=check.repository_id,
        share=check.shares_read % SHARES + 1 if _reads_data(check, began_at) else 0,
        altered=check.altered,
        expected=tuple((names, without_given_up(check, idents)) for names, idents in expected),
        to_forget=check.to_forget,
        given_up=check.given_up,
    )


def volumes_order(view: StoreView, check: RepositoryCheck, began_at: Instant) -> CheckOrder:
    """Build the instructions for checking a repository, for all volume groups that use it."""
    users = users_of(view, check)
    expected = []
    all_unexpired: list[str] = []
    for group, record in users:
        expected.append((group.names, record.kept))
        all_unexpired += unexpired(view, group, check, began_at)
    refuted = {group.failed_id for group, _ in users} - {""}
    verified = {group.verified_id for group, _ in users} - refuted - {""}
    return replace(
        order(check, began_at, expected),
        unexpired=tuple(all_unexpired),
        ranks={name: record.rank for group, record in users for name in group.names},
        refuted=tuple(sorted(refuted)),
        verified=tuple(sorted(verified)),
    )


def unexpired(
    view: StoreView, group: VolumeGroup, check: RepositoryCheck, now: Instant
) -> tuple[str, ...]:
    """The backups of a group that cannot have expired, even after a backup with a lost reply.

    These are the latest one while the default retention spares it, and those known to be lost.
    """
    record = group.backup_record(check.repository)
    if record is None:
        return ()
    is_spared = settings.keeps_by_default(view, group) and is_recent(
        record.data_at, now, by_hand=False
    )
    latest = record.backup_id[:SHORT_ID] if is_spared else ""
    return tuple(ident for ident in record.kept if ident == latest or check.is_lost(ident))


def remembered_by_others(
    view: StoreView, group: VolumeGroup, repository: str, idents: Sequence[str]
) -> tuple[str, ...]:
    """The backup IDs that another volume group also records, as happens after a split."""
    others = (other for other in view.volumes.ordered() if other.id != group.id)
    records = filter(None, (other.backup_record(repository) for other in others))
    remembered = {ident for record in records for ident in record.kept}
    return tuple(ident for ident in idents if ident in remembered)


def without_given_up(check: RepositoryCheck, idents: Sequence[str]) -> tuple[str, ...]:
    """Leave out the backups that were accepted as lost, whose absence is no longer damage."""
    return tuple(ident for ident in idents if ident not in check.given_up)


def requested(view: StoreView, check: RepositoryCheck) -> RepositoryCheck:
    """Request an extra check of a repository. A check that has already begun does not count."""
    return replace(check, requested=view.index + 1)


def requested_by_user(view: StoreView, check: RepositoryCheck, *, forgets: bool) -> RepositoryCheck:
    """Make the next scheduled check due. With ``forgets``, it removes the known damaged backups."""
    if forgets and check.damage:
        check = replace(check, to_forget=tuple(backup.id for backup in check.damage.backups))
    return replace(requested(view, check), scheduled_at=Instant(0))


# --- after a check --------------------------------------------------------------------------------


def after_failure(check: RepositoryCheck, began: int, error: str, now: Instant) -> RepositoryCheck:
    """The record after a check that could not finish. ``began`` is its index in the Raft log."""
    return replace(
        check,
        answered=began,
        # Consent must not outlast its command: by the next try, the files may be on their way back.
        to_forget=check.to_forget if check.requested > began else (),
        error=error,
        failed_at=now,
        failures=check.failures + 1,
    )


def after_verdict(
    check: RepositoryCheck, began: int, began_at: Instant, found: Damage | None
) -> RepositoryCheck:
    """The record after a check that has finished, with or without finding damage."""
    is_asked_again = check.requested > began
    # A user's request makes a share due. A check that was already under way has not read that.
    if _reads_data(check, began_at) and not is_asked_again:
        check = replace(check, scheduled_at=began_at, shares_read=check.shares_read + 1)
    # A backup that was removed at a user's wish must not be missed by the next check.
    still_damaged = {backup.id for backup in found.backups} if found else set()
    given_up = [ident for ident in check.to_forget if ident not in still_damaged]
    damage = None
    if found:
        damage, long_missed = _without_long_missed(found, check.damage, began_at)
        given_up += long_missed
    all_given_up = tuple(dict.fromkeys((*check.given_up, *given_up)))
    return replace(
        check,
        checked_at=began_at,
        answered=began,
        damage=damage,
        # A wish that came during this check would be lost before any check had carried it out.
        to_forget=check.to_forget if is_asked_again else (),
        given_up=all_given_up[-_MAX_GIVEN_UP:],
        error="",
        failures=0,
    )


def _without_long_missed(
    found: Damage, known: Damage | None, began_at: Instant
) -> tuple[Damage | None, list[str]]:
    """The damage that is still reported, and the IDs of the missing backups that no longer are."""
    before = {backup.id: backup for backup in known.backups} if known else {}
    reported = []
    long_missed = []
    for backup in found.backups:
        if not backup.missed_at:
            reported.append(backup)
            continue
        # The first miss counts, or each check would begin the period anew.
        missed_at = before.get(backup.id, backup).missed_at or began_at
        if began_at - missed_at >= PERIOD:
            # Nothing brings such a backup back, and its owner may have removed it with restic.
            long_missed.append(backup.id)
        else:
            reported.append(replace(backup, missed_at=missed_at))
    # Damage that has never named a backup, as to the index, must not vanish by this rule.
    if long_missed and not reported and not found.altered:
        return None, long_missed
    return replace(found, backups=tuple(reported)), long_missed


def with_returned(check: RepositoryCheck, listed: Sequence[str]) -> RepositoryCheck:
    """Take backups off the given-up list if the repository lists them again.

    Otherwise a second loss of them would not be reported.
    """
    return replace(check, given_up=tuple(ident for ident in check.given_up if ident not in listed))


def without_unwanted_record(view: StoreView, group: VolumeGroup) -> VolumeGroup:
    """Forget the backups of volumes that no longer want any, if all were accepted as lost.

    Else their loss would be a problem that only an unwanted backup could end.
    """
    if not any(check.given_up for check in view.repository_checks.values()):
        return group
    record = usual_record(view, group)
    if record is None or not record.kept:
        return group
    is_backed_up = settings.is_backed_up_to(view, group, record.repository)
    has_opted_out = bool(settings.services_of(view, group)) and not is_backed_up
    check = check_of(view, record.repository, record.repository_id)
    if has_opted_out and not without_given_up(check, record.kept):
        return group.without_backup_record(record)
    return group


def newly_damaged(before: RepositoryCheck, after: RepositoryCheck) -> set[str] | None:
    """The volumes to back up again because of new damage; None if a check has found none."""
    if after.damage is None:
        return None
    # Once an altered file is out of the way, its data can be saved again.
    is_unblocked = bool(set(before.altered) - set(after.altered))
    fresh = [b for b in after.damage.backups if is_unblocked or not before.is_lost(b.id)]
    return {name for backup in fresh for name in backup.names} if fresh else None


def after_use(
    view: StoreView, check: RepositoryCheck, found: Damage | None, *, needs_check: bool
) -> RepositoryCheck:
    """Update a repository's check record with the damage, if any, that an operation found."""
    if check.damage is None:
        is_news = found is not None
        check = replace(check, damage=found)
    elif found is None:
        is_news = True  # only a check of its own ends the alarm
    else:
        altered = tuple(dict.fromkeys(check.altered + found.altered))
        is_news = altered != check.altered
        backups = tuple(dict.fromkeys(check.damage.backups + found.backups))[-MAX_LISTED:]
        check = replace(check, damage=replace(check.damage, altered=altered, backups=backups))
    return requested(view, check) if is_news or needs_check else check


def after_backup(
    view: StoreView,
    check: RepositoryCheck,
    found: Damage | None,
    now: Instant,
    *,
    needs_check: bool,
) -> RepositoryCheck:
    if not check.version:  # the backup has just checked it, and it has no old data yet
        check = replace(check, checked_at=now, scheduled_at=now)
        check = with_damage_of_original(view, check)  # a service may have moved its repository
    # A store that failed the last check answers again, so that alarm need not wait for its retry.
    return after_use(view, check, found, needs_check=needs_check or bool(check.failures))


def has_displaced_latest(group: VolumeGroup, record: BackupRecord) -> bool:
    """Whether a repository that was replaced had a newer backup than this record's."""
    return any(other.data_at > record.data_at for other in group.replaced_backups)


def lacks_latest(record: BackupRecord, name: str, newest: ListedBackup) -> bool:
    """Whether a volume's newest backup in a repository is not the last that was made there."""
    if name not in record.names:
        return False  # it has joined the group since, so its latest backup is another one
    if newest.id[:SHORT_ID] not in record.kept:
        # An old copy of the repository has backups that expired.
        return (newest.postdated_to or newest.data_at) < record.rank
    return newest.id[:SHORT_ID] != record.kept[-1]


def missing_latest(
    group: VolumeGroup, repository: str, name: str, newest: ListedBackup
) -> list[str]:
    """A warning if a volume's newest backup in a repository is not its latest one anywhere."""
    own = group.backup_record(repository)
    # The leader dates records, and a node whose clock may be behind dates backups.
    last_here = max(newest.data_at, own.data_at) if own else newest.data_at
    later = [
        other
        for other in group.backups + group.replaced_backups
        if other.data_at > last_here
        if other.backup_id != newest.id  # a copy of a repository has the same backups
        if name in (other.names or group.names)
    ]
    if own and lacks_latest(own, name, newest):
        later.append(own)
    if not later:
        return []
    latest = max(later, key=lambda record: record.data_at)
    title = f"the latest backup, {latest.backup_id[:SHORT_ID]} of {format_time(latest.data_at)}"
    if latest == own or latest in group.replaced_backups:
        return [f"{title}, is no longer in the repository"]
    return [f"{title}, is in {latest.repository}"]


def skipped_latest(view: StoreView, op: VolumeOperation, reply: VolumeReply) -> list[str]:
    """Warn if an operation was to fetch a volume's latest backup, and got an earlier one."""
    if op.backup is None or reply.record is None:
        return []
    is_of_recovery = view.recovery is not None and view.recovery.request_id == op.request_id
    # A restore to a time takes the last backup before it.
    if (op.backup.backup_id and not is_of_recovery) or 0 < op.backup.until < END_OF_LOG:
        return []
    name = op.backup.sources.get(op.names[0], op.names[0])  # it may get another name
    group = view.volumes.get(name)
    if group is None:
        return []
    fetched = ListedBackup(
        reply.record.backup_id, reply.data_at, reply.names, postdated_to=reply.postdated_to
    )
    return missing_latest(group, op.backup.repository, name, fetched)


def after_failed_read(
    view: StoreView, name: str, repository: str, found: Damage | None
) -> PutRepositoryCheck | None:
    """The command that records damage ``found`` in a read, and requests a repository check."""
    if not view.supports(capabilities.BACKUP_CHECKS):
        return None
    group = view.volumes.get(name)
    record = group.backup_record(repository) if group else None
    if group is None or record is None or record != usual_record(view, group):
        return None
    check = check_of(view, record.repository, record.repository_id)
    return _put_and_heal(view, check, after_use(view, check, found, needs_check=True))


def _put_and_heal(
    view: StoreView, old: RepositoryCheck, new: RepositoryCheck
) -> PutRepositoryCheck:
    """The command that stores a record, and has the volumes with new damage backed up again."""
    names = newly_damaged(old, new) or set()
    heals = (group.id for group, _ in users_of(view, new) if not names.isdisjoint(group.names))
    return PutRepositoryCheck(check=new, heals=tuple(heals))


def conclude(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> list[AnyCommand]:
    """The commands that record what an operation has learnt about its repository.

    ``group`` already has the operation's result.
    """
    if not view.supports(capabilities.BACKUP_CHECKS) or op.backup is None:
        return []
    commands: list[AnyCommand] = [*_record_health(view, group, op, reply, now)]
    if common := remembered_by_others(view, group, op.backup.repository, reply.expired):
        commands.append(NoteExpiredBackups(repository=op.backup.repository, ids=common))
    return commands


def _record_health(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> list[PutRepositoryCheck]:
    assert op.backup is not None
    if original := op.backup.sources.get(op.names[0]):  # a restore under another name
        group = view.volumes.get(original) or group
    record = group.backup_record(op.backup.repository)
    if record is None or record != usual_record(view, group):
        return []
    old = check_of(view, record.repository, record.repository_id)
    new = old
    if op.kind is Kind.CHECK and reply.error:
        new = after_failure(old, op.attempt, reply.error, now)
    elif op.kind is Kind.CHECK:
        new = after_verdict(old, op.attempt, op.data_at, reply.damage)
        new = with_returned(new, reply.returned)
    elif op.kind is Kind.BACKUP and not reply.error:
        new = after_backup(view, old, reply.damage, now, needs_check=reply.needs_check)
        new = with_returned(new, reply.record.kept if reply.record else ())
    elif reply.damage:
        new = after_use(view, old, reply.damage, needs_check=op.kind is not Kind.BACKUP)
    elif skipped_latest(view, op, reply):
        new = requested(view, old)  # else the loss would be no problem until the daily check
    elif (before := view.volumes.get(group.id)) and before.failed_id != group.failed_id:
        new = requested(view, old)  # it notes that in the repository, where a new cluster looks
    if new == old:
        return []
    if op.kind is Kind.BACKUP:  # it has healed what it could, and must not cause another one
        return [PutRepositoryCheck(check=new)]
    return [_put_and_heal(view, old, new)]
