"""Keeps services on the node of their volumes, under the cluster's default volume policy.

Nobody has asked for that policy, so it must not stop what would run without it. Services that share
a volume are brought to one node; one that cannot join the others is recorded as ``apart``, and runs
as in Swarm.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmlet.control.filters import is_eligible
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.volumes import operations, settings
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Node, Service, Task
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import default_policy, labels
from swarmlet.model.volumes.records import OperationKind, StaleData, VolumeGroup
from swarmlet.state import volumes
from swarmlet.state.access import is_by_deployer
from swarmlet.state.commands import ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.store import StoreView

_HAS_OWN_DATA: Final = "it has data of its own on another node"


def adopt(view: StoreView, group: VolumeGroup) -> VolumeGroup:
    """Put a newly located volume under the default policy, unless a service has settings for it."""
    if group.shared or not volumes.is_default_on(view) or _services_with_settings(view, group):
        return group
    group = _with_one_primary(view, replace(group, by_default=True))
    return replace(group, apart=tuple(sorted(_parting_reasons(view, group))))


def _with_one_primary(view: StoreView, group: VolumeGroup) -> VolumeGroup:
    """Make the main user's node the primary, if other nodes have this volume for other services.

    Those go on using theirs, so no data is left behind, and no user has to choose.
    """
    keeper = _keeper(view, group)
    if keeper is None:
        return group
    own = {task.node_id for task in _placed_tasks(view, group, keeper)}
    holders = set(group.candidates or filter(None, [group.primary]))
    suitable = [node_id for node_id in holders if _suits(view, keeper, node_id)]
    is_chosen_by_constraints = not own and len(suitable) == 1  # as after an import
    if group.candidates and is_chosen_by_constraints:
        # Services with several replicas stay apart, or they would all be drawn to that node.
        specs = (service.spec for service in _users(view, group))
        apart = tuple(spec.name for spec in specs if default_policy.most_replicas(spec) > 1)
        return replace(group, primary=suitable[0], candidates=(), apart=apart)
    if not holders:
        return group
    if len(own) > 1:
        return group  # the keeper has tasks on several nodes, and each may have its latest data
    if not all(_is_used_on(view, group, node_id) for node_id in holders):
        return group  # a volume that nobody uses may be the keeper's data, and would be left behind
    if own:
        return replace(group, primary=own.pop(), candidates=())
    if suitable:
        # Where the keeper has last run, it finds its own data and not another service's.
        last_runs = {task.node_id: task.running_at for task in _tasks(view, group, keeper)}
        primary = max(suitable, key=lambda node_id: (last_runs.get(node_id, 0), node_id))
        return replace(group, primary=primary, candidates=())
    if group.candidates:
        return replace(group, candidates=(), empty=True)  # it gets a volume of its own
    return group


def _is_used_on(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    return any(
        mount.source in group.names
        for task in view.tasks_on_node(node_id)
        if task.is_active
        for mount in task.spec.container.mounts
    )


def review(view: StoreView, group: VolumeGroup) -> ReplaceVolumeGroups | None:
    """The command, if any, that adapts a volume group under the default policy to its services."""
    if not (group.by_default or group.apart):
        return None
    with_settings = {service.spec.name for service in _services_with_settings(view, group)}
    if with_settings and (group.by_default or with_settings & set(group.apart)):
        apart = tuple(name for name in group.apart if name not in with_settings)
        # Without owners, the group counts as newly managed: if tasks that did not follow it write
        # on other nodes, a user chooses the data.
        return operations.write(replace(group, by_default=False, apart=apart, owners=()))
    if not group.by_default:
        return None
    if _is_obsolete(view, group):
        return ReplaceVolumeGroups(expect={group.id: group.version}, groups=())
    reasons = _parting_reasons(view, group)
    if reasons.keys() == set(group.apart):
        return None
    event = "; ".join(
        f"{name} does not share it, since {reason}"
        for name, reason in sorted(reasons.items())
        if name not in group.apart
    )
    return operations.write(replace(group, apart=tuple(sorted(reasons))), event, warning=True)


def _is_obsolete(view: StoreView, group: VolumeGroup) -> bool:
    """Whether to delete a volume group's record.

    If a task needs the volumes again, the nodes are searched anew.
    """
    if group.operations or group.requested or group.incomplete or group.backups:
        return False  # a user's request, or the series of a user's backups, would be lost
    if not volumes.is_default_on(view):
        return True
    if group.owners or not group.primary:
        return False
    keeper = _keeper(view, group)
    if keeper is None:
        # Else a service that is deployed later would wait for a node that is gone.
        return view.node(group.primary) is None
    # It has moved on while it did not follow the volume, and must not be sent back to old data.
    return _runs_elsewhere(view, group, keeper)


def with_new_owner(view: StoreView, group: VolumeGroup) -> VolumeGroup:
    """Prepare a group that a service needs again: if it must move, check first that it exists.

    The engine may have removed the volume in the meantime, and its move would fail for ever.
    """
    if not group.by_default or group.protected or not settings.is_ready(view, group.primary):
        return group
    if settings.is_usable(view, group, group.primary):
        return group
    return operations.with_stale(replace(group, empty=True), StaleData(group.primary))


# --- the services of a group ----------------------------------------------------------------------


def _tasks(view: StoreView, group: VolumeGroup, service: Service) -> list[Task]:
    """All tasks of a service that mount a group's volumes, including those that have ended."""
    idents = {ident for name in group.names for ident in view.volumes.task_ids(name)}
    return [task for task in view.tasks_of_service(service.id) if task.id in idents]


