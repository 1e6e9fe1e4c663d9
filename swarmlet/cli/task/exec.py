"""``exec``: runs a command in a task's container, or in a debug container, on any node."""

import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, Unpack

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import task_lookup, terminal
from swarmlet.cli.common.options import ObjectNameType
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.task import streams
from swarmlet.cli.task.streams import CommandOptions, RemoteCommand
from swarmlet.client.api import quote_segment
from swarmlet.client.typed import decode
from swarmlet.errors import About, SwarmletError, Unavailable
from swarmlet.model.api.docker.containers import CreatedExec, ExecStatus
from swarmlet.model.api.one_offs import RUN_TOOLS
from swarmlet.model.json_types import Json

#: The default command: bash if the image has it, else sh.
SHELL: Final = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")

#: The statuses of a command that the engine cannot start. Engines differ in which one they give.
_NOT_STARTED: Final = (126, 127)


class ExecInterrupted(Unavailable):
    """The connection to a command was lost, so its exit status is unknown."""

    code = "connection-lost"

    def __init__(self) -> None:
        super().__init__(
            "the connection to the command was lost",
            advice="the command may still run in the container: check with swarmlet exec TASK ps",
        )


class _ExecOptions(CommandOptions):
    privileged: bool
    image: str


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=example(
        "swarmlet exec shop_web.1",
        "swarmlet exec shop_web.1 ls -l /srv",
        "gunzip < dump.sql.gz | swarmlet exec -i shop_db psql -U shop",
        "swarmlet exec --image busybox shop_web",
    ),
)
@click.option("-i", "--interactive", is_flag=True, help="Pass stdin to the command.")
@streams.command_options
@click.option("--privileged", is_flag=True, help="Give the command all privileges on the host.")
@click.option(
    "--image", default="", metavar="IMAGE", help="Bring tools to a task that has no shell."
)
@click.argument("task", type=ObjectNameType("task", "service"))
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_app
def execute(app: App, /, task: str, command: tuple[str, ...], **given: Unpack[_ExecOptions]) -> int:
    """Run COMMAND (default: a shell) in TASK, on any node.

    TASK is a service (shop_web), one of its tasks (shop_web.1), or the identifier of a task or a
    container. If stdin and stdout are terminals, the command has a terminal too. A file that is
    redirected to stdin is passed to the command; for a pipe, add -i. The exit status is that of the
    command.

    With --image, COMMAND runs in a container of that image, which shares the task's network and
    processes. The task's files are in /proc/1/root.
    """
    remote = RemoteCommand.parse(command, given)
    if given["image"]:
        return run_beside(app, task, remote, given["image"], privileged=given["privileged"])
    return run_inside(app, task, remote, privileged=given["privileged"])


def run_inside(app: App, task: str, command: RemoteCommand, *, privileged: bool = False) -> int:
    """Run a command in a task's container, and return its exit status."""
    interactive, tty = _streams(app, command)
    body: Json = {
        "AttachStdin": interactive,
        "AttachStdout": True,
        "AttachStderr": True,
        "Tty": tty,
        "Privileged": privileged,
    }
    if tty and sys.stdout.isatty():
        body["ConsoleSize"] = streams.terminal_size()  # engines before 23.0 need a resize too
    path = _create(app, task, command, body)
    try:
        _run(app, path, interactive=interactive, tty=tty)
    except KeyboardInterrupt:
        _warn_if_running(app, path, task)
        raise
    status = _exit_status(app, path, may_detach=interactive and tty)
    if status in _NOT_STARTED and command.words and command.words[0].startswith("-"):
        app.note(f"{command.words[0]} was taken for the command: put options before {task}")
    elif status in _NOT_STARTED:
        missing = "such program" if command.words else "shell"
        app.note(f"if the image has no {missing}, bring one: swarmlet exec --image busybox {task}")
    return status


def start_inside(app: App, task: str, command: RemoteCommand, *, privileged: bool = False) -> None:
    """Start a command in a task's container, and leave it running."""
    path = _create(app, task, command, {"Privileged": privileged})
    app.client.post(f"{path}/start", {"Detach": True})


def _create(app: App, task: str, command: RemoteCommand, settings: Json) -> str:
    """Create an exec, and return its path in the API."""
    body = settings | {
        "Env": list(command.env),
        "User": command.user,
        "WorkingDir": command.workdir,
        "Cmd": list(command.words or SHELL),
    }
    running_task = task_lookup.find_running_task(app, task)
    exec_path = f"/containers/{quote_segment(running_task.id if running_task else task)}/exec"
    with task_lookup.advising_full_name(task):
        created = decode(app.client.post(exec_path, body), CreatedExec)
    return f"/exec/{quote_segment(created.id)}"


def run_beside(
    app: App, task: str, command: RemoteCommand, image: str, *, privileged: bool = False
) -> int:
    """Run a command in a debug container attached to a task, and return its exit status."""
    from swarmlet.cli.task import one_off  # noqa: PLC0415 - a plain exec starts without trio

    interactive, tty = _streams(app, command)
    running_task = task_lookup.find_running_task(app, task)
    if running_task is None:
        raise NoSuchObject(f"there is no task {task}", about=About("service", (task,)))
    # As with a plain exec, no entry point of the image comes between.
    request = replace(
        command.as_one_off(tty=tty),
        cmd=(),
        entrypoint=command.words or SHELL,
        image=image,
        privileged=privileged,
    )
    return one_off.attend(app, RUN_TOOLS, request, running_task.id, passes_input=interactive)


def _streams(app: App, command: RemoteCommand) -> tuple[bool, bool]:
    """Decide whether to forward stdin, and whether the command gets a TTY."""
    tty = bool(command.tty)
    if command.ignores_stdin:
        return False, tty
    if command.interactive:
        if tty:
            streams.require_terminal_input()
        return True, tty
    if command.tty is None and streams.has_terminals():
        return True, True
    if not tty and streams.is_unread_file():
        return True, False
    # A pipe may feed the loop or the script around this command, which would lose the rest.
    way_out = "use -i in place of -t" if tty else "add -i to pass it on, or </dev/null"
    streams.warn_of_dropped_input(app, way_out)
    return False, tty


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
        deliver = streams.output_writer(tty=tty)
        terminal.relay(app.client, connection, deliver, source=source, watchers=watchers)


def _resize(app: App, path: str) -> None:
    lines, columns = streams.terminal_size()
    with suppress(SwarmletError):  # a failed resize must not end the command
        app.client.post(f"{path}/resize", query={"h": str(lines), "w": str(columns)})


def _inspect(app: App, path: str) -> ExecStatus:
    return decode(app.client.get(f"{path}/json"), ExecStatus)


def _warn_if_running(app: App, path: str, task: str) -> None:
    """Warn that an interrupted exec's command goes on in the task, unless it has ended.

    No engine can signal such a command, so an interrupt ends only the connection.
    """
    fate = "may go on"
    with suppress(SwarmletError, KeyboardInterrupt):
        if not _inspect(app, path).running:
            return
        fate = "goes on"
    app.warn(f"the command {fate} in the task; to end it, find it with: swarmlet exec {task} ps")


def _exit_status(app: App, path: str, *, may_detach: bool) -> int:
    """Fetch the command's exit status. Raises ExecInterrupted if it still runs, unless detached."""
    status = _inspect(app, path).exit_code
    if status is not None:
        return status
    if not may_detach:
        raise ExecInterrupted
    app.note("detached: the command continues in the container")  # by the engine's keys, ^P ^Q
    return 0
