"""``stack ls``, ``ps`` and ``services``. A stack is the services that carry its label."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services as listing
from swarmlet.cli.common import tasks
from swarmlet.cli.common.options import NO_RESOLVE, STACK, FilterValues, list_options
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.errors import NoSuchObject
from swarmlet.client.api import encode_filters
from swarmlet.model.api.docker.services import ApiService, EditableService

COLUMNS: Final = (Column("NAME", "Name"), Column("SERVICES", "Services"))
_STATE: Final = Column("STATE", "State")


def editable_services(app: App, name: str) -> dict[str, EditableService]:
    """The services of a stack by name, ready to be compared and updated."""
    members = listing.fetch_stack_services(app, name)
    return {service.details.spec.name: service for service in members}


def require_stack_services(app: App, name: str) -> list[ApiService]:
    """Fetch the services of a stack. Raises NoSuchObject if it has none."""
    stack_services = list_stack_services(app, name)
    if not stack_services:
        raise NoSuchObject(f"there is no stack {name}", advice="swarmlet stack ls lists the stacks")
    return stack_services


@click.command(epilog=example("swarmlet stack ls"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List stacks."""
    stacks = listing.list_stacks(app)
    rows = [{"Name": name, "Services": str(len(members))} for name, members in stacks.items()]
    states = list(map(_describe_stopped, stacks.values()))
    columns: tuple[Column, ...] = COLUMNS
    # Scripts know Docker's two columns, so the third appears only if it has something to say.
    if any(states):
        columns += (_STATE,)
        rows = [row | {"State": state} for row, state in zip(rows, states, strict=True)]
    print_table(app, columns, rows, key="Name")


def _describe_stopped(members: list[ApiService]) -> str:
    count = sum(service.stopped for service in members)
    if count == len(members):
        return "stopped"
    return f"{count} stopped" if count else ""


@click.command(epilog=example("swarmlet stack services shop"))
@click.argument("stack", type=STACK)
@list_options(*listing.FILTERS)
@pass_app
def services(app: App, /, stack: str, wanted: FilterValues) -> None:
    """List the services of a stack."""
    members = require_stack_services(app, stack)
    if wanted:
        fit = {service.id for service in listing.list_services(app, encode_filters(**wanted))}
        members = [service for service in members if service.id in fit]
    listing.print_services(app, members)


@click.command(epilog=example("swarmlet stack ps shop"))
@click.argument("stack", type=STACK)
@list_options("id", "name", "node", "desired-state")
@NO_RESOLVE
@pass_app
def ps(app: App, stack: str, wanted: FilterValues, *, no_resolve: bool) -> None:
    """List the tasks of a stack."""
    ids = [service.id for service in require_stack_services(app, stack)]
    stack_tasks = tasks.fetch_tasks(app, encode_filters(**wanted, service=ids))
    tasks.print_tasks(app, stack_tasks, no_resolve=no_resolve)
