"""``service history``: who changed a service, when, from where, and what."""

import json
from collections.abc import Sequence
from typing import Any, Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.diff import parse_fields, show_fields, summarize_fields
from swarmlet.cli.common.options import FORMAT, SERVICE
from swarmlet.cli.common.services import SHORT_ID
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import NoSuchObject, UsageError
from swarmlet.client.api import quote_segment
from swarmlet.runtime.plain_text import one_line

Json = Any

COLUMNS: Final = (
    Column("VERSION", "Version"),
    Column("WHEN", "When"),
    Column("WHO", "Who", 1),
    Column("FROM", "From", 2),
    Column("WITH", "With", 3),
    Column("CHANGE", "Change", 4),
)

#: What ``--diff`` stands for without a version.
_ALL: Final = "all"

#: Changes that are told with a service that is described.
_LATEST: Final = 3

#: In the place of fields that are too large, or too long ago.
_NOT_STORED: Final = "the changed fields are not stored"


@click.command(
    epilog=example(
        "swarmlet service history web",
        "swarmlet service history web --diff",
        "swarmlet service history web --diff 214",
    )
)
@click.argument("service", required=False, type=SERVICE)
@click.option(
    "--diff", is_flag=False, flag_value=_ALL, metavar="[VERSION]",
    help="Show the changed fields, of all changes or of one VERSION.",
)  # fmt: skip
@FORMAT
@pass_app
def history(app: App, service: str | None, diff: str | None, style: str) -> None:
    """Show what was changed in SERVICE, when, by whom and from where. The latest change is first.

    swarmlet stores the last 20 changes of a service until the service is removed.
    """
    if service is None and diff not in (None, _ALL):
        service, diff = diff, _ALL  # --diff web
    if service is None:
        raise UsageError(
            "the name of the service is missing", advice="swarmlet service history SERVICE"
        )
    revisions = app.client.get(_path(service)) or []
    if diff not in (None, _ALL):
        revisions = [entry for entry in revisions if str(entry["Version"]["Index"]) == diff]
        if not revisions:
            raise NoSuchObject(
                f"version {diff} of {service} is not in the history",
                advice=f"swarmlet service history {service} shows the known versions",
            )
    if (style or app.style) == "json":
        for entry in revisions:
            app.out(json.dumps(entry))
    elif diff is None:
        print_table(app, COLUMNS, [_row(entry) for entry in revisions], style=style)
    else:
        _show_details(app, revisions)


def _path(service: str) -> str:
    return f"/swarmlet/services/{quote_segment(service)}/history"


def recent_changes(app: App, service: str) -> list[str]:
    """The last changes of a service, a line each; none from a daemon that keeps none."""
    revisions = (app.client.find(_path(service)) or [])[:_LATEST]
    return [
        one_line(
            f"{ago.format_age(revision['At'])} by {format_author(revision['Author'])}: "
            f"{_summarize(revision)}"
        )
        for revision in revisions
    ]


def _row(change: Json) -> TableRow:
    return {
        "Version": str(change["Version"]["Index"]),
        "When": ago.format_age(change["At"]),
        "Who": format_author(change["Author"]),
        "From": _place(change["Author"]),
        "With": _program(change["Author"]),
        "Change": _summarize(change),
    }


def format_author(author: Json) -> str:
    """``root (ann)``: ann, by sudo."""
    if author is None:
        return "the cluster"
    name, login = author["Client"] or author["User"], author["Login"]
    return f"{name} ({login})" if login else str(name)


def _place(author: Json) -> str:
    """The host whose socket it was, or the address that a client with a certificate has."""
    author = author or {"Address": "", "Node": "", "NodeID": ""}
    return str(author["Address"] or author["Node"] or author["NodeID"][:SHORT_ID])


def _program(author: Json) -> str:
    """``Docker-Client/28.3.0``, without what it runs on."""
    return str((author or {"Program": ""})["Program"]).partition(" ")[0]


def describe_origin(author: Json) -> str:
    """``by root from node1 with swarmlet/0.3.0``."""
    parts = {"by": format_author(author), "from": _place(author), "with": _program(author)}
    return " ".join(f"{word} {text}" for word, text in parts.items() if text)


def _summarize(change: Json) -> str:
    if change["Action"] == "create":
        return "created"
    summary = (
        _NOT_STORED
        if change["Differences"] is None
        else summarize_fields(parse_fields(change["Differences"]))
    )
    return f"rolled back: {summary}" if change["Action"] == "rollback" else summary


def _show_details(app: App, changes: Sequence[Json]) -> None:
    """Each change with its fields, under a line that says whose it is."""
    for change in changes:
        heading = describe_origin(change["Author"])
        app.out(
            one_line(
                f"version {change['Version']['Index']}, {ago.format_age(change['At'])}, {heading}"
            )
        )
        if change["Reason"]:
            app.out(one_line(f"  {change['Reason']}"))
        if change["Differences"] is None:
            app.out(f"  {_NOT_STORED}")
        else:
            show_fields(app, parse_fields(change["Differences"]))
