"""``exec``: a command in a task's container, on whatever node it runs."""

import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import click

from swarmlet.api.core.log_lines import LogDecoder
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import task_lookup, terminal, values
from swarmlet.cli.common.options import ObjectNameType
from swarmlet.cli.errors import UsageError, parse_option
from swarmlet.client.api import quote_segment
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.json_types import Json
from swarmlet.model.logs.lines import STDERR
from swarmlet.runtime import console

#: The default command: bash if the image has it, else sh.
SHELL: Final = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")


class ExecInterrupted(Unavailable):
    """The connection to a command was lost, so its exit status is unknown."""

    code = "connection-lost"

    def __init__(self) -> None:
        super().__init__(
            "the connection to the command was lost",
            advice="the command may still run in the container: check with swarmlet exec TASK ps",
        )


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=example(
        "swarmlet exec web.1",
        "swarmlet exec web.1 ls -l /srv",
        "swarmlet exec -i db psql -U shop < dump.sql",
    ),
)
@click.option("-i", "--interactive", is_flag=True, help="Pass stdin to the command.")
@click.option("-t/-T", "--tty/--no-tty", default=None, help="Whether the command gets a terminal.")
@click.option("-e", "--env", multiple=True, metavar="KEY=VALUE", help="Environment variable.")
@click.option(
    "-u", "--user", default="", metavar="NAME[:GROUP]", help="User that runs the command."
)
@click.option(
    "-w", "--workdir", default="", metavar="PATH", help="Working directory of the command."
)
@click.option("--privileged", is_flag=True, help="Give the command all privileges on the host.")
@click.argument("task", type=ObjectNameType("task", "service"))
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_app
def execute(app: App, /, task: str, command: tuple[str, ...], **given: Json) -> int:
    """Run COMMAND (default: a shell) in TASK, on any node.

    TASK is a service (web), one of its tasks (web.1), or the identifier of a task or a container.
    If stdin and stdout are terminals, the command has a terminal too. The exit status is that of
    the command.
    """
    interactive, tty = _streams(given["interactive"], given["tty"])
    body: Json = {
        "AttachStdin": interactive,
        "AttachStdout": True,
        "AttachStderr": True,
        "Tty": tty,
        "Env": [parse_option("--env", values.parse_env, text) for text in given["env"]],
        "User": given["user"],
        "WorkingDir": given["workdir"],
        "Privileged": given["privileged"],
        "Cmd": list(command or SHELL),
    }
    if tty and sys.stdout.isatty():
        body["ConsoleSize"] = _size()  # engines before 23.0 learn it by a resize only
    running_task = task_lookup.find_running_task(app, task)
    exec_path = f"/containers/{quote_segment(running_task['ID'] if running_task else task)}/exec"
    path = f"/exec/{quote_segment(str(app.client.post(exec_path, body)['Id']))}"
    _run(app, path, interactive=interactive, tty=tty)
    return _exit_status(app, path, may_detach=interactive and tty)


def _streams(interactive: bool, tty: bool | None) -> tuple[bool, bool]:  # noqa: FBT001
    """Decide whether to forward stdin, and whether the command gets a TTY."""
    terminals = sys.stdin.isatty() and sys.stdout.isatty()
    if tty is None and not interactive:
        return terminals, terminals
    if interactive and tty and not sys.stdin.isatty():
        raise UsageError("stdin is not a terminal", advice="leave out -t")
    return interactive, bool(tty)


def _run(app: App, path: str, *, interactive: bool, tty: bool) -> None:
    """Start the command, and relay its standard streams until it ends."""
    watchers: dict[int, Callable[[], None]] = {}
    source = sys.stdin.fileno() if interactive else None
    start: Json = {"Detach": False, "Tty": tty}
    with ExitStack() as after, app.client.upgrade(f"{path}/start", start) as connection:
        if source is not None and tty:
            after.enter_context(terminal.raw_mode(source))
        if tty and sys.stdout.isatty():
            watchers[after.enter_context(terminal.watch_resizes())] = partial(_resize, app, path)
        deliver = console.write_raw if tty else partial(_demultiplex, LogDecoder())
        terminal.relay(app.client, connection, deliver, source=source, watchers=watchers)


def _demultiplex(frames: LogDecoder, data: bytes) -> None:
    for stream, text in frames.feed(data):
        console.write_raw(text, err=stream == STDERR)


def _resize(app: App, path: str) -> None:
    lines, columns = _size()
    with suppress(SwarmletError):  # a failed resize must not end the command
        app.client.post(f"{path}/resize", query={"h": str(lines), "w": str(columns)})


def _size() -> tuple[int, int]:
    """Lines and columns of the terminal."""
    size = os.get_terminal_size(sys.stdout.fileno())
    return size.lines, size.columns


def _exit_status(app: App, path: str, *, may_detach: bool) -> int:
    """Fetch the command's exit status. Raises ExecInterrupted if it still runs, unless detached."""
    status = app.client.get(f"{path}/json")["ExitCode"]
    if status is not None:
        return int(status)
    if not may_detach:
        raise ExecInterrupted
    app.note("detached: the command continues in the container")  # by the engine's keys, ^P ^Q
    return 0
