"""Carries out the running plan of a stack: takes its steps in order, and decides how it ends.

All progress is in the plan's record, so a new leader goes on where the last one has stopped.
"""

from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.releases.status import awaits_promotion
from swarmlet.control.sidecars.versions import release_owner
from swarmlet.control.stacks import cleanup, pulls, turns, waiting
from swarmlet.control.stacks.executor import StepExecutor
from swarmlet.control.stacks.files import unused_files
from swarmlet.control.stacks.last_steps import LastSteps
from swarmlet.control.stacks.plan_steps import StepWrites, writes_of
from swarmlet.control.stacks.plan_timers import PlanTimers
from swarmlet.control.stacks.plan_verdict import PlanJudge
from swarmlet.control.stacks.points.draft import point_of_plan
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.return_points import PointState, ReturnPoint
from swarmlet.model.stack_plans import (
    FailureCause,
    Goal,
    Plan,
    PlanFailure,
    PlanStep,
    StepAction,
    StepEffect,
)
from swarmlet.model.stacks import DEFAULT_TIMEOUT
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, EndPlan, PutReturnPoint, TakeSteps
from swarmlet.state.store import StoreView

#: With the goal STARTED: how long new tasks must keep running, and how long a service that has
#: started is given to serve.
STEADY: Final = 2 * SECOND
PATIENCE: Final = 20 * SECOND

#: A plan without a timeout fails when it has been stuck this long.
STUCK_LIMIT: Final = 120 * SECOND


