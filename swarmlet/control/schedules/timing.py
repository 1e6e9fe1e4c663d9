"""Decides when a scheduled job runs, and when a run is skipped or missed.

One command moves the cursor past a due time and records its run. It names the version of the status
that it was decided on, so each due time is handled once, whoever leads (docs/design/control.md).
"""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control import updater
from swarmlet.control.decision import Decision, change_commands, earlier, shut_down
from swarmlet.control.schedules import runs as job_runs
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.cron import NEVER
from swarmlet.model.objects import THE_CLUSTER, Service, Task, TaskState, UpdateCause, UpdateStatus
from swarmlet.model.quantities import format_duration
from swarmlet.model.schedules import labels as schedules
from swarmlet.model.schedules.labels import SchedulePolicy, schedule_policy
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleStatus
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_dialect import change_advice, file_advice, label_change, service_command
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, PutService, SetUpdateStatus, UpdateSchedule
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: A run that is late by less than this is not missed. That covers an election or a daemon's
#: restart.
START_DEADLINE: Final = 60 * SECOND

#: If the clock is further behind the cursor, it was wrong, and the new time counts. As in cron.
CLOCK_CORRECTION: Final = 3 * 3600 * SECOND

_OLD_MANAGER: Final = "schedules need this release of swarmlet on all managers"


def inactive_reason(view: StoreView, policy: SchedulePolicy) -> str:
    """Why the cluster does not follow a schedule; "" if it does."""
    tool = view.cronjob_tool() if policy.is_cronjob else None
    if tool is not None:
        return f"the service {tool.spec.name} starts its runs; remove that, and swarmlet does"
    return "" if view.supports(capabilities.SCHEDULED_JOBS) else _OLD_MANAGER


def active_policy(view: StoreView, service: Service) -> SchedulePolicy | None:
    policy = schedule_policy(service.spec)
    return None if policy is None or inactive_reason(view, policy) else policy


def is_scheduled_job(view: StoreView, service: Service) -> bool:
    """Whether a service has tasks only during its runs."""
    policy = active_policy(view, service)
    return policy is not None and not policy.restarts


def require_supported(view: StoreView, spec: ServiceSpec) -> None:
    """Raise FailedPrecondition if an older manager would run a scheduled job at once."""
    if schedules.SCHEDULE.name in spec.labels and not view.supports(capabilities.SCHEDULED_JOBS):
        raise FailedPrecondition(_OLD_MANAGER, advice="upgrade all managers, then try again")


def next_run(policy: SchedulePolicy, status: ScheduleStatus) -> Instant | None:
    """The next due time; None if the job is suspended, never due, or new to the leader."""
    cursor = status.cursor
    due = policy.times.next_after(cursor.handled_until) if cursor.schedule else NEVER
    return None if due == NEVER else Instant(due)


def decide(
    view: StoreView, service: Service, now: Instant, new_id: Callable[[], str], limit: int
) -> Decision:
    """The commands that start and advance a service's scheduled runs; none without a schedule."""
    policy = active_policy(view, service)
    if policy is None:
        status = view.schedule(service.id)
        if status is None:
            return Decision()
        return Decision((UpdateSchedule(service_id=service.id, expect=status.version),))
    plan = SchedulePlan(view, service, policy, now)
    retry_at = plan.reconcile_runs(new_id, limit)
    due_at = plan.follow_clock()
    return Decision(plan.commands(), earlier(retry_at, due_at))


