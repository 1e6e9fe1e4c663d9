"""Waits until services run as asked, and shows it: live on a terminal, line by line on a pipe."""

import datetime as dt
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from math import ceil, inf
from typing import Final, Protocol

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.cli.common.log_lines import last_lines, quoted_log
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.polling import POLL, RetryingPoller
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.service.convergence import (
    ServiceProgress,
    TaskProblem,
    fetch_all_progress,
    fetch_progress,
    fetch_shortages,
    with_failing_checks,
    without_placed,
)
from swarmlet.cli.service.older_crashes import RepeatedCrashes, RepeatedRuns
from swarmlet.display.last_lines import LAST_LINES, failing_task
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.defaults import MONITOR, longest_monitor
from swarmlet.model.outcomes import OutcomeCause
from swarmlet.model.quantities import NANOS
from swarmlet.model.service_health import CRASH_LOOP, RESTART_CAUSES, SlotProblemCause
from swarmlet.model.serving import DEFAULT_TIMEOUT, TIMEOUT, is_optional
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime import console
from swarmlet.runtime.clock import utc_now
from swarmlet.runtime.plain_text import one_line

_DIGITS: Final = re.compile(r"\d+")
#: The maximum number of problems shown for one service.
SHOWN: Final = 3
#: Seconds after which a global service without a suitable node counts as converged.
NO_NODE: Final = 5.0
#: Without ``--timeout``, the wait ends when a service is stuck for so many seconds.
PROGRESS_DEADLINE: Final = 120.0
#: The same limit for an update, which skips tasks without a node while it replaces the others.
UPDATE_DEADLINE: Final = 600.0

#: What to do about a service that ends with status 0, and is started again for ever.
ENDLESS_ADVICE: Final = (
    "if it should run once, deploy with --as-compose, or give it deploy.mode: replicated-job; "
    "if it should repeat, give it restart: always"
)


class ServiceDidNotConverge(DidNotConverge):
    """A wait has failed because of the service with this name; "" if no single one is the cause."""

    def __init__(self, service: str, message: str, *, why: str = "", advice: str = "") -> None:
        super().__init__(message, why=why, advice=advice)
        self.service = service


class StillStarting(ServiceDidNotConverge):
    """The time of a wait ran out for a service that is only slow: none of its tasks has failed."""


class PlainProgress:
    """Prints the progress to a pipe, one line for each change of state.

    To limit the output of a flapping service, a line is printed only at its 1st, 2nd, 4th …
    occurrence.
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self._last_lines: dict[str, str] = {}
        self._times: Counter[str] = Counter()
        self._printed: set[tuple[str, str, int]] = set()
        self._monitoring = False

    def show(self, statuses: Sequence[ServiceProgress], *, stable_in: float | None) -> None:
        """Print the progress lines and problems that changed since the last call."""
        for status in statuses:
            if self._last_lines.get(status.name) != status.line:
                self._last_lines[status.name] = status.line
                self._print_with_backoff(f"service {status.name}: {status.line}")
            for problem in status.troubles[:SHOWN]:
                self._print_problem(problem)
        if stable_in is not None and not self._monitoring:
            self._print_with_backoff(f"checking for {stable_in:.0f} s that the tasks keep running")
        self._monitoring = stable_in is not None

    def _print_with_backoff(self, text: str) -> None:
        self._times[text] += 1
        times = self._times[text]
        if times.bit_count() == 1:
            self.print_line(f"{text} ({times} times)" if times > 1 else text)

    def _print_problem(self, problem: TaskProblem) -> None:
        """Print a task's error only at its 1st, 2nd, 4th, 8th … occurrence."""
        # Errors of engines and checks have times, ports and IDs, so each would look new.
        error = _DIGITS.sub("", problem.message)
        key = (problem.task, error, problem.times.bit_length())
        if key not in self._printed:
            self._printed.add(key)
            self.print_line(f"  {problem.progress_line}")

    def print_line(self, text: str) -> None:
        self._app.note(one_line(text))


class ProgressView(Protocol):
    """Shows the progress of services: as bars on a terminal, or as lines on a pipe."""

    def show(self, statuses: Sequence[ServiceProgress], *, stable_in: float | None) -> None: ...

    def print_line(self, text: str) -> None: ...