def _placed_tasks(view: StoreView, group: VolumeGroup, service: Service) -> list[Task]:
    return [task for task in _tasks(view, group, service) if task.is_active and task.is_placed]


def _users(view: StoreView, group: VolumeGroup) -> list[Service]:
    """The services that need the volumes now or when they wake, the oldest first.

    A sidecar is represented by its main service.
    """
    owners = filter(None, (view.service(ident) for ident, _ in group.owners))
    users = {main.id: main for main in (main_of(view, owner) or owner for owner in owners)}
    idents = {ident for name in group.names for ident in view.volumes.service_ids(name)}
    for service in filter(None, map(view.service, idents)):
        if main_of(view, service) is None:
            if any(task.is_active for task in _tasks(view, group, service)):
                users[service.id] = service
    return sorted(users.values(), key=lambda service: (service.created_at, service.id))


def _services_with_settings(view: StoreView, group: VolumeGroup) -> list[Service]:
    return [
        service
        for service in _users(view, group)
        if any(labels.is_managed(member.spec) for member in (service, *sidecars_of(view, service)))
    ]


def _keepers(view: StoreView, group: VolumeGroup) -> set[str]:
    """The IDs of the services that the default policy ties to a volume group.

    A sidecar is represented by its main service.
    """
    found = (service for name in group.names for service in volumes.default_keepers(view, name))
    return {(main_of(view, service) or service).id for service in found}


def _keeper(view: StoreView, group: VolumeGroup) -> Service | None:
    """The service that decides a group's node: the oldest of those that have used its data."""
    keepers = _keepers(view, group)

    def rank(service: Service) -> tuple[bool, bool, bool]:
        return (
            _runs_elsewhere(view, group, service),
            not _suits(view, service, group.primary),
            not _has_run_on_primary(view, group, service),
        )

    services = (s for s in _users(view, group) if s.spec.name not in group.apart)
    return min((s for s in services if s.id in keepers), key=rank, default=None)


def _suits(view: StoreView, service: Service, node_id: str) -> bool:
    node = view.node(node_id)
    return node is not None and suits_group(view, service, node)


def _runs_elsewhere(view: StoreView, group: VolumeGroup, service: Service) -> bool:
    """Whether a service uses a volume of this name on a node that the group has no record of."""
    known = {group.primary, *(stale.node_id for stale in group.stale if stale.volumes)}
    return any(task.node_id not in known for task in _placed_tasks(view, group, service))


def _has_run_on_primary(view: StoreView, group: VolumeGroup, service: Service) -> bool:
    """Whether a service has run on a group's data with the constraints that it has now."""
    constraints = service.spec.task_template.effective_placement.constraints
    tasks = _tasks_that_used_data(view, group, service)
    return any(task.spec.effective_placement.constraints == constraints for task in tasks)


