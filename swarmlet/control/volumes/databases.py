"""Decides which copies of a database count as complete, and how to instruct its node.

A copy is recorded as complete only after commits wait for it, and they cease to wait only after
that record is gone. So a recorded copy has every acknowledged commit (docs/design/postgres.md).
"""

import posixpath
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes import checks, settings
from swarmlet.control.volumes.settings import has_referee
from swarmlet.model import capabilities
from swarmlet.model.objects import Service
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.databases import (
    DatabaseAccess,
    DatabaseFinding,
    DatabaseOrder,
    DatabaseReport,
    LogPlace,
    LogReceiver,
    ServerSetup,
    volume_of,
)
from swarmlet.model.volumes.records import (
    BackupSpec,
    DatabaseRecord,
    OperationKind,
    OperationPhase,
    TrialReplay,
    VolumeCopy,
    VolumeGroup,
    slot_volumes,
)
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: As the unreached backup of a database that has none yet.
_NO_BACKUP: Final = "none"


def service_of(view: StoreView, group: VolumeGroup) -> Service | None:
    """The service whose label says that a group's volumes have its database."""
    if group.shared or not view.supports(capabilities.DATABASES):
        return None
    owners = filter(None, (view.service(service_id) for service_id, _ in group.owners))
    return next((owner for owner in owners if labels.DATABASE.read(owner.spec.labels)), None)


def with_record(view: StoreView, group: VolumeGroup, now: Instant) -> VolumeGroup:
    """Start tracking a volume group's database, or stop its replication if its label is gone."""
    record = group.database
    if service := service_of(view, group):
        record = record or DatabaseRecord(series=_series(now), service_id="")
        return replace(group, database=replace(record, service_id=service.id))
    if record and not (record.path and view.node(group.primary)):
        group = replace(group, database=None)  # no node has settings to remove
    return without_terms(group)


def _series(number: int) -> str:
    return f"{number:x}"


def without_terms(group: VolumeGroup) -> VolumeGroup:
    """End the log streaming to all copies of a database, by resetting their term numbers.

    Each then needs a new snapshot before it receives the log or counts as complete.
    """
    copies = (replace(_in_term(copy, 0), trial=None) for copy in group.copies)
    return replace(group, copies=tuple(copies))


def as_new_history(group: VolumeGroup, number: int) -> VolumeGroup:
    """Begin a new history for a database whose data no longer continues its saved log.

    ``number`` names that history, and is a time or an index of the Raft log.
    """
    old = group.database
    if old is None:
        return group
    record = DatabaseRecord(
        series=_series(number),
        service_id=old.service_id,
        path=old.path,
        setup=old.setup,  # an earlier history may be restored next, and need its extensions
    )
    return replace(without_terms(group), database=record)


def with_new_snapshot(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, previous: VolumeCopy | None
) -> VolumeCopy:
    """Give a database's fresh copy the number (term) of the log stream that it receives."""
    if access(view, group) is None:
        return copy
    copy = replace(copy, trial=previous and previous.trial)
    if previous and previous.term:
        kept = _in_term(copy, previous.term, may_take_over=previous.may_take_over)
        return replace(kept, is_complete=previous.is_complete)
    return _in_next_term(view, group, copy)


def _in_term(copy: VolumeCopy, term: int, *, may_take_over: bool = False) -> VolumeCopy:
    return replace(copy, term=term, is_complete=False, may_take_over=may_take_over)


def _in_next_term(view: StoreView, group: VolumeGroup, copy: VolumeCopy) -> VolumeCopy:
    """Start a new log stream (term) for a copy, numbered by the current Raft index.

    That is unique as long as one write begins only one term.
    """
    return _in_term(copy, view.index, may_take_over=has_referee(view, group.primary, copy.node_id))


def access(view: StoreView, group: VolumeGroup) -> DatabaseAccess | None:
    """What nodes need to copy or back up a group's database; None if they treat it as files."""
    service = service_of(view, group)
    record = group.database
    if service is None or record is None or not record.path or record.error:
        return None
    # Another service's files may need the pause, as those of SQLite do.
    is_alone = set(group.names) <= set(_volumes_of(group, service))
    return DatabaseAccess(
        service_id=service.id,
        path=record.path,
        series=record.series,
        is_live=is_alone,
    )