class CrashLogs:
    """Prints the log of each service once, as soon as its tasks keep ending.

    The wait may go on for long, since the service may only lack one that still starts.
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self._printed: set[str] = set()

    def show(self, view: ProgressView, statuses: Sequence[ServiceProgress]) -> None:
        if self._app.quiet:
            return  # the error brings the log
        for status in statuses:
            looping = [p.task_id for p in status.problems if p.task_id and p.times > 1]
            has_failed = status.failed or status.repeated_failure  # its error comes with the log
            if looping and not has_failed and status.name not in self._printed:
                self._printed.add(status.name)
                if lines := failure_log_tail(self._app, looping):
                    view.print_line(f"the tasks of {status.name} keep ending:")
                for line in lines:
                    view.print_line(line)

    def show_named(self, names: Iterable[str]) -> None:
        """As :meth:`show`, for a command that knows only which services keep crashing."""
        for name in (each for each in names if each not in self._printed):
            with suppress(SwarmletError):  # it may have been removed meanwhile
                self.show(PlainProgress(self._app), [fetch_progress(self._app.client, name)[1]])


def wait_for_convergence(  # noqa: PLR0913 - options by keyword
    app: App,
    ids: Sequence[str],
    *,
    timeout: float | None,
    follow: str,
    until: Callable[[ServiceProgress], bool] | None = None,
    ends_with: Callable[[Sequence[ServiceProgress]], object] = lambda _: False,
    unchanged: Container[str] = (),
    scaling: bool = False,
    is_default_timeout: bool = False,
    check: Callable[[], None] = lambda: None,
    outlasts_crashes: bool = False,
) -> list[ServiceProgress]:
    """Wait until all services have converged and stayed so. Raises DidNotConverge.

    ``follow`` is the command to suggest after ^C. ``until`` ends the wait early, once it is true
    for every service. So does ``ends_with``, which sees all services, even if one has failed.
    Services in ``unchanged`` count as stable if their tasks are old enough, and
    their earlier rollbacks are ignored. Unless ``scaling``, a canary release is awaited until it
    ends or needs a manual promotion. Unschedulable replicas are awaited too if the user gave a
    timeout. ``check`` is called after each poll, and may raise DidNotConverge. With
    ``outlasts_crashes``, the wait goes on although tasks keep ending: for services that are known
    to work, and may need others that are no part of their stack.
    """
    if not ids:
        return []
    needs_all = timeout is not None and not is_default_timeout
    watch = _ConvergenceWatcher(app, ids, until, unchanged, scaling=scaling, needs_all=needs_all)
    watch.outlasts_crashes = outlasts_crashes
    try:
        with progress_view(app) as view:
            statuses = watch.run(view, timeout, check, ends_with)
    except KeyboardInterrupt:
        if follow:
            app.note(f"the change continues; follow it with: {follow}")
        raise
    except DidNotConverge:
        print_failure_log(app, (problem.task_id for problem in watch.problems()))
        raise
    if until is None and not scaling:
        name_promotions(app, statuses)
    return statuses


def name_promotions(app: App, statuses: Sequence[ServiceProgress]) -> None:
    for name in in_release(statuses):
        app.note(f"to go on with the release: swarmlet service promote {name}")


def in_release(statuses: Sequence[ServiceProgress]) -> list[str]:
    """The names of the services with an unfinished release; for a sidecar, its main service."""
    return list(dict.fromkeys(status.main or status.name for status in statuses if status.step))


def print_results(
    app: App, statuses: Sequence[ServiceProgress], *, only_warnings: bool = False
) -> None:
    """Print a last line and the warnings for each service after a successful wait."""
    for status in statuses:
        if status.step and not status.scheduled:
            continue  # the wait has printed the step of the release
        result, warnings = _result_of(status)
        if not only_warnings:
            app.note(f"service {status.name}: {result}")
        for warning in warnings:
            app.warn(warning)


def _result_of(status: ServiceProgress) -> tuple[str, Iterable[str]]:
    if status.scheduled:
        return "runs on its schedule; see swarmlet job ls", ()
    if status.desired == 0 and not status.updating:
        state = status.idle_state if status.idle or status.main else "no node can run it"
        warnings = list(map(str, status.remarks))
        for node in status.health.unheard_nodes if status.stopped else ():
            warnings.append(f"node {node} is down, and may run {status.name} until it returns")
        return state, warnings
    if status.endings and not status.running:
        return f"{len(status.endings)}/{status.desired} complete", ()
    state = "job complete" if status.job else "converged"
    suffix = f", {len(status.endings)} complete" if status.endings else ""
    return f"{status.running}/{status.desired} {state}{suffix}", _shortcomings(status)


def _shortcomings(status: ServiceProgress) -> Iterator[str]:
    """What is still wrong with a service that counts as converged."""
    if status.accepts_partial:
        for problem in status.problems:
            yield f"{problem}; it starts when a node has room"
    outdated = status.running - status.health.updated_tasks
    if outdated > 0 and not status.job:
        yield f"{status.name}: an earlier version still runs in {count_of(outdated, 'task')}"
    yield from map(str, status.remarks)
    yield from map(str, status.failing_checks[:SHOWN])


def failure_log_tail(app: App, task_ids: Iterable[str]) -> list[str]:
    """Fetch the last log lines of the most recently listed failed task, formatted to print.

    There are none if this command has printed the same lines before.
    """
    task = failing_task(task_ids)
    lines = last_lines(app, task, LAST_LINES) if task else []
    if frozenset(lines) in app.shown_logs:  # stdout and stderr may come in either order
        return []
    app.shown_logs.add(frozenset(lines))
    hint = f"  (end of its log; for all lines: swarmlet task logs {task})"
    return quoted_log(app, lines, hint)


def print_failure_log(app: App, task_ids: Iterable[str]) -> None:
    """Print the end of a failed task's log. It explains an error, so ``--quiet`` keeps it."""
    for line in failure_log_tail(app, task_ids):
        console.echo(one_line(line), err=True)


