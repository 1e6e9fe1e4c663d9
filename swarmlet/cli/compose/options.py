"""The options before a ``compose`` command, and those of Compose that do nothing or are refused."""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import click
from click.shell_completion import CompletionItem

from swarmlet import __version__
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import ENV_FILE, FILE, FOLDER, PROFILE, STACK, F, ObjectNameType
from swarmlet.cli.errors import UnsupportedCommand
from swarmlet.cli.stand_in import COMPOSE_VERSION, is_standing_in

_WITHOUT_EFFECT: Final = "Accepted as in Compose, without effect."


def ignored(*flags: str, takes_value: bool = False) -> Callable[[F], F]:
    """An option of Compose that changes nothing that matters here."""
    return click.option(
        *flags, is_flag=not takes_value, hidden=True, expose_value=False, help=_WITHOUT_EFFECT
    )


class RefusedOption(click.Option):
    """An option of Compose that swarmlet refuses.

    Its help says what to do instead, and the reference lists all options of this class.
    """


def refused(*flags: str, way: str, takes_value: bool = False) -> Callable[[F], F]:
    """Declare an option of Compose that cannot work here. ``way`` says what to do instead."""

    def refuse(context: click.Context, _param: click.Parameter, value: object) -> None:
        if value and not context.resilient_parsing:
            raise UnsupportedCommand(f"{context.command_path} has no {flags[-1]}", advice=way)

    return click.option(
        *flags,
        cls=RefusedOption,
        is_flag=not takes_value,
        flag_value=True,  # also when its value is missing
        type=str if takes_value else None,
        hidden=True,
        expose_value=False,
        callback=refuse,
        help=way,
    )


def _without_colour(context: click.Context, _param: click.Parameter, value: object) -> None:
    if value in {True, "never"}:
        context.ensure_object(App).color = "never"


def _warn_of_timeout(context: click.Context, _param: click.Parameter, value: object) -> None:
    if value is not None and not context.resilient_parsing:
        app = context.ensure_object(App)
        app.warn("--timeout has no effect: each service has its stop_grace_period to end")


NO_COLOR: Final = click.option(
    "--no-color", is_flag=True, expose_value=False, callback=_without_colour, help="Use no colours."
)
NO_LOG_PREFIX: Final = click.option(
    "--no-log-prefix", is_flag=True, help="Do not show the names of tasks in the logs."
)
STOP_TIMEOUT: Final = click.option(
    "-t", "--timeout", type=int, hidden=True, expose_value=False, callback=_warn_of_timeout,
    help=_WITHOUT_EFFECT,
)  # fmt: skip
WAIT: Final = click.option(
    "--wait", is_flag=True, help="Wait until all services are healthy, and fail if one is not."
)
WAIT_TIMEOUT: Final = click.option(
    "--wait-timeout", type=click.IntRange(min=0), default=0, metavar="SECONDS",
    help="Stop waiting after this time.",
)  # fmt: skip
BUILD: Final = click.option(
    "--build", is_flag=True, help="Build images even if they already exist."
)
PULL: Final = click.option(
    "--pull", default="policy",
    type=click.Choice(["always", "missing", "if_not_present", "never", "build", "policy"]),
    help="With always, take the newest image of each tag.",
)  # fmt: skip
REGISTRY_AUTH: Final = click.option(
    "--with-registry-auth", "auth", is_flag=True, help="Send your registry login to the nodes."
)
NO_DEPS: Final = click.option("--no-deps", is_flag=True, help="Leave other services alone.")
REMOVE_ORPHANS: Final = click.option(
    "--remove-orphans", "--prune", is_flag=True,
    help="Remove the project's services that the files lack.",
)  # fmt: skip
INDEX: Final = click.option(
    "--index", type=click.IntRange(min=0), default=0, metavar="N", help="Choose replica N."
)


class _ShortNameType(ObjectNameType):
    """The name of a service as its file has it, which shells complete without a cluster."""

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        from swarmlet.cli.compose import project  # noqa: PLC0415 - the help needs no YAML

        with suppress(Exception):  # an error would garble the line being completed
            names = project.read_outline(project.find(ctx))
            return [CompletionItem(name) for name in names if name.startswith(incomplete)]
        return []


SHORT_NAME: Final = _ShortNameType("service")
SERVICES: Final = click.argument("names", nargs=-1, metavar="[SERVICE]...", type=SHORT_NAME)


def _show_version(context: click.Context, _param: click.Parameter, value: object) -> None:
    if value and not context.resilient_parsing:
        context.invoke(version)
        context.exit()


@click.command()
@click.option(
    "-f", "--file", "files", multiple=True, metavar="FILE", type=FILE,
    help="Compose file; several are merged. Default: that of this folder, or of one above it.",
)  # fmt: skip
@click.option(
    "-p", "--project-name", "name", default="", metavar="NAME", type=STACK,
    help="Name of the project and its stack. Default: as in Compose, mostly the folder's name.",
)  # fmt: skip
@PROFILE
@ENV_FILE
@click.option(
    "--project-directory", "folder", default="", metavar="DIR", type=FOLDER,
    help="Base folder for relative paths. Default: the folder of the first file.",
)  # fmt: skip
@click.option(
    "--ansi", hidden=True, expose_value=False, callback=_without_colour, help="never: no colours."
)
@click.option(
    "-v", "--version", is_flag=True, hidden=True, expose_value=False, callback=_show_version,
    help="Show the version.",
)  # fmt: skip
@ignored("--compatibility", "--verbose", "--no-ansi", "--all-resources")
@ignored("--progress", "--parallel", takes_value=True)
@refused("--dry-run", way="only up has it: swarmlet compose up --dry-run")
def project_options() -> None:
    """Holds the options of the group. It never runs: its commands read them from the context."""


@click.command(epilog=example("swarmlet compose version"))
@click.option("--short", is_flag=True, help="Show only the number.")
@click.option(
    "-f", "--format", "form", type=click.Choice(["pretty", "json"]), help="Output format."
)
@pass_app
def version(app: App, form: str | None, *, short: bool) -> None:
    """Show swarmlet's version or, under as-docker, the Compose version that it imitates."""
    number = COMPOSE_VERSION if is_standing_in() else __version__
    if short:
        app.out(number)
    elif form == "json":
        app.out(json.dumps({"version": f"v{number}"}))
    elif is_standing_in():
        app.out(f"Docker Compose version v{number} (swarmlet stands in for it)")
    else:
        app.out(f"swarmlet compose {number}")
