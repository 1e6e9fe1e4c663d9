"""``stack ls``, ``ps``, ``services`` and ``rm``. A stack is the services that carry its label."""

from collections import Counter
from typing import Any, Final

import click

from swarmlet.cli import emptying, stack_files, stack_networks, stack_sharing, stack_volumes, tasks
from swarmlet.cli import services as listing
from swarmlet.cli.app import App, each, example, pass_app
from swarmlet.cli.options import NO_RESOLVE, STACK, TIMEOUT, YES, FilterValues, lists, query
from swarmlet.cli.problems import DidNotConverge, NoSuchObject
from swarmlet.cli.settings import seconds
from swarmlet.cli.table import Column, show
from swarmlet.client import filters, segment
from swarmlet.model.naming import STACK_LABEL

Json = Any
LABEL: Final = STACK_LABEL
COLUMNS: Final = (Column("NAME", "Name"), Column("SERVICES", "Services"))


def of_stack(app: App, name: str) -> list[Json]:
    """The services of a stack."""
    return listing.fetch(app, filters(label=[f"{LABEL}={name}"]))


def present(app: App, name: str) -> list[Json]:
    """The services of a stack that exists. Raises NoSuchObject."""
    stack_services = of_stack(app, name)
    if not stack_services:
        raise NoSuchObject(f"there is no stack {name}", advice="swarmlet stack ls lists the stacks")
    return stack_services


@click.command(epilog=example("swarmlet stack ls"))
@lists()
@pass_app
def ls(app: App, style: str, *, quiet: bool, no_trunc: bool) -> None:
    """List stacks."""
    stack_services = listing.fetch(app, filters(label=[LABEL]))
    counts = Counter(str((s["Spec"].get("Labels") or {}).get(LABEL, "")) for s in stack_services)
    rows = [{"Name": name, "Services": str(n)} for name, n in sorted(counts.items())]
    ids = [row["Name"] for row in rows] if quiet or app.quiet else None
    show(app, COLUMNS, rows, style=style, ids=ids, no_trunc=no_trunc)


@click.command(epilog=example("swarmlet stack services shop"))
@click.argument("stack", type=STACK)
@lists(*listing.FILTERS)
@pass_app
def services(app: App, /, stack: str, wanted: FilterValues, style: str, **how: bool) -> None:
    """List the services of a stack."""
    stack_services = present(app, stack)
    if wanted:
        fit = {s["ID"] for s in listing.fetch(app, query(wanted))}
        stack_services = [s for s in stack_services if s["ID"] in fit]
    listing.print_services(
        app, stack_services, style=style, quiet=how["quiet"], no_trunc=how["no_trunc"]
    )


@click.command(epilog=example("swarmlet stack ps shop"))
@click.argument("stack", type=STACK)
@lists("id", "name", "node", "desired-state")
@NO_RESOLVE
@pass_app
def ps(app: App, /, stack: str, wanted: FilterValues, style: str, **how: bool) -> None:
    """List the tasks of a stack."""
    ids = [str(s["ID"]) for s in present(app, stack)]
    stack_tasks = tasks.fetch(app, filters(**wanted, service=ids))
    tasks.print_tasks(app, stack_tasks, style=style, **how)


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
def rm(app: App, /, stack: tuple[str, ...], timeout: str, **how: bool) -> None:
    """Remove stacks with all their services, containers and networks."""
    limit = seconds(timeout)

    def remove_stack(name: str) -> None:
        nets, files = stack_networks.of_stack(app, name), stack_files.of_stack(app, name)
        rest = nets or files or how["volumes"]
        stack_services = of_stack(app, name) if rest else present(app, name)
        count = f"{len(stack_services)} service{'s' if len(stack_services) != 1 else ''}"
        data = ", and all their data" if how["volumes"] else ""
        question = f"This removes the stack {name} with {count} and all containers{data}."
        app.confirm(question, assume_yes=how["yes"])
        for service in stack_services:
            if stack_sharing.remove(app.client, f"/services/{segment(service['ID'])}"):
                app.note(f"Removing service {service['Spec']['Name']}")
        if how["wait"] or how["volumes"]:
            _wait_for_removal(app, [str(s["ID"]) for s in stack_services], name, limit)
        stack_files.remove(app, files)
        stack_networks.remove(app, nets)
        if how["volumes"]:
            stack_volumes.remove(app, name, limit)
        app.out(name)

    each(app, stack, remove_stack)


def _wait_for_removal(app: App, ids: list[str], name: str, limit: float | None) -> None:
    """Wait until every task of removed services has ended or is forgotten.

    Nobody knows when those on a node that is down will.
    """

    def running() -> int:
        # the services are gone already, so the API cannot be asked for their tasks by name
        stack_tasks = [t for t in tasks.fetch(app, {}) if t.get("ServiceID") in ids]
        active = [t for t in stack_tasks if (t.get("Status") or {}).get("State") not in tasks.ENDED]
        down = {n["ID"] for n in app.client.get("/nodes") if n["Status"]["State"] == "down"}
        return sum(1 for t in active if t.get("NodeID") not in down)

    emptying.until_gone(
        app,
        running,
        describe=lambda remaining: f"stack {name}: {emptying.tasks(remaining)} still stopping",
        late=lambda remaining: DidNotConverge(
            f"{name} still has {remaining} tasks", advice="swarmlet task ls"
        ),
        limit=limit,
    )
