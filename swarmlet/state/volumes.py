"""Where a task with local volumes may run, and how volume groups are written.

The state machine checks each placement, so a late decision cannot start a task without its data.
"""

from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.objects import NodeState, Service, Task, TaskState
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.model.volumes.records import VolumeGroup, slot_volumes, task_volumes
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import Store, StoreView, applies


class VolumeAffinity(NamedTuple):
    """The node that a task needs ("" for any), or why it must wait."""

    node_id: str = ""
    wait: str = ""


def follows_volumes(view: StoreView, task: Task) -> bool:
    """Whether a task must run on the node of its volumes: its service has not opted out."""
    service = view.service(task.service_id)
    is_opted_out = service is not None and volume_labels.is_opted_out(service.spec.labels)
    return not is_opted_out or has_managed_sidecar(task)


def has_managed_sidecar(task: Task) -> bool:
    return task.group is not None and any(member.is_managed for member in task.group.members)


def groups_of(view: StoreView, task: Task) -> list[VolumeGroup]:
    """The volume groups that decide where a task runs."""
    if not view.volumes or not follows_volumes(view, task):
        return []
    groups = map(view.volumes.get, task_volumes(task))
    return list({group.id: group for group in groups if group and not group.shared}.values())


def tasks_of(view: StoreView, *names: str) -> list[Task]:
    """The tasks that are bound to these volumes, ended ones included."""
    idents = sorted({ident for name in names for ident in view.volumes.task_ids(name)})
    return [task for task in map(view.task, idents) if task and follows_volumes(view, task)]


def related_groups(view: StoreView, ident: str) -> list[VolumeGroup]:
    return list(filter(None, map(view.volumes.get, sorted(view.volumes.related(ident)))))


def repository_user(view: StoreView, repository: str) -> VolumeGroup | None:
    """The volume group that has a running operation on a backup repository."""
    groups = related_groups(view, repository)
    return next(
        (g for g in groups if any(op.repository == repository for op in g.operations)), None
    )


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
    """The merged labels of the services that own a volume group; the first by name wins."""
    services = filter(None, (view.service(service_id) for service_id, _ in group.owners))
    specs = sorted((service.spec for service in services), key=lambda spec: spec.name, reverse=True)
    return {name: value for spec in specs for name, value in spec.labels.items()}


def moves_with_drain(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a volume group must leave its draining node. Its tasks run on during the copy."""
    node = view.node(group.primary)
    return (
        node is not None
        and node.is_drained
        and node.status.state is not NodeState.DOWN
        and volume_labels.POLICY.read(group_labels(view, group)) == "move"
    )


def awaits_move(view: StoreView, task: Task) -> bool:
    """Whether a task on a draining node stays until its volumes have moved."""
    return any(moves_with_drain(view, group) for group in groups_of(view, task))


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
    if view.effective_format < formats.V0_2 or not (is_managed or groups_of(view, task)):
        return []
    return [name for name in task_volumes(task) if view.volumes.get(name) is None]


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


def _takes_used_repository(
    store: Store, old: list[VolumeGroup], new: tuple[VolumeGroup, ...]
) -> bool:
    held = {op.repository for group in old for op in group.operations}
    taken = {op.repository for group in new for op in group.operations} - held - {""}
    return store.effective_format >= formats.V0_3 and any(repository_user(store, r) for r in taken)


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
    """Give a write's event to the services that own or mount the volumes."""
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
