"""Where a task with local volumes may run, and how volume groups are written.

The state machine checks each placement, so a late decision cannot start a task without its data.
"""

from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.constraints import node_matches
from swarmlet.model.objects import NodeState, OneOff, Service, Task, TaskState
from swarmlet.model.reboots import turn_of
from swarmlet.model.specs import Availability, ServiceSpec
from swarmlet.model.volumes import default_policy
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.records import VolumeGroup, slot_volumes, task_volumes
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.store import Store, StoreView, applies
from swarmlet.state.task_claims import is_held_for


class VolumeAffinity(NamedTuple):
    """The node that a task needs ("" for any), or why it must wait."""

    node_id: str = ""
    wait: str = ""


def policy_of(view: StoreView, service: Service) -> str:
    """A service's volume policy, by its labels or the cluster's default; "" if neither has one."""
    spec = service.spec
    if volume_labels.is_managed(spec) or volume_labels.is_opted_out(spec.labels):
        return volume_labels.own_policy(spec.labels)
    return "move" if is_default_on(view) and suits_default(view, service) else ""


def is_default_on(view: StoreView) -> bool:
    """Whether the cluster's default volume policy is ``move``."""
    cluster = view.cluster
    if cluster is None or view.effective_format < formats.V0_5:
        return False
    return default_policy.SETTING.get(cluster.spec.labels, cluster.volume_policy) == "move"


def suits_default(view: StoreView, service: Service) -> bool:
    """Whether a service has no volume settings, one replica, and a local volume that it writes."""
    main = main_of(view, service) or service
    if volume_labels.has_settings(service.spec) or volume_labels.has_settings(main.spec):
        return False
    if not default_policy.is_single(main.spec) or _has_several_slots(view, main):
        return False
    return bool(default_policy.written_sources(service.spec))


def _has_several_slots(view: StoreView, service: Service) -> bool:
    """Whether a service has several replicas, or still has them while it is scaled down."""
    if default_policy.most_replicas(service.spec) > 1:
        return True
    if service.spec.is_job:
        return False
    slots = (task.slot for task in view.active_tasks(service.id))
    first = next(slots, 0)
    return any(slot != first for slot in slots)


def written_volumes(view: StoreView, service: Service, slot: int = 0) -> list[str]:
    """The local volumes that a service of one replica writes.

    ``slot`` is the slot that it last had, for when it has no active task.
    """
    main = main_of(view, service) or service
    slot = next((task.slot for task in view.active_tasks(main.id)), slot or 1)
    mounts = slot_volumes(service.spec.task_template, service.id, service.spec.name, slot)
    sources = default_policy.written_sources(service.spec)
    return [name for name, mount in mounts.items() if mount.source in sources]


def default_keepers(view: StoreView, name: str) -> list[Service]:
    """The services that the default policy ties to a volume.

    Other services that mount it must run on the same node.
    """
    group = view.volumes.get(name)
    slots = dict.fromkeys(view.volumes.service_ids(name), 0) | dict(group.owners if group else ())
    return [
        member
        for service in filter(None, map(view.service, sorted(slots)))
        for member in (service, *sidecars_of(view, service))
        if not volume_labels.has_settings(member.spec) and policy_of(view, member) == "move"
        if name in written_volumes(view, member, slots[service.id])
    ]


def follows_volumes(view: StoreView, task: Task) -> bool:
    """Whether a task must run on the node of its volumes: its service has not opted out."""
    service = view.service(task.service_id)
    is_opted_out = service is not None and volume_labels.is_opted_out(service.spec.labels)
    return not is_opted_out or has_managed_sidecar(task)


def has_managed_sidecar(task: Task) -> bool:
    return task.group is not None and any(member.is_managed for member in task.group.members)