class SchedulePlan:
    """Changes to the status of one scheduled job, by the leader or by a user."""

    def __init__(
        self, view: StoreView, service: Service, policy: SchedulePolicy, now: Instant
    ) -> None:
        self._view = view
        self._service = service
        self._policy = policy
        self._now = now
        self._is_stopped = is_stopped(view, service)
        self._status = view.schedule(service.id) or ScheduleStatus()
        self._cursor = self._status.cursor
        self._runs = {run.number: run for run in self._status.runs}
        self._commands: list[AnyCommand] = []

    def commands(self) -> tuple[AnyCommand, ...]:
        """The collected commands, followed by the update of the schedule's status if it changed."""
        status = self._status
        runs = tuple(run for run in self._runs.values() if run is not status.run(run.number))
        if not runs and self._cursor == status.cursor:
            return tuple(self._commands)
        update = UpdateSchedule(
            service_id=self._service.id, expect=status.version, cursor=self._cursor, runs=runs
        )
        return (*self._commands, update)

    # --- requests of users ----------------------------------------------------------------------

    def run_now(self) -> JobRun:
        """Start a run outside the schedule. Raises FailedPrecondition if it may not overlap."""
        name = self._service.spec.name
        if self._is_stopped:
            start = service_command(self._service.spec, "start")
            raise FailedPrecondition(f"{name} is stopped", advice=start)
        if self._is_blocked():
            raise FailedPrecondition(
                f"{name} is still running, and its overlap policy is {self._policy.overlap}",
                advice=f"wait for it, or stop it: swarmlet job stop {name}",
            )
        return self._start_run(Instant(0))

    def stop(self, reason: str) -> None:
        for run in self._running_runs():
            self._runs[run.number] = replace(run, state=RunState.STOPPING, message=reason)
        if not self._policy.restarts:
            self._commands += change_commands([shut_down(t.id) for t in self._unowned_tasks()])

    def set_suspended(self, *, suspended: bool) -> None:
        """Suspend or resume the schedule. Raises FailedPrecondition if the spec suspends it."""
        if self._policy.suspended and not suspended:
            state, advice = _describe_suspension(self._service.spec, self._policy)
            raise FailedPrecondition(f"{self._service.spec.name} is {state}", advice=advice)
        self._cursor = replace(self._cursor, suspended=suspended)
        self._align_cursor()

    # --- the leader -----------------------------------------------------------------------------

    def reconcile_runs(self, new_id: Callable[[], str], limit: int) -> Instant | None:
        """Advance the open runs. Returns when a failed task is retried."""
        if self._is_stopped:
            self.stop("the service was stopped")
        elif self._policy.restarts:
            self.stop("the service is no longer a job")
        else:
            self._complete_update()
        reconciler = job_runs.RunReconciler(
            self._view, self._service, self._policy, self._now, limit
        )
        for run in self._runs.values():
            if run.is_open:
                self._runs[run.number] = reconciler.reconcile(run, new_id)
        self._commands += reconciler.commands
        return reconciler.wake_at

    def follow_clock(self) -> Instant | None:
        """Start or skip the runs that are due by now. Returns the next due time."""
        self._align_cursor()
        if not self._cursor.schedule:
            return None
        times = self._policy.times
        if (due := times.latest_due(self._cursor.handled_until, self._now)) is not None:
            self._handle_due_time(Instant(due))
        return Instant(times.next_after(max(self._now, self._cursor.handled_until)))

    def _complete_update(self) -> None:
        """Mark an update as completed at once, or Docker's client would wait for the job to run."""
        service = self._service
        now = self._now
        if service.update_status and service.update_status.state is UpdateState.COMPLETED:
            return
        status = UpdateStatus(
            state=UpdateState.COMPLETED,
            started_at=now,
            completed_at=now,
            message="the job runs on its schedule",
            cause=UpdateCause.REQUESTED,
        )
        held = (
            t
            for t in self._unowned_tasks()
            if t.desired < TaskState.RUNNING or t.status.state < TaskState.ASSIGNED
        )
        self._commands += change_commands([shut_down(task.id) for task in held])
        self._commands.append(
            SetUpdateStatus(id=service.id, expect=service.version, update_status=status)
        )

    def _align_cursor(self) -> None:
        """If the cron schedule is new, changed or resumed, skip its due times before now."""
        cursor = self._cursor
        policy = self._policy
        suspended = cursor.suspended or policy.suspended or self._is_stopped
        schedule = "" if suspended else f"{policy.expression} {policy.times.zone}"
        if cursor.handled_until > self._now + CLOCK_CORRECTION:
            cursor = replace(cursor, handled_until=self._now)
        if schedule != cursor.schedule:
            handled_until = max(self._now, cursor.handled_until)
            cursor = replace(cursor, schedule=schedule, handled_until=handled_until)
        self._cursor = cursor

    def _handle_due_time(self, due: Instant) -> None:
        """Run, skip or miss the latest due time. Those before it are missed."""
        policy = self._policy
        is_late = self._now - due > START_DEADLINE
        if is_late and policy.catch_up and self._is_blocked():
            # After an outage, the end of the last run may not have been reported yet. The cursor
            # stays, or the run that is to catch up would be skipped for good.
            return
        first = Instant(policy.times.next_after(self._cursor.handled_until))
        has_passed_others = first < due
        self._cursor = replace(self._cursor, handled_until=due)

        follows_gap = is_late or has_passed_others
        if follows_gap and self._has_record(due):
            # The clock was far behind for a while, and is right again. Nothing was missed, and this
            # run must not be repeated. Without a gap the record is from a clock that was ahead, and
            # the job still runs at its true time.
            return
        is_missed = is_late and not policy.catch_up
        if is_missed or has_passed_others:  # one record for all, however long the outage was
            until = policy.times.format_time(self._now)
            reason = f"an outage or a jump of the clock, until {until}"
            self._add_run(RunState.MISSED, first, reason)
        if is_missed:
            return  # a nightly job would run at whatever hour the cluster comes back

        has_undecided_update = self._service.release or self._service.is_paused
        if self._is_blocked():
            self._skip_run(due, "an earlier run had not ended")
        elif policy.restarts and has_undecided_update:
            self._skip_run(due, "a restart would go on with an update that is not decided")
        else:
            self._start_run(due)

    def _has_record(self, due: Instant) -> bool:
        """Whether a run was already started or skipped for this due time."""
        runs = self._runs.values()
        return any(run.due_at == due and run.state is not RunState.MISSED for run in runs)

    # --- runs -----------------------------------------------------------------------------------

    def _running_runs(self) -> list[JobRun]:
        return [run for run in self._runs.values() if run.state is RunState.RUNNING]

    def _unowned_tasks(self) -> list[Task]:
        """Tasks from before the service had a schedule. They may finish, and count as one run."""
        tasks = self._view.active_tasks(self._service.id)
        return [task for task in tasks if task.job_iteration not in self._runs]

    def _is_blocked(self) -> bool:
        running = len(self._running_runs()) + bool(self._unowned_tasks())
        return self._policy.overlap != "replace" and running >= job_runs.max_runs(self._policy)

    def _start_run(self, due: Instant) -> JobRun:
        if self._policy.restarts:
            self._commands.append(_forced_update(self._view, self._service, self._now))
            return self._add_run(RunState.RESTARTED, due)
        if self._policy.overlap == "replace":
            self.stop("replaced by the next run")
        return self._add_run(RunState.RUNNING, due)

    def _skip_run(self, due: Instant, reason: str) -> None:
        last = next(reversed(self._runs.values()), None)
        if last is not None and last.state is RunState.SKIPPED:
            self._runs[last.number] = replace(last, times=last.times + 1)
        else:
            self._add_run(RunState.SKIPPED, due, reason)

    def _add_run(self, state: RunState, due: Instant, message: str = "") -> JobRun:
        tasks = self._view.tasks_of_service(self._service.id)
        number = 1 + max(self._runs or (task.job_iteration or 0 for task in tasks), default=0)
        run = JobRun(number=number, state=state, due_at=due, started_at=self._now, message=message)
        self._runs[number] = run
        return run


