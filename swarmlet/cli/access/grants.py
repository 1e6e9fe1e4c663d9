"""``grant add``, ``rm`` and ``ls``: what the deployers of a stack may use beyond the defaults."""

import shlex
from typing import Final

import click
import msgspec

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.generated_options import GeneratedValues, as_generated
from swarmlet.cli.common.options import STACK, list_options
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.errors import BadValue, parse_option
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import ask
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import KINDS
from swarmlet.model.api import grants
from swarmlet.model.api.grants import (
    GrantChange,
    GrantsQuery,
)
from swarmlet.model.naming import STACK_LABEL

COLUMNS: Final = (
    Column("STACK", "Stack"),
    Column("KIND", "Kind"),
    Column("VALUE", "Value"),
    Column("USED", "Used"),
)


def _kind_options() -> list[click.Parameter]:
    options: list[click.Parameter] = []
    for kind in KINDS.values():
        flags = [f"--{kind.name}"]
        if kind.metavar:
            option = click.Option(flags, multiple=True, metavar=kind.metavar, help=kind.help)
        else:
            option = click.Option(flags, is_flag=True, default=None, help=kind.help)
        options.append(as_generated(option))
    return options


def _values(given: GeneratedValues) -> dict[str, tuple[str, ...]]:
    """The canonical values of the options that were given, by kind. Raises BadValue."""
    values = {}
    for name, kind in KINDS.items():
        texts = ("true",) if given.switches.get(f"--{name}") else given.lists.get(f"--{name}")
        if not texts:
            continue
        if kind.is_single and len(texts) > 1:
            raise BadValue(f"--{name} can be given only once")
        values[name] = tuple(parse_option(f"--{name}", kind.canonical, text) for text in texts)
    return values


def _change(app: App, stack: str, change: GrantChange) -> None:
    if change == GrantChange():
        raise BadValue("no grant is named", advice="add an option such as --port 8080; see --help")
    reply = ask(app.client, grants.CHANGE, change, name=stack)
    app.out(stack)
    for warning in reply.warnings:
        app.warn(warning)


@click.command(
    params=_kind_options(),
    epilog=example(
        "swarmlet grant add shop --host shop.example.com --backup /srv/backups/shop",
        "swarmlet grant add shop --port 8000-8099 --cpus 4 --memory 8G",
        "swarmlet grant add 'pr-*' --host '*.preview.example.com' --memory 4G",
    ),
)
@click.argument("stack", type=STACK)
@pass_app
def add(app: App, /, stack: str, generated: GeneratedValues) -> None:
    """Give the deployers of STACK more rights, or set the stack's quota.

    The stack need not exist yet. Options can be repeated; a new quota or priority replaces the
    previous one. With a pattern such as 'pr-*', all matching stacks get the grants, and share the
    quota.
    """
    _change(app, stack, GrantChange(add=_values(generated)))


@click.command(
    params=_kind_options(),
    epilog=example("swarmlet grant rm shop --port 8000-8099", "swarmlet grant rm shop --all"),
)
@click.option("--all", "remove_all", is_flag=True, help="Remove all grants, and the quota.")
@click.argument("stack", type=STACK)
@pass_app
def rm(app: App, /, stack: str, *, remove_all: bool, generated: GeneratedValues) -> None:
    """Withdraw grants of STACK, named as grant ls shows them.

    Services that use them keep running, but deployers can then neither change nor enter them.
    """
    _change(app, stack, GrantChange(remove=_values(generated), remove_all=remove_all))


@click.command(epilog=example("swarmlet grant ls", "swarmlet grant ls shop"))
@list_options()
@click.argument("stack", type=STACK, required=False)
@pass_app
def ls(app: App, stack: str | None) -> None:
    """List the grants of all stacks, or of STACK, and how much of each quota is used.

    With --quiet, each line has the arguments of grant add or grant rm for one grant.
    """
    query = encode_filters(label=[f"{STACK_LABEL}={stack}"]) if stack else {}  # for the audit log
    rows = [
        msgspec.to_builtins(row)
        | {"ID": f"{shlex.quote(row.stack)} {_option(row.kind, row.value)}"}
        for row in ask(app.client, grants.LIST, GrantsQuery(**query))
        if stack is None or stack_patterns.intersect(stack, row.stack)
    ]
    print_table(app, COLUMNS, rows, key="ID")


def _option(kind: str, value: str) -> str:
    return KINDS[kind].option(value) if kind in KINDS else f"--{kind} {value}"