def progress_view(app: App) -> AbstractContextManager[ProgressView]:
    if app.is_terminal(err=True) and not app.quiet and os.environ.get("TERM") != "dumb":
        from swarmlet.cli.service.progress import live_progress  # noqa: PLC0415 - loads rich

        return live_progress(color=app.uses_color(err=True))
    return nullcontext(PlainProgress(app))


class _ProgressDeadline:
    """Detects a service that is stuck because its tasks find no node, keep exiting or do not serve.

    A service that is only slow (a large image, a long job) never exceeds the deadline.
    """

    def __init__(self) -> None:
        #: The seconds without progress if the deadline has passed; else 0.
        self.exceeded = 0.0
        self._best = 0
        self._unready_since = inf
        self._failing_since: float | None = None
        self._older_crashes = RepeatedCrashes()

    def observe(self, service: ApiService, status: ServiceProgress, now: float) -> None:
        """Record a poll of the service; if it is stuck too long, set ``exceeded`` (seconds)."""
        release = status.health.release
        if status.step and release is not None:
            self._observe_release(status, now, is_blocked=release.blocked)
            return
        # Only a new best counts as progress: a task that keeps crashing also runs for a moment,
        # and would reset the clocks for ever.
        if status.progress > self._best:
            self._best = status.progress
            self._failing_since = None
            self._unready_since = now
            self._older_crashes = RepeatedCrashes()
        unready_for = self._overdue_unready(service, status, now)
        stuck_for = self._overdue_stuck(service, status, now)
        self.exceeded = stuck_for or unready_for

    def _overdue_unready(self, service: ApiService, status: ServiceProgress, now: float) -> float:
        """The seconds for which a task has taken no clients, if that is too long; else 0.

        Such a task never exits, so no other rule would end the wait.
        """
        is_unready = any(c.cause == SlotProblemCause.UNREADY for c in status.health.failing_checks)
        is_unready = is_unready or bool(status.unhealthy_tasks)
        # An update gives up on such a task by itself, and the wait must see whether it rolls back.
        gives_up = TIMEOUT.name in service.spec.labels or not is_optional(service.spec.template)
        if not is_unready or status.converged or (status.updating and gives_up):
            self._unready_since = now
            return 0.0
        self._unready_since = min(self._unready_since, now)
        seconds = now - self._unready_since
        limit = TIMEOUT.get(service.spec.labels, DEFAULT_TIMEOUT) / NANOS
        return seconds if seconds > limit else 0.0

    def _overdue_stuck(self, service: ApiService, status: ServiceProgress, now: float) -> float:
        """The seconds for which tasks have kept exiting or found no node, if too long; else 0."""
        if status.converged or not status.problems:
            return 0.0
        if self._failing_since is None:
            self._failing_since = now
        # While another task still pulls its image or starts, the service is only slow.
        all_wait = status.others.keys() <= {"pending", "waiting", "complete"}
        is_unplaced = all_wait and all(problem.unschedulable for problem in status.problems)
        is_stuck = self._is_crash_looping(service, status) or is_unplaced
        seconds = now - self._failing_since
        limit = PROGRESS_DEADLINE
        if status.updating:
            limit = _update_deadline(service.spec)
        elif status.health.outcome is not None and not is_unplaced:
            # The outcome fails as soon as that is known. While it is pending, it has a reason.
            limit = UPDATE_DEADLINE + TIMEOUT.get(service.spec.labels, 0) / NANOS
        return seconds if is_stuck and seconds > limit else 0.0

    def _observe_release(self, status: ServiceProgress, now: float, *, is_blocked: bool) -> None:
        """Apply the deadline to a canary release, counting only the time while it is blocked."""
        if self._failing_since is None or not is_blocked or status.converged:
            self._failing_since = now
        blocked = now - self._failing_since
        self.exceeded = blocked if blocked > UPDATE_DEADLINE else 0.0

    def _is_crash_looping(self, service: ApiService, status: ServiceProgress) -> bool:
        """Whether the service's tasks keep exiting, and no restart limit will stop that."""
        policy = service.spec.task_template.restart_policy
        if policy and policy.max_attempts and not policy.window:
            return False
        if status.health.outcome is None:
            return self._older_crashes.has_another(status)
        crashes = (reason for reason in status.health.reasons if reason.cause in RESTART_CAUSES)
        return any(reason.times >= CRASH_LOOP for reason in crashes)


