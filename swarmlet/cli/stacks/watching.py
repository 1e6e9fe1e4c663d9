"""Prints the progress of a plan that the leader carries out, and raises if it fails."""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.output import print_notices
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.services import advised_command
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.cli.service import wait
from swarmlet.cli.service.convergence import (
    ServiceProgress,
    TaskProblem,
    parse_progress,
    without_placed,
)
from swarmlet.cli.service.wait import ServiceDidNotConverge, StillStarting
from swarmlet.cli.stacks.failed_log import print_failed_log
from swarmlet.cli.stacks.points import describe_point
from swarmlet.cli.stacks.turn import Turn, describe
from swarmlet.client.typed import decode
from swarmlet.errors import REFUSALS, FailedPrecondition, SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.plan_routes import (
    FailureReport,
    PlanProgress,
    PlanRequest,
    StepReport,
)
from swarmlet.model.quantities import NANOS
from swarmlet.model.service_health import CRASH_LOOP
from swarmlet.model.stack_plans import FailureCause, PlanKind, PlanState, StepAction, StepEffect

#: Seconds beyond its timeout for which a command waits that the leader ends its plan.
_VERDICT_WITHIN: Final = 10.0


class Outcome(NamedTuple):
    """The result of a successful plan: its services' progress, and the stack's services."""

    statuses: list[ServiceProgress]
    #: Those that have started, and do not serve.
    unsettled: list[ServiceProgress]
    deployed: list[ApiService]


