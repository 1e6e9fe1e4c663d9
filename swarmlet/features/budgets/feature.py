"""The routes that say what a drain or a reboot waits for, and that override a budget."""

from typing import Final

import msgspec

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routing import ADMIN, DEPLOY, routes
from swarmlet.control import evictions, planned_work, reboots
from swarmlet.control.budgets import budget_of
from swarmlet.errors import FailedPrecondition
from swarmlet.features.base import Feature
from swarmlet.model.node_reports import DrainBudgets
from swarmlet.state import formats
from swarmlet.state.commands import TaskAnnotation
from swarmlet.state.lookup import find_node, find_service
from swarmlet.state.sidecars import main_of


async def inspect_drain(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/nodes/{id}/budgets``: what a drain would wait for, and what it would risk."""
    view = await fresh_view(call)
    node = find_node(view, call.params["id"])
    tasks = [task for task in view.tasks_on_node(node.id) if task.is_active]
    waiting = sorted(set(planned_work.waiting_lines(view, tasks, call.backend.now(), drains=True)))
    one_offs = planned_work.one_off_lines(view, node.id)
    warnings = planned_work.risk_warnings(view, tasks)
    return ApiResponse(DrainBudgets((*waiting, *one_offs), tuple(warnings), len(one_offs)))


async def inspect_reboot(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/nodes/{id}/reboot``: what a reboot interrupts, and what it waits for."""
    view = await fresh_view(call)
    if view.format < formats.V0_4:
        raise formats.older_manager("cannot keep tasks with their data during a reboot")
    outlook = reboots.outlook(view, find_node(view, call.params["id"]), call.backend.now())
    return ApiResponse(msgspec.to_builtins(outlook))


async def override(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/services/{id}/override``: let planned work go on despite the budget."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    service = main_of(view, service) or service
    policy.require_changeable(call, service)
    if view.format < formats.V0_4:
        raise formats.older_manager("cannot store an override")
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
    return ApiResponse({"Tasks": list(map(evictions.slot_name, tasks))})


BUDGETS: Final = Feature(
    routes=routes(
        ("GET", "/swarmlet/nodes/{id}/budgets", ADMIN, inspect_drain),
        ("GET", "/swarmlet/nodes/{id}/reboot", ADMIN, inspect_reboot),
        ("POST", "/swarmlet/services/{id}/override", DEPLOY, override),
    )
)
