"""``/swarmlet/rebalance``: plan, start, follow and cancel the moves of a rebalance."""

from itertools import chain
from typing import Final

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import typed_route
from swarmlet.control import evictions
from swarmlet.control.placement.rebalancer import RebalancePlan
from swarmlet.errors import FailedPrecondition
from swarmlet.features.base import Feature
from swarmlet.model import capabilities, placement
from swarmlet.model.api import rebalance
from swarmlet.model.api.rebalance import (
    CancelledMoves,
    PlannedMoves,
    RebalanceProgress,
    RebalanceRequest,
    TaskMove,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import EvictionState, Task
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.lookup import find_service, node_name
from swarmlet.state.store import StoreView, task_batches


async def start_rebalance(call: ApiCall, body: RebalanceRequest) -> PlannedMoves:
    """Start a rebalance, and return the planned moves."""
    view = await fresh_view(call)
    if not view.supports(capabilities.EVICTIONS) and not body.dry_run:
        raise FailedPrecondition(placement.NEEDS_UPGRADE, advice="upgrade all managers first")
    _require_idle(view)
    named = {find_service(view, name) for name in set(body.services)}
    plan = RebalancePlan(view, named or view.services())
    await run_steps(plan.compute())
    if plan.moves and not body.dry_run:
        _require_idle(call.backend.view())
        await call.backend.propose(*plan.commands())
    moves = sorted(plan.moves, key=lambda move: (move.task.service_name, move.task.slot))
    entries = tuple(_planned_move(view, task, target) for task, target in moves)
    return PlannedMoves(moves=entries, skipped=plan.skipped, partial=plan.is_partial)


def _require_idle(view: StoreView) -> None:
    if task := next(evictions.rebalancing_tasks(view), None):
        raise FailedPrecondition(
            f"a rebalance is still moving tasks of {task.service_name}",
            advice="wait for it, or end it with swarmlet rebalance --cancel",
        )


def _planned_move(view: StoreView, task: Task, target: str) -> TaskMove:
    service = view.service(task.service_id)
    start_first = service is not None and update_policy(service.spec.update_config).start_first
    return TaskMove(
        id=task.id,
        name=evictions.slot_name(task),
        from_=node_name(view, task.node_id),
        to=node_name(view, target),
        order="start-first" if start_first else "stop-first",
    )


async def inspect_rebalance(call: ApiCall, _: Nothing) -> RebalanceProgress:
    """The tasks still to move, and why other moves were cancelled."""
    view = await fresh_view(call)
    open_ = tuple(task.id for task in evictions.rebalancing_tasks(view))
    cancelled = await run_steps(map(_cancelled_moves, task_batches(view.tasks())))
    return RebalanceProgress(open=open_, cancelled=dict(chain.from_iterable(cancelled)))


def _cancelled_moves(tasks: list[Task]) -> list[tuple[str, str]]:
    return [
        (task.id, task.eviction.message)
        for task in tasks
        if task.eviction and task.eviction.state is EvictionState.CANCELLED
    ]


async def cancel_rebalance(call: ApiCall, _: Nothing) -> CancelledMoves:
    """Cancel the moves of a rebalance that have not started."""
    annotations = [
        evictions.advance(
            task, EvictionState.CANCELLED, f"the move of {evictions.slot_name(task)} was cancelled"
        )
        for task in evictions.rebalancing_tasks(await fresh_view(call))
        if not task.is_leaving
    ]
    if annotations:
        await call.backend.propose(*evictions.annotation_commands(annotations))
    return CancelledMoves(cancelled=len(annotations))


ROUTES: Final = (
    typed_route(rebalance.SHOW, inspect_rebalance),
    typed_route(rebalance.START, start_rebalance),
    typed_route(rebalance.CANCEL, cancel_rebalance),
)

PLACEMENT: Final = Feature(routes=ROUTES)
