"""``work``: lists, follows and cancels long-running operations, such as deployments."""

import datetime as dt
from collections.abc import Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.following import fetch_work, follow_work
from swarmlet.cli.common.options import TIMEOUT, ObjectNameType, list_options
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import DidNotConverge, NoSuchObject, UsageError
from swarmlet.cli.service.wait import CrashLogs
from swarmlet.cli.stacks.failed_log import print_failed_log
from swarmlet.model.api.work import Work, WorkState
from swarmlet.model.quantities import NANOS
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.plain_text import one_line

_COLUMNS: Final = (
    Column("ID", "ID"),
    Column("NAME", "Name"),
    Column("WORK", "Kind"),
    Column("STATE", "State"),
    Column("BY", "Author", 1),
    Column("SINCE", "Since", 2),
    Column("DETAILS", "Details", 3),
)

_NAME: Final = click.argument("name", type=ObjectNameType("work"))


@click.command(epilog=example("swarmlet work ls", "swarmlet work ls --watch"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List the long work that is under way, has stopped halfway, or has just ended."""
    print_table(app, _COLUMNS, [_row(work) for work in fetch_work(app)], key="ID")


@click.command(epilog=example("swarmlet work follow shop", "swarmlet work follow encryption"))
@_NAME
@TIMEOUT
@pass_app
def follow(app: App, name: str, timeout: str) -> None:
    """Wait for the end of work, or say how it has ended.

    NAME is a name or an ID from work ls. The exit status is 0 if the work has succeeded, and 9 if
    it has not. Ctrl-C does not end the work.
    """
    limit = parse_timeout(timeout)
    listed = next(poll(app, lambda: fetch_work(app, name)))
    work = _choose(listed, name)
    if work.is_open:
        app.note(one_line(f"following {_with_author(work)}"))
        show_crashes = CrashLogs(app).show_named
        try:
            work = follow_work(app, work, limit, earlier=listed, show_crashes=show_crashes)
        except KeyboardInterrupt:
            app.note(one_line(f"{work.title} goes on"))
            raise
        # Not for work that had ended before: the last crash might be that of a later version.
        print_failed_log(app, work.failed_service, _timestamp(work.began_at))
    if work.early_failure:
        raise DidNotConverge(
            f"{_with_author(work)} goes on, but {work.failed_service} has failed",
            why=one_line(work.early_failure),
            advice=f"swarmlet service why {work.failed_service}",
        )
    if work.state != WorkState.SUCCEEDED:
        ending = "stopped halfway" if work.state == WorkState.HALFWAY else "failed"
        message = f"{_with_author(work)} has {ending}{_age_of_end(work)}"
        raise DidNotConverge(message, why=one_line(work.details), advice=work.advice)
    line = f"{_with_author(work)} has succeeded{_age_of_end(work)}"
    app.out(app.local_times(one_line(": ".join(filter(None, (line, work.details))))))


@click.command(epilog=example("swarmlet work cancel shop"))
@_NAME
@pass_app
def cancel(app: App, name: str) -> None:
    """Cancel work, so that it takes no further step.

    NAME is a name or an ID from work ls. A name selects the work that is running, not the work
    queued behind it. The changes that a deployment has already made stay, unless the deployment is
    atomic.
    """
    work = _choose(fetch_work(app, name), name)
    cancellation = work.require_cancellation()
    app.client.post(cancellation.path, cancellation.body)
    app.note(one_line(f"{_with_author(work)} is cancelled; {cancellation.effect}"))
    app.out(one_line(name))
    for after in fetch_work(app, work.id):
        if after.state == WorkState.HALFWAY:
            app.warn(one_line(f"{after.details}; {after.advice}"))


def _choose(listed: Sequence[Work], name: str) -> Work:
    """Pick the operation that a name or ID refers to. Raises NoSuchObject or UsageError."""
    if not name or not listed:  # an empty name lists everything
        raise NoSuchObject(
            f"the cluster knows of no work on {name!r}", advice="swarmlet work ls lists it"
        )
    candidates = [work for work in listed if work.is_open] or listed
    first, *others = candidates
    if other := next((work for work in others if work.subject != first.subject), None):
        ways = (f"{work.id} for {work.title} ({work.subject})" for work in (first, other))
        raise UsageError(f"{name} has two meanings", advice=f"give an ID: {', or '.join(ways)}")
    return first


def _with_author(work: Work) -> str:
    return f"{work.title} by {work.author}" if work.author else work.title


def _age_of_end(work: Work) -> str:
    """How long ago an operation has ended, in parentheses; "" if it has not.

    Last week's outcome must not pass for that of a command which has never handed over its plan.
    """
    return f" ({_age(work.ended_at)})" if work.ended_at else ""


def _age(instant: Instant) -> str:
    return ago.describe_age(_timestamp(instant)) if instant else ""


def _timestamp(instant: Instant) -> str:
    return f"{dt.datetime.fromtimestamp(instant // NANOS, dt.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _row(work: Work) -> TableRow:
    return {
        "ID": work.id,
        "Name": work.name,
        "Kind": work.kind,
        "State": work.state,
        "Author": work.author,
        "Since": _age(work.ended_at or work.began_at),
        "Details": work.details,
    }