def _forced_update(view: StoreView, service: Service, now: Instant) -> PutService:
    """The forced update with which swarm-cronjob restarts a service at a due time."""
    spec = service.spec
    template = service.spec.task_template
    spec = replace(spec, task_template=replace(template, force_update=view.index))
    if not spec.is_global:
        replicas = schedules.CRONJOB_REPLICAS.get(spec.labels, spec.replicas or 1)
        spec = spec.with_replicas(replicas)
    changed = updater.with_new_spec(service, spec, view, now)
    if changed.update_status and not service.is_updating:
        status = replace(changed.update_status, cause=UpdateCause.SCHEDULED)
        changed = replace(changed, update_status=status)
    return PutService(service=changed, expect=service.version, author=THE_CLUSTER)


# --- explanations -------------------------------------------------------------------------------


def schedule_notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about a service's schedule and its latest runs."""
    for name, warning in schedules.cronjob_warnings(service.spec):
        yield f"{name}: {warning}"
    policy = schedule_policy(service.spec)
    if policy is None:
        return
    if reason := inactive_reason(view, policy):
        yield reason
        yield from _zone_advice(view, policy)
        return
    status = view.schedule(service.id) or ScheduleStatus()
    yield from _next_run_notes(service, policy, status)

    newest = status.runs[-1] if status.runs else None
    # The newest run may be a skipped one, which would hide how the last real one has ended.
    last_result = status.last(RunState.COMPLETE, RunState.FAILED)
    for run in status.runs:
        if run.is_open or run in (newest, last_result):
            yield f"{policy.times.format_time(run.started_at)} {run.summary}"
    if reason := job_runs.waiting_reason(view, service):
        yield f"a task waits: {reason}"


