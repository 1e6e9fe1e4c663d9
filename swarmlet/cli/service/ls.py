"""``service ls``. It has a module of its own, so that it imports nothing of tasks and histories."""

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services
from swarmlet.cli.common.options import FilterValues, list_options
from swarmlet.client.api import encode_filters


@click.command(epilog=example("swarmlet service ls", "swarmlet service ls --format json"))
@list_options(*services.FILTERS)
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List services."""
    matches = services.list_services(app, encode_filters(**wanted))
    services.print_services(app, matches)
