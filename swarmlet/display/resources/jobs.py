"""The dashboard's tables of jobs, and of the runs of a scheduled one. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display import amounts
from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import ApiRead
from swarmlet.display.resources import services
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec
from swarmlet.display.times import from_stamp, local_time, time_left
from swarmlet.model.api import schedules as jobs
from swarmlet.model.api.schedules import JobHistory, JobReport, LoggedRun
from swarmlet.model.dashboard import BoardRow, ServiceRow

_STYLES: Final = {"complete": "good", "scheduled": "good", "running": "busy", "failed": "bad"}


def _state_cell(state: str) -> Span:
    return Span(state, _STYLES.get(state, "dim"))


# --- jobs ---------------------------------------------------------------------------------------

JOBS: Final = ApiRead.of(jobs.LIST)


class JobRow(BoardRow, frozen=True):
    """A job or a service with a schedule. ``job`` is None for a job that has no schedule."""

    name: str
    service: ServiceRow
    job: JobReport | None


def job_rows(cluster: ClusterModel, _: ListScope) -> Sequence[JobRow]:
    listed = cluster.answer(JOBS)
    if listed is None:  # else each job would seem to have no schedule
        return []
    scheduled = {job.id: job for job in listed}
    return [
        JobRow(id=row.id, name=row.name, service=row, job=scheduled.get(row.id))
        for row in services.service_rows(cluster, ListScope())
        if row.id in scheduled or services.is_job(row)
    ]


def _schedule_cell(_: ClusterModel, row: JobRow) -> Span:
    return Span(row.job.schedule) if row.job else Span("once", "dim")


def _job_state(cluster: ClusterModel, row: JobRow) -> Span:
    return _state_cell(row.job.state) if row.job else services.service_state(cluster, row.service)


def _last_run_cell(cluster: ClusterModel, row: JobRow) -> Span:
    if row.job is None or row.job.last_run is None:
        return NO_VALUE
    run = row.job.last_run
    age = amounts.age(from_stamp(run.started_at), cluster.at)
    return Span(f"{run.state} {age} ago", _state_cell(run.state).style)


def _next_run(row: JobRow) -> int:
    return from_stamp(row.job.next_run) if row.job else 0


def _wait_cell(cluster: ClusterModel, row: JobRow) -> Span:
    due = _next_run(row)
    return Span(time_left(cluster, due) or "now") if due else NO_VALUE


def _time_cell(cluster: ClusterModel, row: JobRow) -> Span:
    due = _next_run(row)
    return Span(local_time(cluster, due) if due else "", "dim")


TABLE: Final[TableSpec[JobRow]] = TableSpec(
    name="jobs",
    columns=(
        ColumnSpec("JOB", lambda _, r: Span(r.name, "bold"), 12, 40),
        ColumnSpec("STATE", _job_state, 9, 18, 1),
        ColumnSpec("LAST RUN", _last_run_cell, 16, 20, 2),
        ColumnSpec("NEXT RUN", _wait_cell, 13, 18, 2, key=lambda _, r: _next_run(r)),
        ColumnSpec("AT", _time_cell, 15, 20, 4, key=lambda _, r: _next_run(r)),
        ColumnSpec("SCHEDULE", _schedule_cell, 9, 30, 3),
        ColumnSpec("ZONE", lambda _, r: Span(r.job.zone if r.job else "", "dim"), 6, 30, 5),
    ),
    rows=job_rows,
    words=lambda c, r: f"{r.name} {_job_state(c, r).text} {_last_run_cell(c, r).text}",
    severity=lambda c, r: services.service_severity(c, r.service),
    note=lambda c, r: services.service_note(c, r.service),
    empty="no jobs",
    source=lambda _: JOBS,
)

# --- runs ---------------------------------------------------------------------------------------


class RunRow(BoardRow, frozen=True):
    job_id: str
    run: LoggedRun


def _job_of(scope: ListScope) -> ApiRead[JobHistory]:
    return ApiRead.of(jobs.SHOW, id=scope.id)


def _run_rows(cluster: ClusterModel, scope: ListScope) -> Sequence[RunRow]:
    """The runs of the job in ``scope``, the newest first."""
    job = cluster.answer(_job_of(scope))
    runs = sorted(job.runs if job else (), key=lambda run: -run.number)
    return [RunRow(id=str(run.number), job_id=scope.id, run=run) for run in runs]


def _run_note(_: ClusterModel, row: RunRow) -> str:
    """Why a run was not complete, with the last line of its log."""
    if row.run.state == "complete":
        return ""
    last_line = (row.run.log or "").strip().rpartition("\n")[2]
    return "; ".join(filter(None, (row.run.message, last_line)))


def _exit_cell(_: ClusterModel, row: RunRow) -> Span:
    return NO_VALUE if row.run.exit_code is None else Span(str(row.run.exit_code))


def _duration_cell(_: ClusterModel, row: RunRow) -> Span:
    return NO_VALUE if row.run.duration is None else Span(amounts.run_time(row.run.duration))


RUNS: Final[TableSpec[RunRow]] = TableSpec(
    name="runs",
    columns=(
        ColumnSpec("RUN", lambda _, r: Span(r.id, "bold"), 4, 9, key=lambda _, r: r.run.number),
        ColumnSpec(
            "STARTED",
            lambda c, r: Span(local_time(c, from_stamp(r.run.started_at))),
            8,
            20,
            key=lambda _, r: r.run.started_at,
        ),
        ColumnSpec("STATE", lambda _, r: _state_cell(r.run.state), 8),
        ColumnSpec("EXIT", _exit_cell, 4, rank=1, right=True),
        ColumnSpec(
            "DURATION", _duration_cell, 8, rank=2, right=True, key=lambda _, r: r.run.duration or 0
        ),
        ColumnSpec("NODE", lambda _, r: Span(r.run.node), 6, 24, 3),
    ),
    rows=_run_rows,
    words=lambda c, r: f"{r.id} {r.run.state} {r.run.node} {_run_note(c, r)}",
    severity=lambda _, r: "bad" if r.run.state == "failed" else "",
    note=_run_note,
    empty="no runs yet",
    source=_job_of,
)