def loses_unlogged_tables(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a database has rows that its copies and backups lack, since its log does."""
    is_protected = bool(group.copies or group.backups) and access(view, group) is not None
    return is_protected and group.database is not None and group.database.has_unlogged


def _volumes_of(group: VolumeGroup, service: Service) -> list[str]:
    slot = dict(group.owners)[service.id]
    return list(slot_volumes(service.spec.task_template, service.id, service.spec.name, slot))


def is_unexamined(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a running database's node has yet to report its data folder.

    Until then, making a copy would pause the database.
    """
    record = group.database
    if record is None or record.path or record.error or service_of(view, group) is None:
        return False
    return any(t.is_active and t.running_at for t in volumes.tasks_of(view, *group.names))


# --- orders and reports -----------------------------------------------------------------------


def takes_orders(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a database's node may now be told where to stream its write-ahead log."""
    if group.database is None or group.empty or not settings.is_ready(view, group.primary):
        return False
    if service_of(view, group) is None and any(copy.term for copy in group.copies):
        return False  # the record of a complete copy must end before the wait for it does
    op = group.operation
    if service_of(view, group) is None and op and op.blocks_tasks:
        return False  # a move may have sent the settings, so the record must last for its target
    # An install takes its copy off the list. An order without it would release the commits of a
    # node that is about to be replaced, and it would acknowledge them beside the new one.
    return op is None or not (
        op.phase is OperationPhase.INSTALL or op.kind is OperationKind.FAILOVER
    )


def _saves_log(view: StoreView, group: VolumeGroup) -> bool:
    has_backups = labels.REPOSITORY.name in volumes.group_labels(view, group)
    return has_backups and not view.is_rehearsal and access(view, group) is not None


def log_backups(view: StoreView, group: VolumeGroup) -> BackupSpec | None:
    """The backup settings under which a database's log is saved; None before its first backup."""
    if not _saves_log(view, group):
        return None
    backup = settings.usual_backup_spec(view, group)
    # The first backup creates the repository, beside which the log is kept.
    return backup if backup and group.backup_record(backup.repository) else None


def order(
    view: StoreView, group: VolumeGroup, addrs: Mapping[str, str], secret: bytes, now: Instant
) -> DatabaseOrder:
    """Build the instructions for a database's node: where to stream and to save its log.

    ``secret`` opens the repository of :func:`log_backups`.
    """
    record = group.database
    assert record is not None
    bare = DatabaseOrder(
        names=group.names, attempt=group.version, service_id=record.service_id, path=record.path
    )
    service = service_of(view, group)
    if service is None:
        return replace(bare, service_id=_last_service(view, record), is_over=True)
    receivers = (
        LogReceiver(
            node_id=copy.node_id,
            addr=addrs.get(copy.node_id, ""),
            term=copy.term,
            snapshot=copy.snapshot,
            may_take_over=copy.may_take_over,
        )
        for copy in group.copies
        if copy.term
    )
    return replace(
        bare,
        mounts=_mounts(group, service),
        series=record.series,
        receivers=tuple(receivers),
        saves_log=_saves_log(view, group),
        log_place=_log_place(view, group, secret, now),
    )


def _last_service(view: StoreView, record: DatabaseRecord) -> str:
    """The ID of the service whose database must be freed of swarmlet's settings.

    If the recorded service is gone, one that was created anew on its volume has read those settings
    too.
    """
    if view.service(record.service_id):
        return record.service_id
    tasks = volumes.tasks_of(view, volume_of(record.path))
    return next((task.service_id for task in tasks if task.is_active), record.service_id)


def _mounts(group: VolumeGroup, service: Service) -> dict[str, str]:
    slot = dict(group.owners)[service.id]
    mounts = {}
    for mount in filter(labels.is_local_volume, service.spec.task_template.container.mounts):
        name = labels.name_in_slot(mount.source, service.id, service.spec.name, slot)
        subpath = mount.volume_options.subpath if mount.volume_options else ""
        if name in group.names:
            mounts[posixpath.normpath(mount.target)] = posixpath.join(name, subpath)
    return mounts


def _log_place(view: StoreView, group: VolumeGroup, secret: bytes, now: Instant) -> LogPlace | None:
    backup = log_backups(view, group)
    record = backup and group.backup_record(backup.repository)
    if not (backup and record):
        return None
    return LogPlace(
        repository=backup.repository,
        repository_id=record.repository_id,
        secret=secret,
        backup_id=record.backup_id,
        lost_hosts=checks.lost_hosts(view, now),
        takes_additions=not any(node.lacks(capabilities.LOG_ADDITIONS) for node in view.nodes()),
    )


def after_report(
    view: StoreView, group: VolumeGroup, sent: DatabaseOrder, report: DatabaseReport, now: Instant
) -> VolumeGroup:
    """Update a volume group from the report that its database's node has sent."""
    record = group.database
    if record is None or not takes_orders(view, group) or sent.path != record.path:
        return group
    if sent.is_over:
        is_outdated = service_of(view, group) or sent.service_id != _last_service(view, record)
        if is_outdated:
            return group
        if report.finding:  # it still waits for its receivers, and nothing else would say so
            return _with_observations(view, group, report.finding)
        return replace(group, database=None)
    if sent.series != record.series:
        return group  # the report is about data that has been replaced since
    finding = report.finding
    if finding and finding.path not in {"", record.path}:
        found = replace(group, database=replace(record, path=finding.path))
        return _with_finding(as_new_history(found, now), finding)
    # As after an upgrade in place. Its log may have the same file names, but fits no earlier copy.
    is_other_data = finding and finding.system and record.system not in {"", finding.system}
    if report.has_gone_back or is_other_data:
        return as_new_history(group, now)
    group = _with_observations(view, group, finding)
    if finding:
        group = _with_finding(group, finding)
    group = _with_setup(view, group, report.setup)
    return _with_log_report(view, _with_receivers_report(view, group, sent, report), report)


def _with_finding(group: VolumeGroup, finding: DatabaseFinding) -> VolumeGroup:
    if group.database and group.database.error and not finding.error:
        # Its cause may be in the log since the latest backup, as ``wal_level=minimal`` would be.
        group = with_untried_backup(group)
    assert group.database is not None
    copy_error = finding.obstacle or group.database.copy_error
    record = replace(group.database, error=finding.error, copy_error=copy_error)
    return replace(without_terms(group) if finding.error else group, database=record)


def _with_observations(
    view: StoreView, group: VolumeGroup, finding: DatabaseFinding | None
) -> VolumeGroup:
    record = group.database
    if record is None or not view.supports(capabilities.DATABASE_FINDINGS):
        return group
    if finding is None:  # the warning stays, since it may say why no server runs
        return replace(group, database=replace(record, hang=""))
    system = finding.system or record.system
    record = replace(record, warning=finding.warning, hang=finding.hang, system=system)
    if finding.system:  # else the server has not been examined
        record = replace(record, has_unlogged=finding.has_unlogged)
    return replace(group, database=record)


def _with_setup(view: StoreView, group: VolumeGroup, new: ServerSetup | None) -> VolumeGroup:
    """Record how a database's server was started. What was tried before no longer counts."""
    record = group.database
    assert record is not None
    old = record.setup
    if new is None or new == old or not view.supports(capabilities.TRIAL_REPLAYS):
        return group
    record = replace(record, setup=new, trial=_due_again(record.trial))
    if old:
        record = replace(record, setup_since=view.index)
    backup = log_backups(view, group)
    if old and old.digest != new.digest and backup:
        latest = group.backup_record(backup.repository)
        record = replace(record, outdated_backup=latest.backup_id if latest else "")
        # Settings are not in the log. A new server may write what needs them, such as more prepared
        # transactions than the backup allows; and a backup that has failed lacks their correction.
        if old.started_at != new.started_at or (record.trial and record.trial.error):
            group = replace(group, owed_since=group.owed_since or view.index)
    if group.background and group.background.kind is OperationKind.REPLAY:
        group = replace(group, background=None)
    copies = tuple(replace(copy, trial=_due_again(copy.trial)) for copy in group.copies)
    return replace(group, database=record, copies=copies)


def with_untried_backup(group: VolumeGroup) -> VolumeGroup:
    """Have the replay onto a database's backup tried again, because there is a reason to doubt."""
    record = group.database
    if record is None:
        return group
    return replace(group, database=replace(record, trial=_due_again(record.trial)))


def _due_again(trial: TrialReplay | None) -> TrialReplay | None:
    """Forget a pass. A failure stays until a trial has passed."""
    return replace(trial, tried_at=Instant(0)) if trial and trial.error else None


def event_of(view: StoreView, before: VolumeGroup, after: VolumeGroup) -> str:
    """The text of a warning event about what a node's report has changed; "" for none.

    Unlike the problem, the event stays visible afterwards.
    """
    in_step = {copy.node_id for copy in after.copies if copy.is_complete}
    is_used = any(task.is_active for task in volumes.tasks_of(view, *after.names))
    for copy in before.copies:
        if copy.is_complete and copy.node_id not in in_step and is_used:
            # Whether commits still wait for it is not known yet: the database has yet to be told.
            return f"the copy on {node_name(view, copy.node_id)} no longer counts as complete"
    is_unreached = after.database and after.database.unreached_backup
    if after.owed_since != before.owed_since and is_unreached and log_backups(view, after):
        return "the database's log does not follow its latest backup, so a new one is made"
    return ""


def _with_receivers_report(
    view: StoreView, group: VolumeGroup, sent: DatabaseOrder, report: DatabaseReport
) -> VolumeGroup:
    assert group.database is not None
    asked = {receiver.term for receiver in sent.receivers}
    for copy in group.copies:
        if copy.term not in asked:
            continue
        reported = _reported(view, group, copy, report)
        error = report.failures.get(copy.term, "")
        if reported == copy and error in {"", group.database.copy_error}:
            continue
        record = group.database
        if error or reported.is_complete:
            record = replace(record, copy_error=error)
        # Only one, because of :func:`_in_next_term`. The next report has the others again.
        copies = tuple(reported if other == copy else other for other in group.copies)
        return replace(group, copies=copies, database=record)
    return group


def _reported(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, report: DatabaseReport
) -> VolumeCopy:
    """Update a copy's record from the report of the database's node.

    Giving the copy a new term releases the commits that wait for it.
    """
    is_required = copy.term in report.required
    is_used = any(task.is_active for task in volumes.tasks_of(view, *group.names))
    must_end = (
        copy.term in report.lost
        # The database's node has stopped waiting, or somebody has changed its settings.
        or (copy.is_complete and not is_required)
        # Else a plain container on the volume of a stopped service could not commit.
        or (is_required and not is_used)
        or copy.may_take_over != has_referee(view, group.primary, copy.node_id)
    )
    if must_end:
        return _in_next_term(view, group, copy)
    if copy.term in report.failures and settings.is_ready(view, copy.node_id):
        return _in_term(copy, 0)  # the database may no longer have the log that it lacks
    return replace(copy, is_complete=True) if copy.term in report.complete else copy


def _with_log_report(view: StoreView, group: VolumeGroup, report: DatabaseReport) -> VolumeGroup:
    record = group.database
    assert record is not None
    backup = log_backups(view, group)
    if not _saves_log(view, group):
        return replace(group, database=replace(record, log_error="", unreached_backup=""))
    if backup is None:
        # Else nothing would be saved until the schedule's first backup.
        if report.finding is None or record.unreached_backup == _NO_BACKUP:
            return group
        record = replace(record, unreached_backup=_NO_BACKUP)
        return replace(group, database=record, owed_since=group.owed_since or view.index)
    if report.log_error is None:
        return group
    unreached = report.unreached_backup if group.is_latest(report.unreached_backup) else ""
    # Once for each backup: a user may cancel the new one.
    if unreached not in {"", record.unreached_backup}:
        group = replace(group, owed_since=group.owed_since or view.index)
    # A store may word its error differently each time. That is not worth a write.
    error = record.log_error if record.log_error and report.log_error else report.log_error
    return replace(group, database=replace(record, log_error=error, unreached_backup=unreached))
