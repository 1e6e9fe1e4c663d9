"""Reports which volume data could be lost, and why copies or backups are missing."""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.control.volumes import checks, databases, failover, settings, sources, trial_replays
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.cron import CronSchedule
from swarmlet.model.objects import HostShutdown, Node, Secret, TaskState
from swarmlet.model.paths import name_first
from swarmlet.model.quantities import format_age, format_duration
from swarmlet.model.stack_dialect import change_advice, label_change
from swarmlet.model.volumes import labels, unpaused
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import VolumeCopy, VolumeGroup
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state import volumes
from swarmlet.state.lookup import node_name
from swarmlet.state.repositories import check_of
from swarmlet.state.store import StoreView

#: A scheduled backup is overdue after this time, or when the next one is due too.
BACKUP_GRACE: Final = 3600 * SECOND

#: The largest difference between the clocks of two leaders that does not count as a wrong clock.
_MAX_AHEAD: Final = 900 * SECOND

#: The limit of groups that one message names.
_MAX_NAMED: Final = 5


class Problem(NamedTuple):
    message: str
    advice: str = ""

    def __str__(self) -> str:
        return "; ".join(filter(None, self))


def is_misdated(at: Instant, now: Instant) -> bool:
    """Whether a past event is dated so far in the future that a clock was wrong."""
    return at > now + _MAX_AHEAD


def complete_copies(group: VolumeGroup) -> list[VolumeCopy]:
    """The copies that have all volumes of a group, the newest first."""
    copies = (copy for copy in group.copies if copy.names == group.names)
    return sorted(copies, key=lambda copy: copy.snapshot, reverse=True)


def takeover_note(view: StoreView, group: VolumeGroup) -> str:
    """Says when a copy will replace a lost primary by itself, and what is lost; "" if none will."""
    if group.operation is not None and group.operation.blocks_tasks:
        return ""  # an install has begun
    if not failover.is_needed(view, group):
        return ""
    copy = failover.forecast(view, group, group.lost_at).choice
    if copy is None or copy.obstacle:
        return ""
    wait = failover.wait_of(view, group)
    if group.awaited_since:
        when = f"at {format_time(group.awaited_since + wait)}"
    else:
        when = f"after {format_duration(wait)}"
    if not failover.lacking_volumes(group, copy):
        effect = "with all writes"
    elif copy.has_all_commits:
        effect = f"with all commits, but with the other files of {format_time(copy.data_at)}"
    else:
        effect = f"and the writes since {format_time(copy.data_at)} are lost then"
    return (
        f"unless you act, the copy on {node_name(view, copy.node_id)} takes over {when}, {effect}"
    )


def writes_at_risk(group: VolumeGroup, now: Instant) -> str:
    """A line with the ages of a volume group's newest copy, backup and verification."""
    newest = next(iter(complete_copies(group)), None)
    if newest is None:
        copy = "no copy"
    elif failover.has_all_writes(group, newest):
        copy = "a copy has all writes"
    elif any(each.is_complete and not each.replay_error for each in group.copies):
        copy = "a copy has all commits"
    else:
        copy = f"newest copy {format_age(now - newest.data_at)} old"
    if not group.backed_up_at:
        return f"{copy}, no backup"
    backup = f"{format_age(now - group.backed_up_at)} old"
    verified = f"{format_age(now - group.verified_at)} ago" if group.verified_at else "never"
    if is_misdated(group.backed_up_at, now):
        backup = "dated in the future"
    if is_misdated(group.verified_at, now):
        verified = "at a date in the future"
    if group.unpaused:
        backup += f" ({unpaused.NOTES[group.unpaused]})"
    line = f"{copy}, newest backup {backup}, verified {verified}"
    # A volume that was added since would seem to be in that backup.
    if added := [name for name in group.unsaved_names if not is_anchor(name)]:
        line += f"; {name_first(added)} {'has' if len(added) == 1 else 'have'} no backup yet"
    return line


# --- problems -------------------------------------------------------------------------------------


def all_problems(view: StoreView, group: VolumeGroup, now: Instant) -> list[Problem]:
    """All problems that keep a volume group from being protected as its settings ask."""
    return [*problems(view, group), *overdue(view, group, now)]


