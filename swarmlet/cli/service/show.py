"""``service ps``, ``inspect`` and ``history``."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago, services, tasks
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.history import HistoryView, author_columns, describe_origin, diff_option
from swarmlet.cli.common.options import (
    FORMAT,
    INSPECT_FORMAT,
    NO_RESOLVE,
    SERVICE,
    FilterValues,
    list_options,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.pretty import describe_service
from swarmlet.cli.common.table import Column, TableRow
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import ask_for_json, find
from swarmlet.display.changes import NOT_STORED, summarize_revision
from swarmlet.model.api.service_history import SERVICE_HISTORY, ServiceRevision
from swarmlet.model.api_routes import Nothing
from swarmlet.model.json_types import Json
from swarmlet.runtime.plain_text import one_line


@click.command(
    epilog=example("swarmlet service ps shop_web", "swarmlet service ps --no-trunc shop_web")
)
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@list_options("id", "name", "node", "desired-state")
@NO_RESOLVE
@pass_app
def ps(app: App, service: tuple[str, ...], wanted: FilterValues, *, no_resolve: bool) -> None:
    """List the tasks of services, earlier ones included. For all services: swarmlet task ls."""
    ids = [services.get_service(app, name).id for name in service]
    service_tasks = tasks.fetch_tasks(app, encode_filters(**wanted, service=ids))
    tasks.print_tasks(app, service_tasks, no_resolve=no_resolve)


@click.command(
    epilog=example(
        "swarmlet service inspect shop_web", "swarmlet service inspect --pretty shop_web"
    )
)
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@click.option("--pretty", is_flag=True, help="Show readable text instead of JSON.")
@INSPECT_FORMAT
@pass_app
def inspect(app: App, service: tuple[str, ...], *, pretty: bool) -> None:
    """Show details of services."""
    fetched = [services.fetch_service(app, name) for name in service]
    if not pretty:
        print_objects(app, [each.document for each in fetched])
        return
    for details, _ in fetched:
        for line in describe_service(details):
            app.out(line)
        for number, line in enumerate(recent_changes(app, details.id)):
            app.out(f"{'' if number else 'Changed:':<14}{line}")


# --- history --------------------------------------------------------------------------------------


COLUMNS: Final = (
    Column("VERSION", "Version"),
    Column("WHEN", "When"),
    Column("WHO", "Who", 1),
    Column("FROM", "From", 2),
    Column("WITH", "With", 3),
    Column("CHANGE", "Change", 4),
)

#: The number of changes that ``service inspect --pretty`` shows.
_LATEST: Final = 3


@click.command(
    epilog=example(
        "swarmlet service history shop_web",
        "swarmlet service history shop_web --diff",
        "swarmlet service history shop_web --diff 214",
    )
)
@click.argument("service", required=False, type=SERVICE)
@diff_option("changes")
@FORMAT
@pass_app
def history(app: App, service: str | None, diff: str | None) -> None:
    """Show what was changed in SERVICE, when, by whom and from where. The latest change is first.

    swarmlet stores the last 20 changes of a service until the service is removed. VERSION counts
    the changes in the whole cluster, so the version numbers of one service have gaps.
    """
    hint = "shows the known versions"
    HistoryView("service", COLUMNS, ServiceRevision, _fetch, _row, _print_details, hint).show(
        app, service, diff
    )


def _fetch(app: App, service: str) -> list[Json]:
    return ask_for_json(app.client, SERVICE_HISTORY, Nothing(), id=service) or []


def recent_changes(app: App, service: str) -> list[str]:
    """Describe the latest changes of a service, one line each; none if the daemon is too old."""
    revisions = (find(app.client, SERVICE_HISTORY, id=service) or [])[:_LATEST]
    return [
        one_line("{When} by {Who}: {Change}".format_map(_row(app, entry))) for entry in revisions
    ]


def _row(app: App, change: ServiceRevision) -> TableRow:
    return {
        "Version": str(change.version.index),
        "When": ago.describe_age(change.at),
        **author_columns(app, change.author),
        "Change": summarize_revision(change),
    }


def _print_details(app: App, change: ServiceRevision) -> None:
    when = ago.describe_age(change.at)
    origin = describe_origin(change.author)
    app.out(one_line(f"version {change.version.index}, {when}, {origin}"))
    if change.reason:
        app.out(one_line(f"  {change.reason}"))
    if change.differences is None:
        app.out(f"  {NOT_STORED}")
    else:
        show_fields(app, change.differences)
