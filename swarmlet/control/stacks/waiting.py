"""Ends a wait for services that do not come up: by a failure, for a correction, or by its timeout.

A plan waits by these rules, and so does a version that has none, or whose plan has ended.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.control.health import health_of
from swarmlet.control.stacks.conditions import is_at_work
from swarmlet.control.stacks.plan_timers import PlanTimers
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.model.dependencies import DependencyCondition
from swarmlet.model.objects import THE_CLUSTER, Service, Task
from swarmlet.model.outcomes import OutcomeCause
from swarmlet.model.quantities import format_duration
from swarmlet.model.stack_plans import FailureCause, Plan, PlanFailure, PlanKind, PlanState
from swarmlet.model.start_order import ends_wait
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.plans import open_plans
from swarmlet.state.stacks.deployments import current
from swarmlet.state.store import StoreView

#: Work that has been stuck, or has waited for a task's health, this long gives way. If it did so
#: sooner, a good deployment would fail only for being followed by another.
GIVES_WAY_AFTER: Final = 30 * SECOND


class Terms(NamedTuple):
    """The services for which a plan or a version waits, and the limits of that wait."""

    stack: str
    #: The services that it has asked to run, including its jobs.
    services: Sequence[Service]
    #: In nanoseconds; 0 for none.
    timeout: int
    is_atomic: bool
    #: Whether the stack's next command waits for its end.
    holds_stack: bool = True


class ServiceWait:
    """A wait in one state of the cluster. ``awaited`` has the verdicts that are not RUNNING."""

    def __init__(self, view: StoreView, terms: Terms, timers: PlanTimers, now: Instant) -> None:
        self._view = view
        self._terms = terms
        self._timers = timers
        self._now = now

    def has_settled(self, awaited: Sequence[Verdict], period: int) -> bool:
        """Whether all services have run for a period without a break."""
        # A task that crashes soon after its start also counts as running for a moment.
        return self._timers.lasted("all run", self._now, holds=not awaited) >= period

    def time_used(self, *, counts: bool) -> int:
        """The time that counts towards the timeout. It begins anew after one that does not."""
        return self._timers.lasted("time counts", self._now, holds=counts)

    def failure(self, awaited: Sequence[Verdict], *, time_counts: bool) -> PlanFailure | None:
        """Why the wait ends now; None if it goes on. With OVERTAKEN, it may only have been slow."""
        worst = worst_of(awaited)
        if worst.progress is Readiness.FAILED:
            return failure_by(worst)
        if failure := self._make_room(awaited):
            return failure
        if 0 < self._terms.timeout < self.time_used(counts=time_counts):
            return timed_out(worst, self._terms.timeout)
        return None

    def _make_room(self, awaited: Sequence[Verdict]) -> PlanFailure | None:
        """End a wait that gets no further, so that its correction does not wait behind it."""
        stack = self._terms.stack
        unhealthy = self._long_unhealthy(each.service for each in awaited)
        stuck_for = self.stuck_for(awaited)
        if not self._terms.holds_stack:
            return None
        # For a mere restart, an atomic deployment is not taken back before its time.
        is_pressed = any(
            plan.kind is PlanKind.DEPLOYMENT or not self._terms.is_atomic
            for plan in pressing_plans(self._view, stack)
        )
        worst = worst_of(awaited)
        if is_pressed and worst.is_stuck and stuck_for > GIVES_WAY_AFTER:
            return failure_by(worst.with_ending("; another command waits for the stack"))
        if unhealthy and is_corrected(self._view, stack) and not self.runs_job():
            reason = f"it gave way to the next deployment, while {unhealthy} was not healthy yet"
            return PlanFailure(FailureCause.OVERTAKEN, reason)
        return None

    def stuck_for(self, awaited: Sequence[Verdict]) -> int:
        """How long all awaited services have been stuck or running since the last change."""
        # A service may crash only because another one still starts. Between its crashes it runs
        # for a moment, which must not count as progress.
        is_stuck = all(v.is_stuck or v.progress is Readiness.RUNNING for v in awaited)
        return self._timers.obstacles.lasted("stuck", self._now, holds=is_stuck)

    def runs_job(self) -> bool:
        """Whether a job of the plan or version is running, and has not failed so far."""
        jobs = (service for service in self._terms.services if is_at_work(self._view, service))
        return any(not health_of(self._view, job).reasons for job in jobs)

    def _long_unhealthy(self, names: Iterable[str]) -> str:
        """The name of a service whose task has waited too long for its health check, or "".

        The time is that of one task, so a rolling update that makes progress does not count.
        """
        timers = self._timers.obstacles
        found = [
            service.spec.name
            for service in filter(None, map(self._view.service_by_name, names))
            for task in _tasks_awaiting_health(self._view, service)
            if timers.lasted(f"health of {task.id}", self._now, holds=True) > GIVES_WAY_AFTER
        ]
        return min(found, default="")


def worst_of(awaited: Sequence[Verdict]) -> Verdict:
    """The verdict that best explains a wait."""
    idle = Verdict(Readiness.RUNNING, "the tasks have not settled")
    return max(
        awaited,
        key=lambda each: (each.progress is Readiness.FAILED, each.is_stuck, each.distance),
        default=idle,
    )


def failure_by(verdict: Verdict, cause: FailureCause = FailureCause.SERVICE) -> PlanFailure:
    if verdict.cause is OutcomeCause.ENDLESS:
        cause = FailureCause.ENDLESS
    return PlanFailure(cause, verdict.reason, verdict.service, verdict.plain_reason)


def timed_out(awaited: Verdict, limit: int) -> PlanFailure:
    late = awaited.with_ending(f", after {format_duration(limit)}")
    return failure_by(late, FailureCause.TIMEOUT)


def pressing_plans(view: StoreView, stack: str) -> list[Plan]:
    """The waiting plans to which work may give way.

    An ``up`` that changes nothing is none of them, or a watchdog would fail a colleague's command.
    Nor is one that a user's rollback has passed: it would end that, and then be refused for it.
    """
    version = current(view, stack)
    is_users = version is not None and version.is_rollback and version.author != THE_CLUSTER
    since = version.started_at if version and is_users and version.state.is_open else 0
    waiting = (plan for plan in open_plans(view, stack) if plan.state is PlanState.WAITING)
    return [plan for plan in waiting if plan.began_at >= since and not plan.changes_nothing]


def is_corrected(view: StoreView, stack: str) -> bool:
    """Whether a deployment waits that is known to ask for something new.

    A command of 0.6 does not tell, and a slow but good version must not be given up for it.
    """
    return any(
        plan.kind is PlanKind.DEPLOYMENT and plan.changes_nothing is not None
        for plan in pressing_plans(view, stack)
    )


def _tasks_awaiting_health(view: StoreView, service: Service) -> Iterator[Task]:
    for task in () if service.spec.is_job else view.active_tasks(service.id):
        if ends_wait(DependencyCondition.STARTED, task.status) and not task.serves:
            yield task