def problems(view: StoreView, group: VolumeGroup) -> Iterator[Problem]:
    """A group's problems that follow from the state, without those of overdue copies or backups."""
    group_labels = volumes.group_labels(view, group)
    wanted_copies = labels.COPIES.get(group_labels, 1) - 1
    # Also without a service: then no further backup comes, and the volume still looks backed up.
    if has_lost_latest(view, group):
        yield Problem(
            "its latest backup cannot be restored",
            f"swarmlet volume backups {group.id} shows whether an earlier one can; to make a new "
            f"one: swarmlet volume backup {group.id}",
        )
    if volumes.is_unneeded(view, group):
        return
    if group.shared:
        if wanted_copies or labels.REPOSITORY.name in group_labels:
            # Its owner would otherwise rely on copies and backups that are never made.
            yield Problem(
                "its settings ask for copies or backups, which such a volume does not get",
                "use the tools of its storage",
            )
        return
    # This needs no data, so it can be put right before the first backup fails.
    if missing := missing_secret(view, group_labels):
        yield Problem(missing)
    if group.candidates or group.incomplete:
        reason = volumes.unavailable_reason(view, group, has_subject=False)
        yield Problem(reason, sources.ways_to_data(view, group) if group.candidates else "")
    if not group.primary:
        return
    if group.empty:
        # No data is known yet, so a missing copy would be a false alarm. A lost node is none: the
        # first task may have written there, and the service waits for that node.
        if settings.is_lost(view, group.primary):
            yield from _primary_problems(view, group)
        return
    yield from _primary_problems(view, group)
    if earlier := earlier_volume_problem(view, group):
        yield earlier
    # A writer on the node of a copy would otherwise be noticed only when it blocks the failover.
    copy_nodes = (copy.node_id for copy in group.copies)
    # The default has promised no failover or restore, so there a writer matters only for a drain.
    if not group.by_default or volumes.moves_with_drain(view, group):
        yield from writing_services(view, group.names, group.primary, *copy_nodes)
    yield from architecture_problems(view, group)
    yield from _database_problems(view, group, wanted_copies)
    yield from _copy_problems(view, group, wanted_copies)
    yield from _failed_operations(view, group)
    yield from _warnings_of_tasks(view, group)


def architecture_problems(view: StoreView, group: VolumeGroup) -> Iterator[Problem]:
    """The problem of tasks that wait, because only nodes of another architecture suit them."""
    primary = view.node(group.primary)
    if primary is None or not settings.service_exclusions(view, group, primary):
        return
    suitable = [node for node in view.nodes() if not settings.task_exclusions(view, group, node)]
    if not suitable or any(settings.is_usable(view, group, node.id) for node in suitable):
        return
    node = min(suitable, key=lambda node: node.hostname)
    (foreign,) = settings.all_exclusions(view, group, node)
    yield Problem(
        f"its tasks cannot run on {primary.hostname}, and node {node.hostname} {foreign.reason}",
        f"to take the data there anyway: swarmlet volume move {group.id} {node.hostname}",
    )


def _database_problems(view: StoreView, group: VolumeGroup, wanted: int) -> Iterator[Problem]:
    record = group.database
    if record is None or databases.service_of(view, group) is None or group.lost_at:
        return
    if record.error:
        yield Problem(f"its database is only paused and copied like other files: {record.error}")
    elif wanted and not any(
        c.is_complete or failover.has_all_writes(group, c) for c in group.copies
    ):
        reason = f" ({record.copy_error})" if record.copy_error else ""
        yield Problem(f"the database is unprotected: no copy has all of its commits{reason}")
    if record.warning:
        yield Problem(record.warning)
    if record.log_error:
        yield Problem(f"the database's log does not reach its backups: {record.log_error}")
    if error := trial_replays.backup_error(view, group):
        yield Problem(
            f"a restore would not work, because a trial replay has failed: {error}",
            "" if group.owed_since else f"to try a new backup: swarmlet volume backup {group.id}",
        )
    if group.is_latest(record.unreached_backup):
        yield Problem(
            "the database's log does not follow its latest backup, as after a restore or a gap, so "
            "its latest commits cannot be restored before the next backup",
            "" if group.owed_since else f"make a new one: swarmlet volume backup {group.id}",
        )