class PlanWatcher:
    """Follows a plan, and prints its progress.

    ``show_step`` prints a step that was taken. ``is_brief`` leaves out services that just run on.
    """

    def __init__(
        self,
        app: App,
        turn: Turn,
        request: PlanRequest,
        show_step: Callable[[StepReport], None],
        *,
        is_brief: bool = False,
    ) -> None:
        self._app = app
        self._turn = turn
        self._request = request
        self._show_step = show_step
        self._is_brief = is_brief
        self._taken: list[StepReport] = []
        self._statuses: list[ServiceProgress] = []
        self._deployed: list[ApiService] = []
        #: The latest trouble of each service. A task that keeps crashing has none at times.
        self._troubles: dict[str, TaskProblem] = {}
        self._rollbacks: dict[str, str] = {}
        self._shortages = wait.Shortages(app)
        self._crash_logs = wait.CrashLogs(app)
        self._waits: list[str] = []
        self._has_shown_point = False
        self._all_run_since: float | None = None
        #: The latest report on the plan.
        self.progress: PlanProgress | None = None

    def watch(self, first: PlanProgress) -> Outcome:
        """Follow the plan to its end, starting from its ``first`` status. Raises SwarmletError."""
        app = self._app
        with going_on_alone(app, self._turn):
            last = self._follow(first)
        if last.state == PlanState.RUNNING:
            early = last.early_failure
            error = self._error_of(last, early) if early else self._error_of_long_wait()
            error.outcome = f"the {self._turn.kind} goes on in the cluster"
            own_advice = f"{error.advice}; " if early and error.advice else ""
            error.advice = own_advice + self._turn.ways_on
            raise error
        if last.failure is not None:
            raise self._error_of(last, last.failure)
        for file in last.cleaned:
            app.note(f"Removing {file}")
        if last.successor is not None:
            app.warn(f"{self._turn.stack} has changed again since, by {describe(last.successor)}")
        unsettled = [status for status in self._statuses if status.name in last.unsettled]
        self._warn_of_crash_loops(last)
        return Outcome(self._statuses, unsettled, self._deployed)

    def _warn_of_crash_loops(self, last: PlanProgress) -> None:
        """Name the services that the plan has left alone, and that keep crashing."""
        asked_for = {status.name for status in self._statuses}
        for service in self._deployed:
            name = service.spec.name
            # Who deploys one service must not take its success for that of the stack.
            if name not in asked_for and self._turn.kind is not PlanKind.DEPLOYMENT:
                continue
            crashes = service.health.outcome.crashes if service.health.outcome else 0
            if crashes >= CRASH_LOOP and not (self.has_changed(name) or name in last.unsettled):
                self._app.warn(
                    f"{name} crashed {crashes} times in a row, and has not run for a minute "
                    f"since; see swarmlet service why {name}"
                )

    def _follow(self, first: PlanProgress) -> PlanProgress:
        print_notices(self._app, first.warnings)
        progress = first
        with ExitStack() as screen:
            view = None
            for progress in self._reports(first):
                self.progress = progress
                if progress.taken or [*_waits_of(progress)] != self._waits:
                    if view is not None and not isinstance(view, wait.PlainProgress):
                        view.show((), stable_in=None)  # or outdated bars would stay on the screen
                        screen.close()  # lines must not be printed into the bars
                        view = None
                    self._show_news(progress)
                self._read_services(progress)
                if shown := list(filter(self._is_shown, self._statuses)):
                    view = view or screen.enter_context(wait.progress_view(self._app))
                    view.show(shown, stable_in=self._stable_in(progress))
                    if progress.state == PlanState.RUNNING:
                        self._crash_logs.show(view, shown)
                if progress.state != PlanState.RUNNING or progress.early_failure:
                    break
                self._troubles = without_placed(self._troubles, self._statuses)
        return progress

    def _reports(self, first: PlanProgress) -> Iterator[PlanProgress]:
        def fetch() -> PlanProgress:
            return self._turn.progress(len(self._taken))

        yield first
        timeout = self._request.timeout / NANOS
        yield from poll(self._app, fetch, timeout + _VERDICT_WITHIN if timeout else None)
        yield fetch()  # the time may have passed while this computer slept

    def _show_news(self, progress: PlanProgress) -> None:
        app = self._app
        if progress.point and progress.point.is_taken and not self._has_shown_point:
            self._has_shown_point = True
            for line in describe_point(progress.point):
                app.note(line)
        for step in progress.taken:
            self._taken.append(step)
            print_notices(app, step.warnings)
            for name in step.without:
                app.warn(f"{name} has failed; started without it: {step.service}")
            self._show_step(step)
        for line in _waits_of(progress):
            if line not in self._waits:
                app.note(line)
        self._waits = [*_waits_of(progress)]

    def _read_services(self, progress: PlanProgress) -> None:
        self._deployed = sorted(
            decode(progress.services, list[ApiService]), key=lambda s: s.spec.name
        )
        by_name = {service.spec.name: service for service in self._deployed}
        self._statuses = []
        for step in self._request.steps:
            service = by_name.get(step.service)
            if (
                service is None
                or step.action is StepAction.IDLE
                or step.service in progress.pending
            ):
                continue
            status = self._shortages.added_to(service.id, parse_progress(service))
            is_accepted = status.partial and progress.state == PlanState.SUCCEEDED
            self._statuses.append(status._replace(accepts_partial=is_accepted))
            if status.problems or (status.failing_checks and status.updating):
                self._troubles[status.name] = status.troubles[0]
            if status.rolled_back:
                # Only the first message has the reason: a completed rollback no longer names it.
                self._rollbacks.setdefault(status.name, status.rolled_back)

    def _is_shown(self, status: ServiceProgress) -> bool:
        return not self._is_brief or not status.converged or self.has_changed(status.name)

    def has_changed(self, name: str) -> bool:
        own = (step for step in self._taken if step.service == name)
        return any(step.effect != StepEffect.UNCHANGED or step.was_started for step in own)

    def _stable_in(self, progress: PlanProgress) -> float | None:
        now = self._app.monotonic()
        if not progress.monitor:
            self._all_run_since = None
            return None
        if self._all_run_since is None:
            self._all_run_since = now
        return max(0.0, progress.monitor / NANOS - (now - self._all_run_since))

    # --- failures ---------------------------------------------------------------------------------

    def _error_of(self, progress: PlanProgress, failure: FailureReport) -> SwarmletError:
        turn = self._turn
        if failure.cause == FailureCause.REFUSED:
            return REFUSALS.get(failure.code, FailedPrecondition)(failure.message)
        if failure.cause in {FailureCause.CANCELLED, FailureCause.OVERTAKEN}:
            return DidNotConverge(
                f"this {turn.kind} of {turn.stack} did not run to its end: {failure.message}",
                advice=f"see {advised_command(self._app, turn.stack, 'history')}",
            )
        error = self._service_error(failure)
        trouble = self._trouble_of(failure.service)
        if trouble is not None and trouble.task_id:
            wait.print_failure_log(self._app, [trouble.task_id])
        else:  # its tasks were replaced before this command saw them fail
            print_failed_log(self._app, failure.service, progress.began_at)
        has_ended = progress.state != PlanState.RUNNING  # else it may yet change the dependents
        if has_ended and turn.kind is PlanKind.DEPLOYMENT and not self._request.atomic:
            self._name_dependents(error, progress.pending)
        return error

    def _error_of_long_wait(self) -> SwarmletError:
        error = self._timeout_error("")
        if not error.service:
            error.message = f"the {self._turn.kind} of {self._turn.stack} did not end in time"
        return error

    def _service_error(self, failure: FailureReport) -> ServiceDidNotConverge:
        name = failure.service
        status = next((each for each in self._statuses if each.name == name), None)
        if failure.cause == FailureCause.ENDLESS:
            return ServiceDidNotConverge(name, failure.message, advice=wait.ENDLESS_ADVICE)
        if failure.cause == FailureCause.TIMEOUT and self._request.timeout and (status or not name):
            return self._timeout_error(name)
        trouble = self._trouble_of(name)
        if status is not None and (reason := status.failed or self._rollbacks.get(name)):
            return wait.failure_error(status, reason, trouble)
        why = wait.describe_obstacle(status, trouble) if status else ""
        advice = f"swarmlet service why {name}" if name else ""
        if failure.cause == FailureCause.SERVICE and not self._taken:
            advice = "correct that"  # nothing was written, so the service knows no reason
        return ServiceDidNotConverge(name, failure.message, why=why, advice=advice)

    def _trouble_of(self, name: str) -> TaskProblem | None:
        """A service's last task error; for a sidecar without one, that of its main service."""
        main = next((status.main for status in self._statuses if status.name == name), "")
        return self._troubles.get(name) or self._troubles.get(main)

    def _timeout_error(self, name: str) -> ServiceDidNotConverge:
        named = (status for status in self._statuses if status.name == name)
        culprit = next(named, None) or wait.service_to_blame(self._statuses, self._troubles)
        trouble = self._troubles.get(culprit.name) if culprit else None
        error = wait.timeout_error(self._statuses, culprit, self._request.timeout / NANOS, trouble)
        if any(not status.converged and not status.problems for status in self._statuses):
            return StillStarting(error.service, error.message, why=error.why, advice=error.advice)
        return error

    def _name_dependents(self, error: ServiceDidNotConverge, pending: Sequence[str]) -> None:
        steps = (step for step in self._request.steps if step.service in pending)
        waiting = [s.service for s in steps if any(n.service == error.service for n in s.after)]
        if waiting:
            effect = "depends on it and was" if len(waiting) == 1 else "depend on it and were"
            error.message += f"; {', '.join(sorted(waiting))} {effect} not changed"
            error.advice += "; then repeat the command, which continues from there"


@contextmanager
def going_on_alone(app: App, turn: Turn) -> Generator[None]:
    """If the block that watches a plan breaks off, tell the user that the plan may go on."""
    try:
        with interrupted_by_sigterm():
            yield
    except KeyboardInterrupt:
        app.warn(f"the {turn.kind} goes on in the cluster; {turn.ways_on}")
        raise
    except SwarmletError as error:
        error.outcome = f"the outcome is not known; {turn.ways_on}"
        raise


def _waits_of(progress: PlanProgress) -> Iterator[str]:
    for job in progress.awaited_jobs:
        yield f"waiting for the end of {job}; to cut it short: swarmlet stop {job}"
    for job in progress.awaited_one_offs:
        yield f"waiting for the end of a one-off of {job}, which somebody runs"
    if progress.awaited_pulls:
        yield f"pulling for {', '.join(progress.awaited_pulls)}, before anything stops"
    if progress.point and not progress.point.is_taken:
        yield "taking a point to return to"
    if progress.awaited_recovery:
        yield f"{progress.awaited_recovery} has crashed; waiting to see whether it now stays up"