def _tasks_that_used_data(view: StoreView, group: VolumeGroup, service: Service) -> list[Task]:
    """A service's tasks that have run with a group's data, ended ones included."""
    tasks = _tasks(view, group, service)
    return [task for task in tasks if task.running_at and task.node_id == group.primary]


# --- services that are apart ----------------------------------------------------------------------


def _parting_reasons(view: StoreView, group: VolumeGroup) -> dict[str, str]:
    """Map each service that cannot run on a volume group's node to the reason."""
    # A name stays when its service has no task or is removed: its next task must find its own data.
    reasons = dict.fromkeys(group.apart, _HAS_OWN_DATA)
    keeper = _keeper(view, group)
    if keeper is None or group.candidates:
        return reasons
    together = [keeper]
    for service in _users(view, group):
        name = service.spec.name
        if service.id == keeper.id or labels.is_opted_out(service.spec.labels):
            continue
        if reason := _parting_reason(view, group, service, together):
            reasons[name] = reason
            continue
        nodes = {task.node_id for task in _placed_tasks(view, group, service)}
        if name not in reasons or nodes == {group.primary}:
            reasons.pop(name, None)
            together.append(service)
    return reasons


def _parting_reason(
    view: StoreView, group: VolumeGroup, service: Service, together: list[Service]
) -> str:
    if _runs_elsewhere(view, group, service):
        # The tasks that follow a volume without a node are about to give it one.
        is_binding = not group.primary and group.version and service.spec.name not in group.apart
        return "" if is_binding else _HAS_OWN_DATA
    has_used_data = _has_run_on_primary(view, group, service)
    if has_used_data and not _suits(view, service, group.primary):
        return ""  # a node has changed, not the service: it waits, or moves with the data
    for other in together:
        if reason := conflict(view, other.spec, service.spec):
            return reason
    if _tasks_that_used_data(view, group, service):
        return ""  # it waits for the move: a fault that passes must not start it on an empty volume
    if _waits_in_vain(view, group, service):
        return "the volume cannot be moved to where it has to run"
    return ""


def conflict(view: StoreView, first: ServiceSpec, second: ServiceSpec) -> str:
    """Why the tasks of two services cannot all run on one node of this cluster; "" if they can."""
    if reason := default_policy.conflict(first, second):
        return reason
    specs = (first, second)
    # Nodes that are down or drained count too: an outage must not part a service from its data.
    suitable = [[n for n in view.nodes() if is_eligible(s.task_template, n)] for s in specs]
    if not all(suitable):
        return ""  # one of them runs nowhere, with or without the other
    common = [node for node in suitable[0] if is_eligible(second.task_template, node)]
    if not common:
        return default_policy.PARTED_BY_CONSTRAINTS
    if not any(_is_large_enough(node, specs) for node in common):
        return "no node has room for the reservations of both"
    return ""


def _is_large_enough(node: Node, specs: tuple[ServiceSpec, ...]) -> bool:
    if node.description is None:
        return True
    cpus = 0
    memory = 0
    for spec in specs:
        tasks = max(default_policy.most_replicas(spec), 1)
        cpus += tasks * spec.task_template.reservations.nano_cpus
        memory += tasks * spec.task_template.reservations.memory_bytes
    size = node.description.resources
    return cpus <= size.nano_cpus and memory <= size.memory_bytes


def _waits_in_vain(view: StoreView, group: VolumeGroup, service: Service) -> bool:
    """Whether a service could run on some node, but its volumes will never move there."""
    others = _other_places(view, group, _tasks(view, group, service))
    if not others and _suits(view, service, group.primary):
        return False
    if not any(node.schedulable and suits_group(view, service, node) for node in view.nodes()):
        return False
    return all(_is_settled(view, g) and not _will_move(view, g) for g in (group, *others))


def _will_move(view: StoreView, group: VolumeGroup) -> bool:
    keeps_failing = settings.failing_target(group, OperationKind.MOVE)
    return bool(gathering_nodes(view, group)) and not keeps_failing


# --- bringing volumes and their services together -------------------------------------------------


