"""Forms volumes into groups, and keeps each group's record in step with its services and nodes."""

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from swarmlet.control.volumes import architectures, databases, operations, settings, sources
from swarmlet.control.volumes.protection import is_misdated
from swarmlet.control.volumes.settings import is_lost
from swarmlet.model import capabilities, older_texts
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.defaults import failure_timeouts
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Task, TaskState
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.records import (
    BackupRecord,
    StaleData,
    VolumeGroup,
    slot_volumes,
    task_volumes,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.access import grants_of, is_by_deployer
from swarmlet.state.commands import ReplaceVolumeGroups
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.task_claims import may_run


def dirty_volumes(view: StoreView, change: ChangeSet) -> set[str]:
    """The volume groups that a state change affects, and the volumes that have no group yet."""
    names = set(change.volumes)
    if view.volumes:
        for ident in change.nodes | change.services:
            names.update(view.volumes.related(ident))
        if change.nodes:  # it may be the first node that can take the volumes of a drained one
            for node in filter(lambda node: node.is_drained, view.nodes()):
                names.update(view.volumes.related(node.id))
    tasks = [task for task in change.tasks.values() if task.has_mounts]
    # The cluster's default policy may have changed.
    services = view.services() if change.cluster else map(view.service, change.services)
    for service in filter(None, services):
        if volumes.policy_of(view, service):
            tasks += view.active_tasks(service.id)
    # A one-off may have ended, and the cluster's backups give settings to every group.
    # Any group in a repository may run its check.
    backups_changed = change.of(view.backup_settings) or change.of(view.repository_checks)
    if change.cluster or change.containers or backups_changed:
        names.update(group.id for group in view.volumes.ordered())
    for task in tasks + volumes.tasks_of(view, *change.volumes):
        names.update(volumes.unlocated(view, task))
        # Also groups that it does not follow: it may have ceased to, or block their move.
        names.update(filter(view.volumes.get, task_volumes(task)))
    dirty = set(change.volumes)
    for name in names:
        group = view.volumes.get(name)
        dirty.add(group.id if group else name)
    return dirty


def needs_group(view: StoreView, name: str) -> bool:
    """Whether a task needs a volume that has no group yet, so that the nodes must be searched."""
    tasks = volumes.tasks_of(view, name)
    return any(task.is_active and name in volumes.unlocated(view, task) for task in tasks)


def needs_all_answers(view: StoreView, name: str) -> bool:
    """Whether the search for a volume waits for ever for a live node that lists no volumes.

    Only if a user has asked for its management. Else one node's broken engine would keep every new
    service with a volume from starting; that node then counts like one that is down.
    """
    services = (view.service(task.service_id) for task in volumes.tasks_of(view, name))
    return any(service and labels.is_managed(service.spec) for service in services)


def locate(
    view: StoreView, name: str, listings: Mapping[str, Collection[NodeVolume]]
) -> VolumeGroup:
    """Create a volume's group from the live nodes' volume lists, preferring a volume in use."""
    by_node = {node: v for node, listed in listings.items() for v in listed if v.name == name}
    for volume in by_node.values():
        # Moving or cleaning up shared storage would destroy what all nodes use. Another stack's
        # volume is left alone too, or a deployer's labels could back it up and so read it.
        if volume.storage or _is_foreign(view, volume):
            return VolumeGroup(names=(name,), shared=True)
    holders = sorted(_nodes_with_data(view, name, by_node, listings.keys()))
    group = new_group(name)
    if not holders:
        return replace(group, empty=True)
    if len(holders) > 1:
        # A user must choose: a guess could start the service on the wrong data.
        return replace(group, candidates=tuple(holders))
    if holders[0] in by_node and by_node[holders[0]].stamp > 0:
        # It has outlived its cluster. The backups of its name are its own, and have older data.
        group = operations.as_chosen(group, [name])
    return replace(group, primary=holders[0])


def new_group(name: str) -> VolumeGroup:
    """The record of a volume that is new to the cluster. :func:`refresh` gives it its date."""
    return VolumeGroup(names=(name,), new_since={name: Instant(0)})


def _nodes_with_data(
    view: StoreView, name: str, by_node: Mapping[str, NodeVolume], asked: Collection[str]
) -> set[str]:
    """The nodes that may have a volume's current data.

    ``by_node`` has the answers of the ``asked`` nodes.
    """
    tasks = [task for task in volumes.tasks_of(view, name) if view.node(task.node_id)]
    # What a task uses now counts. Else the remains of earlier tasks on other nodes would make a
    # running service wait for a user's choice. They are listed as data that was left behind.
    if in_use := {task.node_id for task in tasks if task.is_active}:
        return in_use
    # A node that is down lists nothing, but a task may have written there. If it were left out,
    # the service would start empty elsewhere.
    holders = {task.node_id for task in tasks if task.running_at or task.is_placed}
    holders.update(use.node_id for use in view.volume_uses.get(name, ()) if view.node(use.node_id))
    holders.difference_update(asked)
    blank = set[str]()
    for node_id, volume in by_node.items():
        # No task can mount a snapshot. And a global reader creates the volume on every node, so a
        # new service would wait for a choice among empty volumes.
        if volume.is_snapshot or _is_made_by_reader(view, node_id, volume):
            continue
        is_in_use = volume.writers or any(settings.other_users(view, [name], node_id))
        if volume.size == 0 and not volume.stamp and not is_in_use:
            blank.add(node_id)
        else:
            holders.add(node_id)
    # Nobody needs to choose an empty volume. One that exists on a single node was made for the
    # service there; if several nodes have one, any node will do.
    if not holders and len(blank) == 1:
        return blank
    return holders


def _is_foreign(view: StoreView, volume: NodeVolume) -> bool:
    """Whether a deployer's service names a volume of a stack that only its label remembers."""
    services = (view.service(task.service_id) for task in volumes.tasks_of(view, volume.name))
    stacks = {stack_of(s.spec) for s in services if s and is_by_deployer(view, s.spec)}
    return any(
        volume.labels.get(STACK_LABEL, stack) != stack
        and not grants_of(view, stack).allows(VOLUME, volume.name)
        for stack in stacks
    )


def _is_made_by_reader(view: StoreView, node_id: str, volume: NodeVolume) -> bool:
    """Whether a volume is empty, and exists only because a task such as an exporter reads it."""
    mounts = [mount for _, mount in settings.other_users(view, [volume.name], node_id)]
    is_only_read = bool(mounts) and all(mount.read_only for mount in mounts)
    return is_only_read and volume.size == 0 and not volume.stamp


# --- a group's record -----------------------------------------------------------------------------


def refresh(view: StoreView, group: VolumeGroup, now: Instant) -> VolumeGroup:
    """Update a volume group's record from the current services, tasks and primary node."""
    tasks = volumes.tasks_of(view, *group.names)
    group_labels = volumes.group_labels(view, group)
    updated = replace(
        group,
        owners=settings.current_owners(view, group),
        scheduled_at=_schedule_start(group, group_labels, now),
    )
    is_managed_again = updated.owners and not group.owners
    if is_managed_again:
        updated = _with_other_data(updated, tasks)
    if any(stale.node_id == updated.primary and stale.volumes for stale in updated.stale):
        # The cleanup would set aside the very data that counts.
        updated = operations.without_stale(updated, updated.primary)
    if not view.supports(capabilities.VOLUME_STAMPS):
        # The log would drop the fields below, and the same write would be proposed for ever.
        return updated

    updated = databases.with_record(view, updated, now)
    idle_since = _lasting_idle_since(view, group)
    has_copies = group.primary and (group.copies or labels.COPIES.get(group_labels, 1) > 1)
    is_used = any(task.is_placed for task in tasks) or volumes.has_one_off(view, group)
    is_idle = has_copies and not is_used
    if not is_idle:
        idle_since = 0  # a task may write, so no copy may count as having all writes
    elif not idle_since:
        idle_since = view.index
        # Copies may have failed because their pauses were too long. The last copy needs no pause,
        # and a drain waits for it, so it must not sit out their backoff.
        updated = operations.without_backoff(updated, Kind.COPY)

    if updated.empty:
        updated = _with_first_use(view, updated, tasks)

    lost_at = _lost_at(view, group, now)
    if not lost_at:
        lost_in_service = False
    elif group.lost_at:
        # Decided once, at the loss: draining a dead node must not block the failover.
        lost_in_service = group.lost_in_service
    else:
        lost_in_service = not settings.drained_since(view, group)
    return replace(
        updated,
        idle_since=idle_since,
        lost_at=lost_at,
        found_on=group.found_on if lost_at else "",
        found=group.found if sources.is_sought(view, group) else (),
        new_since={name: at or now for name, at in group.new_since.items()},
        lost_in_service=lost_in_service,
        architecture=_architecture(view, updated),
        backups=group.backups or _backups_of_format_6(group, group_labels),
    )


def _architecture(view: StoreView, group: VolumeGroup) -> str:
    if not view.supports(capabilities.DATA_ARCHITECTURES):
        return ""  # the log would drop the field, and the write would be proposed for ever
    return architectures.of_data(view, group)


def _schedule_start(group: VolumeGroup, group_labels: Mapping[str, str], now: Instant) -> Instant:
    """The time after which the next scheduled backup comes; 0 without a schedule."""
    if labels.SCHEDULE.read(group_labels) is None:
        return Instant(0)  # else a schedule that is set again would be overdue at once
    if group.scheduled_at <= 0:
        return now
    if is_misdated(group.scheduled_at, now):
        return now  # a wrong clock has set it, and no backup would be made until that date
    return group.scheduled_at


def _lasting_idle_since(view: StoreView, group: VolumeGroup) -> int:
    """The group's ``idle_since``, or 0 if its node was drained after that.

    A plain container may have written since the last task. The drain must make a new last copy, or
    those writes would leave with the node. A node that is not ready cannot make one, so there the
    old copy goes on counting.
    """
    is_drained_since = group.idle_since < settings.drained_since(view, group)
    if is_drained_since and settings.is_ready(view, group.primary):
        return 0
    return group.idle_since


def _with_other_data(group: VolumeGroup, tasks: list[Task]) -> VolumeGroup:
    """Unset the primary node if tasks also wrote elsewhere while the volumes were unmanaged."""
    known = {group.primary, *(stale.node_id for stale in group.stale if stale.volumes)}
    others = {task.node_id for task in tasks if task.is_active and task.is_placed} - known
    if not others or not group.primary or group.operation:
        return group
    # The recorded primary may be long outdated. If it stayed, the running tasks would be stopped
    # and sent back to its old data. So a user chooses, and the copies of that data no longer count.
    candidates = tuple(sorted({group.primary, *others}))
    for copy in group.copies:
        group = operations.with_stale(group, StaleData(copy.node_id))
    return replace(group, primary="", candidates=candidates, copies=(), protected=False, stamp=0)


def _with_first_use(view: StoreView, group: VolumeGroup, tasks: list[Task]) -> VolumeGroup:
    """Clear ``empty`` once a container used the volumes. Unset a primary whose tasks got none.

    A primary that left a task unreported stays, marked as stale: the task may have written there.
    """
    if not group.primary:
        # A task may have been placed just before the primary was unset, and will write there.
        placed = (task.node_id for task in tasks if task.is_active and task.is_placed)
        group = replace(group, primary=next(placed, ""))
    if any(task.container_id or task.running_at for task in tasks):
        return replace(group, empty=False)
    if view.node(group.primary) is None:
        return group  # nobody can be asked, so only a user may give up what a removed node has
    if _is_in_doubt(group):
        return group  # that a later task was rejected does not prove that the first wrote nothing
    if any(may_run(view, task) for task in tasks):
        return group  # it may create the volumes at any moment
    if _ended_unused([task for task in tasks if task.node_id == group.primary]):
        # Else a service would be bound for good to a node that has rejected it, and has no data.
        return replace(group, primary="")
    # The mark makes the leader ask the node for its volumes, as soon as it is ready.
    return operations.with_stale(group, StaleData(group.primary))


def _ended_unused(tasks: list[Task]) -> bool:
    """Whether these tasks, which have no container, were reported as ended by their own node.

    The leader orphans a task without the node's word. If all tasks were deleted, nothing is known.
    """
    is_unreported = any(task.is_placed or task.status.state is TaskState.ORPHANED for task in tasks)
    return bool(tasks) and not is_unreported


def _is_in_doubt(group: VolumeGroup) -> bool:
    return group.empty and any(stale.node_id == group.primary for stale in group.stale)


def must_ask_primary(view: StoreView, group: VolumeGroup) -> bool:
    """Whether the primary node can now tell if an unreported task has created the volumes."""
    return _is_in_doubt(group) and settings.is_ready(view, group.primary) and not group.operations


def with_listing(
    view: StoreView, group: VolumeGroup, listed: Collection[NodeVolume]
) -> VolumeGroup:
    """Keep new volumes on their primary node if it lists them, or if a task may create them."""
    if any(volume.name in group.names and not volume.is_snapshot for volume in listed):
        return replace(group, empty=False)
    is_needed = any(may_run(view, task) for task in volumes.tasks_of(view, *group.names))
    group = operations.without_stale(group, group.primary)
    return group if is_needed else replace(group, primary="")


def with_survey(
    view: StoreView, group: VolumeGroup, listings: Mapping[str, Collection[NodeVolume]]
) -> VolumeGroup:
    """Record which nodes have data of a volume group whose data is being searched for."""
    if not sources.is_sought(view, group):
        return group
    if is_lost(view, group.primary):
        group = with_found_data(group, listings)
    if not view.supports(capabilities.VOLUME_LOCATIONS):
        return group  # the log would drop the rest, and it would be news at each survey
    return sources.with_listings(group, listings)


def with_found_data(
    group: VolumeGroup, listings: Mapping[str, Collection[NodeVolume]]
) -> VolumeGroup:
    """Record which node now has the volumes of a lost node, judging by their version stamps."""
    if not group.stamp:
        return replace(group, found_on="")  # any volume of this name would pass for the data
    # An install that never ended leaves high stamps on volumes that have an older copy's data.
    half_installed = {stale.node_id for stale in group.stale if stale.volumes}
    stamps = {}
    for node_id in sorted(listings.keys() - half_installed):
        own = {v.name: v.stamp for v in listings[node_id] if not v.is_snapshot}
        lowest = min(own.get(name, 0) for name in group.names)  # one missing volume rules it out
        if lowest >= group.stamp:
            stamps[node_id] = lowest
    return replace(group, found_on=max(stamps, key=stamps.__getitem__, default=""))


def _lost_at(view: StoreView, group: VolumeGroup, now: Instant) -> Instant:
    """The time of the last contact with a lost primary; 0 if it is not lost."""
    if not group.primary or not is_lost(view, group.primary):
        return Instant(0)
    if group.lost_at:
        # The first date stays. A later one, as after the node's removal, would make the copies seem
        # to lack more writes, and max-age would forbid the failover.
        return group.lost_at
    node = view.node(group.primary)
    if node is None:
        return now
    if view.cluster is None:
        return node.status.since
    _, silence = failure_timeouts(view.cluster.spec, len(view.nodes()))
    return Instant(node.status.since - silence)  # it was silent that long before it counted as down


def _backups_of_format_6(
    group: VolumeGroup, group_labels: Mapping[str, str]
) -> tuple[BackupRecord, ...]:
    """The backup record of a group from format 6, which has the repository only in a message.

    Without it, the group's own backups would count as those of another volume, and never expire.
    """
    repository = labels.REPOSITORY.get(group_labels, "")
    last = group.result(Kind.BACKUP)
    if not repository or last is None or last.failures:
        return ()
    if group.replaced_backups:
        return ()  # another repository is in that place now, and what it has must not expire
    if not older_texts.is_backup_to(last.message, repository):
        return ()
    return (BackupRecord(repository=repository),)


# --- merging and splitting ------------------------------------------------------------------------


def _present_tasks(view: StoreView, group: VolumeGroup) -> list[Task]:
    """A group's active tasks, without those on lost nodes: their spec may have been rolled back."""
    tasks = (task for task in volumes.tasks_of(view, *group.names) if task.is_active)
    return [task for task in tasks if not (task.node_id and is_lost(view, task.node_id))]


def neighbours(view: StoreView, group: VolumeGroup) -> Iterator[VolumeGroup]:
    """The other volume groups on the same node that a task mounts together with this one."""
    # An empty group's volumes may not exist yet. Copies of a group with them would fail.
    if not group.primary or group.empty:
        return
    for task in _present_tasks(view, group):
        for other in volumes.groups_of(view, task):
            if other.id != group.id and other.primary == group.primary and not other.empty:
                yield other


def merge(view: StoreView, group: VolumeGroup) -> ReplaceVolumeGroups | None:
    """The command that merges two volume groups which one task mounts together, or None."""
    other = next((g for g in neighbours(view, group) if _can_merge(group, g)), None)
    if other is None:
        return None
    # The dates and results are those of the better protected group, so that adding a volume to a
    # database does not wipe out the history of its backups.
    minor, major = sorted((other, group), key=lambda g: (g.backed_up_at, len(g.copies)))
    merged = replace(
        major,
        names=tuple(sorted(group.names + other.names)),
        owners=group.owners + other.owners,
        # Each lacks a volume now, so none takes over by itself. A user may still need one.
        copies=group.copies + other.copies,
        requested=group.requested or other.requested,
        background=None,  # it would back up or restore only a part
        # What is wrong with one volume is wrong with the group, since tasks need all of them.
        incomplete=group.incomplete or other.incomplete,
        protected=group.protected and other.protected,
        stamp=min(group.stamp, other.stamp),  # the higher one would make a good volume outdated
        idle_since=0,
        by_default=group.by_default and other.by_default,
        apart=tuple(sorted({*group.apart, *other.apart})),
        new_since=dict(sorted((group.new_since | other.new_since).items())),
        earlier_backup=major.earlier_backup or minor.earlier_backup,
        owed_since=max(group.owed_since, other.owed_since),
        database=major.database or minor.database,
    )
    for stale in minor.stale:
        merged = operations.with_stale(merged, stale)
    for record in minor.backups:
        own = merged.backup_record(record.repository) or record
        merged = operations.with_record(merged, _merged_record(own, record))
    expect = {group.id: group.version, other.id: other.version}
    return ReplaceVolumeGroups(expect=expect, groups=(merged,))


def _merged_record(major: BackupRecord, minor: BackupRecord) -> BackupRecord:
    """Merge two groups' backup records for one repository, keeping ``major``'s latest backup."""
    kept = major.kept
    if kept and minor.repository_id == major.repository_id:
        kept = (*(ident for ident in minor.kept if ident not in kept), *kept)
    rank = min(major.rank, minor.rank)  # either may have a later backup whose reply was lost
    # The later date: the backups before it are another volume's, and must not expire.
    return replace(major, since=max(major.since, minor.since), kept=kept, rank=rank)


def _can_merge(group: VolumeGroup, other: VolumeGroup) -> bool:
    if other.requested and group.requested:
        return False  # a group holds one request, so a user's other one would be lost
    if group.outdated or other.outdated:
        # The merged group has the lower stamp, which the bad data may pass. And the way back to
        # good data would replace the healthy volume too.
        return False
    return other.operation is None  # it would be dropped halfway, or move only a part


def split(view: StoreView, group: VolumeGroup) -> ReplaceVolumeGroups | None:
    """Split off volumes that are no longer mounted, so that copies need not include them."""
    if len(group.names) == 1:
        return None
    if not group.owners:
        return None  # without a spec that says what is mounted, the volumes stay together
    if group.requested or group.incomplete:
        return None  # the request would be lost, and a restore must replace all that it began
    mounted = _mounted_volumes(view, group)
    unused = [name for name in group.names if name not in mounted]
    if not unused or mounted.isdisjoint(group.names):
        return None
    rest = replace(part_of(group, unused), owners=(), results=(), refusal=None)
    return ReplaceVolumeGroups(
        expect={group.id: group.version},
        groups=(part_of(group, mounted), rest),
        event=f"{rest.title} is no longer mounted; its data stays, without new copies or backups",
    )


def _mounted_volumes(view: StoreView, group: VolumeGroup) -> set[str]:
    """The volumes that a group's tasks mount now, or that its owners' next tasks will mount."""
    # A task of the previous spec may still write to a volume that an update takes away.
    mounted = {name for task in _present_tasks(view, group) for name in task_volumes(task)}
    # A service that sleeps or is scaled to 0 has no task, but still needs its volumes.
    for service_id, number in group.owners:
        if service := view.service(service_id):
            spec = service.spec
            mounted.update(slot_volumes(spec.task_template, service_id, spec.name, number))
    return mounted


def part_of(group: VolumeGroup, wanted: Collection[str]) -> VolumeGroup:
    """A copy of a volume group with only the ``wanted`` volumes, and without its operations."""

    def kept(names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(name for name in names if name in wanted)

    if group.database and volume_of(group.database.path) not in wanted:
        # Else this part would have the settings of the other part's database removed.
        group = replace(databases.without_terms(group), database=None)
    earlier = group.earlier_backup
    return replace(
        group,
        names=kept(group.names),
        new_since={name: at for name, at in group.new_since.items() if name in wanted},
        earlier_backup=earlier if earlier and earlier.name in wanted else None,
        requested=None,
        operation=None,
        background=None,
        copies=tuple(replace(c, names=kept(c.names)) for c in group.copies if kept(c.names)),
        stale=tuple(replace(stale, volumes=kept(stale.volumes)) for stale in group.stale),
    )
