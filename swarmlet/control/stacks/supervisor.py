"""Records how the versions of stacks end, and begins the rollback of a failed atomic one.

While a version's plan runs, that alone attends to it. This loop takes over if the plan ends before
the outcome is known, as that of ``up -d`` does. It also attends to the versions that have no plan.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final

from swarmlet.control import restart
from swarmlet.control.decision import ALWAYS_STEADY, Decision, DirtyKey, build_decision
from swarmlet.control.outcomes import siblings
from swarmlet.control.stacks import rollback, verdict, waiting
from swarmlet.control.stacks.last_steps import LastSteps
from swarmlet.control.stacks.late_proof import is_proven_after_all
from swarmlet.control.stacks.plan_timers import PlanTimers, timers_of
from swarmlet.control.stacks.repetition import unproven_recovery
from swarmlet.control.stacks.rollback import Step
from swarmlet.control.stacks.rollback_plan import REST_AFTER_WRITE
from swarmlet.control.stacks.rollback_target import automatic_target
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.model import capabilities
from swarmlet.model.defaults import MONITOR, longest_monitor
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.paths import name_first
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_plans import FailureCause, PlanFailure
from swarmlet.model.stacks import DEFAULT_TIMEOUT, Deployment
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import (
    AnyCommand,
    BeginDeployment,
    DeleteDeployments,
    SetDeploymentState,
)
from swarmlet.state.outcomes import was_proven
from swarmlet.state.plans import running_plan
from swarmlet.state.stacks.deployments import (
    SAME_DEPLOYMENT,
    changed_since,
    current,
    is_removed,
    latest,
    stack_services,
)
from swarmlet.state.store import ChangeSet, StoreView

#: The interval at which an open deployment is checked.
CHECK_INTERVAL: Final = SECOND // 2
#: A client that writes the services itself reports every 10 s. After this time it counts as gone.
CLIENT_SILENCE: Final = 30 * SECOND
#: A failure that began in a version's first minute may take this long to become certain: by further
#: crashes, or by the time that a task has to serve. After that, a deployment's success is final.
FINAL_AFTER: Final = 600 * SECOND


def begin_rollback(  # noqa: PLR0913 - the fields of the new deployment
    stack: str,
    history: Sequence[Deployment],
    target: int,
    steps: "Iterable[Step]",
    *,
    ident: str,
    author: Author,
    by_deployer: bool = False,
) -> BeginDeployment:
    """The command that opens a rollback deployment, whose steps the leader then carries out."""
    kept = {Action.UPDATE, Action.CREATE, Action.KEEP}
    deployment = Deployment(
        id=ident,
        author=author,
        returns_to=target,
        by_deployer=by_deployer,
        timeout=DEFAULT_TIMEOUT,
        services=tuple(step.name for step in steps if step.spec and step.action in kept),
    )
    return BeginDeployment(stack=stack, deployment=deployment, expect=history[-1].version)


class DeploymentSupervisor:
    """Decides on the current deployment of each stack. A new leader starts its timers again."""

    def __init__(self, new_id: Callable[[], str]) -> None:
        self._new_id = new_id
        self._timers: dict[str, PlanTimers] = {}

    @staticmethod
    def dirty(view: StoreView, change: ChangeSet) -> set[str]:
        stacks = {*change.of(view.deployments), *change.of(view.plans)}
        # These may fail a deployment that has succeeded. An open one is checked by its timer.
        ended = {t.service_id for t in change.tasks.values() if restart.ended_by_itself(t)}
        for service in filter(
            None, map(view.service, change.services | ended | change.of(view.outcomes))
        ):
            last = latest(view, stack_of(service.spec))
            if last is not None and not last.state.is_open:
                stacks.add(stack_of(service.spec))
        return stacks

    def decide(
        self,
        view: StoreView,
        stacks: Iterable[str],
        now: Instant,
        steady_since: Instant = ALWAYS_STEADY,
    ) -> Decision:
        """Check the open deployment of each stack, and roll back atomic ones that have failed."""
        commands: list[AnyCommand] = []
        wakeups: dict[DirtyKey, Instant] = {}
        for stack in sorted(stacks):
            history = view.deployments.get(stack, ())
            commands += _late_failures(view, stack, history, now)
            last = current(view, stack)
            if last is None or not last.state.is_open:
                self._timers.pop(stack, None)
                if history and history[-1].needs_rollback and not running_plan(view, stack):
                    commands.append(self._begin_automatic_rollback(view, stack, history))
                elif last is not None and is_proven_after_all(view, stack, last, now, steady_since):
                    commands.append(_state_command(stack, last, DeploymentState.SUCCEEDED))
                continue
            timers = timers_of(self._timers, stack, last.id, now, steady_since)
            commands += _OpenVersion(view, stack, last, timers, now).decide()
            wakeups[stack] = Instant(now + CHECK_INTERVAL)
        return build_decision(commands, wakeups)

    def _begin_automatic_rollback(
        self, view: StoreView, stack: str, history: Sequence[Deployment]
    ) -> AnyCommand:
        target = automatic_target(view, stack)
        steps = rollback.plan(view, stack, history, target, automatic=True)
        return begin_rollback(
            stack,
            history,
            target,
            steps,
            ident=self._new_id(),
            author=THE_CLUSTER,
            by_deployer=history[-1].by_deployer,
        )


class _OpenVersion:
    """Computes the next commands for a version whose outcome is not known yet."""

    def __init__(
        self, view: StoreView, stack: str, version: Deployment, timers: PlanTimers, now: Instant
    ) -> None:
        self._view = view
        self._stack = stack
        self._version = version
        self._now = now
        self._plan = running_plan(view, stack)
        #: The services that others have written during this rollback.
        self._spared = changed_since(view, stack, version)
        self._last_write = view.deployments[stack][-1].version
        self._silent_for = timers.lasted(f"write {self._last_write}", now, holds=True)
        self._services = verdict.services_of(view, stack, version)
        holds_stack = (version.atomic or version.is_rollback) and self._plan is None
        terms = waiting.Terms(stack, self._services, version.timeout, version.atomic, holds_stack)
        self._waiting = waiting.ServiceWait(view, terms, timers, now)

    def decide(self) -> list[AnyCommand]:
        version = self._version
        if is_removed(self._view, self._stack):
            # Docker's client prunes old services before it creates new ones, so a stack may be
            # empty for a moment. Its history must outlast that.
            if self._silent_for <= SAME_DEPLOYMENT:
                return []
            return [DeleteDeployments(stack=self._stack, expect=self._last_write)]
        is_written = version.state is not DeploymentState.APPLYING
        if version.is_rollback and not is_written:
            return []  # a long migration must not use up the time of its services
        self._waiting.time_used(counts=True)
        if self._spared:
            if is_written and not self._last_steps.leaving:
                return self._give_way()
            if self._silent_for < REST_AFTER_WRITE:
                return []
        if self._plan is not None and self._plan.id == version.id:
            return []
        return self._watch_services() if is_written else self._watch_client()

    def _give_way(self) -> list[AnyCommand]:
        """End a rollback as superseded, because others have changed some of its services."""
        names = name_first(sorted(self._spared))
        message = f"somebody has changed {names} meanwhile, and only the rest was rolled back"
        return self._set_state(DeploymentState.SUPERSEDED, message)

    def _watch_client(self) -> list[AnyCommand]:
        """Fail a deployment whose client is gone, or an atomic one as soon as a service fails."""
        if self._version.atomic and (failed := verdict.written_failure(self._view, self._version)):
            return self._fail(waiting.failure_by(failed))
        if self._silent_for > CLIENT_SILENCE:
            reason = "its client left before it sent all services"
            return self._fail(PlanFailure(FailureCause.CANCELLED, reason))
        return []

    def _watch_services(self) -> list[AnyCommand]:
        """End a version whose services are all written, or record its progress."""
        version = self._version
        # Other removals come last. But the deployment would wait for these in vain.
        if in_the_way := self._last_steps.in_the_way():
            return self._take_last_step(in_the_way)

        awaited = verdict.awaited_by(self._view, self._stack, version) or self._unproven_recovery()
        has_settled = self._waiting.has_settled(awaited, self._monitor_period())
        if not awaited:
            return self._finish(has_settled=has_settled)
        # As when the next deployment follows, only a failure that is blamed on it counts now.
        if version.state is DeploymentState.MONITORING and self._is_disturbed():
            return self._set_state(DeploymentState.SUCCEEDED)
        awaited = self._without_excused(awaited)
        # Its command has seen it come up, and has not waited for Docker's monitor period.
        if version.state is DeploymentState.MONITORING and all(v.is_monitored for v in awaited):
            return []
        failure = self._waiting.failure(awaited, time_counts=not self._is_meant_to_last(awaited))
        if failure is None:
            return self._set_state(DeploymentState.CONVERGING)
        if failure.cause is FailureCause.OVERTAKEN and not version.atomic:
            return self._set_state(DeploymentState.SUPERSEDED, failure.message)
        return self._fail(failure)

    def _is_meant_to_last(self, awaited: Sequence[Verdict]) -> bool:
        """Whether time passes as intended, so that the timeout must begin anew.

        A release may wait for its promotion, and a service for its start, for any time. And nobody
        has chosen the timeout of a rollback or an inferred deployment, so a slow update that meets
        no obstacle must not fail by it.
        """
        progress = max(awaited, key=lambda each: each.distance).progress
        has_default_limit = self._version.inferred or self._version.is_rollback
        is_only_slow = has_default_limit and progress is Readiness.STARTING
        return progress in {Readiness.IN_RELEASE, Readiness.STOPPED} or is_only_slow

    def _is_disturbed(self) -> bool:
        """Whether a service was stopped, moved or lost since the version's last write."""
        version = self._version
        if version.atomic or version.is_rollback:
            return False
        services = stack_services(self._view, self._stack)
        return any(siblings.was_taken_away(self._view, s, version.written_at) for s in services)

    def _without_excused(self, awaited: Sequence[Verdict]) -> list[Verdict]:
        """Leave out the services that have crashed only while another one was taken away.

        Their crashes must not fail this version. If no others are awaited, they count as hindered,
        so the version waits for them until its timeout.
        """
        others = [each for each in awaited if not verdict.is_excused(self._view, each)]
        if len(others) == len(awaited) or not self._is_disturbed():
            return list(awaited)
        return others or [each._replace(progress=Readiness.HINDERED) for each in awaited]

    def _unproven_recovery(self) -> list[Verdict]:
        found = unproven_recovery(self._view, self._stack, self._version, self._services, self._now)
        return [found] if found else []

    def _finish(self, *, has_settled: bool) -> list[AnyCommand]:
        """End a running deployment. Services are removed last, since newer tasks may need them."""
        leaving = self._last_steps.leaving
        # A deployment's obsolete services must outlast its monitoring, in case it is taken back.
        if leaving and (has_settled or self._version.is_rollback):
            return self._take_last_step(leaving)
        if not has_settled:
            return self._set_state(DeploymentState.MONITORING)
        return self._set_state(DeploymentState.SUCCEEDED)

    @cached_property
    def _last_steps(self) -> LastSteps:
        return LastSteps(self._view, self._stack, self._version, self._now)

    def _take_last_step(self, services: Sequence[Service]) -> list[AnyCommand]:
        step = self._last_steps.take(services)
        if isinstance(step, PlanFailure):
            return self._fail(step)
        return [step] if step else []

    def _monitor_period(self) -> int:
        services = filter(None, map(self._view.service_by_name, self._version.changes))
        return max(MONITOR, longest_monitor(service.spec for service in services))

    def _fail(self, failure: PlanFailure) -> list[AnyCommand]:
        return [_fail_command(self._stack, self._version, failure)]

    def _set_state(self, state: DeploymentState, message: str = "") -> list[AnyCommand]:
        if state is self._version.state:
            return []
        return [_state_command(self._stack, self._version, state, message)]


