"""Applies the command about scheduled jobs, and decides which tasks their runs still need."""

from typing import Final

from msgspec.structs import replace

from swarmlet.model.objects import Task, TaskState
from swarmlet.model.schedules.runs import RUNS_KEPT, RunState, ScheduleStatus
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, UpdateSchedule
from swarmlet.state.store import Store, StoreView, applies

_WARNINGS: Final = frozenset({RunState.FAILED, RunState.SKIPPED, RunState.MISSED})


@applies
def _update_schedule(store: Store, command: UpdateSchedule, _now: Instant) -> Outcome:
    service = store.service(command.service_id)
    old = store.schedule(command.service_id) or ScheduleStatus()
    if service is None or old.version != command.expect or store.effective_format < formats.V0_2:
        return STALE
    store.change.services.add(service.id)
    if command.cursor is None:
        store.delete(store.schedules, service.id)
        return None
    if command.cursor.suspended != old.cursor.suspended:
        store.announce(service, "schedule", "suspended" if command.cursor.suspended else "resumed")
    runs = {run.number: run for run in old.runs}
    totals = dict(old.totals)
    for run in command.runs:
        before = runs.get(run.number)
        runs[run.number] = run
        if before is None or (before.state, before.times) != (run.state, run.times):
            store.announce(service, "schedule", run.summary, warning=run.state in _WARNINGS)
            if not run.is_open:
                totals[run.state] = totals.get(run.state, 0) + 1
    status = ScheduleStatus(
        version=store.index, cursor=command.cursor, runs=tuple(runs.values()), totals=totals
    )
    store.put(store.schedules, service.id, _trim(status))
    return None


def _trim(status: ScheduleStatus) -> ScheduleStatus:
    """Keep the newest runs, those that are open, the last success and the last failure."""
    kept = {*status.runs[-RUNS_KEPT:], status.last(RunState.COMPLETE), status.last(RunState.FAILED)}
    return replace(status, runs=tuple(run for run in status.runs if run.is_open or run in kept))


def run_accepts(view: StoreView, task: Task) -> bool:
    """Whether a new task's run is in progress, and has no active or completed task in its slot."""
    run = (view.schedule(task.service_id) or ScheduleStatus()).run(task.job_iteration)
    if run is None or run.state is not RunState.RUNNING:
        return False
    return not any(
        other.is_active or other.status.state is TaskState.COMPLETE
        for other in view.tasks_in_slot(task.slot_key)
        if other.job_iteration == run.number
    )


def run_needs(status: ScheduleStatus, task: Task) -> bool:
    """Whether a job's ended task must be kept: its run goes on, or its log is not saved yet."""
    run = status.run(task.job_iteration)
    return run is not None and (run.is_open or (run.log is None and run.task_id == task.id))