def _update_deadline(spec: ServiceSpec) -> float:
    """Return the progress deadline of an update, extended by the service's own delays."""
    configs = filter(None, (spec.update_config, spec.rollback_config))
    pause = max((config.delay + config.monitor for config in configs), default=0)
    grace = spec.task_template.container.stop_grace_period or 0
    return UPDATE_DEADLINE + (pause + grace) / NANOS


class Shortages:
    """Adds to the errors of unschedulable tasks what the nodes lack for them.

    The manager is asked only once for each error, because it examines all nodes to answer.
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self._shortages: dict[tuple[str, str], Sequence[str]] = {}

    def added_to(self, service_id: str, status: ServiceProgress) -> ServiceProgress:
        """Append to unschedulable tasks' errors the constraint or resource that no node offers."""
        problems = list(status.problems)
        for index, problem in enumerate(problems[:SHOWN]):
            if not problem.unschedulable:
                continue
            key = (service_id, problem.message)
            if key not in self._shortages:
                detailed = fetch_shortages(self._app.client, service_id)
                shortages = (other.lacking for other in detailed if other.task == problem.task)
                self._shortages[key] = next(shortages, ())
            message = "; ".join([problem.message, *self._shortages[key]])
            problems[index] = problem._replace(message=message)
        return status._replace(problems=problems)


