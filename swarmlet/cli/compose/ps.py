"""``compose ps``: the present task of each replica, with the words and fields that Compose has."""

import json
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from typing import Final, TypedDict, Unpack

import click
from click.core import ParameterSource

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago, services, tasks
from swarmlet.cli.common.options import FilterValues, list_options
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.containers import ComposeContainer, exit_status, list_containers
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue
from swarmlet.cli.service.convergence import fetch_all_progress
from swarmlet.cli.service.logins import read_docker_config
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.display.cells import short_image
from swarmlet.model.api.docker.tasks import ApiTask
from swarmlet.model.json_types import Json
from swarmlet.model.service_health import SlotProblemCause

COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("IMAGE", "Image", 3),
    Column("SERVICE", "Service"),
    Column("NODE", "Node", 1),
    Column("STATUS", "Status"),
    Column("PORTS", "Ports", 2),
)
_COMPOSE_COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("IMAGE", "Image", 3),
    Column("COMMAND", "Command", 5),
    Column("SERVICE", "Service"),
    Column("CREATED", "RunningFor", 4),
    Column("STATUS", "Status"),
    Column("PORTS", "Ports", 2),
    Column("NODE", "Node", 1),
)

_STATES: Final = ("created", "running", "restarting", "exited", "paused", "removing", "dead")

#: The characters of a command that are shown without ``--no-trunc``.
_COMMAND_WIDTH: Final = 20


class _PsOptions(TypedDict):
    with_exited: bool
    only_names: bool
    status: tuple[str, ...]
    orphans: bool


@click.command(epilog=example("swarmlet compose ps", "swarmlet compose ps -a --format json"))
@flags.SERVICES
@click.option("-a", "--all", "with_exited", is_flag=True, help="Also containers that have ended.")
@click.option("--services", "only_names", is_flag=True, help="Show only the names of services.")
@click.option("--status", multiple=True, type=click.Choice(_STATES), help="Only in this state.")
@click.option("--orphans/--no-orphans", default=True, help="Also services that the files lack.")
@list_options("status")
@pass_app
def ps(
    app: App, /, names: tuple[str, ...], wanted: FilterValues, **how: Unpack[_PsOptions]
) -> None:
    """List the containers of services, on all nodes. -q prints IDs that exec and cp accept."""
    project = ComposeProject(app, names, needs_settings=False)
    containers = list_containers(app.client, project.members)
    if not how["orphans"]:
        containers = [each for each in containers if each.short_name not in project.orphans]
    if states := {*how["status"], *wanted.get("status", ())}:
        containers = [each for each in containers if each.state in states]
    elif not how["with_exited"]:
        containers = [each for each in containers if not each.is_down]
    if how["only_names"]:
        for name in dict.fromkeys(each.short_name for each in containers):
            app.out(name)
        return
    rows = list(_rows(app, project, [each for each in containers if each.id or not app.quiet]))
    if not is_standing_in():
        print_table(app, COLUMNS, rows, key="ID")
        return
    _take_configured_format(app)
    if app.style == "json" and not (app.quiet or click.get_current_context().params["watch"]):
        for row in rows:  # without spaces, since scripts search for "State":"running"
            app.out(json.dumps(row, separators=(",", ":")))
    else:
        print_table(app, _COMPOSE_COLUMNS, rows, key="ID")


def _take_configured_format(app: App) -> None:
    """Without ``--format``, use the ``psFormat`` of Docker's client, as Compose does."""
    source = click.get_current_context().get_parameter_source("style")
    if source is ParameterSource.DEFAULT and not app.quiet:
        with suppress(BadValue):  # after sudo docker login, the file is often root's
            app.style = str(read_docker_config().get("psFormat") or app.style)


def _rows(
    app: App, project: ComposeProject, containers: Sequence[ComposeContainer]
) -> Iterator[dict[str, Json]]:
    names = tasks.NameCache(app)
    unhealthy = {
        check.task_id
        for _, progress in fetch_all_progress(app.client, [each.id for each in project.members])
        for check in progress.health.failing_checks
        if check.cause == SlotProblemCause.UNHEALTHY
    }
    for container in containers:
        task = container.task
        spec = task.spec.container
        health = _health(task, unhealthy) if container.state == "running" else ""
        command = " ".join([*spec.command, *spec.args])
        if len(command) > _COMMAND_WIDTH and not app.no_trunc:
            command = command[: _COMMAND_WIDTH - 1] + "…"
        row: dict[str, Json] = {
            "ID": container.id,
            "Name": container.name,
            "Names": container.name,
            "Image": spec.image if app.no_trunc else short_image(spec.image),
            "Command": f'"{command}"',
            "Project": project.name,
            "Service": container.short_name,
            "CreatedAt": task.created_at,
            "RunningFor": ago.describe_age(task.created_at),
            "Node": names.node(task.node_id),
            "State": container.state,
            "Health": health,
            "ExitCode": exit_status(task) if container.state == "exited" else 0,
            "Status": _status(task, container.state, health),
            "Labels": ",".join(f"{key}={text}" for key, text in spec.labels.items()),
            "Mounts": ",".join(mount.source for mount in spec.mounts if mount.source),
            "Ports": ", ".join(_ports(container)),
            "Publishers": list(_publishers(container)),
        }
        yield row if is_standing_in() else _in_own_forms(row, container)


def _in_own_forms(row: dict[str, Json], container: ComposeContainer) -> dict[str, Json]:
    """A row as swarmlet 0.5 printed it. Scripts parse that, and pass its name to ``exec``."""
    service = container.service
    place = row["Node"] if service.spec.is_global else container.task.slot
    ports = (services.format_ports(service), services.format_routes(service))
    return row | {
        "Name": f"{service.spec.name}.{place}" if container.task.id else service.spec.name,
        "ExitCode": str(row["ExitCode"]),
        "Ports": "" if container.is_down else ", ".join(filter(None, ports)),
    }


def _ports(container: ComposeContainer) -> Iterator[str]:
    for address, port in container.ports:
        yield f"{address}:{port.published_port}->{port.target_port}/{port.protocol or 'tcp'}"
    if container.service.endpoint.routes and not container.is_down:
        yield services.format_routes(container.service)


def _publishers(container: ComposeContainer) -> Iterator[Json]:
    for address, port in container.ports:
        yield {
            "URL": address.strip("[]"),
            "TargetPort": port.target_port,
            "PublishedPort": port.published_port,
            "Protocol": port.protocol or "tcp",
        }


def _health(task: ApiTask, unhealthy: Container[str]) -> str:
    """Compose's word for a task's health; "" if neither its file nor a failure shows a check."""
    if task.id in unhealthy:
        return "unhealthy"
    if task.status.state == "starting":
        return "starting"
    check = task.spec.container.healthcheck
    return "healthy" if check is not None and check.test[:1] != ("NONE",) else ""


def _status(task: ApiTask, state: str, health: str) -> str:
    stamp = task.status.timestamp
    if state == "running":
        remark = {"": "", "starting": " (health: starting)"}.get(health, f" ({health})")
        return ago.describe_age(stamp, "Up", after=remark)
    if state == "exited":
        return ago.describe_age(stamp, f"Exited ({exit_status(task)})")
    return ": ".join(filter(None, (state.capitalize(), task.error)))
