"""The routes that say what a drain or a reboot waits for, and that override a budget."""

from typing import Final

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import routes, typed_route
from swarmlet.control import evictions, planned_work, reboots
from swarmlet.control.budgets import budget_of
from swarmlet.errors import FailedPrecondition
from swarmlet.features.base import Feature
from swarmlet.model import capabilities
from swarmlet.model.api import nodes, services
from swarmlet.model.api.services import Overridden
from swarmlet.model.api_routes import Nothing
from swarmlet.model.node_reports import DrainBudgets
from swarmlet.model.reboots import Outlook
from swarmlet.state.commands import TaskAnnotation
from swarmlet.state.lookup import find_node, find_service
from swarmlet.state.sidecars import main_of


async def inspect_drain(call: ApiCall, _: Nothing) -> DrainBudgets:
    """What a drain would wait for, and what it would risk."""
    view = await fresh_view(call)
    node = find_node(view, call.params["id"])
    tasks = [task for task in view.tasks_on_node(node.id) if task.is_active]
    waiting = sorted(set(planned_work.waiting_lines(view, tasks, call.backend.now(), drains=True)))
    one_offs = planned_work.one_off_lines(view, node.id)
    warnings = planned_work.risk_warnings(view, tasks)
    return DrainBudgets((*waiting, *one_offs), tuple(warnings), len(one_offs))


async def inspect_reboot(call: ApiCall, _: Nothing) -> Outlook:
    """What a reboot interrupts, and what it waits for."""
    view = await fresh_view(call)
    view.require(capabilities.PLANNED_REBOOTS)
    return reboots.outlook(view, find_node(view, call.params["id"]), call.backend.now())


async def override(call: ApiCall, _: Nothing) -> Overridden:
    """Let a drain or an update stop a service's tasks despite its disruption budget."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    service = main_of(view, service) or service
    policy.require_changeable(call, service)
    view.require(capabilities.BUDGET_OVERRIDES)
    tasks = planned_work.due_tasks(view, service)
    if not budget_of(view, service):
        tasks = [task for task in tasks if planned_work.refused_successor(view, task)]
    kept = planned_work.kept_for_jobs(view, service, call.backend.now())
    tasks += [task for task, _ in kept if task not in tasks]
    if not tasks:
        raise FailedPrecondition(
            f"no planned work waits for a budget of {service.spec.name}",
            advice=f"swarmlet service why {service.spec.name} shows what it waits for",
        )
    annotations = [TaskAnnotation(id=task.id, is_overridden=True) for task in tasks]
    await call.backend.propose(*evictions.annotation_commands(annotations))
    return Overridden(tasks=tuple(map(evictions.slot_name, tasks)))


BUDGETS: Final = Feature(
    routes=routes(
        typed_route(nodes.BUDGETS, inspect_drain),
        typed_route(nodes.REBOOT, inspect_reboot),
        typed_route(services.OVERRIDE, override),
    )
)
