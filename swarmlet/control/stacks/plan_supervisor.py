"""Runs the first plan of each stack on the leader, and advances the queue of waiting plans."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control.decision import ALWAYS_STEADY, Decision, DirtyKey, build_decision
from swarmlet.control.stacks import turns
from swarmlet.control.stacks.conditions import running_migrations
from swarmlet.control.stacks.plan_runner import PlanRunner
from swarmlet.control.stacks.plan_timers import PlanTimers, timers_of
from swarmlet.control.stacks.pulls import PullResults
from swarmlet.control.stacks.rollback_plan import RunningRollback, rollback_with_steps
from swarmlet.model.defaults import restart_policy
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_plans import FailureCause, Plan, PlanFailure, PlanState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, EndPlan, PutService, SetStopped
from swarmlet.state.plans import open_plans, running_plan
from swarmlet.state.stacks.deployments import last_announced
from swarmlet.state.stopping import held_for_job
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.task_claims import has_completed

#: The interval at which an open plan is checked. Each level of ``depends_on`` may wait this long.
CHECK_INTERVAL: Final = SECOND // 5
#: That for a rollback, whose plan is computed anew each time.
ROLLBACK_INTERVAL: Final = SECOND // 2

#: A command whose turn has come has this long to hand its plan over if another one waits, and the
#: second time in any case. After that it counts as gone, so that it locks nothing.
TURN_IF_WANTED: Final = 30 * SECOND
TURN: Final = 120 * SECOND


class PlanSupervisor:
    """Decides the next commands for the plans of each stack.

    A new leader, or a jump of the clock, starts all its timers again.
    """

    def __init__(self, new_id: Callable[[], str], pulled: PullResults) -> None:
        self._pulled = pulled
        self._new_id = new_id
        self._timers: dict[str, PlanTimers] = {}
        #: A rollback takes no place in line, so it has timers of its own.
        self._rollback_timers: dict[str, PlanTimers] = {}

    @staticmethod
    def dirty(view: StoreView, change: ChangeSet) -> set[str]:
        judged = filter(None, map(view.service, change.of(view.outcomes)))
        stacks = {stack_of(service.spec) for service in judged}
        waiting = (stack for stack in stacks if running_plan(view, stack))
        return {*change.of(view.plans), *change.of(view.deployments), *waiting}

    def decide(
        self,
        view: StoreView,
        stacks: Iterable[str],
        now: Instant,
        steady_since: Instant = ALWAYS_STEADY,
    ) -> Decision:
        commands: list[AnyCommand | None] = []
        wakeups: dict[DirtyKey, Instant] = {}
        for stack in sorted(stacks):
            held = held_for_job(view, stack)
            if held and _has_failed_after_return(view, stack):
                # Only a user starts a program on data that it may not fit.
                commands += (SetStopped(id=service.id, is_stopped=True) for service in held)
            elif held and _may_start_again(view, stack):
                starts = [SetStopped(id=s.id, is_stopped=False, for_job=True) for s in held]
                commands += list(_end_further_tries(view, stack, held)) or starts
            if version := rollback_with_steps(view, stack):
                timers = timers_of(self._rollback_timers, stack, version.id, now, steady_since)
                commands.append(
                    RunningRollback(view, stack, version, now).decide(timers, self._new_id)
                )
                wakeups[stack] = Instant(now + ROLLBACK_INTERVAL)
            else:
                self._rollback_timers.pop(stack, None)
            line = open_plans(view, stack)
            if line or held:
                wakeups[stack] = Instant(now + CHECK_INTERVAL)
            if not line:
                self._timers.pop(stack, None)
                continue
            phase = f"{line[0].id} {line[0].state}"
            timers = timers_of(self._timers, stack, phase, now, steady_since, in_line=True)
            if line[0].state is PlanState.RUNNING:
                runner = PlanRunner(view, stack, line[0], timers, now)
                commands.append(runner.decide(self._new_id, self._pulled))
            else:
                commands.append(_end_if_gone(view, stack, line, timers, now))
        return build_decision(list(filter(None, commands)), wakeups)


def _end_if_gone(
    view: StoreView, stack: str, line: list[Plan], timers: PlanTimers, now: Instant
) -> EndPlan | None:
    first, *others = line
    has_turn = not turns.ahead_of(view, stack, first.id)
    if timers.lasted("its turn", now, holds=has_turn) <= (TURN_IF_WANTED if others else TURN):
        return None
    failure = PlanFailure(FailureCause.CANCELLED, "its command did not answer when its turn came")
    return EndPlan(stack=stack, id=first.id, expect=PlanState.WAITING, failure=failure)


def _has_failed_after_return(view: StoreView, stack: str) -> bool:
    last = last_announced(view.deployments.get(stack, ()))
    if last is None or last.data is None:
        return False
    return last.data.has_replaced_data and last.state is DeploymentState.FAILED


def _may_start_again(view: StoreView, stack: str) -> bool:
    """Whether the services that a failed plan has left stopped can serve as they did before."""
    if running_plan(view, stack) or turns.unfinished_version(view, stack):
        return False
    return not running_migrations(view, stack)


def _end_further_tries(view: StoreView, stack: str, held: list[Service]) -> Iterator[PutService]:
    """Stop the unfinished jobs for which the ``held`` services were stopped."""
    for job in _jobs_awaited_by(view, stack, held):
        if job.job_status is None or job.is_stopped or has_completed(view, job):
            continue
        # A migration that waits for a node or a restart would later run beside the old programs.
        may_restart = restart_policy(job.spec.task_template).condition != "none"
        if view.active_tasks(job.id) or may_restart:
            stopped = replace(job, job_status=replace(job.job_status, is_stopped=True))
            yield PutService(service=stopped, expect=job.version, keeps_execution=True)


def _jobs_awaited_by(view: StoreView, stack: str, held: list[Service]) -> Iterator[Service]:
    """The jobs for which any plan of the stack stops one of these services."""
    held_ids = {service.id for service in held}
    names: set[str] = set()
    for plan in view.plans.get(stack, ()):
        for step in plan.steps:
            if step.service_id in held_ids:
                names.update(step.stops_for)
    return filter(None, map(view.service_by_name, sorted(names)))


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about a service that is stopped for a job."""
    if service.id in view.held_for_jobs:
        yield "a deployment has stopped it for a job that it depends on, and it starts after that"
