"""``service ls``, ``ps`` and ``inspect``."""

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services, tasks
from swarmlet.cli.common.api_objects import ApiService, decode
from swarmlet.cli.common.options import (
    INSPECT_FORMAT,
    NO_RESOLVE,
    SERVICE,
    FilterValues,
    filters_query,
    list_options,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.pretty import describe_service
from swarmlet.cli.service.history import recent_changes
from swarmlet.client.api import encode_filters


@click.command(epilog=example("swarmlet service ls", "swarmlet service ls --format json"))
@list_options(*services.FILTERS)
@pass_app
def ls(app: App, wanted: FilterValues, style: str, *, quiet: bool, no_trunc: bool) -> None:
    """List services."""
    matches = services.list_services(app, filters_query(wanted))
    services.print_services(app, matches, style=style, quiet=quiet, no_trunc=no_trunc)


@click.command(epilog=example("swarmlet service ps web", "swarmlet service ps --no-trunc web"))
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@list_options("id", "name", "node", "desired-state")
@NO_RESOLVE
@pass_app
def ps(
    app: App, /, service: tuple[str, ...], wanted: FilterValues, style: str, **how: bool
) -> None:
    """List the tasks of services, earlier ones included."""
    ids = [str(services.get_service(app, name)["ID"]) for name in service]
    service_tasks = tasks.fetch_tasks(app, encode_filters(**wanted, service=ids))
    tasks.print_tasks(app, service_tasks, style=style, **how)


@click.command(
    epilog=example("swarmlet service inspect web", "swarmlet service inspect --pretty web")
)
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@click.option("--pretty", is_flag=True, help="Show readable text instead of JSON.")
@INSPECT_FORMAT
@pass_app
def inspect(app: App, service: tuple[str, ...], style: str, *, pretty: bool) -> None:
    """Show details of services."""
    documents = [services.get_service(app, name) for name in service]
    if not pretty:
        print_objects(app, documents, style or app.style)
        return
    for details in documents:
        for line in describe_service(decode(details, ApiService)):
            app.out(line)
        for number, line in enumerate(recent_changes(app, details["ID"])):
            app.out(f"{'' if number else 'Changed:':<14}{line}")
