"""``job``: scheduled jobs and their runs."""

import datetime as dt
from typing import Final

import click
from msgspec import UNSET

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.options import DETACH, SERVICE, TIMEOUT, list_options
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import DidNotConverge
from swarmlet.client.typed import ask
from swarmlet.display.amounts import run_time
from swarmlet.errors import NotFound
from swarmlet.model import older_texts
from swarmlet.model.api import schedules as jobs
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.schedules import JobHistory, JobReport, LoggedRun
from swarmlet.model.api_routes import Nothing, TypedRoute
from swarmlet.model.cron import parse_zone
from swarmlet.runtime.clock import format_moment
from swarmlet.runtime.plain_text import one_line

_JOB_COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("SCHEDULE", "Schedule", 1),
    Column("STATE", "State"),
    Column("NEXT RUN", "NextRun"),
    Column("LAST RUN", "LastRun", 2),
    Column("ZONE", "Zone", 3),
)
_RUN_COLUMNS: Final = (
    Column("RUN", "Run"),
    Column("TIME", "Time"),
    Column("STATE", "State"),
    Column("EXIT", "ExitCode"),
    Column("DURATION", "Duration"),
    Column("NODE", "Node", 1),
    Column("DETAILS", "Details", 2),
)

_JOB: Final = click.argument("name", metavar="JOB", type=SERVICE)
_JOBS: Final = click.argument("names", metavar="JOB...", nargs=-1, required=True, type=SERVICE)


@click.command(epilog=example("swarmlet job ls"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List scheduled jobs. ZONE is the schedule's time zone; the next run is in local time."""
    rows = [_job_row(job, _shown_zone(app, job)) for job in ask(app.client, jobs.LIST)]
    print_table(app, _JOB_COLUMNS, rows, key="ID")


@click.command(
    epilog=example("swarmlet job history shop_backup", "swarmlet job history --log 7 shop_backup")
)
@_JOB
@click.option("--log", type=int, metavar="RUN", help="Show the end of the log of this run.")
@list_options()
@pass_app
def history(app: App, name: str, log: int | None) -> None:
    """Show the latest runs of a job, with exit status, duration and the end of the log."""
    job = ask(app.client, jobs.SHOW, id=name)
    if log is not None:
        _print_log(app, _find_run(job, log))
        return
    rows = [_run_row(record, _shown_zone(app, job)) for record in job.runs]
    print_table(app, _RUN_COLUMNS, rows, key="Run")


@click.command(epilog=example("swarmlet job run shop_backup"))
@_JOB
@DETACH
@TIMEOUT
@pass_app
def run(app: App, name: str, timeout: str, *, detach: bool) -> None:
    """Run a scheduled job now, wait for its end, and show the end of its log."""
    limit = parse_timeout(timeout)
    number = ask(app.client, jobs.RUN, id=name).number
    if detach:
        app.out(str(number))
        return
    app.note(f"job {name}: run {number} started")
    record = _wait_for_run(app, name, number, limit)
    _print_log(app, record)
    if record.state in ("failed", "stopped"):
        raise DidNotConverge(f"run {number} of {name} {record.state}", why=record.message)
    app.note(f"job {name}: run {number} {record.state}")


@click.command(epilog=example("swarmlet job stop shop_backup"))
@_JOBS
@pass_app
def stop(app: App, names: tuple[str, ...]) -> None:
    """Stop the current runs of jobs. Their schedules continue."""
    _post_each(app, names, jobs.STOP)


@click.command(epilog=example("swarmlet job suspend shop_backup"))
@_JOBS
@pass_app
def suspend(app: App, names: tuple[str, ...]) -> None:
    """Start no more scheduled runs of jobs. Current runs continue."""
    _post_each(app, names, jobs.SUSPEND)


@click.command(epilog=example("swarmlet job resume shop_backup"))
@_JOBS
@pass_app
def resume(app: App, names: tuple[str, ...]) -> None:
    """Continue suspended jobs from their next due time."""
    _post_each(app, names, jobs.RESUME)


def _post_each(app: App, names: tuple[str, ...], route: TypedRoute[Nothing, Nothing]) -> None:
    def post(name: str) -> None:
        ask(app.client, route, id=name)
        app.out(name)

    require_allowed(app, Changes(services=names))
    for_each_name(app, names, post)


def _find_run(job: JobHistory, number: int) -> LoggedRun:
    for record in job.runs:
        if record.number == number:
            return record
    raise NotFound(
        f"the history of {job.name} has no run {number}",
        advice=f"swarmlet job history {job.name} lists the runs that are kept",
    )


def _wait_for_run(app: App, name: str, number: int, limit: float | None) -> LoggedRun:
    reasons = {""}
    for job in poll(app, lambda: ask(app.client, jobs.SHOW, id=name), limit):
        record = _find_run(job, number)
        if _has_log(record):
            return record
        if job.waiting not in reasons:
            reasons.add(job.waiting)
            app.note(one_line(f"  a task waits: {job.waiting}"))
    raise DidNotConverge(
        f"run {number} of {name} did not end within {limit:g} s",
        advice=f"it continues; to stop it: swarmlet job stop {name}",
    )


def _has_log(record: LoggedRun) -> bool:
    return record.state not in ("running", "stopping") and record.log is not None


def _print_log(app: App, record: LoggedRun) -> None:
    if not _has_log(record):
        app.note("the log is stored when the run has ended; until then use swarmlet logs")
    for line in (record.log or "").splitlines():
        app.out(one_line(line))


def _shown_zone(app: App, job: JobReport) -> dt.tzinfo | None:
    """The time zone for a job's times: None (local) in tables, else that of its schedule."""
    return None if app.style == "table" else parse_zone(job.zone)


def _job_row(job: JobReport, zone: dt.tzinfo | None) -> TableRow:
    last = job.last_run
    reason = " (time limit)" if last and last.timed_out else ""
    last_run = ago.describe_age(last.started_at, last.state, f" ago{reason}") if last else ""
    return {
        "ID": job.id,
        "Name": job.name,
        "Schedule": job.schedule,
        "Zone": job.zone,
        "State": job.state,
        "NextRun": _format_time(job.next_run, zone),
        "LastRun": last_run,
    }


def _run_row(record: LoggedRun, zone: dt.tzinfo | None) -> TableRow:
    log = record.log or ""
    times = record.times
    details = (
        "" if record.due_at else "started by hand",
        f"{times} times" if times > 1 else "",
        "" if _has_only_exit_code(record) else record.message,
        log.strip().rpartition("\n")[2],
    )
    return {
        "Run": str(record.number),
        "Time": _format_time(
            record.due_at if record.state == "missed" else record.started_at, zone
        ),
        "State": record.state,
        "ExitCode": "" if record.exit_code is None else str(record.exit_code),
        "Duration": "" if record.duration is None else run_time(record.duration),
        "Node": record.node,
        "Details": "; ".join(filter(None, details)),
        "Log": log,
    }


def _has_only_exit_code(record: LoggedRun) -> bool:
    """Whether the message of a run would only repeat the column of its exit code."""
    if record.only_exit_code is not UNSET:
        return record.only_exit_code
    return older_texts.run_has_only_exit_code(record.message, record.exit_code)


def _format_time(stamp: str, zone: dt.tzinfo | None) -> str:
    moment = ago.parse_timestamp(stamp)
    return format_moment(moment.astimezone(zone)) if moment else ""