def earlier_volume_problem(view: StoreView, group: VolumeGroup) -> Problem | None:
    """The problem that tasks run on a new volume, while backups have the data of an earlier one."""
    earlier = group.earlier_backup
    if earlier is None or earlier.was_removed:
        return None
    if not settings.is_backed_up_to(view, group, earlier.repository):
        return None
    name = earlier.name
    return Problem(
        f"volume {name} is new, and lacks the data of an earlier one with its name, whose last "
        f"backup is of {format_time(earlier.data_at)}",
        f"to go back to that data: swarmlet volume restore {name} --backup {earlier.backup_id[:8]}"
        f"; to go on without it: swarmlet volume backup --anew {name}",
    )


def has_lost_latest(view: StoreView, group: VolumeGroup) -> bool:
    """Whether the backup that a restore would take is known to be damaged, or gone."""
    has_damage = any(check.damage or check.given_up for check in view.repository_checks.values())
    if not has_damage and not group.replaced_backups:
        return False
    record = checks.usual_record(view, group)
    if record is None:
        return False
    if checks.has_displaced_latest(group, record):
        return True
    return check_of(view, record.repository, record.repository_id).is_lost(record.backup_id)


def _failed_operations(view: StoreView, group: VolumeGroup) -> Iterator[Problem]:
    for result in group.results:
        if not result.failures:
            continue
        if result.kind is Kind.FAILOVER and not settings.is_lost(view, group.primary):
            continue  # the primary is back and no failover is needed, so it would be a false alarm
        yield Problem(f"{result.message} ({format_time(result.at)})")
    # Only the last verification has a result. If an older backup has passed since, nothing else
    # says that a restore of the latest one would bring bad data.
    verification = group.result(Kind.VERIFY)
    is_reported = verification is not None and verification.failures > 0
    if group.is_latest(group.refuted_id) and not is_reported:
        yield Problem(
            f"the latest backup, {group.refuted_id[:8]}, has failed its verification",
            f"make another one: swarmlet volume backup {group.id}",
        )


def _warnings_of_tasks(view: StoreView, group: VolumeGroup) -> list[Problem]:
    """The nodes' warnings about running tasks, such as data that is kept outside of volumes."""
    warnings = {
        task.status.err
        for task in volumes.tasks_of(view, *group.names)
        if task.is_active and task.status.state is TaskState.RUNNING and task.status.err
    }
    return [Problem(warning) for warning in sorted(warnings)]


def writer_problem(writer: str, name: str, place: str = "its nodes") -> Problem:
    """The problem with a service or container that can write to a volume and is never stopped."""
    return Problem(
        f"{writer} has volume {name} open for writing, and swarmlet does not stop it, so it blocks "
        f"a failover, restore or move on {place}",
        "mount the volume read-only in it, or remove it",
    )


def writing_services(view: StoreView, names: Collection[str], *node_ids: str) -> list[Problem]:
    """A problem for each global or opted-out service that can write to volumes on these nodes."""
    users = (user for node_id in node_ids for user in settings.other_users(view, names, node_id))
    writers = {(task.service_name, mount.source) for task, mount in users if not mount.read_only}
    return [writer_problem(f"service {service}", name) for service, name in sorted(writers)]


def missing_secret(view: StoreView, group_labels: Mapping[str, str]) -> str:
    """A warning if the labels name a backup secret that does not exist; else ""."""
    secret = labels.SECRET.get(group_labels, "")
    if secret and not (view.secrets.by_name(secret) or view.secrets.get(secret)):
        return f"backups fail until the secret that {labels.SECRET.name} names is created"
    return ""


