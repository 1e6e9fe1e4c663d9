"""``compose exec`` and ``cp``: ``exec`` and ``cp`` with the short names of a project."""

import shlex
from collections.abc import Mapping
from typing import TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import task_lookup
from swarmlet.cli.common.options import FILE, F
from swarmlet.cli.compose import one_offs
from swarmlet.cli.compose.containers import list_containers
from swarmlet.cli.compose.options import INDEX, SHORT_NAME, ignored, refused
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.cli.task import cp, streams
from swarmlet.cli.task.exec import run_inside, start_inside
from swarmlet.cli.task.streams import CommandOptions, RemoteCommand


def command_options(function: F) -> F:
    """Add the options of a remote command, in all spellings that Compose has."""
    function = click.option("--no-TTY", is_flag=True, hidden=True, help="The same as -T.")(function)
    function = click.option(
        "-i", "--interactive/--no-interactive", default=True, hidden=True,
        help="Whether the command gets stdin.",
    )(function)  # fmt: skip
    return streams.command_options(function)


class ComposeCommandOptions(CommandOptions):
    """The options that ``compose exec`` and ``compose run`` share."""

    no_tty: bool


def parse_command(
    words: tuple[str, ...], how: ComposeCommandOptions, variables: Mapping[str, str]
) -> RemoteCommand:
    """Read a remote command. Even with ``-t``, no terminal changes a pipe's bytes.

    ``-e NAME`` takes its value from the project's ``variables``, and does nothing without one.
    """
    tty = streams.has_terminals() and how["tty"] is not False and not how["no_tty"]
    env = []
    for text in how["env"]:
        if "=" in text:
            env.append(text)
        elif text in variables:
            env.append(f"{text}={variables[text]}")
    command = RemoteCommand.parse(words, how | {"tty": tty, "env": tuple(env)})
    return command._replace(ignores_stdin=not how["interactive"])


class _ExecOptions(ComposeCommandOptions):
    index: int
    privileged: bool
    detach: bool


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=example(
        "swarmlet compose exec web sh",
        "swarmlet compose exec -T db pg_dump -U shop > dump.sql",
    ),
)
@command_options
@INDEX
@click.option("--privileged", is_flag=True, help="Give the command all privileges on the host.")
@click.option("-d", "--detach", is_flag=True, help="Start the command, and do not wait for it.")
@click.argument("service", type=SHORT_NAME)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_app
def execute(
    app: App, /, service: str, command: tuple[str, ...], **how: Unpack[_ExecOptions]
) -> int:
    """Run COMMAND (default: a shell) in a running container of SERVICE.

    COMMAND gets stdin, and swarmlet exits with COMMAND's exit status.
    """
    takes_variables = any("=" not in text for text in how["env"])
    project = ComposeProject(app, [service], needs_settings=takes_variables)
    remote = parse_command(command, how, project.found.variables)
    task = _task(project, service, how["index"])

    def run_in(target: str) -> int:
        if how["detach"]:
            start_inside(app, target, remote, privileged=how["privileged"])
            return 0
        return run_inside(app, target, remote, privileged=how["privileged"])

    try:
        return run_in(task)
    except NoSuchObject as error:
        # Compose enters a one-off if no replica runs.
        left = [] if how["index"] else one_offs.of_service(app, task)
        running = [each.container_id for each in left if each.running]
        if not running and is_standing_in():
            # Scripts that wait for a service look for Compose's words.
            replica = f" container #{how['index']}" if how["index"] else ""
            message = f'service "{service}" is not running{replica}'
            raise NoSuchObject(message, advice=error.advice) from error
        if not running:
            raise
    return run_in(running[0])


class _CopyOptions(TypedDict):
    archive: bool
    follow_link: bool
    index: int


@click.command(epilog=example("swarmlet compose cp db:/backups ./backups"))
@click.option("-a", "--archive", is_flag=True, help="Keep the files' user and group IDs.")
@click.option("-L", "--follow-link", is_flag=True, help="If SOURCE is a link, copy its target.")
@INDEX
@ignored("--all")
@refused("--backup", way="use swarmlet cp --backup, with the service's full name", takes_value=True)
@click.argument("source", type=FILE)
@click.argument("destination", type=FILE)
@pass_app
def copy(app: App, /, source: str, destination: str, **how: Unpack[_CopyOptions]) -> None:
    """Copy a file or a folder into a container, or out of it.

    Write the container's side as SERVICE:PATH. If the service has several replicas, only one gets
    the copy; under as-docker, all do. To copy out of a backup, use swarmlet cp --backup.
    """

    def in_full(argument: str) -> list[str]:
        service, path = cp.split_argument(argument)
        if not service:
            return [argument]
        project = ComposeProject(app, [service], needs_settings=False)
        task = _task(project, service, how["index"])
        if stopped := _stopped_tasks(app, project, how["index"]):
            is_for_all = is_standing_in() and source != cp.STREAM
            return [f"{each}:{path}" for each in (stopped if is_for_all else stopped[:1])]
        places = _running_places(app, task, service, path)
        is_for_all = is_standing_in() and not how["index"] and len(places) > 1
        if not is_for_all or source == cp.STREAM:  # stdin is read only once
            return [f"{task}:{path}"]
        return [f"{task}.{place}:{path}" for place in places]

    options = cp.CopyOptions(keeps_owners=how["archive"], follows_link=how["follow_link"])
    first = in_full(source)[0]
    for each in in_full(destination):
        cp.copy_between(app, first, each, options)


def _stopped_tasks(app: App, project: ComposeProject, index: int) -> list[str]:
    """The full names of the tasks with the chosen containers, if all of these are stopped."""
    service = project.deployed[project.named[0]].details
    chosen = [each for each in list_containers(app.client, [service]) if index in {0, each.number}]
    if not all(each.is_down for each in chosen):
        return []
    return [f"{service.spec.name}.{each.number}.{each.task.id}" for each in chosen if each.id]


def _running_places(app: App, task: str, service: str, path: str) -> list[str]:
    """The slots, or the nodes, in which a service runs. Raises NoSuchObject if there is none."""
    if running := task_lookup.running_tasks(app, task.partition(".")[0]):
        return sorted({str(each.slot or each.node_id) for each in running})
    # Guides have people edit a file that a one-off has generated, before the first start.
    run = "swarmlet compose run -T --no-deps --entrypoint"
    file = shlex.quote(path)
    raise NoSuchObject(
        f"the service {service} does not run",
        advice=f"read a file of its volumes with {run} cat {service} {file} >FILE; "
        f"write it with {run} tee {service} {file} <FILE",
    )


def _task(project: ComposeProject, service: str, index: int) -> str:
    """The name by which ``exec`` and ``cp`` find a task of a service. Raises NoSuchObject."""
    if project.named[0] not in project.deployed:
        raise NoSuchObject(
            f"the service {service} is not deployed",
            advice=f"swarmlet compose up -d {service}; swarmlet compose run needs no container",
        )
    name = project.full_name(service)
    return f"{name}.{index}" if index else name