def schedule_times(view: StoreView, service: Service) -> Iterator[tuple[str, Instant]]:
    """Yield each time that :func:`schedule_notes` may mention, as its text and its instant."""
    policy = schedule_policy(service.spec)
    if policy is None or inactive_reason(view, policy):
        return
    status = view.schedule(service.id) or ScheduleStatus()
    for instant in (next_run(policy, status), *(run.started_at for run in status.runs)):
        if instant:
            yield policy.times.format_time(instant), instant


def _next_run_notes(
    service: Service, policy: SchedulePolicy, status: ScheduleStatus
) -> Iterator[str]:
    if policy.suspended or status.cursor.suspended:
        state, advice = _describe_suspension(service.spec, policy)
        yield f"{policy.expression}, {state}; {advice}"
    elif due := next_run(policy, status):
        action = "restart" if policy.restarts else "run"
        yield f"{policy.expression}, next {action} at {policy.times.format_time(due)}"
    elif status.cursor.schedule:  # without it, the leader has only not seen the schedule yet
        yield f"{policy.expression} is never due: summer time skips that hour"
    if policy.timeout and not policy.restarts:
        yield f"a run is stopped after {format_duration(policy.timeout)}"


def _describe_suspension(spec: ServiceSpec, policy: SchedulePolicy) -> tuple[str, str]:
    """Why a job is suspended, and the command that resumes it."""
    if schedules.SUSPEND.read(spec.labels):
        command = change_advice(spec, label_change({schedules.SUSPEND: "false"}))
        return f"suspended by its label {schedules.SUSPEND.name}", command
    if policy.suspended:
        in_file = file_advice(spec, "set deploy: {replicas: 1}")
        command = in_file or f"swarmlet service scale {spec.name}=1"
        return "suspended because it has 0 replicas", command
    return "suspended", f"swarmlet job resume {spec.name}"


def _zone_advice(view: StoreView, policy: SchedulePolicy) -> Iterator[str]:
    """Advice to set the time zone label, since swarm-cronjob's TZ is lost when it is removed."""
    tool = view.cronjob_tool()
    if tool is None:
        return
    for variable in tool.spec.task_template.container.env:
        name, _, zone = variable.partition("=")
        if name == "TZ" and zone != str(policy.times.zone) and "TZ=" not in policy.expression:
            yield f"to keep its times then, add the label {schedules.ZONE.name}={zone}"
