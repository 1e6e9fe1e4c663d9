"""Decides on which node a one-off container runs, and with which settings.

A one-off is no task. But a draft of a task, which is never stored, lets it follow the rules for
tasks: those of volumes, of the scheduler's filters and of assignments.
"""

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control.access import confinement
from swarmlet.control.filters import FilterReason, TaskRequirements, explain
from swarmlet.control.forwarding import cluster_encryption
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import Attachment
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.objects import (
    AttachedContainer,
    Node,
    OneOff,
    Service,
    Task,
    TaskState,
    TaskStatus,
)
from swarmlet.model.one_offs import OneOffRequest
from swarmlet.model.specs import ContainerSpec, ServiceSpec, stack_of
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.model.volumes.records import task_volumes
from swarmlet.model.volumes.uses import written_volumes
from swarmlet.runtime.clock import Instant
from swarmlet.state import lookup, shared_ports, volumes
from swarmlet.state.access import enforced_attachments
from swarmlet.state.store import StoreView

_WITH_PROCESS: Final = (TaskState.STARTING, TaskState.RUNNING)

#: How many ended one-offs without a name a service keeps.
MOST_EXPENDABLE: Final = 5


# --- a service's tasks --------------------------------------------------------------------------


def tasks_in(view: StoreView, service: Service, slot: str) -> list[Task]:
    """A service's tasks, optionally of one slot or node: serving ones first, then newest.

    Raises NotFound for an unknown node.
    """
    tasks = [task for task in view.tasks_of_service(service.id) if task.node_id]
    if slot.isdecimal():
        tasks = [task for task in tasks if str(task.number) == slot]
    elif slot:
        node = lookup.find_node(view, slot)
        tasks = [task for task in tasks if task.node_id == node.id]

    def rank(task: Task) -> tuple[bool, bool, int, int]:
        return not task.serves, not has_process(view, task), -task.running_at, -task.created_at

    return sorted(tasks, key=rank)


def has_process(view: StoreView, task: Task) -> bool:
    """Whether a task has a running container that a manager can reach."""
    if task.status.state not in _WITH_PROCESS or task.status.halted:
        return False
    return bool(task.container_id) and task.node_id not in view.down_nodes()


def has_tasks(view: StoreView, service: Service) -> bool:
    """Whether a task of a service uses its files, or may begin to at any moment."""
    return any(not task.status.state.ended for task in view.tasks_of_service(service.id))


# --- drafts -------------------------------------------------------------------------------------


def with_spec(view: StoreView, service: Service, spec: ServiceSpec) -> Service:
    """A temporary copy of a service with another spec, as the template for a one-off."""
    named = [each.target for each in spec.effective_networks if view.network(each.target)]
    before = {each.target for each in service.spec.effective_networks}
    # The cluster adds networks that no spec names, as for ports.
    added = [each.network_id for each in service.attachments if each.network_id not in before]
    attachments = tuple(map(Attachment, dict.fromkeys([*added, *named])))
    return replace(service, spec=spec, attachments=attachments, update_status=None)


def draft(view: StoreView, service: Service, ident: str, slot: str) -> Task:
    """The task that a one-off of a service is modelled on. It has no node yet. Raises NotFound."""
    stable = service.stable
    model = next(iter(tasks_in(view, service, slot)), None)
    if model is not None:
        number = model.slot
    elif service.spec.is_global:
        number = 0
    elif slot.isdecimal() and not 1 <= int(slot[:9]) <= max(1, service.spec.replicas):
        raise NotFound(f"service {service.spec.name} has no slot {slot}")
    else:
        number = int(slot) if slot.isdecimal() else 1
    return Task(
        id=ident,
        service_id=service.id,
        service_name=service.spec.name,
        slot=number,
        spec=stable.spec.template,
        spec_version=stable.spec_version,
        attachments=tuple(Attachment(each.network_id) for each in service.attachments),
        status=TaskStatus(state=TaskState.ASSIGNED, at=Instant(0)),
    )


def tools_draft(task: Task, ident: str, image: str) -> Task:
    """The template for a debug container beside a task.

    It has the task's variables, limits and privileges, but none of its mounts.
    """
    own = task.spec.container
    container = ContainerSpec(
        image=image,
        labels=own.runtime_labels,
        env=own.env,
        privileges=own.privileges,
        capability_add=own.capability_add,
        capability_drop=own.capability_drop,
        stop_grace_period=0,  # a shell ignores SIGTERM, and tools have nothing to save
    )
    spec = replace(task.spec, container_spec=container, networks=())
    return replace(task, id=ident, spec=spec, attachments=(), ports=(), group=None, main_task="")


