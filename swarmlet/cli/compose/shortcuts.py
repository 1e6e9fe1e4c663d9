"""``compose scale``, ``wait``, ``kill`` and ``stats``, which other commands carry out."""

import re
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, NO_TRUNC, parse_pairs
from swarmlet.cli.common.polling import poll
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.containers import (
    ComposeContainer,
    exit_status,
    list_containers,
    list_tasks,
)
from swarmlet.cli.compose.down import down, stop_in_order
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.compose.up import up
from swarmlet.cli.errors import BadValue, CliError, NoSuchObject, UnsupportedCommand
from swarmlet.cli.stacks.deploy import ACCEPT_INPUTS
from swarmlet.cli.task import stats as task_stats
from swarmlet.cli.task.exec import run_inside
from swarmlet.cli.task.streams import RemoteCommand
from swarmlet.client.containers import get_container
from swarmlet.display.cells import ENDED

#: After these signals, an engine does not restart a container. So they mean a stop.
_ENDING_SIGNALS: Final = ("KILL", "9", "TERM", "15")


def _run(command: click.Command, *args: str) -> None:
    """Run another command in place of this one, with the same options of the project."""
    own = click.get_current_context()
    with command.make_context(own.info_name, [*args], parent=own.parent) as context:
        command.invoke(context)


@click.command(epilog=example("swarmlet compose scale web=3 worker=2"))
@click.argument("pairs", nargs=-1, required=True, metavar="SERVICE=N...", type=flags.SHORT_NAME)
@flags.NO_DEPS
@ACCEPT_INPUTS
def scale(pairs: tuple[str, ...], *, no_deps: bool, accept_inputs: bool) -> None:
    """Set the replicas of services until the next up, as up -d --scale does."""
    options = [f"--scale={pair}" for pair in pairs]
    if no_deps:
        options.append("--no-deps")
    if accept_inputs:
        options.append("--accept-inputs")
    _run(up, "--detach", *options, "--", *parse_pairs("SERVICE=N", pairs))


@click.command(epilog=example("swarmlet compose up -d && swarmlet compose wait tests"))
@click.argument("names", nargs=-1, required=True, metavar="SERVICE...", type=flags.SHORT_NAME)
@click.option("--down-project", is_flag=True, help="Then remove the project, but not its data.")
@pass_app
def wait(app: App, names: tuple[str, ...], *, down_project: bool) -> int:
    """Wait until the containers of services have ended. If one failed, exit with its status."""
    project = ComposeProject(app, names, needs_settings=False)
    containers = [each for each in list_containers(app.client, project.members) if each.task.id]
    for name in project.named:
        if all(container.short_name != name for container in containers):
            advice = f"swarmlet compose up -d {name}"
            raise NoSuchObject(f"the service {name} has no container to wait for", advice=advice)
    awaited = {container.task.id: container.name for container in containers}
    status = 0
    for tasks in poll(app, lambda: list_tasks(app.client, project.members)):
        if gone := awaited.keys() - {task.id for task in tasks}:
            raise NoSuchObject(f"{awaited[min(gone)]} was removed, so its status is not known")
        for task in tasks:
            if task.id in awaited and task.status.state in ENDED:
                app.out(f"{awaited.pop(task.id)} exited with code {exit_status(task)}")
                status = exit_status(task) or status
        if not awaited:
            break
    if down_project:
        _run(down, "--remove-orphans")
    return status


@click.command(epilog=example("swarmlet compose kill", "swarmlet compose kill -s HUP proxy"))
@flags.SERVICES
@click.option("-s", "--signal", default="KILL", metavar="SIGNAL", help="Signal to send.")
@click.option("--remove-orphans", is_flag=True, help="Also for services that the files lack.")
@pass_app
def kill(app: App, names: tuple[str, ...], signal: str, *, remove_orphans: bool) -> None:
    """Stop services as compose stop does, or send them a signal other than KILL and TERM."""
    signal = signal.upper().removeprefix("SIG")
    if not re.fullmatch("[A-Z0-9+]+", signal):
        raise BadValue(f"--signal: {signal!r} is no signal", advice="write a name such as HUP")
    project = ComposeProject(app, names)
    chosen = project.named or [*project.enabled, *(project.orphans if remove_orphans else ())]
    if signal in _ENDING_SIGNALS:
        stop_in_order(app, project, chosen)
        return
    containers = list_containers(app.client, project.members)
    running = [each for each in containers if each.state == "running" and each.short_name in chosen]
    if not running:
        app.note(f"{project.name}: no container to signal")
    for container in running:
        _send_signal(app, container, signal)


def _send_signal(app: App, container: ComposeContainer, signal: str) -> None:
    restart = f"swarmlet compose restart {container.short_name}"
    settings = get_container(app.client, container.task.id).host_config
    if settings.pid_mode not in {"", "private"}:  # process 1 would be the node's init
        raise UnsupportedCommand(f"{container.name} shares its node's processes", advice=restart)
    command = RemoteCommand(("sh", "-c", f"kill -{signal} 1"), ignores_stdin=True)
    if run_inside(app, container.task.id, command):
        raise CliError(f"{container.name} may not have got the signal {signal}", advice=restart)
    app.note(f"{container.name} got the signal {signal}; edited files reach it only by {restart}")


@click.command(epilog=example("swarmlet compose stats --no-stream"))
@flags.SERVICES
@click.option("--no-stream", is_flag=True, help="Show the usage once, and end.")
@FORMAT
@NO_TRUNC
@flags.ignored("-a", "--all")
@pass_app
def stats(app: App, names: tuple[str, ...], *, no_stream: bool) -> None:
    """Show the resource usage of the project's containers, as swarmlet stats does."""
    project = ComposeProject(app, names, needs_settings=False)
    targets = tuple(map(project.full_name, project.named)) or (project.name,)
    click.get_current_context().invoke(task_stats.stats, names=targets, no_stream=no_stream)