def secret_removal_warning(view: StoreView, secret: Secret) -> str:
    """The warning that backups fail without a secret; "" if none needs it."""
    keys = {secret.id, secret.spec.name}
    names = sorted(
        s.spec.name for s in view.services() if labels.SECRET.read(s.spec.labels) in keys
    )
    if not names:
        return ""
    return (
        f"the backups of {name_first(names)} fail until you create the secret "
        f"{secret.spec.name} again with the same RESTIC_PASSWORD, or set {labels.SECRET.flag}"
    )


def _primary_problems(view: StoreView, group: VolumeGroup) -> Iterator[Problem]:
    node = node_name(view, group.primary)
    if settings.is_lost(view, group.primary):
        message = f"its node {node} "
        message += "is down" if view.node(group.primary) else "was removed"
        if group.empty:
            message += ", and its first task may have written there"
        yield Problem(message, _lost_primary_advice(view, group))
        return
    if group.outdated:
        yield Problem(
            f"node {node} has lost the data, or has older data in its place, so it is not copied",
            _overview_advice(view, group),
        )
        return
    # Without stamps, an empty or older volume of this name would overwrite the good copies.
    if not view.supports(capabilities.VOLUME_STAMPS):
        older = "a manager"
    elif group.protected and not group.stamp and not group.operation:
        older = f"node {node}"  # it has answered without a stamp, and no operation brings one
    else:
        return
    yield Problem(
        f"{older} runs an older release, which takes any volume of this name for the data",
        "upgrade swarmlet there",
    )