def record_of(view: StoreView, task: Task, name: str, request: OneOffRequest) -> AttachedContainer:
    """The record that the cluster stores of a one-off.

    It has no aliases, so no client finds it by DNS.
    """
    written = written_volumes(task.spec, task.service_id, task.service_name, task.number)
    followed = {name for group in volumes.groups_of(view, task) for name in group.names}
    detach = request.detach
    return AttachedContainer(
        id=task.id,
        node_id=task.node_id,
        name=name,
        attachments=enforced_attachments(view, task),
        one_off=OneOff(
            service_id=task.service_id,
            limits=task.spec.limits,
            volumes=tuple(name for name in written if name in followed),
            detached_as=_detached_name(view, task, request),
            takes_clients=request.service_ports,
            is_expendable=bool(detach and detach.is_attended and not detach.name),
        ),
    )


def _detached_name(view: StoreView, task: Task, request: OneOffRequest) -> str:
    if request.detach is None:
        return ""
    service = view.service(task.service_id)
    stack = stack_of(service.spec) if service else ""
    own_name = task.service_name.removeprefix(f"{stack}_")
    as_in_compose = "-".join(filter(None, (stack, own_name, "run", task.id[:SHORT_ID])))
    return request.detach.name or as_in_compose


def require_free_ports(view: StoreView, service: Service) -> None:
    """Raise FailedPrecondition unless a one-off can have all of a service's connections.

    Beside a task, a shell with a debugger would get a share of the real clients.
    """
    name = service.spec.name
    if any(port.publish_mode == "host" for port in service.ports):
        raise FailedPrecondition(
            f"{name} has a port in the mode host, which a one-off cannot get",
            advice="start the service itself, or leave out --service-ports",
        )
    if not service.ports:
        return
    if view.active_tasks(service.id):
        raise FailedPrecondition(
            f"the ports of {name} are in use by its tasks", advice=f"first: swarmlet stop {name}"
        )
    if other := shared_ports.serving_one_off(view, service.id):
        raise FailedPrecondition(f"the ports of {name} are in use by the one-off {other.name}")
    for port in service.ports:
        if rival := shared_ports.rival_for(view, service, port, is_resting=False):
            raise FailedPrecondition(
                f"port {port.published_port} of {name} is in use by {rival.spec.name}",
                advice=f"first: swarmlet stop {rival.spec.name}",
            )


# --- detached one-offs --------------------------------------------------------------------------


def detached_one_offs(view: StoreView) -> Iterator[tuple[AttachedContainer, OneOff]]:
    for container in view.attached_containers():
        if container.one_off and container.one_off.detached_as:
            yield container, container.one_off


def displaced(view: StoreView, service: Service) -> list[AttachedContainer]:
    """The ended one-offs of a service that must go before the next one is kept.

    Each holds addresses, so a cron job without ``--rm`` would otherwise use up its network.
    """
    ended = [
        container
        for container, one_off in detached_one_offs(view)
        if one_off.service_id == service.id and one_off.is_expendable and not container.live_one_off
    ]
    ended.sort(key=lambda container: container.created_at, reverse=True)
    return ended[MOST_EXPENDABLE - 1 :]


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """A line for each detached one-off of a service, which no list of tasks shows."""
    for container, one_off in detached_one_offs(view):
        if one_off.service_id == service.id:
            state = "runs" if container.live_one_off else "has ended"
            node = lookup.node_name(view, container.node_id)
            name = one_off.detached_as
            yield f"{name} {state} on {node}; remove it: swarmlet as-docker docker rm -f {name}"


# --- the node -----------------------------------------------------------------------------------


def volumes_to_search(view: StoreView, service: Service, task: Task, slot: str) -> list[str]:
    """The volumes to search for on the nodes, if no group or earlier task shows their node."""
    if _home_of_groups(view, task) or any(t.running_at for t in tasks_in(view, service, slot)):
        return []
    return task_volumes(task)


