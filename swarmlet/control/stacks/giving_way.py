"""Says when a deployment or a rollback ends its wait, so that its correction need not wait too."""

from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.control.stacks.plan_timers import PlanTimers
from swarmlet.model.dependencies import DependencyCondition
from swarmlet.model.objects import Service, Task
from swarmlet.model.stack_plans import Plan, PlanKind, PlanState
from swarmlet.model.start_order import ends_wait
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.plans import open_plans
from swarmlet.state.store import StoreView

#: Work that has been stuck, or has waited for a task's health, this long gives way. If it did so
#: sooner, a good deployment would fail only for being followed by another.
GIVES_WAY_AFTER: Final = 30 * SECOND


def is_corrected(view: StoreView, stack: str) -> bool:
    """Whether a deployment waits that is known to ask for something new.

    For any other, such as a watchdog's repetition, a slow but good version must not be given up.
    """
    return any(plan.changes_nothing is False for plan in _waiting_deployments(view, stack))


def may_be_corrected(view: StoreView, stack: str) -> bool:
    """Whether a deployment waits that is not known to be a repetition. Stuck work gives way."""
    return any(not plan.changes_nothing for plan in _waiting_deployments(view, stack))


def _waiting_deployments(view: StoreView, stack: str) -> Iterator[Plan]:
    waiting = (plan for plan in open_plans(view, stack) if plan.state is PlanState.WAITING)
    return (plan for plan in waiting if plan.kind is PlanKind.DEPLOYMENT)


def long_unhealthy(view: StoreView, names: Iterable[str], timers: PlanTimers, now: Instant) -> str:
    """One of these services with a task that has long run without serving; "" if there is none.

    The time is that of one task, so a rolling update that makes progress does not count.
    """
    found = [
        service.spec.name
        for service in filter(None, map(view.service_by_name, names))
        for task in _tasks_awaiting_health(view, service)
        if timers.lasted(f"health of {task.id}", now, holds=True) > GIVES_WAY_AFTER
    ]
    return min(found, default="")


def _tasks_awaiting_health(view: StoreView, service: Service) -> Iterator[Task]:
    for task in () if service.spec.is_job else view.active_tasks(service.id):
        if ends_wait(DependencyCondition.STARTED, task.status) and not task.serves:
            yield task


def describe(unhealthy: str) -> str:
    return f"it gave way to the next deployment, while {unhealthy} was not healthy yet"
