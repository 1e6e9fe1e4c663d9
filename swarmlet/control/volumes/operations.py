"""The phases of a volume operation, and how each node's reply changes the group's record.

A target becomes the primary only after it has installed a complete snapshot. Until then nothing
changes on the old primary.
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes import architectures, checks, databases, trial_replays
from swarmlet.control.volumes.failover import lacking_volumes
from swarmlet.control.volumes.settings import (
    is_backed_up_to,
    is_lost,
    is_pending_since_failover,
    is_usual_backup,
    keeps_by_default,
    usual_backup_spec,
)
from swarmlet.model import capabilities
from swarmlet.model.cron import NEVER
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.quantities import format_age
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.labels import is_archive
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    MAX_REPOSITORIES,
    BackupRecord,
    BackupSpec,
    EarlierBackup,
    OperationResult,
    StaleData,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    repository_key,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.requests import ListedBackup, VolumeReply
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.commands import ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels

#: Each try of a verification restores the whole backup. After this many, it is rarely repeated.
VERIFY_TRIES: Final = 3


def write(group: VolumeGroup, event: str = "", *, warning: bool = False) -> ReplaceVolumeGroups:
    return ReplaceVolumeGroups(
        expect={group.id: group.version} if group.version else {},
        groups=(group,),
        event=f"{group.title}: {event}" if event else "",
        warning=warning,
    )


def failover_to(copy: VolumeCopy, phase: Phase = Phase.INSTALL) -> VolumeOperation:
    return VolumeOperation(
        kind=Kind.FAILOVER,
        target=copy.node_id,
        names=copy.names,
        phase=phase,
        snapshot=copy.snapshot,
        data_at=copy.data_at,
        has_all_commits=copy.has_all_commits,
    )


def with_operation(group: VolumeGroup, op: VolumeOperation) -> VolumeGroup:
    """The volume group with ``op`` as its current foreground or background operation."""
    return replace(group, background=op) if op.is_background else replace(group, operation=op)


def without_operation(group: VolumeGroup, op: VolumeOperation) -> VolumeGroup:
    """The volume group without a running operation. A user's request for it stays queued."""
    return replace(group, background=None) if op.is_background else replace(group, operation=None)


def enter(group: VolumeGroup, operation: VolumeOperation) -> VolumeGroup:
    """Begin an operation's phase, and mark the target node for cleanup in case it never ends."""
    target = operation.target
    group = with_operation(group, replace(operation, attempt=0))
    if operation.phase is not Phase.INSTALL:
        leaves_files = operation.kind in {Kind.MOVE, Kind.COPY, Kind.RESTORE, Kind.VERIFY}
        return with_stale(group, StaleData(target)) if leaves_files else group
    if target == group.primary:
        # Volumes are replaced one by one. If the install stops halfway, no task may start on the
        # mixture, and it must not be copied.
        return replace(group, incomplete=True)
    # The install uses up the target's snapshots, so its copy no longer counts. If it stops halfway,
    # the volumes that it has made there must not pass for the group's data.
    return with_stale(without_copy(group, target), StaleData(target, operation.names))


def claim(view: StoreView, op: VolumeOperation, now: Instant) -> VolumeOperation:
    """Give a volume operation a new attempt number, to be committed before a node is called."""
    return replace(op, attempt=view.index, data_at=op.data_at if op.snapshot else now)


def is_repeatable(op: VolumeOperation) -> bool:
    """Whether a new leader may retry an operation's phase: all but a started backup test."""
    return not (op.phase is Phase.TRIAL and op.attempt)


def with_stale(group: VolumeGroup, stale: StaleData) -> VolumeGroup:
    """Record that a node has stale data of the volume group, which needs a cleanup."""
    old = next((s for s in group.stale if s.node_id == stale.node_id), None)
    if old and not stale.volumes:
        return group  # the old entry may name outdated volumes, which would stay for ever
    if old and old.volumes:
        # Without ``moved_as``: no one move has taken all of this along, so it is only set aside.
        stale = StaleData(stale.node_id, tuple(sorted({*old.volumes, *stale.volumes})))
    return replace(group, stale=(*without_stale(group, stale.node_id).stale, stale))


