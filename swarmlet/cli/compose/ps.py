"""``compose ps``: the present task of each replica, with the words and fields that Compose has."""

from collections.abc import Container, Iterator, Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago, services, tasks
from swarmlet.cli.common.api_objects import ApiService, ApiTask
from swarmlet.cli.common.options import FilterValues, list_options
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.common.task_lookup import RUNNING
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.service.convergence import fetch_all_progress
from swarmlet.client.api import encode_filters
from swarmlet.display.cells import ENDED, short_image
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

_STATES: Final = ("created", "running", "restarting", "exited", "paused", "removing", "dead")

#: The states of a task whose container has run and ended.
_EXITED: Final = ("complete", "failed", "shutdown", "orphaned")


@click.command(epilog=example("swarmlet compose ps", "swarmlet compose ps -a --format json"))
@flags.SERVICES
@click.option("-a", "--all", "with_exited", is_flag=True, help="Also containers that have ended.")
@click.option("--services", "only_names", is_flag=True, help="Show only the names of services.")
@click.option("--status", multiple=True, type=click.Choice(_STATES), help="Only in this state.")
@flags.ignored("--orphans")
@list_options("status")
@pass_app
def ps(app: App, /, names: tuple[str, ...], wanted: FilterValues, **how: Json) -> None:
    """List the containers of services, on all nodes. With -q, exec and cp take what it prints."""
    project = ComposeProject(app, names, needs_settings=False)
    members = {
        service.details.id: service.details
        for name, service in project.deployed.items()
        if not names or name in project.named
    }
    rows = list(_rows(app, project, members))
    if states := {*how["status"], *wanted.get("status", ())}:
        rows = [row for row in rows if row["State"] in states]
    elif not how["with_exited"]:
        rows = [row for row in rows if row["State"] != "exited"]
    if how["only_names"]:
        for name in dict.fromkeys(row["Service"] for row in rows):
            app.out(name)
    else:
        print_table(app, COLUMNS, [row for row in rows if row["ID"] or not app.quiet], key="ID")


def _rows(app: App, project: ComposeProject, members: dict[str, ApiService]) -> Iterator[TableRow]:
    if not members:
        return
    names = tasks.NameCache(app)
    unhealthy = {
        check.task_id
        for _, progress in fetch_all_progress(app.client, [*members])
        for check in progress.health.failing_checks
        if check.cause == SlotProblemCause.UNHEALTHY
    }
    replicas: dict[str, list[ApiTask]] = {}
    for task in tasks.sort_tasks(tasks.fetch_tasks(app, encode_filters(service=[*members])), names):
        if task.service_id in members and task.desired_state != "remove":
            spec = members[task.service_id].spec
            place = names.node(task.node_id) if spec.is_global else task.slot
            replicas.setdefault(f"{spec.name}.{place}", []).append(task)
    for name, attempts in replicas.items():
        # The runs of a job are sorted by their nodes.
        attempts.sort(key=lambda task: (task.desired_state not in ENDED, task.created_at))
        newest, *earlier = reversed(attempts)
        # An old version serves on while its successor starts, or finds no node.
        serving = [t for t in earlier if t.status.state in RUNNING and t.desired_state not in ENDED]
        for task in (*serving, newest):
            service = members[task.service_id]
            state = _state(task, earlier)
            health = _health(task, unhealthy) if state == "running" else ""
            ports = (services.format_ports(service), services.format_routes(service))
            image = task.spec.container.image
            yield {
                "ID": task.status.container_status.container_id,
                "Name": name,
                "Image": image if app.no_trunc else short_image(image),
                "Project": project.name,
                "Service": project.short_name(service.spec.name),
                "Node": names.node(task.node_id),
                "State": state,
                "Health": health,
                "ExitCode": str(task.status.container_status.exit_code or 0),
                "Status": _status(task, state, health),
                "Ports": "" if state == "exited" else ", ".join(filter(None, ports)),
            }


def _state(task: ApiTask, earlier: Sequence[ApiTask]) -> str:
    if task.status.state in RUNNING:
        return "running"
    if task.status.state in _EXITED or (task.desired_state in ENDED and not task.error):
        return "exited"
    has_crashed = bool(earlier) and earlier[0].status.state in {"failed", "complete"}
    return "restarting" if has_crashed else "created"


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
        return ago.describe_age(stamp, f"Exited ({task.status.container_status.exit_code or 0})")
    return ": ".join(filter(None, (state.capitalize(), task.error)))
