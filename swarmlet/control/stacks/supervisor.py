"""Records how the versions of stacks end, and begins the rollback of a failed atomic one.

It changes no service itself, but says when a version's :mod:`.last_steps` are due.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from swarmlet.control import restart
from swarmlet.control.decision import ALWAYS_STEADY, Decision, DirtyKey, build_decision
from swarmlet.control.outcomes import siblings
from swarmlet.control.stacks import giving_way, rollback, verdict
from swarmlet.control.stacks.conditions import is_at_work
from swarmlet.control.stacks.last_steps import LastSteps
from swarmlet.control.stacks.plan_timers import PlanTimers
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
from swarmlet.model.quantities import format_duration
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_plans import PlanFailure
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


@dataclass
class _Timers:
    """The timers of an open deployment, by this leader's clock."""

    id: str
    started: Instant
    written: Instant
    waits: PlanTimers
    version: int = 0
    running_since: Instant | None = None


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
        self._timers: dict[str, _Timers] = {}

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
                continue
            timers = self._timers.get(stack)
            if timers is None or timers.id != last.id or not steady_since <= timers.started <= now:
                timers = self._timers[stack] = _Timers(
                    last.id, started=now, written=now, waits=PlanTimers(last.id, now)
                )
            if timers.version != history[-1].version:
                timers.version = history[-1].version
                timers.written = now
            commands += _OpenDeployment(view, stack, timers, now).decide()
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