def without_stale(group: VolumeGroup, node_id: str) -> VolumeGroup:
    return replace(group, stale=tuple(s for s in group.stale if s.node_id != node_id))


def without_copy(group: VolumeGroup, node_id: str) -> VolumeGroup:
    return replace(group, copies=tuple(c for c in group.copies if c.node_id != node_id))


def without_backoff(group: VolumeGroup, kind: Kind) -> VolumeGroup:
    """Reset the retry backoff of a kind of operation, because its cause may be gone."""
    results = (
        replace(r, failures=1) if r.kind is kind and r.failures else r for r in group.results
    )
    return replace(group, results=tuple(results))


def note_copy(
    view: StoreView, group: VolumeGroup, copy: VolumeCopy, found: VolumeCopy | None
) -> ReplaceVolumeGroups | None:
    """The command that records what a check of a copy's node has found; None if nothing is new.

    ``found`` is None if the node no longer has the copy. Otherwise it says whether a task could
    start there: the node may be unable to get the image, or a plain container may be in the way.
    """
    node = node_name(view, copy.node_id)
    if found is None:
        if copy not in group.copies:
            return None  # a newer copy has replaced it during the check, and must not be dropped
        return write(
            without_copy(group, copy.node_id), f"node {node} has lost its copy", warning=True
        )
    image_error = found.image_error
    # An older format would drop the writer, which would then be news at each check.
    writer = found.writer if view.supports(capabilities.VOLUME_WRITERS) else ""
    on_node = [other for other in group.copies if other.node_id == copy.node_id]
    # A registry may word its error differently each time. That is not worth a write and a warning.
    if all(bool(c.image_error) == bool(image_error) and c.writer == writer for c in on_node):
        return None
    copies = tuple(
        replace(c, image_error=image_error, writer=writer) if c in on_node else c
        for c in group.copies
    )
    event = ""
    if found.obstacle:
        event = f"no task could start from the copy on {node}: {found.obstacle}"
    return write(replace(group, copies=copies), event, warning=True)


# --- results ------------------------------------------------------------------------------------