def _late_failures(
    view: StoreView, stack: str, history: Sequence[Deployment], now: Instant
) -> Iterator[AnyCommand]:
    """Mark recent successes as failed if their new tasks have failed since.

    Those of rollbacks too: the version that one returns to may never have had its first minute.
    """
    revocable = history if view.supports(capabilities.LATE_FAILURES) else history[-1:]
    successes = {
        version.number: version
        for version in revocable
        if version.state is DeploymentState.SUCCEEDED
    }
    # A rollback tries its version again, and may only then show that it is the one to blame.
    recent = {
        number
        for version in revocable
        if abs(now - version.ended_at) < FINAL_AFTER
        for number in (version.number, version.returns_to or version.number)
    }
    for service in stack_services(view, stack):
        # After an outage, an unproven version may have its first minute much later.
        may_fail = successes.keys() if service.is_unproven else recent & successes.keys()
        if not may_fail or was_proven(view, service):
            continue
        if (found := verdict.late_failure(view, service)) and found[0] in may_fail:
            number, failure = found
            yield _fail_command(stack, successes.pop(number), waiting.failure_by(failure))


def _state_command(
    stack: str, version: Deployment, state: DeploymentState, message: str = ""
) -> SetDeploymentState:
    return SetDeploymentState(
        stack=stack, id=version.id, expect=version.version, state=state, message=message
    )


def _fail_command(stack: str, deployment: Deployment, failure: PlanFailure) -> SetDeploymentState:
    return SetDeploymentState(
        stack=stack,
        id=deployment.id,
        expect=deployment.version,
        state=DeploymentState.FAILED,
        message=failure.message,
        plain_message=failure.plain_message or failure.message,
        failed_service=failure.service,
    )