def choose_nodes(
    view: StoreView,
    service: Service,
    task: Task,
    slot: str,
    holders: Collection[str],
) -> list[Node]:
    """The nodes that may run a one-off, the best first. Raises FailedPrecondition for none.

    ``holders`` are the nodes that list one of :func:`volumes_to_search`.
    """
    name = service.spec.name
    homes = _nodes_with_data(view, service, task, slot, holders)
    if _names_node(slot):
        chosen = lookup.find_node(view, slot).id
        # On any other node, a managed volume is empty or only a copy.
        if _home_of_groups(view, task) not in {"", chosen}:
            home = lookup.node_name(view, homes[0])
            raise FailedPrecondition(f"the volumes of {name} are on node {home}, not on {slot}")
        homes = [chosen]
    node_ids = homes or _by_preference(view, service, slot)
    nodes = list(filter(None, map(view.node, node_ids)))
    reasons = {node.id: _obstacle(view, task, node) for node in nodes}
    if fit := [node for node in nodes if reasons[node.id] is None]:
        return fit
    why = explain(reason for reason in reasons.values() if reason is not None)
    if homes:
        where = " or ".join(node.display_name for node in nodes)
        why = f"it needs node {where}: {why}"
    raise FailedPrecondition(
        f"a one-off of {name} cannot start: {why}", advice="swarmlet node ls shows the nodes"
    )


def _home_of_groups(view: StoreView, task: Task) -> str:
    """The node of the volumes that the cluster keeps for a task; "" if there is none yet."""
    groups = volumes.groups_of(view, task)
    for group in groups:
        if reason := volumes.unavailable_reason(view, group):
            raise FailedPrecondition(f"a one-off of {task.service_name} cannot start: {reason}")
    homes = {group.primary for group in groups if group.primary}
    if len(homes) > 1:
        raise FailedPrecondition(
            f"the volumes of {task.service_name} are on several nodes",
            advice="bring them together with swarmlet volume move",
        )
    return next(iter(homes), "")


def _nodes_with_data(
    view: StoreView, service: Service, task: Task, slot: str, holders: Collection[str]
) -> list[str]:
    """The nodes that have a service's files. On any other, a one-off would find them empty."""
    if home := _home_of_groups(view, task):
        return [home]
    if not has_local_data(task.spec, {}):
        return []
    tasks = [each for each in tasks_in(view, service, slot) if each.slot == task.slot]
    # A task that has never run has written nothing, and would lead to an empty volume.
    have_run = [each for each in tasks if each.running_at]
    if current := [each.node_id for each in have_run if each.is_active]:
        return current
    if have_run:
        return [have_run[0].node_id]
    # The history of tasks is short, and goes with a service that is removed and created again.
    if used := list(_recorded_nodes(view, task)):
        return used[-1:]
    if len(holders) > 1 and not _names_node(slot):
        # A guess could run a migration or a dump on stale data.
        names = sorted(lookup.node_name(view, node_id) for node_id in holders)
        raise FailedPrecondition(
            f"several nodes have a volume of {task.service_name}: {', '.join(names)}",
            advice=f"choose one: swarmlet run {task.service_name}.{names[0]}",
        )
    if holders:
        return [*holders]
    # There is no data yet. The service must find what the one-off writes.
    return [tasks[0].node_id] if tasks else []


def _names_node(slot: str) -> bool:
    """Whether the user has chosen a node, as in ``db.node2``, and not a slot's number."""
    return bool(slot) and not slot.isdecimal()


def _by_preference(view: StoreView, service: Service, slot: str) -> list[str]:
    """The IDs of all nodes, the best first, for a one-off that no data binds to a node."""
    # Where its tasks have run, the image is at hand.
    used = [task.node_id for task in tasks_in(view, service, slot)]
    workers_first = sorted(view.nodes(), key=lambda node: (confinement.is_manager(node), node.id))
    return list(dict.fromkeys(used + [node.id for node in workers_first]))


def _recorded_nodes(view: StoreView, task: Task) -> Iterator[str]:
    """The nodes on which a slot has written its volumes, the latest last."""
    for name in task_volumes(task):
        for use in view.volume_uses.get(name, ()):
            if (use.service, use.slot) == (task.service_name, task.slot):
                yield use.node_id


def _obstacle(view: StoreView, task: Task, node: Node) -> FilterReason | None:
    """Why a node cannot run a one-off, as the scheduler's reason; None if it can.

    A one-off reserves nothing, and has no ports.
    """
    if not node.schedulable:
        return FilterReason.NOT_READY
    networks = filter(None, (view.network(each.network_id) for each in task.attachments))
    encrypts_all = cluster_encryption(view) >= Encryption.SEND
    is_encrypted = any(encrypts_all or network.spec.encrypted for network in networks)
    needs = TaskRequirements.from_task(task, encrypted=is_encrypted)
    return needs.with_sidecars(view, task).mismatch(node)