def follows(view: StoreView, task: Task, name: str) -> bool:
    """Whether a task must run on the node of one volume, once that node is known."""
    if not follows_volumes(view, task):
        return False
    group = view.volumes.get(name)
    if group is None or not (group.by_default or group.apart):
        return True
    service = view.service(task.service_id)
    if service is None:
        return task.node_id == group.primary  # its service was removed, but it may still write
    main = main_of(view, service) or service
    if any(volume_labels.is_managed(s.spec) for s in (main, *sidecars_of(view, main))):
        return True
    if main.spec.name in group.apart:
        return False
    if group.by_default and _has_several_slots(view, main):
        # Replicas spread as in Swarm, unless they share the volume with a service that stays.
        return any(default_keepers(view, own) for own in group.names)
    return not group.by_default or is_default_on(view)


def groups_of(view: StoreView, task: Task) -> list[VolumeGroup]:
    """The volume groups that decide where a task runs."""
    if not view.volumes:
        return []
    groups = (view.volumes.get(name) for name in task_volumes(task) if follows(view, task, name))
    return list({group.id: group for group in groups if group and not group.shared}.values())


def tasks_of(view: StoreView, *names: str) -> list[Task]:
    """The tasks that are bound to these volumes, ended ones included."""
    found = {
        task.id: task
        for name in names
        for task in map(view.task, view.volumes.task_ids(name))
        if task and follows(view, task, name)
    }
    return [found[ident] for ident in sorted(found)]


def is_beside_kept_data(view: StoreView, task: Task) -> bool:
    """Whether a task is on the node where the default volume policy keeps one of its volumes.

    So is a task that has no node yet, if its slot has run there: it is about to return.
    """
    groups = filter(None, map(view.volumes.get, task_volumes(task)))
    homes = {group.primary for group in groups if group.by_default}
    if task.node_id or not homes:
        return task.node_id in homes
    earlier = (other for other in view.tasks_in_slot(task.slot_key) if other.running_at)
    return any(other.node_id in homes for other in earlier)


def related_groups(view: StoreView, ident: str) -> list[VolumeGroup]:
    return list(filter(None, map(view.volumes.get, sorted(view.volumes.related(ident)))))


def repository_user(view: StoreView, repository: str, *, to_read: bool) -> VolumeGroup | None:
    """The volume group, if any, whose running operation blocks another on this repository.

    Readers share a repository. A writer has it alone, since its prune rewrites what others read.
    """
    may_share = to_read and view.effective_format >= formats.V0_6
    for group in related_groups(view, repository):
        for op in group.operations:
            if op.repository == repository and not (may_share and op.only_reads):
                return group
    return None


def must_stop_first(view: StoreView, service: Service, task: Task) -> bool:
    """Whether a task must stop before its replacement starts: both write a managed volume."""
    if task.sidecar_volumes:
        # Sidecars are replaced with their main task, so their volumes would get two writers too.
        for other in view.sidecar_tasks(task.id):
            sidecar = view.service(other.service_id)
            if sidecar and must_stop_first(view, sidecar, other):
                return True
    spec = service.spec
    if not task.spec.container.mounts or not volume_labels.exclusive_sources(spec):
        return False  # volumes that replicas share, or only read, bear one more task
    next_names = slot_volumes(spec.task_template, service.id, spec.name, task.number)
    managed = {name for group in groups_of(view, task) for name in group.names}
    managed.update(unlocated(view, task))
    return not managed.isdisjoint(next_names)


def group_labels(view: StoreView, group: VolumeGroup) -> dict[str, str]:
    """The merged labels of the services that own a volume group; the first by name wins.

    Unless these name a place for backups, or opt out, the cluster's backups add their settings.
    """
    services = filter(None, (view.service(service_id) for service_id, _ in group.owners))
    specs = sorted((service.spec for service in services), key=lambda spec: spec.name, reverse=True)
    merged = {
        name: value
        for spec in specs
        for name, value in spec.labels.items()
        if (name, value) != (volume_labels.REPOSITORY.name, volume_labels.NO_BACKUP)
    }
    if view.cluster_backups is None or volume_labels.REPOSITORY.name in merged:
        return merged
    if group.shared or all(map(is_anchor, group.names)):
        return merged  # there is nothing to save, and tasks would be paused for it
    # One service must not leave the data of another without backups, so all have to opt out.
    users = specs or _specs_of_followers(view, group)
    if all(volume_labels.wants_no_backup(spec.labels) for spec in users):
        return merged
    return view.cluster_backups.volume_labels | merged


