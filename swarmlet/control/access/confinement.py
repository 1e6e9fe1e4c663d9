"""Keeps a deployer's tasks off the managers, as long as that stops none of them.

The scheduler asks at each placement, so nothing of it is in a spec (docs/access.md).
"""

from collections.abc import Iterable, Iterator

from swarmlet.control.access.denials import grant_remedy
from swarmlet.model import capabilities
from swarmlet.model.access.grants import ALIAS, MANAGERS, OPEN_HOST
from swarmlet.model.constraints import node_matches
from swarmlet.model.objects import Node, Service
from swarmlet.model.specs import Role, ServiceSpec, stack_of
from swarmlet.model.stack_dialect import service_command
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.state import ingress, volumes
from swarmlet.state.access import enforced_attachments, grants_of, is_by_deployer, lost_aliases
from swarmlet.state.lookup import network_by_name
from swarmlet.state.sidecars import group_spec, sidecars_of
from swarmlet.state.store import StoreView


def is_manager(node: Node | None) -> bool:
    return node is not None and node.role is Role.MANAGER


def avoids_managers(view: StoreView, stack: str) -> bool:
    """Whether a deployer's tasks must stay off the managers: there are workers, and no grant."""
    return not grants_of(view, stack).of(MANAGERS) and not all(map(is_manager, view.nodes()))


def latest_nodes(view: StoreView, service: Service) -> Iterable[str]:
    """The IDs of the nodes on which the slots of a service have last run, also before a sleep."""
    ran = sorted(view.tasks_of_service(service.id), key=lambda task: task.running_at)
    latest = {task.slot_key: task.node_id for task in ran if task.running_at}
    return latest.values() or (service.scaling.data_nodes if service.scaling else ())


def needs_workers(view: StoreView, service: Service | None) -> bool:
    """Whether the new tasks of a service, with their sidecars, go to workers only."""
    if service is None:
        return False
    return _is_limited(view, service) and not _exemption_reason(view, service)


def bars(view: StoreView, service: Service, node: Node) -> bool:
    return is_manager(node) and needs_workers(view, service)


def nodes_for_one_off(view: StoreView, service: Service, nodes: Iterable[Node]) -> list[Node]:
    """The ``nodes`` on which a deployer's one-off may run.

    If the stack must avoid managers, a manager counts only if the service has a task there.
    """
    if not avoids_managers(view, stack_of(service.spec)):
        return list(nodes)
    used = {task.node_id for task in view.active_tasks(service.id)}
    return [node for node in nodes if node.id in used or not is_manager(node)]


def _is_limited(view: StoreView, service: Service) -> bool:
    # Without the records, specs have a constraint instead.
    if not view.grants or not view.supports(capabilities.CONFINEMENT_RECORDS):
        return False
    members = (service, *sidecars_of(view, service))
    return any(
        is_by_deployer(view, member.spec) and avoids_managers(view, stack_of(member.spec))
        for member in members
    )


def _exemption_reason(view: StoreView, service: Service) -> str:
    """Why a service that already runs on a manager may stay there; else ""."""
    members = (service, *sidecars_of(view, service))
    rules = tuple(c for m in members for c in m.spec.task_template.effective_placement.constraints)
    template = group_spec(view, service).task_template
    reason = ""
    if not any(node_matches(rules, node) for node in view.nodes() if not is_manager(node)):
        reason = "no worker meets its constraints"
    elif has_local_data(template, service.spec.labels) and not service.spec.is_global:
        reason = "its data is there"
    if not reason:
        return ""
    groups = (g for task in view.active_tasks(service.id) for g in volumes.groups_of(view, task))
    nodes = map(view.node, (*latest_nodes(view, service), *(group.primary for group in groups)))
    return reason if any(map(is_manager, nodes)) else ""


# --- what users are told ------------------------------------------------------------------------


def limits(view: StoreView, stack: str) -> str:
    """What the tasks of a stack's deployers cannot do, with the grants that allow it; else ""."""
    lacking = []
    if avoids_managers(view, stack):
        lacking.append("run on no manager (--managers)")
    if not grants_of(view, stack).of(OPEN_HOST):
        lacking.append("reach neither programs of the nodes nor a metadata address (--open-host)")
    return f"without a grant, a deployer's tasks {', and '.join(lacking)}" if lacking else ""


def alias_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """The networks in which a deployer's service loses its short name."""
    for attachment in spec.effective_networks:
        names = {spec.name.removeprefix(f"{stack_of(spec)}_")}.intersection(attachment.aliases)
        network = network_by_name(view, attachment.target)
        for name in lost_aliases(view, spec, attachment.target, names):
            yield (
                f"in the shared network {network and network.spec.name}, {spec.name} loses its "
                f"short name {name}; use the full name or a network of the stack, or "
                f"{grant_remedy(stack_of(spec), ALIAS, name)}"
            )


def takeover_warnings(view: StoreView, spec: ServiceSpec, old: Service) -> Iterator[str]:
    """Warnings for a deployer's first change of a service that an admin has deployed."""
    stack = stack_of(spec)
    tasks = view.active_tasks(old.id)
    if text := limits(view, stack):
        yield f"{spec.name} is a deployer's service from now on; {text}"
    if avoids_managers(view, stack) and any(is_manager(view.node(t.node_id)) for t in tasks):
        yield f"the tasks of {spec.name} that run on managers are replaced by tasks on workers"
    if ingress.lacks_network(spec) and not old.attachments and not spec.is_job:
        yield f"the tasks of {spec.name} are replaced, to join a network of their stack"


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about what holds for a deployer's service."""
    name = service.spec.name
    if _is_limited(view, service):
        if reason := _exemption_reason(view, service):
            yield f"a deployer's tasks run on workers, but these may be on a manager: {reason}"
        else:
            yield "new tasks go to workers only, because a deployer has written this service"
    if enforced_attachments(view, service) != service.attachments:
        yield from alias_warnings(view, service.spec)
    if service.id in view.confined and ingress.is_attached(view, service):
        yield (
            f"{name} shares the network ingress with other stacks until its tasks are replaced "
            f"({service_command(service.spec, 'update --force')})"
        )
