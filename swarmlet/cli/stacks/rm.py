"""``stack rm``. It has a module of its own, so that lists import nothing that removes a stack."""

from typing import TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.options import STACK, TIMEOUT, YES
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.stacks import data, networks, removal, secrets
from swarmlet.cli.stacks.commands import require_stack_services
from swarmlet.cli.stacks.history import warn_of_points
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.model.api.grants import Changes
from swarmlet.model.stack_plans import Cleanup
from swarmlet.model.volumes.reports import DataKind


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
        if not how["volumes"]:
            warn_of_points(app, name)
        app.confirm(question, assume_yes=how["yes"])
        # Only the services say which volumes are the stack's own, and which are external.
        had = data.list_data(app, name) if how["volumes"] else []
        restored = sorted({each.name for each in had if each.kind is DataKind.RESTORED})
        cleanup = Cleanup(is_whole=True, volumes=tuple(restored), all_volumes=how["volumes"])
        asked = removal.Removal(stack_services, cleanup, has_leftovers=bool(nets or files))
        waiting = Waiting(detach=not (how["wait"] or how["volumes"]), timeout=limit)
        removal.remove(app, name, asked, waiting, lambda: asked)
        if how["volumes"]:
            data.name_what_stays(app, had, data.list_data(app, name))
        app.out(name)

    require_allowed(app, Changes(stacks=stack, stack_volumes=stack if how["volumes"] else ()))
    for_each_name(app, stack, remove_stack)