def _specs_of_followers(view: StoreView, group: VolumeGroup) -> list[ServiceSpec]:
    """The specs of the services whose active tasks mount a group's volumes.

    They need not own the group, as after a user has moved it.
    """
    idents = {task.service_id for task in tasks_of(view, *group.names) if task.is_active}
    return [service.spec for service in filter(None, map(view.service, idents))]


def has_settings(view: StoreView, group: VolumeGroup) -> bool:
    """Whether any owner of a volume group has volume labels."""
    services = filter(None, (view.service(service_id) for service_id, _ in group.owners))
    return any(volume_labels.is_managed(service.spec) for service in services)


def is_unneeded(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a group that the default policy created has no owner and no active task.

    It then only remembers the node for a service that may come back.
    """
    if not group.by_default or group.owners:
        return False
    return not any(task.is_active for task in tasks_of(view, *group.names))


def group_policy(view: StoreView, group: VolumeGroup) -> str:
    """The policy of a volume group: "move" or "stay". An owner's labels go before the default."""
    if group.anchor and view.effective_format >= formats.V0_5:
        return "stay"
    if has_settings(view, group):
        return volume_labels.own_policy(group_labels(view, group))
    is_kept = bool(group.owners) or (group.by_default and not is_unneeded(view, group))
    return "move" if is_kept and is_default_on(view) else "stay"


def moves_with_drain(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a volume group must leave its draining node. Its tasks run on during the copy."""
    return group.primary not in view.down_nodes() and _leaves_with_drain(view, group)


def _leaves_with_drain(view: StoreView, group: VolumeGroup) -> bool:
    node = view.node(group.primary)
    if node is None or not node.is_drained:
        return False
    if group_policy(view, group) != "move":
        return False
    if is_move_asked_for(view, group):
        return True
    # Nobody has asked for a move, so maintenance does not depend on one that is needless or
    # impossible. The tasks stop, and wait for their node.
    turn = turn_of(node)
    is_rebooting = turn is not None and bool(turn.availability)
    return not is_rebooting and _has_other_node(view, group)


def is_move_asked_for(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a user's own settings give a volume group the policy ``move``."""
    services = filter(None, (view.service(service_id) for service_id, _ in group.owners))
    managed = (service.spec for service in services if volume_labels.is_managed(service.spec))
    is_implied = all(map(volume_labels.has_implied_policy, managed))
    is_named = volume_labels.POLICY.name in group_labels(view, group)
    return is_named and not is_implied and group_policy(view, group) == "move"


def _has_other_node(view: StoreView, group: VolumeGroup) -> bool:
    """Whether an active node meets the constraints of all services that use a volume group."""
    idents = {task.service_id for task in tasks_of(view, *group.names) if task.is_active}
    services = filter(None, map(view.service, idents.union(dict(group.owners))))
    rules = tuple(c for s in services for c in s.spec.task_template.effective_placement.constraints)
    active = (node for node in view.nodes() if node.spec.availability is Availability.ACTIVE)
    return any(node_matches(rules, node) for node in active)


def awaits_move(view: StoreView, task: Task) -> bool:
    """Whether a task on a draining node stays until its volumes have moved."""
    node = view.node(task.node_id)
    # If a stall stopped the task, it would be down for the whole copy that follows.
    may_stall = node is not None and node.is_awaited
    leaves = _leaves_with_drain if may_stall else moves_with_drain
    return any(leaves(view, group) for group in groups_of(view, task))


def destinations(view: StoreView, task: Task) -> set[str]:
    """A task's node, and the nodes that have or are receiving a copy of its volumes."""
    groups = groups_of(view, task)
    targets = (op.target for group in groups for op in group.operations)
    return {task.node_id, *targets, *(copy.node_id for group in groups for copy in group.copies)}


def unlocated(view: StoreView, task: Task) -> list[str]:
    """A task's managed volumes whose node is not recorded yet: those in no volume group."""
    service = view.service(task.service_id)
    is_managed = service is not None and volume_labels.is_managed(service.spec)
    is_managed = is_managed or has_managed_sidecar(task)
    if view.effective_format < formats.V0_2:
        return []
    if is_managed or any(not group.by_default for group in groups_of(view, task)):
        return [name for name in task_volumes(task) if view.volumes.get(name) is None]
    if not is_default_on(view) or not follows_volumes(view, task):
        return []
    # Not volumes that are only read: their owner may have put one on every node.
    unknown = (name for name in task_volumes(task) if view.volumes.get(name) is None)
    return [name for name in unknown if default_keepers(view, name)]


def affinity(view: StoreView, task: Task) -> VolumeAffinity:
    """The node that a task's volumes require, or the reason why the task must wait."""
    if not task.has_mounts:
        return VolumeAffinity()
    if names := unlocated(view, task):
        # Some node may have the volume. On any other, the engine would create an empty one.
        return VolumeAffinity(
            wait=f"asking all nodes for volume {names[0]} (see swarmlet volume ls)"
        )
    groups = groups_of(view, task)
    for group in groups:
        if reason := unavailable_reason(view, group):
            return VolumeAffinity(wait=reason)
    by_node = {group.primary: group for group in groups if group.primary}
    if not by_node:
        return VolumeAffinity()  # the volumes are new; the placement binds them to its node
    if len(by_node) > 1:
        # On either node, some of the volumes would start empty.
        return VolumeAffinity(wait=_scattered_reason(view, by_node))
    # Two tasks of one slot would be two writers, which damages a database.
    if any(_still_writes(view, other, task) for other in view.tasks_in_slot(task.slot_key)):
        return VolumeAffinity(wait=f"another task of the slot still uses {groups[0].title}")
    (node_id,) = by_node
    return VolumeAffinity(node_id)


def _scattered_reason(view: StoreView, by_node: dict[str, VolumeGroup]) -> str:
    places = " and ".join(f"{g.title} is on {node_name(view, n)}" for n, g in by_node.items())
    first, *_, last = by_node.values()
    command = "swarmlet volume move"
    if view.effective_format >= formats.V0_3:  # all managers must store the same text
        command += f" {last.id} {node_name(view, first.primary)}"
    return f"{places}; bring them together with {command}"


def _still_writes(view: StoreView, other: Task, task: Task) -> bool:
    """Whether ``other`` may still write the volumes, so that its replacement ``task`` must wait."""
    if other.id == task.id or not other.is_active or other.status.state < TaskState.ASSIGNED:
        return False
    if task.main_task:
        return False  # its main task has waited, and it is held until its predecessor has ended
    if other.spec_version == task.spec_version:
        return True
    if view.effective_format < formats.V0_3:
        return False  # managers of 0.2.0 allow this placement, and all must store the same
    if view.effective_format >= formats.V0_5 and is_held_for(task, other):
        return False  # it is only prepared, and starts when the other has ended
    # The service was updated while the node was down. The old task stays if the node returns, and
    # would write beside its successor.
    service = view.service(task.service_id)
    return service is not None and must_stop_first(view, service, other)


def unavailable_reason(view: StoreView, group: VolumeGroup, *, has_subject: bool = True) -> str:
    """Why no task can start with a group's volumes now; "" if one can.

    Without ``has_subject`` the text does not begin with the volumes: its line names them already.
    """
    subject = f"{group.title} " if has_subject else ""
    if group.candidates:
        nodes = ", ".join(sorted(node_name(view, ident) for ident in group.candidates))
        return (
            f"{subject}exists on several nodes ({nodes}); choose the data that counts: "
            f"swarmlet volume move {group.id} NODE --from NODE"
        )
    operation = group.operation
    if operation and operation.blocks_tasks:
        target = node_name(view, operation.target)
        return f"waiting for the {operation.kind} of {group.title} to node {target}"
    if group.incomplete:
        return f"the restore of {group.title} did not finish; run swarmlet volume restore again"
    node = view.node(group.primary)
    if not group.primary or (node and node.schedulable):
        return ""
    if node is None:
        state = "was removed"
    elif node.status.state is NodeState.READY and node.is_shutting_down:
        state = "shuts down"
    elif node.status.state is NodeState.READY:
        state = f"has availability {node.spec.availability}"
    else:
        state = f"is {node.status.state}"
    return f"{subject}is on node {node_name(view, group.primary)}, which {state}"


def placement_refusal(view: StoreView, task: Task, node_id: str) -> str:
    """Why the volumes of a task forbid a node; "" if they do not."""
    required, wait = affinity(view, task)
    if required and required != node_id:
        return f"its volumes are on node {node_name(view, required)}"
    return wait


def bind(store: Store, task: Task, node_id: str) -> None:
    """Mark a placed task's volume groups as in use; new volumes are bound to its node."""
    for group in groups_of(store, task):
        if not group.primary or group.idle_since:
            # In the same entry as the placement: else a second task could take a new volume to
            # another node, or a copy could count as having all writes while this task writes.
            primary = group.primary or node_id
            bound = replace(group, primary=primary, idle_since=0, version=store.index)
            store.replace_volumes([group], [bound])


def bind_to_one_off(store: Store, one_off: OneOff, node_id: str) -> None:
    """Bind a one-off's volumes to its node, as :func:`bind` does for a task.

    New volumes count as used at once, because no task will report their use.
    """
    for name in one_off.volumes:
        group = store.volumes.get(name)
        if group and (group.empty or group.idle_since or not group.primary):
            bound = replace(group, primary=node_id, empty=False, idle_since=0, version=store.index)
            store.replace_volumes([group], [bound])


def has_one_off(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a one-off may write to a group's volumes, or may have when their node was lost."""
    one_offs = filter(None, (each.live_one_off for each in view.containers_on_node(group.primary)))
    return any(name in group.names for one_off in one_offs for name in one_off.volumes)


def _takes_used_repository(
    store: Store, old: list[VolumeGroup], new: tuple[VolumeGroup, ...]
) -> bool:
    if store.effective_format < formats.V0_3:
        return False
    held = {op.repository for group in old for op in group.operations}
    return any(
        repository_user(store, op.repository, to_read=op.only_reads)
        for group in new
        for op in group.operations
        if op.repository and op.repository not in held
    )


def _is_conflicting(store: Store, old: list[VolumeGroup], command: ReplaceVolumeGroups) -> bool:
    """Whether a write of volume groups was decided on an older state, or would break the table."""
    if {group.id: group.version for group in old} != command.expect:
        # It would undo what happened since, such as a placement that ended the group's idle time.
        return True
    if not all(group.names for group in command.groups):
        return True  # a group's first name is its ID
    # A volume in two groups could have two primary nodes, and a writer on each.
    names = [name for group in command.groups for name in group.names]
    if len(set(names)) != len(names):
        return True
    if any(store.volumes.get(name) not in (None, *old) for name in names):
        return True
    # Each group is planned alone, so two may find a repository free. If both created it, they
    # would ruin it.
    return _takes_used_repository(store, old, command.groups)


def _announce_to_services(store: Store, command: ReplaceVolumeGroups) -> None:
    """Emit the command's event for each service that owns or mounts its volumes."""
    names = [name for group in command.groups for name in group.names]
    owners = {service_id for group in command.groups for service_id, _ in group.owners}
    users = {task.service_id for task in tasks_of(store, *names) if task.is_active}
    for service in filter(None, map(store.service, sorted(owners | users))):
        store.announce(service, "volume", command.event, warning=command.warning)


@applies
def _replace_groups(store: Store, command: ReplaceVolumeGroups, _now: Instant) -> Outcome:
    old = [group for group in map(store.volumes.get, command.expect) if group]
    if _is_conflicting(store, old, command):
        return STALE
    store.replace_volumes(old, [replace(group, version=store.index) for group in command.groups])
    if command.event:
        _announce_to_services(store, command)
    return None