def gathering_nodes(view: StoreView, group: VolumeGroup) -> set[str]:
    """The nodes to which a group should move, because a task cannot start where it is.

    Its node does not suit one of its services, or a task also mounts a volume on another node.
    """
    if not _is_movable(view, group):
        return set()
    if not all(_suits(view, s, group.primary) for s in settings.services_of(view, group)):
        return {node.id for node in view.nodes() if _can_move(view, group, node.id)}
    for other in _other_places(view, group, volumes.tasks_of(view, *group.names)):
        if not _is_settled(view, other) or not _can_move(view, group, other.primary):
            continue
        # If both can move, only one does. Else they would change places for ever.
        other_can_come = _is_movable(view, other) and _can_move(view, other, group.primary)
        if group.id > other.id or not other_can_come:
            return {other.primary}
    return set()


def gathering_target(view: StoreView, group: VolumeGroup) -> str:
    """The best of the :func:`gathering_nodes`; "" if the group stays."""
    nodes = gathering_nodes(view, group)
    if not nodes:
        return ""
    return settings.choose_target(view, group, OperationKind.MOVE, nodes.__contains__)


def _other_places(view: StoreView, group: VolumeGroup, tasks: list[Task]) -> list[VolumeGroup]:
    """The volume groups on other nodes that these tasks also need before they can be placed."""
    waiting = (task for task in tasks if task.is_active and not task.is_placed)
    others = {other.id: other for task in waiting for other in volumes.groups_of(view, task)}
    return [g for _, g in sorted(others.items()) if g.primary not in {"", group.primary}]


def _has_usable_data(view: StoreView, group: VolumeGroup) -> bool:
    node = view.node(group.primary)
    return node is not None and node.schedulable and not group.empty


def _is_settled(view: StoreView, group: VolumeGroup) -> bool:
    is_moving = group.operation is not None and group.operation.kind is OperationKind.MOVE
    return _has_usable_data(view, group) and not is_moving


def _is_movable(view: StoreView, group: VolumeGroup) -> bool:
    if not _has_usable_data(view, group) or volumes.group_policy(view, group) != "move":
        return False
    # Else a deployer's constraint could move the database of another stack.
    specs = [service.spec for service in settings.services_of(view, group)]
    stacks = {spec.labels.get(STACK_LABEL) for spec in specs}
    return len(stacks) == 1 or not any(is_by_deployer(view, s) for s in specs)


def _can_move(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    node = view.node(node_id)
    return (
        node is not None
        and settings.is_usable(view, group, node_id)
        and settings.can_receive(view, group, node)
        and not settings.has_other_data(view, group, node_id)
        and settings.can_start_on(view, group, node_id)
    )


# --- what users are told --------------------------------------------------------------------------


def warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warn where the default volume policy cannot protect a service's data in this cluster."""
    others = [service.spec for service in view.services() if service.spec.name != spec.name]
    return default_policy.warnings(spec, others, partial(_present_conflict, view))


def _present_conflict(view: StoreView, first: ServiceSpec, second: ServiceSpec) -> str:
    """Why two services cannot share their volumes: a :func:`conflict`, or they have run apart."""
    if reason := conflict(view, first, second):
        return reason
    services = filter(None, (view.service_by_name(spec.name) for spec in (first, second)))
    shared = _sources(first) & _sources(second)
    tasks = (task for service in services for task in view.active_tasks(service.id))
    nodes = {task.node_id for task in tasks if task.is_placed and _sources_of(task) & shared}
    if len(nodes) > 1:
        return f"their tasks use it on {', '.join(sorted(node_name(view, n) for n in nodes))}"
    for group in filter(None, map(view.volumes.get, sorted(shared))):
        if apart := {first.name, second.name}.intersection(group.apart):
            return f"{min(apart)} has run apart from it"
    return ""


def _sources(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in spec.task_template.container.mounts}


def _sources_of(task: Task) -> set[str]:
    return {mount.source for mount in task.spec.container.mounts}


def services_at_risk(view: StoreView) -> list[str]:
    """The services that the default volume policy would protect, if nobody has set it yet."""
    is_chosen = volumes.is_default_on(view) or default_policy.SETTING.name in view.cluster_labels
    if is_chosen:
        return []
    names = []
    for service in view.services():
        if not volumes.suits_default(view, service) or labels.is_pinned(service.spec):
            continue
        if not all(map(view.volumes.get, volumes.written_volumes(view, service))):
            names.append(service.spec.name)
    return sorted(names)
