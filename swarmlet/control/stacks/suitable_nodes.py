"""Checks, before a deployment changes a service, that some node can run its new version."""

from swarmlet.control.filters import is_eligible
from swarmlet.control.nodeset import NodeInfo
from swarmlet.model.objects import Node
from swarmlet.model.placement import placement_policy
from swarmlet.model.specs import Availability, ServiceSpec, decode_spec
from swarmlet.model.stack_plans import Plan, PlanStep
from swarmlet.state.store import StoreView


def why_no_node_suits(view: StoreView, plan: Plan, step: PlanStep) -> str:
    """Why the new version of a service would find no node; "" if it may find one."""
    spec = decode_spec(step.spec)
    if spec is None or not _needs_new_tasks(view, step, spec):
        return ""
    live = (node for node in view.nodes() if node.id not in view.down_nodes())
    active = (node for node in live if node.spec.availability is Availability.ACTIVE)
    eligible = [node for node in active if is_eligible(spec.template, node)]
    if not eligible:
        return "no active node meets its constraints and its platform"
    # By the present load, a full cluster would refuse a version that fits in place of the old one.
    loads = (_lasting_load(view, plan, node, spec) for node in eligible)
    old = view.service(step.service_id)
    spares_machine = old is None or old.spares_machines
    reserved = spec.task_template.reservations
    if not any(load.has_capacity(reserved, spares_machine=spares_machine) for load in loads):
        return "no node has room for its reservations"
    return ""


def _needs_new_tasks(view: StoreView, step: PlanStep, spec: ServiceSpec) -> bool:
    """Whether a step needs a node at all. One that does not must not fail for lack of one."""
    if spec.mode.replicated and not spec.replicas:
        return False
    if spec.is_job or step.stops_for:
        return True  # it starts again even with the same template
    old = view.service(step.service_id)
    return old is None or old.spec.template != spec.template


def _lasting_load(view: StoreView, plan: Plan, node: Node, newcomer: ServiceSpec) -> NodeInfo:
    """A node's load without jobs, and without tasks that the plan or a preemption would end."""

    def priority_of(spec: ServiceSpec) -> int:
        return placement_policy(spec.labels, view.cluster_labels).priority

    changed = {step.service_id for step in plan.steps if step.changes_service or step.stops_for}
    load = NodeInfo(node)
    for task in view.tasks_on_node(node.id):
        service = view.service(task.service_id)
        if service is None or not task.is_active:
            continue
        # Too high a load would refuse a good deployment, so no task counts that may free its room.
        may_end = service.id in changed or service.spec.is_job or bool(task.main_task)
        if may_end:
            continue
        can_be_preempted = priority_of(service.spec) < priority_of(newcomer)
        if not can_be_preempted:
            load.add_task(task)
    return load
