"""Takes the steps of a plan in their order. Deployments and rollbacks both run through it."""

from collections.abc import Callable, Container, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.control.stacks.plan_steps import StepWrites
from swarmlet.control.stacks.plan_verdict import PlanJudge
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.errors import SwarmletError
from swarmlet.model.dependencies import Dependency, DependencyCondition, dependencies_in, reachable
from swarmlet.model.objects import Service
from swarmlet.model.sidecars import main_name
from swarmlet.model.stack_plans import (
    FailureCause,
    Goal,
    Plan,
    PlanFailure,
    PlanKind,
    PlanStep,
    StepAction,
    StepEffect,
    TakenStep,
)
from swarmlet.state.commands import ServiceWrite, SetStopped
from swarmlet.state.dependencies import with_all_needed
from swarmlet.state.store import StoreView


class StepsTaken(NamedTuple):
    taken: tuple[TakenStep, ...]
    writes: tuple[ServiceWrite, ...] = ()
    #: The next step would write its service, which the plan does not allow yet.
    is_at_first_write: bool = False


class StepExecutor:
    """Finds the next steps of a plan in one state of the cluster."""

    def __init__(
        self,
        view: StoreView,
        plan: Plan,
        judge: PlanJudge,
        *,
        has_had_its_time: Callable[[Service, Verdict], bool] = lambda _client, _verdict: False,
        goes_without: Callable[[Verdict], bool] = lambda _dependency: False,
        held_back: Container[str] = (),
    ) -> None:
        """The functions say when a wait ends although its service has not come up.

        ``has_had_its_time`` is for the client of a pruned service, and ``goes_without`` for an
        optional dependency. The steps of the services in ``held_back`` wait for a running job.
        """
        self._view = view
        self._plan = plan
        self._judge = judge
        self._has_had_its_time = has_had_its_time
        self._goes_without = goes_without
        self._held_back = held_back

    def take_due_steps(
        self, writes_of: Callable[[PlanStep], StepWrites], *, may_write: bool = True
    ) -> StepsTaken | PlanFailure:
        """Take the steps that are due, up to the first that writes a service.

        Later steps wait for that write, since it may free a port.
        """
        taken: list[TakenStep] = []
        for step in self._due_steps():
            # An old program must not work on data that this step's job is changing.
            bystanders = self._bystanders(step)
            if running := [s for s in bystanders if s.id not in self._view.stopped]:
                taken += (TakenStep(service.spec.name, StepEffect.HELD) for service in running)
                stops = (SetStopped(id=s.id, is_stopped=True, for_job=True) for s in running)
                return StepsTaken(tuple(taken), tuple(stops))
            if any(map(self._is_still_stopping, bystanders)):
                continue  # their tasks may write until they have ended
            if step.changes_service and not may_write:
                return StepsTaken(tuple(taken), is_at_first_write=True)
            try:
                effect, writes = writes_of(step)
            except SwarmletError as error:
                # The cluster has changed since the plan began. Each further try would be refused.
                return PlanFailure(
                    FailureCause.REFUSED, error.message, step.service, code=error.code
                )
            taken.append(TakenStep(step.service, effect, self._failed_dependencies(step)))
            if writes:
                return StepsTaken(tuple(taken), writes)
        return StepsTaken(tuple(taken))

    def unmet_dependencies(self) -> Iterator[tuple[PlanStep, Verdict]]:
        """Each remaining step with each service that it waits for, whose own step was taken."""
        pending = self._judge.pending
        for step in pending.values():
            yield from ((step, each) for each in self._unmet(step) if each.service not in pending)

    def failures_beside_wait(self) -> Iterator[Verdict]:
        """The services whose outcome is failed, while the remaining steps wait for others.

        An atomic plan ends at once instead. Any other goes on, or a migration would lack its
        program.
        """
        awaited = {verdict.progress for _, verdict in self.unmet_dependencies()}
        if awaited and Readiness.FAILED not in awaited and not self._judge.is_atomic:
            yield from self._judge.failures()

    def _is_still_stopping(self, service: Service) -> bool:
        return self._judge.of_ending(service.id).progress > Readiness.RUNNING

    def _failed_dependencies(self, step: PlanStep) -> tuple[str, ...]:
        """The optional dependencies of a due step that have failed, and are skipped."""
        verdicts = {need.service: self._judge.of_dependency(need) for need in step.after}
        return tuple(name for name in verdicts if verdicts[name].progress is Readiness.FAILED)

    def _due_steps(self) -> Iterator[PlanStep]:
        for position, step in enumerate(self._judge.pending.values()):
            # The old versions of the services before it may still need the one that is pruned.
            if self._is_pruning(step) and position:
                continue
            # A list, so that the times of all dependencies run side by side.
            if step.service not in self._held_back and not list(self._unmet(step)):
                yield step

    def _is_pruning(self, step: PlanStep) -> bool:
        return step.action is StepAction.REMOVE and self._plan.kind is PlanKind.DEPLOYMENT

    def _unmet(self, step: PlanStep) -> Iterator[Verdict]:
        if self._is_pruning(step) and self._plan.goal is not Goal.WRITTEN:
            yield from self._former_clients(step.service)
        for need in (*step.after, *self._needs_of_bystanders(step)):
            verdict = self._judge.of_dependency(need)
            may_fail = not need.required and not self._judge.is_atomic
            is_given_up = may_fail and verdict.progress is Readiness.FAILED
            if verdict.progress is Readiness.RUNNING or is_given_up:
                continue
            is_tried = not need.required and need.service not in self._judge.pending
            if not (is_tried and self._goes_without(verdict.of(need.service))):
                yield verdict.of(need.service)

    def _former_clients(self, obsolete: str) -> Iterator[Verdict]:
        """Yield the status of each service whose old version may still use a pruned service."""
        for service in self._judge.services():
            specs = filter(None, (service.spec, service.previous_spec))
            direct = {need.service for spec in specs for need in dependencies_in(spec.labels)}
            needed = filter(None, map(self._view.service_by_name, direct))
            if all(obsolete not in with_all_needed(self._view, each) for each in needed):
                continue
            if self._judge.lacks_room(service.spec.name):
                continue  # it may need the room of the obsolete service
            verdict = self._judge.of_step(service.spec.name).of(service.spec.name)
            if self._plan.goal is Goal.STARTED and self._has_had_its_time(service, verdict):
                continue
            if verdict.progress > Readiness.IN_RELEASE:
                yield verdict

    def _needs_of_bystanders(self, job: PlanStep) -> Iterator[Dependency]:
        """The dependencies that must have started before services are stopped for a job.

        Without them, those services could not start again after the job.
        """
        steps = self._judge.steps
        held = [step for step in steps.values() if step.stops_for]
        around_jobs = {name for step in held for name in (step.service, *step.stops_for)}

        def awaited_by(name: str) -> Iterator[str]:
            if name in steps:
                yield from (need.service for need in steps[name].after)
            service = self._view.service_by_name(name)
            main = main_name(service.spec) if service else ""
            if main:
                yield main  # a sidecar starts only with its main service

        for step in held:
            if job.service not in step.stops_for:
                continue
            for need in step.after:
                before = reachable([need.service], awaited_by)
                if any(map(self._judge.lacks_room, before)):
                    continue  # it may need the room of the services that stop
                if need.required and around_jobs.isdisjoint(before):
                    # Not its health, which may come only with the new schema.
                    yield replace(need, condition=DependencyCondition.STARTED)

    def _bystanders(self, job: PlanStep) -> list[Service]:
        """The services whose old version must not run while this job changes their data."""
        steps = (step for step in self._judge.pending.values() if job.service in step.stops_for)
        return list(filter(None, (self._view.service(step.service_id) for step in steps)))
