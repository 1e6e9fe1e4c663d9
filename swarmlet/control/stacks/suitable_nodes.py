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
    if spec is None or (spec.mode.replicated and not spec.replicas):
        return ""
    old = view.service(step.service_id)
    if old and old.spec.template == spec.template and not (spec.is_job or step.stops_for):
        return ""  # its tasks stay where they are
    live = (node for node in view.nodes() if node.id not in view.down_nodes())
    active = (node for node in live if node.spec.availability is Availability.ACTIVE)
    eligible = [node for node in active if is_eligible(spec.template, node)]
    if not eligible:
        return "no active node meets its constraints and its platform"
    loads = (_lasting_load(view, plan, node, spec) for node in eligible)
    if not any(load.has_capacity(spec.task_template.reservations) for load in loads):
        return "no node has room for its reservations"
    return ""


def _lasting_load(view: StoreView, plan: Plan, node: Node, newcomer: ServiceSpec) -> NodeInfo:
    """A node's load without the tasks that end by themselves, by the plan or by a preemption."""

    def priority_of(spec: ServiceSpec) -> int:
        return placement_policy(spec.labels, view.cluster_labels).priority

    changed = {step.service_id for step in plan.steps if step.changes_service or step.stops_for}
    load = NodeInfo(node)
    for task in view.tasks_on_node(node.id):
        service = view.service(task.service_id)
        if service is None or service.id in changed or not task.is_active or task.main_task:
            continue
        if not service.spec.is_job and priority_of(service.spec) >= priority_of(newcomer):
            load.add_task(task)
    return load
