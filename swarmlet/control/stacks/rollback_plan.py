"""Runs a stack's rollback as a plan towards stored specs.

The plan is not stored. It follows from the rollback's version in the history and from what runs, so
any leader can go on with it, in any format, and it spares what others write meanwhile.
"""

from collections.abc import Callable, Iterator, Mapping
from graphlib import CycleError
from typing import Final

from msgspec.structs import replace

from swarmlet.control import running_jobs
from swarmlet.control.access.denials import describe
from swarmlet.control.stacks import conditions, rollback, waiting
from swarmlet.control.stacks.executor import StepExecutor
from swarmlet.control.stacks.plan_steps import StepWrites
from swarmlet.control.stacks.plan_timers import PlanTimers
from swarmlet.control.stacks.plan_verdict import PlanJudge
from swarmlet.control.stacks.points.returning import RunningReturn
from swarmlet.control.stacks.rollback import Needs, Step
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.errors import FailedPrecondition
from swarmlet.model.dependencies import Dependency, dependencies_in, deployment_stages, reachable
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.quantities import format_duration
from swarmlet.model.return_points import ReturnPhase
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stack_plans import (
    Goal,
    Plan,
    PlanFailure,
    PlanKind,
    PlanState,
    PlanStep,
    StepAction,
    StepEffect,
    TakenStep,
)
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, SetDeploymentState, SetStopped
from swarmlet.state.stacks.deployments import changed_since, current, is_removed, stack_services
from swarmlet.state.stopping import held_for_job
from swarmlet.state.store import StoreView

#: A rollback goes on without a dependency that is stuck, or that only does not come up, after these
#: times. To give up instead would leave a mix of versions.
STUCK_DEPENDENCY: Final = 30 * SECOND
SLOW_DEPENDENCY: Final = 300 * SECOND
#: A rollback rests this long after somebody else's write. Docker's client may be about to write the
#: next service, and would fail if that had changed.
REST_AFTER_WRITE: Final = 5 * SECOND


def rollback_with_steps(view: StoreView, stack: str) -> Deployment | None:
    """A stack's rollback, if it has yet to write all services."""
    version = current(view, stack)
    if version is None or not version.is_rollback or is_removed(view, stack):
        return None
    return version if version.state is DeploymentState.APPLYING else None