def conclude(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> ReplaceVolumeGroups:
    """The command that advances, completes or fails an operation after a node's reply."""
    if op.kind is Kind.CHECK:
        return write(without_operation(group, op))  # its result is the repository's: :mod:`.checks`
    if op.kind is Kind.REPLAY:
        group, event = trial_replays.after_reply(view, without_operation(group, op), op, reply, now)
        return write(group, event, warning=True)
    if reply.error:
        return _conclude_failure(view, group, op, reply, now)
    if op.phase is Phase.INSTALL:
        # Only now: before the install, tasks on the target would find partial data, or none.
        return _promote(view, group, op, reply, now)
    if op.phase is Phase.PREPARE and op.kind in {Kind.RESTORE, Kind.VERIFY}:
        return _use_backup(view, group, op, reply, now)
    if op.phase is Phase.PREPARE and op.kind in {Kind.MOVE, Kind.COPY}:
        # Tasks wrote while these files were sent. They are of one instant only after a last pass.
        return write(enter(group, replace(op, phase=Phase.SNAPSHOT)))
    if op.kind in {Kind.MOVE, Kind.FAILOVER}:
        # A failover has the snapshot of its copy. A move has just made one, named by this attempt.
        snapshot = op.snapshot or op.attempt
        return write(enter(group, replace(op, phase=Phase.INSTALL, snapshot=snapshot)))
    message = _success_message(view, op, reply)
    if op.kind is Kind.BACKUP and op.backup:
        group = with_earlier_backup(view, group, op.backup.repository, reply.earlier)
        if op.backup.is_new:
            group = as_chosen(group, op.names)
    group = _after_success(view, group, op, reply, now)
    if op.kind is Kind.BACKUP and op.backup:
        if is_by_hand(group, op) and not reply.has_failed_part:
            message = "; ".join(filter(None, (message, _expiry_note(view, group, op.backup, now))))
        if _is_owed_backup(view, group, op):
            group = replace(group, owed_since=0)
    if reply.has_failed_part and not _tests_protection(view, group, op):
        return refuse(view, group, op, message, now)
    if reply.has_failed_part:
        # It has served the schedule: a part that always fails must not cause endless retries.
        return _record_failure(view, group, op, message, now, was_saved=True)
    group = _with_result(group, op, message, now)
    # A cleanup has a message only if it has set data aside, which may hold writes that are missed.
    is_warning = op.kind is Kind.CLEANUP or bool(reply.warnings)
    return write(group, message, warning=is_warning)


def is_by_hand(group: VolumeGroup, op: VolumeOperation) -> bool:
    """Whether a backup was requested outside the schedule, by a user or after damage was found."""
    return bool(op.request_id) or 0 < group.owed_since <= op.attempt


def _is_owed_backup(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> bool:
    """Whether a backup satisfies the group's pending request for one.

    It must have begun after that request, and go to the group's usual repository.
    """
    is_late_enough = 0 < group.owed_since <= op.attempt
    return is_late_enough and op.backup is not None and is_usual_backup(view, group, op.backup)


def _expiry_note(view: StoreView, group: VolumeGroup, backup: BackupSpec, now: Instant) -> str:
    """A note on when an explicit retention will remove the backup just made; else ""."""
    settings = group_labels(view, group)
    rule = labels.KEEP.get(settings, Retention())
    if not any(rule) or keeps_by_default(view, group):
        return ""
    if not is_backed_up_to(view, group, backup.repository):
        return ""
    schedule = labels.SCHEDULE.read(settings)
    if schedule is None:
        later = rule.last if rule == Retention(last=rule.last) else max(rule.last, 2)
        return f"keep removes it once it is not among the last {later}, at the earliest"
    expires_at = rule.expires_at(now, schedule)
    if expires_at == NEVER:
        return ""
    note = f"keep removes it with the backup of {schedule.format_time(expires_at)}"
    return f"{note}, or sooner after more backups by hand" if rule.last else note


def casts_doubt(op: VolumeOperation, reply: VolumeReply) -> bool:
    """Whether a backup could not be fetched, so that its last trial replay no longer counts."""
    is_fetch = op.phase is Phase.PREPARE and op.kind in {Kind.RESTORE, Kind.VERIFY}
    return is_fetch and bool(reply.error) and not reply.refused


def _conclude_failure(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> ReplaceVolumeGroups:
    if reply.outdated:
        # Only a success clears this. Another error says nothing about the primary's data.
        group = replace(group, outdated=True)
    reason = reply.error
    if reply.refused:
        return refuse(view, group, op, reason, now)
    if casts_doubt(op, reply):
        group = databases.with_untried_backup(group)
    if op.phase is Phase.TRIAL:
        reason = f"{_backup_title(op)} was restored, but {reason}"
        # A user may check more than the schedule does. Without this mark, the next scheduled
        # verification would pass the same backup, and clear the alarm.
        if op.request_id and op.backup and group.is_latest(op.backup.backup_id):
            group = replace(group, refuted_id=op.backup.backup_id)
        if op.backup and group.is_latest(op.backup.backup_id):
            group = _with_failed(group, op.backup.backup_id)
    # A command's output may hold data, and the reason reaches notifications. So the output is
    # stored apart, and only for the user who asked.
    if op.request_id:
        return fail(view, group, op, reason, now, reply.output)
    if reply.output and view.supports(capabilities.VERIFICATION_OUTPUT):
        reason += f"; swarmlet volume verify {group.id} shows its output"
    return fail(view, group, op, reason, now)


def _success_message(view: StoreView, op: VolumeOperation, reply: VolumeReply) -> str:
    """The message for a successful operation that keeps the primary; "" if it has none."""
    message = ""
    if reply.message:
        message = f"{reply.message} on node {node_name(view, op.target)}"
    if op.kind is Kind.VERIFY:
        message = "; ".join((f"verified {_backup_title(op)}: {message}", *op.warnings))
    return "; ".join(filter(None, (message, *reply.warnings)))


def _backup_title(op: VolumeOperation) -> str:
    assert op.backup is not None
    return f"backup {op.backup.backup_id[:8] or op.backup.repository} of {format_time(op.data_at)}"


def _use_backup(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> ReplaceVolumeGroups:
    """The command that advances an operation from fetching a backup to its test or install."""
    fetched = replace(
        op, names=tuple(sorted(reply.names)), snapshot=op.attempt, data_at=reply.data_at
    )
    foreign = _architecture_warnings(view, group, op, reply)
    if op.kind is Kind.VERIFY and op.backup:
        # The result must name the backup that was tried, also if "the latest" was asked for.
        backup = replace(op.backup, backup_id=reply.record.backup_id if reply.record else "")
        trial = replace(fetched, phase=Phase.TRIAL, backup=backup)
        if reply.replayed_to:
            note = f"its log was replayed up to {format_time(reply.replayed_to)}"
            trial = replace(trial, warnings=(note,))
        elif group.database:
            trial = replace(trial, warnings=reply.warnings)  # they say why no log was replayed
        return write(enter(group, replace(trial, warnings=(*trial.warnings, *foreign))))
    missing = set(group.names) - set(reply.names)
    # Of volumes that were set aside together, the empty ones left no data, so none is missed.
    is_from_backup = op.backup is not None and bool(op.backup.repository)
    leaves_live_primary = op.target != group.primary and not is_lost(view, group.primary)
    if missing and is_from_backup and leaves_live_primary:
        # The whole group follows the restore. The missing volume would start empty on the target,
        # although the primary has its data.
        primary = node_name(view, group.primary)
        reason = (
            f"the backup lacks volume {min(missing)}; restore it on node {primary}, which has that"
        )
        return fail(view, group, op, reason, now)
    warnings = (*checks.skipped_latest(view, op, reply), *reply.warnings, *foreign)
    group = _with_restored_record(view, group, op, reply)
    fetched = replace(fetched, warnings=warnings, data_at=reply.replayed_to or reply.data_at)
    if op.backup and op.backup.point:
        return write(enter(group, replace(fetched, phase=Phase.FETCHED)))
    return write(begin_install(group, fetched))


def begin_install(group: VolumeGroup, fetched: VolumeOperation) -> VolumeGroup:
    """Let a restore replace the volumes with the snapshot that it has fetched."""
    # In the foreground, so that no copy or move reads the volumes while they are replaced.
    install = replace(fetched, phase=Phase.INSTALL, is_background=False)
    return enter(without_operation(group, fetched), install)


def _architecture_warnings(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply
) -> list[str]:
    """The warning, if any, that a fetched backup is of another architecture than its node."""
    written_on = reply.architecture
    is_own_backup = op.backup is not None and not op.backup.sources
    if not written_on and is_own_backup:
        written_on = architectures.of_data(view, group)  # tar files and older backups do not say
    return list(filter(None, [architectures.change_warning(written_on, view.node(op.target))]))


def _with_restored_record(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply
) -> VolumeGroup:
    """Record that a restored volume group takes over the backups that it came from.

    Else those backups would count as another volume's, and never expire.
    """
    if op.backup is None or reply.record is None or not reply.record.backup_id:
        return group  # a tar file or a volume has no series
    if op.backup.sources:
        return group  # under a new name it is another volume, with backups of its own
    record = group.backup_record(op.backup.repository) or replace(
        reply.record, data_at=reply.data_at
    )
    if view.cluster_backups and op.backup.secret_id == CLUSTER_KEY and not record.repository_id:
        # Without its ID, the repository would be checked and reported as a second one.
        record = replace(record, repository_id=view.cluster_backups.volumes_repository_id)
    # ``since`` is a date in the repository's order, which a wrong clock may have moved.
    is_of_earlier_volume = (reply.postdated_to or reply.data_at) < record.since
    if is_of_earlier_volume:
        record = replace(record, since=Instant(0))
    return with_record(group, record)


def _after_success(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> VolumeGroup:
    """The group after a successful operation that leaves its primary where it is."""
    if op.kind is Kind.CLEANUP:
        return without_stale(group, op.target)
    if op.kind is Kind.VERIFY and op.backup:
        return _with_verified(group, op.backup.backup_id, now)
    if reply.stamp:
        # Never lower: a backup runs beside copies, and may end after one with a higher stamp.
        stamp = max(group.stamp, reply.stamp)
    else:
        # A node with an older release answers without a stamp, and may have replaced the volumes.
        # With the old stamp, they would count as outdated after its upgrade.
        stamp = 0
    group = replace(group, stamp=stamp, outdated=False)
    if op.kind is Kind.COPY:
        return _with_new_copy(view, group, op)
    if op.backup is None:  # only PROTECT is left that has no backup
        return replace(group, protected=True)
    return _with_new_backup(group, op, op.backup.repository, reply, now)


def _with_failed(group: VolumeGroup, backup_id: str) -> VolumeGroup:
    """Note that a backup has failed its verification, so that no restore takes it unasked."""
    if group.failed_id not in {"", backup_id} and group.verified_id == group.failed_id:
        # That backup has failed after its pass. It would count as good again, and lose its mark.
        group = replace(group, verified_id="", verified_at=Instant(0))
    return replace(group, failed_id=backup_id)


def _with_verified(group: VolumeGroup, backup_id: str, now: Instant) -> VolumeGroup:
    if group.refuted_id == backup_id:  # that another backup passes says nothing about this one
        group = replace(group, refuted_id="")
    if group.failed_id == backup_id:
        group = replace(group, failed_id="")
    # A tar file has no ID. The last verified one stays, because retention spares that backup.
    return replace(group, verified_id=backup_id or group.verified_id, verified_at=now)


def _with_new_copy(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> VolumeGroup:
    """Record a completed copy of a volume group on another node.

    Its node stays marked for a cleanup, which removes the previous snapshot.
    """
    copy = VolumeCopy(op.target, op.names, op.attempt, op.data_at)
    if previous := next((c for c in group.copies if c.node_id == op.target), None):
        # These obstacles are the node's. Without them, their alarm would end with each new copy.
        copy = replace(copy, image_error=previous.image_error, writer=previous.writer)
    copy = databases.with_new_snapshot(view, group, copy, previous)
    return replace(group, copies=(*without_copy(group, op.target).copies, copy))


def _with_new_backup(
    group: VolumeGroup, op: VolumeOperation, repository: str, reply: VolumeReply, now: Instant
) -> VolumeGroup:
    if not is_archive(repository):
        # A node with an older release sends no record. There must be one all the same, or a
        # repository that has vanished would be created anew without a word.
        earlier = group.backup_record(repository)
        record = reply.record or earlier or BackupRecord(repository=repository)
        group = replace(
            group,
            backups=_dated_before(group.backups, op.data_at),
            replaced_backups=_dated_before(group.replaced_backups, op.data_at),
        )
        group = with_record(group, replace(record, data_at=op.data_at))
        group = replace(group, backup_pause=reply.pause)
    results = []
    for result in group.results:
        if result.kind is Kind.VERIFY and result.at > op.data_at:
            # It came before this backup, whatever date a wrong clock has given to it. With that
            # date, its failure would outlast all new backups, and none would be verified.
            results.append(replace(result, at=Instant(op.data_at - 1)))
        else:
            results.append(result)
    group = replace(group, backed_up_at=op.data_at, results=tuple(results))
    if op.request_id:
        return group  # a user's backup may go elsewhere, so it stands in for no scheduled one
    return replace(group, scheduled_at=now)


def _dated_before(records: Collection[BackupRecord], at: Instant) -> tuple[BackupRecord, ...]:
    """Correct dates that a wrong clock has given. Else no new backup would count as the latest."""
    return tuple(replace(each, data_at=min(each.data_at, Instant(at - 1))) for each in records)


def with_earlier_backup(
    view: StoreView, group: VolumeGroup, repository: str, earlier: ListedBackup | None
) -> VolumeGroup:
    """Note that a group's own repository has the backups of an earlier volume with its name."""
    if earlier is None or not is_backed_up_to(view, group, repository):
        return group
    names = (name for name in earlier.names if earlier.data_at < group.new_since.get(name, 0))
    name = min(names, default="")
    if not name:
        return group  # a user has chosen its data meanwhile
    if group.earlier_backup and group.earlier_backup.backup_id == earlier.id:
        was_removed = group.earlier_backup.was_removed  # a recovery changes the cluster's ID
    else:
        # A cluster forgets a volume that it has backed up only when a user removes it.
        was_removed = view.cluster is not None and earlier.cluster_id == view.cluster.id
    backup = EarlierBackup(
        name=name,
        repository=repository,
        backup_id=earlier.id,
        data_at=earlier.data_at,
        was_removed=was_removed,
    )
    return replace(group, earlier_backup=backup)


def as_chosen(group: VolumeGroup, names: Collection[str]) -> VolumeGroup:
    """Record that a user has chosen these volumes' data, so they no longer count as new."""
    new_since = {name: at for name, at in group.new_since.items() if name not in names}
    return replace(group, new_since=new_since, earlier_backup=None)


def with_record(group: VolumeGroup, record: BackupRecord) -> VolumeGroup:
    earlier = group.backup_record(record.repository)
    records = (*(other for other in group.backups if other != earlier), record)
    return replace(group, backups=records[-MAX_REPOSITORIES:])


def _promotion_message(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> str:
    source = node_name(view, group.primary)
    target = node_name(view, op.target)
    data_at = max(op.data_at, reply.replayed_to)
    data = f"with the data of {format_time(data_at)}, then {format_age(now - data_at)} old"
    if op.has_all_commits:
        data = "with all commits"
    parts = [
        {
            Kind.MOVE: f"moved from node {source} to {target}",
            Kind.FAILOVER: f"the copy on node {target} took over from {source} {data}",
            Kind.RESTORE: f"restored on node {target} {data}",
        }[op.kind]
    ]
    with_data = [name for name in op.names if not is_anchor(name)]
    if op.kind is Kind.RESTORE and len(with_data) > 1:
        parts.append(f"volumes {' and '.join(with_data)} came back together")
    if op.has_all_commits and (others := lacking_volumes(group, op)):
        parts.append(f"volume {' + '.join(others)} has the files of {format_time(op.data_at)}")
    if missing := ", ".join(name for name in group.names if name not in op.names):
        effect = "stays as it is" if op.target == group.primary else "starts empty"
        parts.append(f"volume {missing} was not in that data, and {effect}")
    if op.kind is not Kind.RESTORE:  # its warnings have the architecture of its backup
        written_on = architectures.of_data(view, group)
        parts.append(architectures.change_warning(written_on, view.node(op.target)))
    parts += op.warnings
    if reply.message:
        parts.append(f"{reply.message} there")
    parts += reply.warnings
    return "; ".join(filter(None, parts))


def _promote(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> ReplaceVolumeGroups:
    """The command that makes an operation's target the primary, after it has installed the data."""
    message = _promotion_message(view, group, op, reply, now)
    is_automatic_failover = op.kind is Kind.FAILOVER and not op.request_id
    lacking = lacking_volumes(group, op)
    if is_automatic_failover and lacking:
        # Nobody has agreed to this loss. It is stored in the same entry as the new primary, so
        # that no change of the leader can leave it unreported.
        loss = ClusterProblem.of(ProblemKind.WRITES_LOST, group.id, message, now)
        title = replace(group, names=lacking).title
        headline = f"{title} has lost the writes since {format_time(op.data_at)}"
        group = replace(group, loss=replace(loss, id=f"{loss.id}/{op.attempt}", headline=headline))

    # The other results are about the old primary. Their failures would be false alarms.
    lasting_results = {Kind.BACKUP, Kind.VERIFY}
    if op.kind is Kind.MOVE and is_pending_since_failover(view, group):
        lasting_results.add(Kind.FAILOVER)  # only its message has the age of the data

    if group.primary:
        # Only a move has taken all writes along, so only its source may be deleted. After a
        # failover or a restore, the old data is set aside.
        moved_as = op.snapshot if op.kind is Kind.MOVE else 0
        is_superseded = op.has_all_commits and not lacking
        group = with_stale(group, StaleData(group.primary, group.names, moved_as, is_superseded))
    group = without_stale(group, op.target)  # else a cleanup would set the new data aside

    expect = {group.id: group.version}
    for name in sorted(set(op.names) - set(group.names)):  # the backup has brought it along
        other = view.volumes.get(name)
        if other is not None:
            if not is_vacant(other):
                continue  # it has got data or a request meanwhile, whose record would be lost
            expect[other.id] = other.version
        group = replace(group, names=tuple(sorted((*group.names, name))))

    # The other copies have received the log of the old node, which may go beyond this data.
    group = databases.without_terms(group)
    if op.kind is not Kind.MOVE and not op.has_all_commits:
        group = databases.as_new_history(group, now)
    # Backups may have failed because of the old node or its data. The new data must not wait.
    group = without_backoff(group, Kind.BACKUP)
    # A volume that was not installed lacks the new stamp, and would count as outdated.
    is_whole = set(op.names) >= set(group.names)
    if op.kind is Kind.RESTORE:
        # Copies went on during the fetch. No copy from before this install may take over by
        # itself, or it would undo the restore.
        group = replace(group, restored_as=op.attempt)
        if not _restores_new_volume(group, op):
            group = as_chosen(group, op.names)
    group = replace(
        group,
        primary=op.target,
        candidates=(),
        incomplete=False,
        protected=is_whole,
        stamp=reply.stamp if is_whole else 0,
        outdated=False,
        empty=False,
        idle_since=0,  # the copies may be of other data, so none may count as having all writes
        lost_at=Instant(0),
        results=tuple(r for r in group.results if r.kind in lasting_results),
    )
    command = write(
        _with_result(group, op, message, now), message, warning=op.kind is Kind.FAILOVER
    )
    return replace(command, expect=expect)


def _restores_new_volume(group: VolumeGroup, op: VolumeOperation) -> bool:
    """Whether a restore only brings back a new volume, as after the loss of its node.

    That is no choice against the earlier volume, whose data the tasks still lack.
    """
    earlier = group.earlier_backup
    if earlier is None or op.backup is None or op.backup.sources:
        return False
    is_same_place = repository_key(op.backup.repository) == repository_key(earlier.repository)
    return is_same_place and op.data_at > earlier.data_at


def is_vacant(group: VolumeGroup) -> bool:
    """Whether a volume group is a single volume name with no data and no pending operation."""
    has_data = group.primary or group.candidates or group.shared
    return len(group.names) == 1 and not (has_data or group.requested or group.operations)


def fail(
    view: StoreView,
    group: VolumeGroup,
    op: VolumeOperation,
    reason: str,
    now: Instant,
    output: str = "",
) -> ReplaceVolumeGroups:
    """Record a volume operation's failure. One in the install phase is kept for a retry."""
    if op.kind in {Kind.CHECK, Kind.REPLAY}:
        return write(without_operation(group, op))  # its node is down; it is made up later
    has_changed_nothing = op.phase in {Phase.PREPARE, Phase.FETCHED}
    if has_changed_nothing and not _tests_protection(view, group, op):
        return refuse(view, group, op, reason, now)
    return _record_failure(view, group, op, reason, now, output=output)


def _tests_protection(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> bool:
    """Whether an early failure of this operation means that copies or backups do not work."""
    if op.kind is Kind.RESTORE:
        return False  # nothing was replaced yet
    if op.backup is None:
        return True
    # With another place, secret or command, a user's typing error may be the only cause.
    usual = usual_backup_spec(view, group)
    if usual is None or not is_usual_backup(view, group, op.backup):
        return False
    if op.kind is Kind.VERIFY:
        return not op.backup.backup_id or group.is_latest(op.backup.backup_id)
    return op.backup.command == usual.command


def refuse(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reason: str, now: Instant
) -> ReplaceVolumeGroups:
    """End an operation that was refused before it changed anything.

    A user's request usually ends without a problem being listed; any other operation counts as
    failed.
    """
    # A move stays queued. And without a node, a failed restore is why the service is still down.
    is_over = op.request_id and op.kind is not Kind.MOVE and not is_lost(view, group.primary)
    if not is_over or not view.supports(capabilities.VOLUME_REFUSALS):
        return _record_failure(view, group, op, reason, now)
    message = _failure_message(view, op, reason)
    ended = _with_result(group, op, message, now, failures=1)
    return write(replace(ended, results=group.results, refusal=ended.result(op.kind)), message)


def _failure_message(view: StoreView, op: VolumeOperation, reason: str) -> str:
    where = "to" if op.kind in {Kind.MOVE, Kind.COPY, Kind.FAILOVER} else "on"
    node = f" {where} node {node_name(view, op.target)}" if op.target else ""
    return f"{op.kind}{node} failed: {reason}"


def _record_failure(  # noqa: PLR0913 - options by keyword
    view: StoreView,
    group: VolumeGroup,
    op: VolumeOperation,
    reason: str,
    now: Instant,
    *,
    output: str = "",
    was_saved: bool = False,
) -> ReplaceVolumeGroups:
    last = group.result(op.kind)
    message = _failure_message(view, op, reason)
    failures = 1 + (last.failures if last else 0)
    group = _with_result(
        group, op, message, now, failures=failures, output=output, was_saved=was_saved
    )
    if op.kind is Kind.BACKUP and op.request_id and not was_saved:
        # Its user may not be watching, and relies on a backup that is spared as one made by hand.
        group = replace(group, owed_since=group.owed_since or op.attempt or group.version)
    if op.phase is Phase.INSTALL:
        # The target may be half replaced, and only this operation knows the snapshot to finish it.
        group = replace(group, operation=replace(op, attempt=0, failed=True))
    if last and last.message == message:
        return write(group, warning=True)  # else each retry would repeat the event
    return write(group, message, warning=True)


def skip_verification(group: VolumeGroup, op: VolumeOperation, now: Instant) -> VolumeGroup:
    """End a scheduled verification. It counts as failed, and is not tried again soon."""
    return _with_result(group, op, "verify was cancelled", now, failures=VERIFY_TRIES)


def _with_result(  # noqa: PLR0913 - options by keyword
    group: VolumeGroup,
    op: VolumeOperation,
    message: str,
    now: Instant,
    *,
    failures: int = 0,
    output: str = "",
    was_saved: bool = False,
) -> VolumeGroup:
    """Store an operation's result and end it. A user's failed move stays queued for a retry."""
    result = OperationResult(
        kind=op.kind,
        target=op.target,
        at=now,
        message=message,
        request_id=op.request_id,
        failures=failures,
        output=output,
        data_at=op.data_at,
        was_saved=was_saved,
        # A backup that fails before it has an attempt must still end the wait of ``backup now``.
        attempt=(op.attempt or group.version) if op.kind is Kind.BACKUP else 0,
    )
    requested = group.requested
    is_retried = failures and op.kind is Kind.MOVE
    if requested and requested.request_id == op.request_id and not is_retried:
        requested = None
    last = group.result(op.kind)
    if last and not last.failures and not message:
        # A success without news keeps the result before it, which may name data that was set aside.
        result = last
    if op.request_id:
        group = replace(group, refusal=None)
    others = (r for r in group.results if r.kind is not op.kind)
    return replace(without_operation(group, op), requested=requested, results=(*others, result))