def _is_rebooting(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a group's node is down for a reboot, so that waiting should bring all data back."""
    node = view.node(group.primary)
    if node is None or not settings.is_lost(view, node.id):
        return False
    return node.status.shutdown is HostShutdown.REBOOT and not group.found_on


def _overview_advice(view: StoreView, group: VolumeGroup) -> str:
    """The remedies for a lost volume in lists of problems, from which people copy in a hurry.

    They never include the removal of the volume, nor older data while its node only reboots.
    """
    services = settings.services_of(view, group)
    pointer = "see swarmlet volume ls"
    if services:
        pointer = f"swarmlet service why {services[0].spec.name} names the last resort"
    if _is_rebooting(view, group):
        return pointer
    return sources.recovery_advice(view, group, without_data=pointer)


def last_resort(view: StoreView, group: VolumeGroup) -> str:
    """The advice for lost data that lists of problems leave out; "" if they leave out none."""
    if group.shared or not group.primary:
        return ""
    if not (group.outdated or settings.is_lost(view, group.primary)):
        return ""
    if sources.ways_to_data(view, group) and not _is_rebooting(view, group):
        return ""
    return (
        f"the last resort, only if the data on {node_name(view, group.primary)} is lost for good: "
        f"{sources.recovery_advice(view, group)}"
    )


def _how_node_returns(node: Node) -> str:
    if node.status.shutdown is HostShutdown.REBOOT:
        return f"wait for {node.hostname}, which reboots"
    return f"start {node.hostname} again"


def _lost_primary_advice(view: StoreView, group: VolumeGroup) -> str:
    """Advice for volumes whose node is lost, with the remedy that loses the least data first."""
    advice = _overview_advice(view, group)
    primary = view.node(group.primary)
    op = group.operation
    if op and op.kind is Kind.FAILOVER and op.blocks_tasks and settings.is_ready(view, op.target):
        # A copy that is being installed is not among the copies, so the only advice would be a
        # backup, which lacks more writes.
        target = node_name(view, op.target)
        advice = f"the copy on {target} still takes over when nothing blocks it; or {advice}"
    elif primary and not settings.is_ready(view, group.found_on):
        # Only the node has all writes. It cannot return if it was removed, or if its machine has
        # joined again as another node.
        advice = f"{_how_node_returns(primary)}; only if it is lost for good, {advice}"
    if note := takeover_note(view, group):
        advice = f"{note}; {advice}"  # a user must know that waiting may drop writes too
    if group.by_default and not _is_rebooting(view, group):
        for service in settings.services_of(view, group)[:1]:
            command = change_advice(service.spec, label_change({labels.POLICY: "none"}))
            advice += f"; if it is only a cache, and need never be waited for: {command}"
    return advice


def _copy_problems(view: StoreView, group: VolumeGroup, wanted: int) -> Iterator[Problem]:
    copies = complete_copies(group)
    if not wanted:
        is_used = any(task.is_active for task in volumes.tasks_of(view, *group.names))
        if copies and is_used and not volumes.has_settings(view, group):
            yield Problem(
                "its service has no settings for volumes any more, so its copies grow old",
                f"set {labels.COPIES.name} again; 1 removes the copies",
            )
        return
    if len(copies) < wanted:
        yield Problem(f"{len(copies) + 1} of {wanted + 1} copies; {_why_copy_lacks(view, group)}")
    for copy in copies:
        # These lines do not change with the time. While the primary is up, overdue() has the age.
        candidate = failover.judge(view, group, copy, group.lost_at or copy.data_at)
        obstacles = [each for each in candidate.obstacles if _is_problem(group, each)]
        if obstacles:
            yield Problem(failover.describe(view, copy, obstacles))


def _is_problem(group: VolumeGroup, obstacle: failover.FailoverObstacle) -> bool:
    if obstacle.cause in failover.LIMITS_OF_MANAGERS:
        return False  # a small cluster is a choice, and ``service why`` says what it costs
    # While the primary is up, the database has a problem of its own for that.
    return obstacle.cause is not failover.Cause.LACKS_COMMITS or bool(group.lost_at)


def _why_copy_lacks(view: StoreView, group: VolumeGroup) -> str:
    holders = {group.primary, *(copy.node_id for copy in complete_copies(group))}
    for operation in group.operations:
        if operation.kind is Kind.COPY and operation.target not in holders:
            return f"the next one is being made on {node_name(view, operation.target)}"
    if settings.choose_target(view, group, Kind.COPY, lambda _: True):
        return "the next one has not been made yet"
    return f"each needs a node that suits the service{settings.nearest_miss(view, group, holders)}"


def overdue(view: StoreView, group: VolumeGroup, now: Instant) -> Iterator[Problem]:
    """Copies and backups that are too old, even if nothing has failed."""
    if group.shared or group.empty or not group.primary:
        return  # there is nothing to copy
    if group.lost_at:
        return  # the lost primary is the problem; these would only repeat it
    group_labels = volumes.group_labels(view, group)
    if labels.COPIES.get(group_labels, 1) > 1:
        # Said now, while a new copy can be made. After the loss of the primary it is too late.
        for copy in complete_copies(group):
            for obstacle in failover.judge(view, group, copy, now).obstacles:
                if obstacle.cause is failover.Cause.TOO_OLD:
                    yield Problem(failover.describe(view, copy, [obstacle]))
    schedule = labels.SCHEDULE.read(group_labels)
    if schedule is None or not group.scheduled_at or view.is_rehearsal:
        return
    if missed := missed_backup(schedule, group.scheduled_at, now):
        yield _with_unfinished_work(missed, group)


def _with_unfinished_work(missed: str, group: VolumeGroup) -> Problem:
    """Report an overdue backup, and name any backup, restore or check that still runs."""
    unfinished = next((op for op in group.operations if op.repository), None)
    if unfinished is None:
        return Problem(missed)
    return Problem(
        f"{missed}; a {unfinished.kind.noun} is still under way",
        "swarmlet work ls shows how far it is",
    )


def missed_backup(schedule: CronSchedule, scheduled_at: Instant, now: Instant) -> str:
    """A message if the first backup after ``scheduled_at`` is overdue; else ""."""
    due = schedule.next_after(scheduled_at)
    # A backup takes time. Without a grace, each one would raise an alarm while it runs.
    if scheduled_at and due < now and min(schedule.next_after(due), due + BACKUP_GRACE) < now:
        return f"the backup that was due at {schedule.format_time(due)} is not done"
    return ""


# --- departing nodes ------------------------------------------------------------------------------


def awaits_last_copy(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a group on a drained node needs a last copy before the node is switched off."""
    drained_since = settings.drained_since(view, group)
    if not drained_since or labels.COPIES.get(volumes.group_labels(view, group), 1) < 2:
        return False
    if group.empty or volumes.moves_with_drain(view, group):
        return False  # no such copy is made, so the drain would wait for ever
    for copy in group.copies:
        if not failover.has_all_writes(group, copy):
            continue
        # A plain container may have written after a copy from before the drain. But once the node
        # is lost, no better copy can come.
        if copy.snapshot > drained_since or settings.is_lost(view, group.primary):
            return False
    return True


def last_copy_failure(view: StoreView, group: VolumeGroup) -> str:
    """Why a drained node's last copy cannot be made; "" if it can, or if none is needed."""
    last = group.result(Kind.COPY)
    if not awaits_last_copy(view, group):
        return ""
    if not view.supports(capabilities.VOLUME_STAMPS):
        return "a manager runs an older release"
    if settings.is_lost(view, group.primary):
        return "the node is down"
    if group.idle_since < settings.drained_since(view, group) or group.operation:
        return ""
    if last and last.failures > 1:
        return last.message
    has_target = any(settings.is_ready(view, copy.node_id) for copy in group.copies) or bool(
        settings.choose_target(view, group, Kind.COPY, lambda _: True)
    )
    return "" if has_target else "no other node can take one"


def losses(view: StoreView, node_id: str) -> Iterator[tuple[VolumeGroup, str]]:
    """The volume groups that would lose data if a node left the cluster, each with a message."""
    node = node_name(view, node_id)
    for group in volumes.related_groups(view, node_id):
        if volumes.is_unneeded(view, group):
            continue
        if group.primary == node_id:
            if loss := _loss_with_primary(view, group):
                yield group, loss
        elif _has_last_copy(view, group, node_id):
            yield group, f"node {node} has the last copy of {group.title}"


def _copies_elsewhere(group: VolumeGroup, node_id: str) -> list[VolumeCopy]:
    """The copies on other nodes, the newest first. One that lacks a volume replaces nothing."""
    return [copy for copy in complete_copies(group) if copy.node_id != node_id]


def _loss_with_primary(view: StoreView, group: VolumeGroup) -> str:
    """The data that would be lost if a group's primary node left; "" for none."""
    node = node_name(view, group.primary)
    if group.empty:
        # The node has reported no container, but it may have been cut off before it could.
        return f"a task may have written to {group.title} on node {node}"
    # A copy on a node that is away does not count: that node may never return.
    copies = _copies_elsewhere(group, group.primary)
    reachable = [copy for copy in copies if settings.is_ready(view, copy.node_id)]
    if not reachable:
        return f"only node {node} has {group.title}"
    if any(failover.has_all_writes(group, copy) for copy in reachable):
        return ""
    since = format_time(reachable[0].data_at)
    return f"only node {node} has the writes to {group.title} since {since}"


def _has_last_copy(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    """Whether a node has a copy, and the primary and all other complete copies are lost."""
    if not settings.is_lost(view, group.primary):
        return False  # the primary can make a new copy
    if not any(copy.node_id == node_id for copy in group.copies):
        return False
    return all(settings.is_lost(view, copy.node_id) for copy in _copies_elsewhere(group, node_id))


def require_dispensable(view: StoreView, node_id: str) -> None:
    """Refuse to remove a node that has the only copy of some data. Raises FailedPrecondition."""
    lost = list(losses(view, node_id))
    if not lost:
        return
    group, _ = lost[0]
    node = node_name(view, node_id)
    if settings.is_lost(view, group.primary):
        remedy = sources.recovery_advice(view, group)
        if view.node(group.primary) and not settings.is_ready(view, group.found_on):
            remedy = f"start that node again, or if it is lost for good, {remedy}"
    elif labels.COPIES.get(volumes.group_labels(view, group), 1) > 1:
        remedy = f"to make a last copy, run swarmlet node drain --wait {node} on a manager"
    else:
        remedy = f"to take the data along, run swarmlet volume move {group.id} NODE on a manager"
    more = f", and {len(lost) - _MAX_NAMED} more" if len(lost) > _MAX_NAMED else ""
    raise FailedPrecondition(
        "; ".join(text for _, text in lost[:_MAX_NAMED]) + more,
        advice=f"{remedy}; --force goes on without that data, which stays on the machine's disk",
    )