class RunningRollback:
    """What is left of a rollback's plan, in one state of the cluster."""

    def __init__(self, view: StoreView, stack: str, version: Deployment, now: Instant) -> None:
        self._view = view
        self._stack = stack
        self._version = version
        self._now = now
        self._held = {service.spec.name: service for service in held_for_job(view, stack)}
        self._steps = {step.name: step for step in rollback.remaining_steps(view, stack, version)}
        for name, service in self._held.items():
            self._steps.setdefault(name, Step(name, Action.KEEP, service, service.spec))
        self._present = {s.spec.name: s.spec for s in stack_services(view, stack)}
        replaced = {name: decode_spec(change.before) for name, change in version.changes.items()}
        self._undone_needs = _needs_of({**self._present, **replaced})

        computed = rollback.ordered(view, stack, [*self._steps.values()], self._restored_needs())
        pending = [
            PlanStep(service=s.service, action=s.action, after=s.after) for s in computed.steps
        ]
        written = [*self._written_steps({step.service for step in pending})]
        self._plan = Plan(
            id=version.id,
            kind=PlanKind.DEPLOYMENT,
            state=PlanState.RUNNING,
            goal=Goal.WRITTEN,
            steps=(*written, *pending),
            taken=tuple(TakenStep(step.service, StepEffect.UPDATED) for step in written),
        )
        self._judge = PlanJudge(view, stack, self._plan, now)
        last = (PlanStep(service=name, action=StepAction.REMOVE) for name in computed.obsolete)
        #: By service: the running job that its step waits for.
        self.awaited_jobs = dict(self._awaited_jobs([*pending, *last]))
        self._return = None
        if version.data and version.data.phase is not ReturnPhase.RETURNED:
            self._return = RunningReturn(view, stack, version, version.data)

    def decide(self, timers: PlanTimers, new_id: Callable[[], str]) -> AnyCommand | None:
        """The next command. It is one write at most, which the history records as a step."""
        now = self._now
        if changed_since(self._view, self._stack, self._version):
            last_write = self._view.deployments[self._stack][-1].version
            if timers.lasted(f"write {last_write}", now, holds=True) < REST_AFTER_WRITE:
                return None
        if self._return:
            return self._return_data(self._return)
        if not self._judge.pending:
            # The services that go last are removed once the others run.
            return None if self.awaited_jobs else self._set_state(DeploymentState.CONVERGING)
        if failure := self._why_impossible():
            return self._fail(failure)

        def goes_without(dependency: Verdict) -> bool:
            if dependency.progress not in {Readiness.STARTING, Readiness.HINDERED}:
                return True  # a release or a stop may last for days
            is_urgent = dependency.is_stuck or waiting.is_corrected(self._view, self._stack)
            limit = STUCK_DEPENDENCY if is_urgent else SLOW_DEPENDENCY
            return timers.lasted(f"wait for {dependency.service}", now, holds=True) >= limit

        executor = StepExecutor(
            self._view,
            self._plan,
            self._judge,
            goes_without=goes_without,
            held_back=self.awaited_jobs,
        )
        progress = executor.take_due_steps(lambda step: self._writes_of(step, new_id))
        if isinstance(progress, PlanFailure):
            return self._fail(Verdict(Readiness.FAILED, progress.message).of(progress.service))
        if not progress.writes:
            return None
        # A write that is always refused would be proposed for ever.
        name = progress.taken[-1].service
        if 0 < self._version.timeout < timers.lasted(f"step of {name}", now, holds=True):
            reason = f"not written, after {format_duration(self._version.timeout)}"
            return self._fail(Verdict(Readiness.FAILED, reason).of(name))
        return progress.writes[0]

    def _return_data(self, running: RunningReturn) -> AnyCommand | None:
        """The data goes first, or the earlier program would start on what it cannot read."""
        data = self._version.data
        if not (data and data.has_replaced_data) and (failure := self._why_impossible()):
            return self._fail(failure)
        try:
            return running.decide()
        except FailedPrecondition as error:
            return self._fail(Verdict(Readiness.FAILED, error.message))

    def describe_wait(self) -> str:
        """One line on what the remaining steps wait for; "" if they wait for nothing."""
        if self._return:
            return self._return.describe_wait()
        if name := min(self.awaited_jobs, default=""):
            return f"{name} waits for {running_jobs.describe_wait(self.awaited_jobs[name])}"
        unmet = StepExecutor(self._view, self._plan, self._judge).unmet_dependencies()
        lines = (f"{step.service} waits for {verdict.service}" for step, verdict in unmet)
        return min(lines, default="")

    def early_failure(self) -> Verdict | None:
        """A restored service whose outcome is failed, while the remaining steps wait for others."""
        if self._return or not self.describe_wait():
            return None  # before its data is back, a service may crash for that reason
        return next(self._judge.failures(), None)

    # --- the plan ---------------------------------------------------------------------------------

    def _restored_needs(self) -> Needs:
        """The direct and indirect dependencies of each service, none of which must come up.

        An application often names only its migration, which a rollback does not run.
        """
        planned = rollback.planned_specs([*self._steps.values()])
        restored = _needs_of({**self._present, **planned})
        # The earlier version may be from before the cluster knew depends_on.
        needs = _first_without_cycle({**self._undone_needs, **restored}, restored)
        mains = {name: main_name(spec) for name, spec in self._present.items()}
        return {
            name: [
                # A service's own sidecar may come up only beside the restored main task.
                replace(need, required=False, awaited=mains.get(need.service) != name)
                for need in _all_needs(needs, name)
            ]
            for name in self._steps
        }

    def _written_steps(self, pending: set[str]) -> Iterator[PlanStep]:
        """The steps that were taken, and that others may wait for."""
        started = self._version.services if self._version.data else ()
        for name in sorted({*self._version.changes, *started} - pending):
            if name in self._present and not self._present[name].is_job:
                yield PlanStep(service=name)

    def _awaited_jobs(self, steps: list[PlanStep]) -> Iterator[tuple[str, str]]:
        """Each service whose step must not be taken under a running job, with that job.

        Either the job needs the service as it is, or the service depends on the job's completion.
        """
        view = self._view
        services = stack_services(view, self._stack)
        jobs = sorted(s.spec.name for s in services if conditions.is_at_work(view, s))
        migrations = conditions.running_migrations(view, self._stack) if jobs else []
        for job in jobs:
            needed = {need.service for need in _all_needs(self._undone_needs, job)}
            if job in migrations:
                needed |= self._held.keys()
            for step in steps:
                is_disturbing = step.service in needed or job in step.awaited_completions()
                if is_disturbing and step.action is not StepAction.IDLE:
                    yield step.service, job

    # --- commands ---------------------------------------------------------------------------------

    def _why_impossible(self) -> Verdict | None:
        steps = [*self._steps.values()]
        if self._version.by_deployer:
            if denials := rollback.denials(self._view, self._stack, steps, self._now):
                return Verdict(Readiness.FAILED, describe(denials[:1]), service=denials[0].subject)
        if self._version.changes:
            return None
        # A rollback that cannot be completed must not begin: it would leave a mix of versions.
        for obstacle in rollback.obstacles(self._view, self._stack, steps, self._now):
            return Verdict(Readiness.FAILED, obstacle.reason).of(obstacle.service)
        return None

    def _writes_of(self, planned: PlanStep, new_id: Callable[[], str]) -> StepWrites:
        """Raises FailedPrecondition if the service can no longer get its earlier spec."""
        view = self._view
        step = self._steps[planned.service]
        if step.action is Action.KEEP:
            start = SetStopped(id=self._held[step.name].id, is_stopped=False, for_job=True)
            return StepWrites(StepEffect.UNCHANGED, (start,))
        if step.action in rollback.WRITES:
            steps = [*self._steps.values()]
            problem = self._spared_writer(step)
            if problem := problem or rollback.allocation_problem(view, step, steps, self._now):
                raise FailedPrecondition(problem)
        write = rollback.command(view, step, self._version, new_id(), self._now)
        return StepWrites(StepEffect.UPDATED, (write,))

    def _spared_writer(self, step: Step) -> str:
        """Why a service cannot return to its volume, if its present writer was to leave it."""
        untaken = rollback.untaken_steps(self._view, self._stack, self._version)
        for claim in rollback.ordered(self._view, self._stack, untaken).handovers:
            if claim.taker == step.name and claim.volume and claim.holder not in self._steps:
                return f"it would write to the volume of {claim.holder}, which a newer change needs"
        return ""

    def _fail(self, failure: Verdict) -> SetDeploymentState:
        return replace(
            self._set_state(DeploymentState.FAILED),
            message=failure.reason,
            plain_message=failure.plain_reason or failure.reason,
            failed_service=failure.service,
        )

    def _set_state(self, state: DeploymentState) -> SetDeploymentState:
        version = self._version
        return SetDeploymentState(
            stack=self._stack, id=version.id, expect=version.version, state=state
        )


def _needs_of(specs: Mapping[str, ServiceSpec | None]) -> Needs:
    needs = {name: dependencies_in(spec.labels) for name, spec in specs.items() if spec}
    return {name: own for name, own in needs.items() if own}


def _first_without_cycle(*choices: Needs) -> Needs:
    for needs in choices:
        try:
            deployment_stages([*needs], needs)
        except CycleError:
            continue
        return needs
    return {}


def _all_needs(needs: Needs, name: str) -> list[Dependency]:
    return reachable(needs.get(name, ()), lambda need: needs.get(need.service, ()))
