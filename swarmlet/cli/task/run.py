"""``run``: a one-off with a service's settings, whether or not the service runs."""

import shlex
import sys
from collections.abc import Sequence
from typing import Final, Unpack

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import SERVICE
from swarmlet.cli.errors import FULL_NAME, UsageError, parse_option
from swarmlet.cli.task import one_off, streams
from swarmlet.cli.task.loans import Loan
from swarmlet.cli.task.streams import CommandOptions, RemoteCommand
from swarmlet.client.api import RemoteError
from swarmlet.model.api.one_offs import RUN_ONE_OFF
from swarmlet.model.one_offs import OneOffRequest

ENTRYPOINT: Final = click.option(
    "--entrypoint", metavar="COMMAND", help='Replace the entry point; "" for none.'
)
WRITE_VOLUMES: Final = click.option(
    "--write-volumes",
    is_flag=True,
    help="Write even to data that the service uses now. This can destroy a database.",
)


class _RunOptions(CommandOptions):
    entrypoint: str | None
    write_volumes: bool
    rm: bool


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=example(
        "swarmlet run shop_web ./manage.py migrate",
        "swarmlet run --entrypoint sh shop_web",
        "swarmlet run shop_db psql -h db -U shop < dump.sql",
    ),
)
@streams.command_options
@ENTRYPOINT
@WRITE_VOLUMES
# People type these from habit, and both always hold.
@click.option("-i", "--interactive", is_flag=True, hidden=True, help="Pass stdin to the command.")
@click.option("--rm", is_flag=True, hidden=True, help="Remove the one-off at its end.")
@click.argument("service", type=SERVICE)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_app
def run(app: App, /, service: str, command: tuple[str, ...], **given: Unpack[_RunOptions]) -> int:
    """Run COMMAND once, in a new container with SERVICE's settings.

    It has the service's image, variables, secrets, networks and volumes, but gets no clients. It
    works even if the service crashes or is stopped. It gets stdin, and a terminal if stdin and
    stdout are terminals. The container ends when swarmlet run does, and the exit status is that of
    COMMAND.

    In a loop or a piped script, add </dev/null, or the container consumes the rest of the loop's
    input or of the script.
    """
    _refuse_late_option(service, command)
    settings = OneOffRequest(
        entrypoint=parse_entrypoint(given["entrypoint"]), write_volumes=given["write_volumes"]
    )
    return run_one_off(app, service, RemoteCommand.parse(command, given), settings)


def _refuse_late_option(service: str, command: tuple[str, ...]) -> None:
    """Refuse an option of ``run`` that stands after the service's name.

    It would go to the image's entry point, and start the service's own program.
    """
    flags = {flag for option in run.params for flag in (*option.opts, *option.secondary_opts)}
    first = command[0].partition("=")[0] if command else ""
    if first.startswith("-") and first in {*flags, "-it"}:
        raise UsageError(
            f"{first} stands after {service}, where the command begins",
            advice=f"put it before {service}; if it is for the service's program, put -- before it",
        )


def parse_entrypoint(text: str | None) -> tuple[str, ...]:
    """Read the value of ``--entrypoint``. Raises BadValue."""
    if text is None:
        return ()
    # An engine drops the image's entry point only for one empty word.
    return tuple(parse_option("--entrypoint", shlex.split, text) or [""])


def run_one_off(
    app: App,
    service: str,
    command: RemoteCommand,
    settings: OneOffRequest,
    loans: Sequence[Loan] = (),
) -> int:
    """Run a one-off of ``web``, ``web.SLOT`` or ``web.NODE``, and return its exit status.

    ``settings`` has the parts of the request that a command in a task lacks.
    """
    tty = streams.has_terminals() if command.tty is None else command.tty
    # A terminal would change the bytes of a file, and could not pass its end on.
    if tty and (command.interactive or streams.has_redirected_input()):
        streams.require_terminal_input()
    passes_input = not command.ignores_stdin and (not tty or sys.stdin.isatty())
    name, _, slot = service.partition(".")
    request = replace(
        command.as_one_off(tty=tty),
        slot=slot,
        entrypoint=settings.entrypoint,
        write_volumes=settings.write_volumes,
        shares_volumes=settings.shares_volumes,
        task_template=settings.task_template,
        lent_paths=tuple(loan.path for loan in loans),
        detach=settings.detach,
        service_ports=settings.service_ports,
    )
    try:
        return one_off.attend(
            app, RUN_ONE_OFF, request, name, passes_input=passes_input, loans=loans
        )
    except RemoteError as error:
        if error.missing_name("service", [name]):  # docker run takes an image here
            error.advice = f"{FULL_NAME}; swarmlet service create runs an image"
        raise