class _ConvergenceWatcher:
    def __init__(
        self,
        app: App,
        ids: Sequence[str],
        until: Callable[[ServiceProgress], bool] | None,
        unchanged: Container[str],
        *,
        scaling: bool,
        needs_all: bool,
    ) -> None:
        self._scaling = scaling
        #: Whether replicas without a node are waited for too.
        self._needs_all = needs_all
        self.app = app
        self.ids = ids
        self._until = until
        self._unchanged_ids = {ident for ident in ids if ident in unchanged}
        self.monitor = MONITOR / NANOS
        self._problems: dict[str, TaskProblem] = {}
        self._failed_checks: dict[str, TaskProblem] = {}
        #: The name of the service that the wait gave up on.
        self._culprit = ""
        self._started = app.monotonic()
        self._all_since: float | None = None
        self._rollbacks: dict[str, str] = {}
        #: The names of the services that were not stopped at some poll.
        self._started_names: set[str] = set()
        #: The names of unchanged services whose tasks have run for longer than the monitor time.
        self._stable: set[str] = set()
        self._shortages = Shortages(app)
        self._deadlines: defaultdict[str, _ProgressDeadline] = defaultdict(_ProgressDeadline)
        self._specs: dict[str, ServiceSpec] = {}
        self._runs = RepeatedRuns()
        self._crash_logs = CrashLogs(app)
        self.outlasts_crashes = False

    def run(
        self,
        view: ProgressView,
        timeout: float | None,
        check: Callable[[], None],
        ends_with: Callable[[Sequence[ServiceProgress]], object],
    ) -> list[ServiceProgress]:
        statuses: list[ServiceProgress] = []
        retry = RetryingPoller(self.app, view.print_line)
        while True:
            now = self.app.monotonic()
            latest = retry.poll(self._fetch_statuses)
            if latest is not None:
                statuses = latest
                self._problems |= {
                    status.name: status.problems[0] for status in latest if status.problems
                }
                self._failed_checks |= {
                    s.name: s.failing_checks[0] for s in latest if s.failing_checks and s.updating
                }
                if ends_with(statuses):
                    view.show(statuses, stable_in=None)
                    self._run_check(check, statuses)
                    return statuses
                is_stable = self._is_stable(statuses, now, view)
                self._run_check(check, statuses)
                if is_stable:
                    return statuses
                self._refuse_repeated_failures(statuses)
                self._crash_logs.show(view, statuses)
            if timeout is None:
                self._require_progress(statuses)
            elif now - self._started > timeout:
                culprit = service_to_blame(statuses, self._problems)
                self._culprit = culprit.name if culprit else ""
                error = timeout_error(statuses, culprit, timeout, self._problems.get(self._culprit))
                raise self._marked_if_slow(error, statuses)
            self._problems = without_placed(self._problems, statuses)
            self.app.sleep(POLL)

    def _run_check(self, check: Callable[[], None], statuses: Sequence[ServiceProgress]) -> None:
        """Run the ``check`` callback; if it fails for a service, add that service's task error."""
        try:
            check()
        except ServiceDidNotConverge as error:
            for status in statuses:
                earlier = self._problems.get(status.name)
                # Without a task's error, the cluster's message has said what the update waits for.
                if status.name == error.service and (status.troubles or earlier):
                    error.why = describe_obstacle(status, earlier)
            raise

    def _refuse_repeated_failures(self, statuses: Sequence[ServiceProgress]) -> None:
        """Raise if the outcome of a service that is still waited for has failed by its crashes."""
        endless = ""
        if self._until is None:  # the other waits do not need the tasks to keep running
            older = (each for each in statuses if each.health.outcome is None)
            endless = self._runs.endless([(self._specs[each.name], each) for each in older])
        for status in statuses:
            cause = OutcomeCause.ENDLESS if status.name == endless else status.repeated_failure
            if cause is None or (self._until is not None and self._until(status)):
                continue
            if self.outlasts_crashes and cause is not OutcomeCause.ENDLESS:
                continue
            self._culprit = status.name
            raise repeated_failure_error(status, cause, self._problems.get(status.name))

    def _require_progress(self, statuses: Sequence[ServiceProgress]) -> None:
        for status in statuses:
            if seconds := self._deadlines[status.name].exceeded:
                self._culprit = status.name
                error = ServiceDidNotConverge(
                    status.name,
                    f"{status.name} made no progress for {seconds:.0f} s: {status.summary}",
                    why=status.step or describe_obstacle(status, None),
                    advice=f"swarmlet service why {status.name}; the cluster keeps trying, "
                    "and --timeout waits longer",
                )
                raise self._marked_if_slow(error, [status])

    def _marked_if_slow(
        self, error: ServiceDidNotConverge, statuses: Sequence[ServiceProgress]
    ) -> ServiceDidNotConverge:
        """Turn the error into StillStarting if one of the services only needs more time.

        One is enough, because the others may fail only for lack of it, as without their database.
        """
        if pending := [status for status in statuses if not status.converged]:
            is_slow = any(not status.problems for status in pending)
        else:  # a task that keeps crashing also runs for a moment
            is_slow = not self._problems
        if is_slow:
            return StillStarting(error.service, error.message, why=error.why, advice=error.advice)
        return error

    def _is_stable(self, statuses: list[ServiceProgress], now: float, view: ProgressView) -> bool:
        """Show a poll, and return whether the wait may end. Raises if a service has failed."""
        for status in statuses:
            if failure := self._failure_of(status):
                view.show(statuses, stable_in=None)
                self._culprit = status.name
                # A task that an update gave up on while it started has left no failure behind.
                raise failure_error(status, failure, self._failed_checks.get(status.name))
        if self._until is not None:
            view.show(statuses, stable_in=None)
            return all(map(self._until, statuses))
        if not all(self._is_satisfied(status, now) for status in statuses):
            self._all_since = None
            view.show(statuses, stable_in=None)
            return False
        if not any(map(self._needs_monitoring, statuses)):
            view.show(statuses, stable_in=None)
            return True
        # A task that crashes soon after its start also counts as running for a moment.
        if self._all_since is None:
            self._all_since = now
        remaining = self.monitor - (now - self._all_since)
        view.show(statuses, stable_in=max(0.0, remaining))
        return remaining <= 0

    def _failure_of(self, status: ServiceProgress) -> str:
        """Why the wait for a service fails now; "" if it goes on."""
        if not status.stopped:
            self._started_names.add(status.name)
        elif status.name in self._started_names:
            return "somebody has stopped it"
        if status.rolled_back:
            # Only the first message has the reason: a completed rollback no longer names it.
            self._rollbacks.setdefault(status.name, status.rolled_back)
        if status.failed:
            return status.failed
        if status.updating:
            # The rollback is waited for, or the command would end before the old version is back.
            return ""
        return self._rollbacks.get(status.name, "")

    def _needs_monitoring(self, status: ServiceProgress) -> bool:
        """Whether the service has new tasks that must keep running."""
        return not (status.job or status.idle or status.name in self._stable)

    def problems(self) -> list[TaskProblem]:
        """Return the latest problem of the service that made the wait fail, if it had one."""
        return [problem for name, problem in self._problems.items() if name == self._culprit]

    def _is_satisfied(self, status: ServiceProgress, now: float) -> bool:
        has_no_tasks = status.desired == 0 and not status.others
        if has_no_tasks and not status.updating and not status.idle:
            # A new global service looks converged until the leader has made its first task.
            return now - self._started >= min(NO_NODE, self.monitor)
        return status.converged

    def _fetch_statuses(self) -> list[ServiceProgress]:
        now = utc_now()
        statuses = []
        stable = set()
        fetched = fetch_all_progress(self.app.client, self.ids)
        for service_id, (service, reported) in zip(self.ids, fetched, strict=True):
            status = self._as_awaited(service_id, self._shortages.added_to(service_id, reported))
            statuses.append(status)
            self._specs[status.name] = service.spec
            self._deadlines[status.name].observe(service, status, self.app.monotonic())
        self.monitor = longest_monitor(self._specs[each.name] for each in statuses) / NANOS
        for service_id, status in zip(self.ids, statuses, strict=True):
            # Without this, a deployment that changes nothing would wait for the monitor time.
            if service_id in self._unchanged_ids and has_run_for(status, self.monitor, now):
                stable.add(status.name)
        self._stable = stable
        return statuses

    def _as_awaited(self, service_id: str, status: ServiceProgress) -> ServiceProgress:
        """Adjust a service's progress to what this command is responsible for."""
        has_unplaced = any(problem.unschedulable for problem in status.problems)
        if status.step:
            # A release is waited for, whoever started it. If it is rolled back, the service does
            # not have the spec that this command found unchanged.
            self._unchanged_ids.discard(service_id)
        if service_id in self._unchanged_ids:
            # Another command caused any rollback, and this one has added no replicas. It must not
            # fail for that rollback, nor wait for replicas that had no room before.
            problems = () if status.rolled_back else status.problems
            status = status._replace(
                rolled_back="", problems=problems, accepts_partial=status.partial
            )
        if self._scaling and status.step:
            # A release may take hours, and ``service scale`` has asked only for the replicas.
            status = status._replace(ends_in_step=status.running == status.desired)
        if self._needs_all and has_unplaced:
            # Who gives a timeout expects room to appear within it, and would be told too early
            # that the service has converged.
            status = status._replace(accepts_partial=False, ends_in_step=False)
        return status


