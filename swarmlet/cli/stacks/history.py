"""``stack history``: a stack's deployments: who made them, what changed, and how they ended."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.history import HistoryView, author_columns, describe_origin, diff_option
from swarmlet.cli.common.options import FORMAT, STACK
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.table import Column, TableRow
from swarmlet.cli.errors import UnsupportedCommand
from swarmlet.cli.stacks.points import describe_point
from swarmlet.client.api import RemoteError, if_route_is_unknown, is_unsupported
from swarmlet.client.typed import ask_for_json, decode, find
from swarmlet.display.changes import (
    deployment_result,
    names_only,
    rollback_note,
    summarize_deployment,
    summarize_service_change,
)
from swarmlet.model.api.stacks import STACK_HISTORY, HistoryEntry
from swarmlet.model.api_routes import Nothing
from swarmlet.model.json_types import Json
from swarmlet.model.origins import STORED_DOTENV, Origin, has_read_stored_dotenv
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.runtime.plain_text import one_line

COLUMNS: Final = (
    Column("VERSION", "Version"),
    Column("WHEN", "When"),
    Column("WHO", "Who", 1),
    Column("RESULT", "Result"),
    Column("CHANGES", "Changes", 2),
    Column("REASON", "Reason", 3),
    Column("FROM", "From", 4),
)

_UNRECORDED: Final = "the stack before its history began"


def read_history(app: App, stack: str) -> list[HistoryEntry]:
    """The versions of a stack, newest first. There are none while a manager is too old for them."""
    try:
        return find(app.client, STACK_HISTORY, name=stack) or []
    except RemoteError as error:
        if not is_unsupported(error):
            raise
        return []


def warn_of_points(app: App, stack: str) -> None:
    """Warn that removing a stack also removes the points that ``rollback --with-data`` needs."""
    points = (entry.point for entry in read_history(app, stack))
    if count := sum(bool(point and point.is_taken and point.volumes) for point in points):
        app.warn(
            f"this also removes {count_of(count, 'point')} to return to, "
            f"so rollback --with-data can no longer undo a deployment of {stack}"
        )


def no_history() -> UnsupportedCommand:
    return UnsupportedCommand(
        "this manager's release of swarmlet keeps no history of stacks",
        advice="upgrade swarmlet on all managers, or use service history and service rollback",
    )


@click.command(
    epilog=example(
        "swarmlet stack history shop",
        "swarmlet stack history shop --diff 12",
    )
)
@click.argument("stack", required=False, type=STACK)
@diff_option("versions")
@FORMAT
@pass_app
def history(app: App, stack: str | None, diff: str | None) -> None:
    """Show the deployments of STACK: when, by whom, what changed, and how they ended.

    The latest is first. swarmlet stores the last 20 until the stack is removed.
    """
    show_history(app, stack, diff)


def show_history(app: App, stack: str | None, diff: str | None) -> None:
    view = HistoryView(
        "stack", COLUMNS, HistoryEntry, _fetch, _row, _print_details, "lists the versions"
    )
    stack, entries = view.show(app, stack, diff)
    if not entries:
        app.note(f"the history of {stack} begins with its next deployment")
    elif diff is None and app.style != "json":
        for entry in entries:
            if entry.point and entry.point.is_taken:
                subject = f"point from before version {entry.version}"
                for line in describe_point(entry.point, subject):
                    app.note(line)


def _fetch(app: App, stack: str) -> list[Json]:
    with if_route_is_unknown(no_history()):
        entries = list(ask_for_json(app.client, STACK_HISTORY, Nothing(), name=stack))
    origins = (entry.origin for entry in decode(entries, list[HistoryEntry]))
    if app.style != "json" and has_read_stored_dotenv(origins):
        for entry in entries:
            _hide_values(entry)
    return entries


def _hide_values(entry: Json) -> None:
    """Leave only the names of the changed fields. A pipeline's log has many readers."""
    for change in entry.get("Changes") or ():
        fields = names_only(decode(change.get("Differences") or (), list[FieldDiff]))
        change["Differences"] = [{"Path": f.path, "Before": None, "After": None} for f in fields]


def _row(app: App, entry: HistoryEntry) -> TableRow:
    is_recorded = entry.state != "unrecorded"
    return {
        "Version": str(entry.version),
        "When": ago.describe_age(entry.started_at or "") if is_recorded else "",
        "Who": author_columns(app, entry.author)["Who"] if is_recorded else "",
        "Result": deployment_result(entry) if is_recorded else "",
        "Changes": summarize_deployment(entry) if is_recorded else _UNRECORDED,
        "Reason": entry.message,
        "From": _describe_files(entry.origin or Origin()),
    }


def _describe_files(origin: Origin) -> str:
    files = one_line(", ".join(origin.files))
    return f"{origin.commit}: {files}" if origin.commit else files


def _print_details(app: App, entry: HistoryEntry) -> None:
    if entry.state == "unrecorded":
        app.out(f"version {entry.version}: {_UNRECORDED}")
        return
    when = ago.describe_age(entry.started_at or "")
    origin = describe_origin(entry.author)
    heading = (f"version {entry.version}", when, origin, rollback_note(entry))
    app.out(f"{', '.join(filter(None, heading))}: {deployment_result(entry)}")
    if entry.message:
        app.out(f"  {entry.message}")
    for line in (*describe_point(entry.point), *entry.returned_data):
        app.out(f"  {line}")
    inputs = entry.origin or Origin()
    if inputs.files:
        app.out(f"  from {_describe_files(inputs)}")
    # The stored file is also read where a service says env_file: .env.
    replaced = ".env" if STORED_DOTENV in inputs.variables else ""
    if variables := [name for name in inputs.variables if name != replaced]:
        app.out(one_line(f"  with {', '.join(variables)}"))
    for change in entry.changes:
        app.out(f"service {change.service}  {summarize_service_change(change)}")
        show_fields(app, change.differences)