class PlanRunner:
    """Computes the next command for a running plan."""

    def __init__(
        self, view: StoreView, stack: str, plan: Plan, timers: PlanTimers, now: Instant
    ) -> None:
        self._view = view
        self._stack = stack
        self._plan = plan
        self._timers = timers
        self._now = now
        self._judge = PlanJudge(view, stack, plan, now)
        terms = waiting.Terms(stack, self._judge.services(), plan.timeout, self._judge.is_atomic)
        self._waiting = waiting.ServiceWait(view, terms, timers, now)

    def decide(self, new_id: Callable[[], str], pulled: pulls.PullResults) -> AnyCommand | None:
        if ending := self._reason_to_end():
            return ending
        if cleanup.is_due(self._view, self._plan):
            return None  # that needs calls to the nodes, so another task of the leader ends it
        if not self._judge.pending:
            return self.await_goal()
        if jobs := turns.awaited_jobs(self._view, self._stack, self._plan):
            return self._wait([Verdict(Readiness.STARTING, "its last run goes on").of(jobs[0])])
        if jobs := turns.awaited_one_offs(self._view, self._plan):
            return self._wait([Verdict(Readiness.STARTING, "a one-off of it runs").of(jobs[0])])
        if names := turns.awaited_restores(self._view, self._plan):
            restoring = Verdict(Readiness.STARTING, "its data is being restored")
            return self._wait([restoring.of(names[0])])
        if awaited := list(pulls.unfinished(self._view, self._plan, pulled)):
            return self._wait(awaited)
        return self._take_steps(new_id)

    def _reason_to_end(self) -> EndPlan | None:
        """End a plan that must take no further step."""
        judge = self._judge
        version = judge.version
        if version is not None and version.state is DeploymentState.FAILED:
            failure = Verdict(Readiness.FAILED, version.message, service=version.failed_service)
            is_late = 0 < self._plan.timeout <= self._now - self._timers.began
            return self._fail(failure, FailureCause.TIMEOUT if is_late else FailureCause.SERVICE)
        recovery = self._view.recovery
        if recovery is not None and self._plan.began_at < recovery.began_at <= self._now:
            # Its jobs would run, and its services start, before their data is back.
            failure = Verdict(Readiness.FAILED, "the cluster was restored from a backup")
            return self._fail(failure, FailureCause.CANCELLED)
        for name, step in judge.steps.items():
            if name in judge.pending or step.action is not StepAction.RUN:
                continue
            # After ``docker stack rm``, the remaining steps would bring half of the stack back.
            is_removed = self._view.service_by_name(name) is None
            if is_removed or (judge.is_atomic and not self._is_overtaken()):
                if (verdict := judge.of_step(name)).progress is Readiness.FAILED:
                    return self._fail(verdict.of(name))
        return None

    def _is_overtaken(self) -> bool:
        """Whether a client without a plan, such as Docker's, has changed this plan's services.

        For an atomic deployment, any later version counts.
        """
        version = self._judge.version
        if version is None or version.state is not DeploymentState.SUPERSEDED:
            return False
        later = (d for d in self._view.deployments[self._stack] if d.number > version.number)
        changed = {name for d in later if d.author != self._plan.author for name in d.changes}
        return version.atomic or not changed.isdisjoint(self._judge.steps)

    # --- steps ------------------------------------------------------------------------------------

    def _take_steps(self, new_id: Callable[[], str]) -> AnyCommand | None:
        executor = StepExecutor(
            self._view, self._plan, self._judge, has_had_its_time=self._has_had_its_time
        )
        point = point_of_plan(self._view, self._stack, self._plan, self._judge.version, self._now)
        progress = executor.take_due_steps(
            lambda step: self._writes_of(step, new_id), may_write=point is None or point.is_enough
        )
        if isinstance(progress, PlanFailure):
            return self._end(DeploymentState.FAILED, progress)
        if point and progress.is_at_first_write and not progress.taken:
            return self._await_point(point)
        if not progress.taken:
            awaited = (verdict for _, verdict in executor.unmet_dependencies())
            return self._wait(list(awaited))
        if progress.writes:
            self._timers.note_change()
        return TakeSteps(
            stack=self._stack,
            id=self._plan.id,
            expect=len(self._plan.taken),
            taken=progress.taken,
            writes=progress.writes,
        )

    def _await_point(self, point: ReturnPoint) -> AnyCommand | None:
        """Have the point taken as late as possible: what is stopped for a job has ended by now."""
        if not point.version:
            return PutReturnPoint(point=point)
        if point.state is PointState.TAKING:
            return self._wait([Verdict(Readiness.STARTING, "a point to return to is being taken")])
        name = min(point.lacking)
        reason = (
            f"{name} has no point to return to, which its service asks for: {point.missing[name]}"
        )
        return self._end(DeploymentState.FAILED, PlanFailure(FailureCause.REFUSED, reason))

    def _writes_of(self, step: PlanStep, new_id: Callable[[], str]) -> StepWrites:
        service = self._view.service_by_name(step.service)
        if service and service.written > self._plan.began_index and self._is_overtaken():
            # The stack ends as if the other client had come after the whole plan.
            return StepWrites(StepEffect.SKIPPED)
        return writes_of(self._view, self._plan, step, "" if service else new_id(), self._now)

    # --- the goal ---------------------------------------------------------------------------------

    def await_goal(self) -> AnyCommand | None:
        """End a plan that has taken all its steps, once its services have come up or failed."""
        judge = self._judge
        if self._is_overtaken():
            return self._give_way(f"somebody else changed {self._stack} meanwhile")
        if self._plan.goal is Goal.WRITTEN:
            return self._succeed(None)
        last = self._last_steps()
        broken_sidecars = last.in_the_way() if last else []
        if last and broken_sidecars:
            return self._take_last_step(last, broken_sidecars)
        verdicts = {name: judge.of_step(name).of(name) for name in judge.steps}
        promotable = [
            service.spec.name
            for service in judge.services()
            if verdicts[service.spec.name].progress is Readiness.IN_RELEASE
            if awaits_promotion(release_owner(self._view, service))
        ]
        awaited = {
            name: verdict
            for name, verdict in verdicts.items()
            if verdict.progress is not Readiness.RUNNING and name not in promotable
        }
        if self._plan.goal is Goal.STARTED:
            return self._await_start(awaited, is_released=not promotable)
        return self._await_serving(awaited, is_released=not promotable)

    def _await_serving(
        self, awaited: dict[str, Verdict], *, is_released: bool
    ) -> AnyCommand | None:
        verdicts = [*awaited.values()]
        if not verdicts and (unproven := self._judge.unproven_recovery()):
            verdicts = [unproven]
        if not self._waiting.has_settled(verdicts, self._judge.monitor_period()):
            return self._wait(verdicts)
        if not is_released:
            return self._succeed(None)
        if (last := self._last_steps()) and last.leaving:
            return self._take_last_step(last, last.leaving)
        return self._succeed(DeploymentState.SUCCEEDED)

    def _last_steps(self) -> LastSteps | None:
        version = self._judge.version
        if version is None or not (version.obsolete and version.state.is_open):
            return None
        return LastSteps(self._view, self._stack, version, self._now)

    def _take_last_step(self, last: LastSteps, services: Sequence[Service]) -> AnyCommand | None:
        step = last.take(services)
        return self._end(DeploymentState.FAILED, step) if isinstance(step, PlanFailure) else step

    def _await_start(self, awaited: dict[str, Verdict], *, is_released: bool) -> EndPlan | None:
        judge = self._judge
        unsettled = []
        starting = []
        for service in judge.services():
            name = service.spec.name
            verdict = awaited.get(name)
            if verdict is None:
                if judge.has_run_for(service, STEADY) or judge.is_known_to_run(service):
                    continue
            verdict = verdict or Verdict(Readiness.RUNNING, "it must keep running").of(name)
            if self._has_had_its_time(service, verdict):
                unsettled.append(name)
            else:
                starting.append(verdict)
        if starting:
            return self._wait(starting)
        # The supervisor decides on the version. If the next one comes first, this one has run.
        has_run = is_released and not unsettled
        ending = self._succeed(DeploymentState.MONITORING if has_run else None)
        has_trouble = any(each.progress is not Readiness.STARTING for each in awaited.values())
        return replace(
            ending, unsettled=tuple(unsettled), is_unproven=has_trouble or not is_released
        )

    def _has_had_its_time(self, service: Service, verdict: Verdict) -> bool:
        """Whether a started service has exited for good, or has been waited for long enough."""
        if verdict.progress is Readiness.FAILED:
            return self._judge.is_tolerated(verdict)
        has_started = self._judge.has_started(service)
        return self._timers.lasted(service.id, self._now, holds=has_started) >= PATIENCE

    # --- the end ----------------------------------------------------------------------------------

    def _wait(self, awaited: Sequence[Verdict]) -> EndPlan | None:
        """Wait for some services, unless one has failed or the plan's time is up."""
        another_waits = bool(waiting.pressing_plans(self._view, self._stack))
        is_releasing = bool(awaited) and all(v.progress is Readiness.IN_RELEASE for v in awaited)
        if is_releasing and another_waits and not self._judge.pending:
            # The release goes on without the plan, and would block the stack for hours.
            return self._give_way("another command began during the steps of its release")

        # Nobody has chosen the default limit. To end by it would leave the old program on the
        # schema of a long migration, or take back a release that is meant to last for hours.
        is_atomic = self._judge.is_atomic
        is_meant_to_last = is_releasing or (not is_atomic and self._waiting.runs_job())
        time_counts = not (self._plan.is_default_timeout and is_meant_to_last)
        failure = self._waiting.failure(awaited, time_counts=time_counts)
        if not (failure := failure or self._limit_without_timeout(awaited)):
            return None
        # Half of an atomic one would stay if the next command never sent its plan.
        if failure.cause is FailureCause.OVERTAKEN and not is_atomic:
            return self._end(DeploymentState.SUPERSEDED if self._judge.pending else None, failure)
        return self._fail_by(failure)

    def _limit_without_timeout(self, awaited: Sequence[Verdict]) -> PlanFailure | None:
        """Without these two limits, a plan that has no timeout could hold its stack for ever."""
        if self._plan.timeout:
            return None
        worst = waiting.worst_of(awaited)
        if worst.is_stuck and self._waiting.stuck_for(awaited) > STUCK_LIMIT:
            return waiting.timed_out(worst, STUCK_LIMIT)
        is_hindered = any(each.progress is Readiness.HINDERED for each in awaited)
        timer = f"hindered at {len(self._plan.taken)}"
        if self._timers.lasted(timer, self._now, holds=is_hindered) > DEFAULT_TIMEOUT:
            return waiting.timed_out(worst, DEFAULT_TIMEOUT)
        return None

    def _fail(self, verdict: Verdict, cause: FailureCause = FailureCause.SERVICE) -> EndPlan:
        return self._fail_by(waiting.failure_by(verdict, cause))

    def _fail_by(self, failure: PlanFailure) -> EndPlan:
        if self._is_overtaken():
            # To repeat the command, as after another failure, would undo a colleague's work.
            failure = replace(failure, cause=FailureCause.OVERTAKEN)
        return self._end(DeploymentState.FAILED, failure)

    def _give_way(self, reason: str) -> EndPlan:
        return self._end(None, PlanFailure(FailureCause.OVERTAKEN, reason))

    def _end(self, version_state: DeploymentState | None, failure: PlanFailure) -> EndPlan:
        return EndPlan(
            stack=self._stack, id=self._plan.id, version_state=version_state, failure=failure
        )

    def _succeed(self, version_state: DeploymentState | None) -> EndPlan:
        # An idle service is about to get a one-off, with files that no spec names.
        has_idle = any(step.action is StepAction.IDLE for step in self._plan.steps)
        cleans_up = self._judge.version is not None and not has_idle
        return EndPlan(
            stack=self._stack,
            id=self._plan.id,
            version_state=version_state,
            unused_files=tuple(unused_files(self._view, self._stack)) if cleans_up else (),
        )
