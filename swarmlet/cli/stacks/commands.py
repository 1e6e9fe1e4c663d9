"""``stack ls``, ``ps``, ``services`` and ``rm``. A stack is the services that carry its label."""

from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import services as listing
from swarmlet.cli.common import tasks
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.options import NO_RESOLVE, STACK, TIMEOUT, YES, FilterValues, list_options
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.stacks import data, networks, removal, secrets
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.client.api import encode_filters
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.api.grants import Changes
from swarmlet.model.stack_plans import Cleanup
from swarmlet.model.volumes.reports import DataKind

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


class _RemoveOptions(TypedDict):
    yes: bool
    wait: bool
    volumes: bool


@click.command(epilog=example("swarmlet stack rm shop", "swarmlet stack rm --yes --volumes shop"))
@click.argument("stack", nargs=-1, required=True, type=STACK)
@YES
@click.option(
    "--wait/--detach",
    " /-d",
    default=True,
    help="Whether to wait until all containers have stopped.",
)
@click.option(
    "--volumes",
    is_flag=True,
    help="Also remove the volumes with their data, on all nodes. Always waits.",
)
@TIMEOUT
@pass_app
def rm(app: App, /, stack: tuple[str, ...], timeout: str, **how: Unpack[_RemoveOptions]) -> None:
    """Remove stacks with all their services, containers and networks."""
    limit = parse_timeout(timeout)

    def remove_stack(name: str) -> None:
        nets = networks.list_stack_networks(app, name)
        files = secrets.list_stack_files(app, name)
        files = [file for file in files if not file.is_memory]
        # After an interrupted removal, a stack has no services but still has other objects.
        may_have_leftovers = nets or files or how["volumes"]
        fetch = list_stack_services if may_have_leftovers else require_stack_services
        stack_services = fetch(app, name)
        count = count_of(len(stack_services), "service")
        with_data = ", and all their data" if how["volumes"] else ""
        question = f"This removes the stack {name} with {count} and all containers{with_data}."
        secrets.warn_of_backup_secrets(app, files, stack_services)
        leaving = [service.spec for service in stack_services]
        warn_of_loosened_guards(app, leaving, [], when="after this removal, ")
        app.confirm(question, assume_yes=how["yes"])
        # Only the services say which volumes are the stack's own, and which are external.
        had = data.list_data(app, name) if how["volumes"] else []
        restored = sorted({each.name for each in had if each.kind is DataKind.RESTORED})
        cleanup = Cleanup(is_whole=True, volumes=tuple(restored), all_volumes=how["volumes"])
        asked = removal.Removal([stack_services], cleanup, has_leftovers=bool(nets or files))
        waiting = Waiting(detach=not (how["wait"] or how["volumes"]), timeout=limit)
        removal.remove(app, name, asked, waiting, lambda: asked)
        if how["volumes"]:
            data.name_what_stays(app, had, data.list_data(app, name))
        app.out(name)

    require_allowed(app, Changes(stacks=stack, stack_volumes=stack if how["volumes"] else ()))
    for_each_name(app, stack, remove_stack)
