"""``audit``: the audit logs of all nodes, merged."""

import datetime as dt
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

import click
from msgspec import UNSET

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, NO_TRUNC, FilterValues, filter_option
from swarmlet.cli.common.output import print_each
from swarmlet.cli.common.table import Column, print_table, render_table
from swarmlet.cli.common.times import period_query
from swarmlet.cli.errors import CliError
from swarmlet.client.api import encode_filters, if_route_is_unknown
from swarmlet.client.typed import decode
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.audit import READ_AUDIT, AuditEnd, AuditLine, AuditSelection
from swarmlet.model.json_types import Json

COLUMNS: Final = (
    Column("TIME", "Time"),
    Column("NODE", "Node", shrinks=1),
    Column("WHO", "Who", shrinks=1),
    Column("FROM", "From", shrinks=1),
    Column("ACTION", "Action"),
    Column("OBJECT", "Object", shrinks=2),
    Column("RESULT", "Result"),
    Column("FIELDS", "Fields", shrinks=3),
)

# Rows that are aligned together. A log may be too long to hold in memory.
_TABLE_ROWS: Final = 1000


class AuditIncomplete(CliError):
    """The entries of some nodes are missing from the output."""


@click.command(
    epilog=example(
        "swarmlet audit --since 24h -f stack=shop",
        "swarmlet audit -f client=ci -f result=refused --tail 20",
        "swarmlet audit -f action=exec --format json",
    )
)
@click.option(
    "--since",
    default="",
    metavar="TIME",
    help="Show entries since this time: 10m (ago), or a date.",
)
@click.option("--until", default="", metavar="TIME", help="Show entries until this time.")
@click.option(
    "-n",
    "--tail",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Show the last N entries only.",
)
@filter_option("client", "stack", "object", "action", "result", "node")
@FORMAT
@NO_TRUNC
@pass_app
def audit(app: App, since: str, until: str, tail: int | None, wanted: FilterValues) -> None:
    """Show who changed what, and what was refused, on all nodes."""
    selection = AuditSelection(
        **encode_filters(**wanted), **period_query(since, until), last=str(tail or 0)
    )
    problems: list[str] = []
    entries = _entries(app, selection, problems)
    if app.style == "table":
        _print_rows(app, (_row(decode(entry, AuditLine)) for entry in entries))
    elif app.style.startswith("table "):
        print_table(app, (), list(entries))
    else:
        print_each(app, entries)
    if problems:
        raise AuditIncomplete(
            "the audit log is not complete",
            why="; ".join(problems),
            advice="repeat the command when these nodes are back; -f node=NAME reads only some",
        )


def _entries(app: App, selection: AuditSelection, problems: list[str]) -> Iterator[Json]:
    """Yield audit entries as they arrive, then add to ``problems`` why some are missing."""
    refusal = FailedPrecondition(
        "this swarmletd is an older release, which has no audit log",
        advice="upgrade all nodes, and restart swarmletd",
    )
    with if_route_is_unknown(refusal):
        for line in app.client.stream_json(READ_AUDIT.target(selection)):
            if (missing := decode(line, AuditEnd).missing) is not UNSET:
                problems += (f"{each.node or each.node_id}: {each.reason}" for each in missing)
                return
            yield line
    problems.append("the manager's answer broke off")


def _print_rows(app: App, rows: Iterable[dict[str, str]]) -> None:
    rows, width, first_line = iter(rows), None if app.no_trunc else app.width(), 0
    while (block := list(islice(rows, _TABLE_ROWS))) or not first_line:
        for line in render_table(COLUMNS, block, width=width, color=app.uses_color())[first_line:]:
            app.out(line)
        first_line = 1  # the titles are printed once


def _row(entry: AuditLine) -> dict[str, str]:
    time = dt.datetime.fromisoformat(entry.time).astimezone()
    user = f"{entry.login} as {entry.user}" if entry.login else entry.user
    address, details = entry.address, entry.details
    # A field with a detail is shown once.
    shown = tuple(detail.partition("=")[0] for detail in details)
    fields = [f for f in entry.fields if not any(f.endswith(s) or s.startswith(f) for s in shown)]
    is_explained = entry.error and entry.result != "refused"
    return {
        "Time": time.strftime("%Y-%m-%d %H:%M:%S"),
        "Node": entry.node,
        "Who": entry.client or user,
        "From": (f"ssh {address}" if address else "socket") if user else address,
        "Action": entry.action,
        "Object": entry.object,
        "Result": f"{entry.result} ({entry.error})" if is_explained else entry.result,
        "Fields": ", ".join((*details, *fields)),
    }