def has_run_for(status: ServiceProgress, seconds: float, now: dt.datetime) -> bool:
    """Whether the newest task of a service has run for longer than this."""
    since = ago.parse_timestamp(status.health.since)
    return since is not None and (now - since).total_seconds() > seconds


def describe_obstacle(status: ServiceProgress, earlier: TaskProblem | None) -> str:
    """Describe why a service has not converged: one task error and one failing health check."""
    problems = status.problems[:1]
    if not problems and earlier is not None:
        problems = [earlier]
    reasons = (status.held, *with_failing_checks(problems, status.failing_checks[:1]))
    return "; ".join(map(str, filter(None, reasons)))


def failure_error(
    status: ServiceProgress, failed: str, earlier: TaskProblem | None
) -> ServiceDidNotConverge:
    return ServiceDidNotConverge(
        status.name,
        f"{status.name} did not converge: {failed}",
        why=describe_obstacle(status, earlier),
        advice=f"swarmlet service why {status.name}",
    )


def repeated_failure_error(
    status: ServiceProgress, cause: OutcomeCause, earlier: TaskProblem | None
) -> ServiceDidNotConverge:
    name = status.name
    if cause is OutcomeCause.ENDLESS:
        message = f"{name} ends with status 0, and is started again for ever"
        return ServiceDidNotConverge(name, message, advice=ENDLESS_ADVICE)
    trouble = "cannot start" if cause is OutcomeCause.NEVER_STARTS else "keep ending"
    error = failure_error(status, f"its tasks {trouble}", earlier)
    error.advice += "; the cluster keeps trying"
    return error