class _OpenDeployment:
    """Computes the next commands for a stack deployment that has not ended yet."""

    def __init__(self, view: StoreView, stack: str, timers: _Timers, now: Instant) -> None:
        self._view = view
        self._stack = stack
        self._deployment = next(d for d in reversed(view.deployments[stack]) if d.id == timers.id)
        #: The services that others have written during this rollback.
        self._spared = changed_since(view, stack, self._deployment)
        self._timers = timers
        self._now = now

    def decide(self) -> list[AnyCommand]:
        if is_removed(self._view, self._stack):
            # Docker's client prunes old services before it creates new ones, so a stack may be
            # empty for a moment. Its history must outlast that.
            if self._now - self._timers.written <= SAME_DEPLOYMENT:
                return []
            return [DeleteDeployments(stack=self._stack, expect=self._timers.version)]
        is_written = self._deployment.state is not DeploymentState.APPLYING
        if self._deployment.is_rollback and not is_written:
            # Its plan is at work. A long migration must not use up the time of its services.
            self._timers.started = self._now
            return []
        if self._spared:
            if is_written and not self._last_steps.leaving:
                return self._give_way()
            if self._now - self._timers.written < REST_AFTER_WRITE:
                return []
        plan = running_plan(self._view, self._stack)
        if plan is not None and plan.id == self._deployment.id:
            # The plan ends its version, but leaves the obsolete services of an atomic one to this.
            return self._watch_services() if is_written and self._deployment.atomic else []
        return self._watch_services() if is_written else self._watch_client()

    def _give_way(self) -> list[AnyCommand]:
        """End a rollback as superseded, because others have changed some of its services."""
        names = name_first(sorted(self._spared))
        message = f"somebody has changed {names} meanwhile, and only the rest was rolled back"
        return self._set_state(DeploymentState.SUPERSEDED, message)

    def _watch_client(self) -> list[AnyCommand]:
        """Fail a deployment whose client is gone, or an atomic one as soon as a service fails."""
        if self._deployment.atomic:
            failure = verdict.written_failure(self._view, self._deployment)
            if failure:
                return self._fail(failure)
        if self._now - self._timers.written > CLIENT_SILENCE:
            return self._fail(_failure("its client left before it sent all services"))
        return []

    def _watch_services(self) -> list[AnyCommand]:
        """Judge a deployment whose services are all written: end it, or record its progress."""
        timers = self._timers
        now = self._now
        # Other removals come last. But the deployment would wait for these in vain.
        if in_the_way := self._last_steps.in_the_way():
            return self._take_last_step(in_the_way)

        worst = verdict.judge(self._view, self._stack, self._deployment)
        if worst.progress is Readiness.RUNNING:
            worst = self._unproven_recovery() or worst
        progress = worst.progress
        if progress is not Readiness.RUNNING and self._is_disturbed_after_coming_up():
            return self._set_state(DeploymentState.SUCCEEDED)
        if progress is Readiness.FAILED:
            return self._fail(worst)
        if ending := self._make_room(worst):
            return ending

        # The timeout begins anew while time passes as intended. A release may wait for its
        # promotion, and a service for its start, for any time. And nobody has chosen the time limit
        # of a rollback or an inferred deployment, so a slow update that meets no obstacle must not
        # fail by it.
        has_default_limit = self._deployment.inferred or self._deployment.is_rollback
        is_only_slow = has_default_limit and progress is Readiness.STARTING
        if progress in {Readiness.IN_RELEASE, Readiness.STOPPED} or is_only_slow:
            timers.started = now

        # A task that crashes seconds after its start runs for a moment. So success needs an
        # unbroken time of running.
        is_running = progress is Readiness.RUNNING
        timers.running_since = (timers.running_since or now) if is_running else None
        if timers.running_since is not None:
            return self._finish(is_monitored=now - timers.running_since >= self._monitor_period())
        # Its command has seen it come up, and has not waited for Docker's monitor period.
        if worst.is_monitored and self._deployment.state is DeploymentState.MONITORING:
            return []
        return self._time_out(worst) or self._set_state(DeploymentState.CONVERGING)

    def _is_disturbed_after_coming_up(self) -> bool:
        """Whether all services have come up, and one was then stopped, moved or lost.

        As when the next deployment follows, only a failure that is blamed on it counts from then.
        """
        version = self._deployment
        if version.state is not DeploymentState.MONITORING or version.atomic or version.is_rollback:
            return False
        services = stack_services(self._view, self._stack)
        return any(siblings.was_taken_away(self._view, s, version.written_at) for s in services)

    def _make_room(self, worst: Verdict) -> list[AnyCommand]:
        """End an atomic deployment or a rollback that only keeps its correction waiting.

        They hold their stack also without a plan, or after its end.
        """
        view = self._view
        version = self._deployment
        if not (version.atomic or version.is_rollback):
            return []
        waits = self._timers.waits
        unhealthy = giving_way.long_unhealthy(view, version.services, waits, self._now)
        stuck_for = waits.lasted("stuck", self._now, holds=worst.is_stuck)
        if running_plan(view, self._stack) or not giving_way.may_be_corrected(view, self._stack):
            return []
        services = filter(None, map(view.service_by_name, version.services))
        if any(is_at_work(view, service) for service in services):
            return []
        if version.atomic and stuck_for > giving_way.GIVES_WAY_AFTER:
            return self._fail(worst.with_ending("; another command waits for the stack"))
        if not (unhealthy and giving_way.is_corrected(view, self._stack)):
            return []
        state = DeploymentState.FAILED if version.atomic else DeploymentState.SUPERSEDED
        return self._set_state(state, giving_way.describe(unhealthy))

    def _unproven_recovery(self) -> Verdict | None:
        deployment = self._deployment
        services = filter(None, map(self._view.service_by_name, deployment.services))
        return unproven_recovery(self._view, self._stack, deployment, services, self._now)

    def _finish(self, *, is_monitored: bool) -> list[AnyCommand]:
        """End a running deployment. Services are removed last, since newer tasks may need them."""
        leaving = self._last_steps.leaving
        # A deployment's obsolete services must outlast its monitoring, in case it is taken back.
        if leaving and (is_monitored or self._deployment.is_rollback):
            return self._take_last_step(leaving)
        if not is_monitored:
            return self._set_state(DeploymentState.MONITORING)
        return self._set_state(DeploymentState.SUCCEEDED)

    @cached_property
    def _last_steps(self) -> LastSteps:
        return LastSteps(self._view, self._stack, self._deployment, self._now)

    def _take_last_step(self, services: Sequence[Service]) -> list[AnyCommand]:
        result = self._last_steps.take(services)
        if isinstance(result, PlanFailure):
            return self._fail(_failure(result.message, result.service))
        return [*result]

    def _monitor_period(self) -> int:
        services = filter(None, map(self._view.service_by_name, self._deployment.changes))
        return max(MONITOR, longest_monitor(service.spec for service in services))

    def _time_out(self, awaited: Verdict) -> list[AnyCommand]:
        limit = self._deployment.timeout
        if not limit or self._now - self._timers.started <= limit:
            return []
        return self._fail(awaited.with_ending(f", after {format_duration(limit)}"))

    def _fail(self, failure: Verdict) -> list[AnyCommand]:
        return [_fail_command(self._stack, self._deployment, failure)]

    def _set_state(self, state: DeploymentState, message: str = "") -> list[AnyCommand]:
        last = self._deployment
        if state is last.state:
            return []
        return [
            SetDeploymentState(
                stack=self._stack, id=last.id, expect=last.version, state=state, message=message
            )
        ]


def _late_failures(
    view: StoreView, stack: str, history: Sequence[Deployment], now: Instant
) -> Iterator[AnyCommand]:
    """Mark recent successful deployments as failed if their new tasks have failed since."""
    revocable = history if view.supports(capabilities.LATE_FAILURES) else history[-1:]
    successes = {
        version.number: version
        for version in revocable
        if version.state is DeploymentState.SUCCEEDED and not version.is_rollback
    }
    recent = {n for n, version in successes.items() if abs(now - version.ended_at) < FINAL_AFTER}
    for service in stack_services(view, stack):
        # After an outage, an unproven version may have its first minute much later.
        may_fail = successes.keys() if service.is_unproven else recent & successes.keys()
        if not may_fail or was_proven(view, service):
            continue
        if (found := verdict.late_failure(view, service)) and found[0] in may_fail:
            number, failure = found
            yield _fail_command(stack, successes.pop(number), failure)


def _fail_command(stack: str, deployment: Deployment, failure: Verdict) -> SetDeploymentState:
    return SetDeploymentState(
        stack=stack,
        id=deployment.id,
        expect=deployment.version,
        state=DeploymentState.FAILED,
        message=failure.reason,
        plain_message=failure.plain_reason or failure.reason,
        failed_service=failure.service,
    )


def _failure(reason: str, service: str = "") -> Verdict:
    return Verdict(Readiness.FAILED, reason, service=service)