def service_to_blame(
    statuses: Sequence[ServiceProgress], problems: Container[str]
) -> ServiceProgress | None:
    """Pick the service that a timeout error names, preferring one whose tasks had errors."""
    if pending := [status for status in statuses if not status.converged]:
        return max(pending, key=lambda status: (bool(status.problems), bool(status.troubles)))
    return next((s for s in statuses if s.name in problems or s.failing_checks), None)


def timeout_error(
    statuses: Sequence[ServiceProgress],
    culprit: ServiceProgress | None,
    timeout: float,
    problem: TaskProblem | None,
) -> ServiceDidNotConverge:
    limit = ceil(timeout)
    if culprit is None:
        return ServiceDidNotConverge(
            "",
            f"all tasks run, but {limit} s were too short to check that they keep running",
            advice="use a longer --timeout",
        )
    name = culprit.name
    others = sum(not status.converged for status in statuses) - 1
    if culprit.converged:
        outcome = "keep running" if problem else "stay healthy"
        message = f"{name} did not {outcome} within {limit} s"
    else:
        rest = f" ({count_of(others, 'more service')} did not converge either)" if others else ""
        count = culprit.summary
        all_run = culprit.running >= culprit.desired
        if culprit.updating and all_run and culprit.health.updated_tasks < culprit.desired:
            # "3 of 3 tasks run" would not say what is missing.
            count = f"{culprit.health.updated_tasks} of {culprit.desired} tasks were replaced"
        message = f"{name} did not converge within {limit} s: {count}{rest}"
    return ServiceDidNotConverge(
        name,
        message,
        why=describe_obstacle(culprit, problem) or culprit.line,
        advice=f"swarmlet service why {name}{'' if culprit.job else '; the cluster keeps trying'}",
    )
