"""The table of tasks that ``service ps``, ``node ps``, ``stack ps`` and ``task ls`` print."""

from collections.abc import Mapping, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.cli.common.log_lines import last_lines
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.client.objects import find_object, list_objects
from swarmlet.client.typed import decode
from swarmlet.display.cells import ENDED, short_image
from swarmlet.display.ports import single_port
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.services import SERVICES, WITH_SHORTAGES
from swarmlet.model.api.docker.tasks import TASKS, ApiTask
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.json_types import Json

COLUMNS: Final = (
    Column("ID", "ID"),
    Column("NAME", "Name", 0),
    Column("IMAGE", "Image", 3),
    Column("NODE", "Node", 1),
    Column("DESIRED STATE", "DesiredState"),
    Column("CURRENT STATE", "CurrentState", 2),
    Column("ERROR", "Error", 4),
    Column("PORTS", "Ports", 5),
)
#: Docker cuts errors here, on a pipe too; ``--no-trunc`` shows all.
ERROR_CELLS: Final = 75

#: The number of tasks or services for which ``--no-trunc`` fetches details, and of log lines.
MAX_DETAILED: Final = 3
LOG_LINES: Final = 3

FILTERS: Final = ("id", "name", "node", "service", "desired-state", "label")


class NameCache:
    """The names of all services and nodes by ID, fetched once; empty without ``resolve``."""

    def __init__(self, app: App, *, resolve: bool = True) -> None:
        services, nodes = (
            _list_or_empty(app, path) if resolve else () for path in ("/services", "/nodes")
        )
        self.services = {each.id: each.spec.name for each in decode(services, list[ApiObject])}
        self.nodes = {node.id: node.name for node in decode(nodes, list[ApiNode])}

    def task(self, task: ApiTask) -> str:
        """Return a task's name: ``service.slot``, or ``service.node`` for a global service."""
        return f"{self.services.get(task.service_id, task.service_id)}.{task.slot or task.node_id}"

    def node(self, node_id: str) -> str:
        return self.nodes.get(node_id, node_id)


def _list_or_empty(app: App, path: str) -> Sequence[Json]:
    """Fetch a list, or nothing after an error: tasks can be shown without names."""
    try:
        return list(app.client.get(path) or ())
    except SwarmletError:
        return ()


def fetch_tasks(app: App, query: Mapping[str, str] | None = None) -> list[ApiTask]:
    return list_objects(app.client, TASKS, query)


def sort_tasks(tasks: Sequence[ApiTask], names: NameCache) -> list[ApiTask]:
    """Sort tasks by name, then those that are desired to run first, then the newest first.

    The newest task is not always the running one: a replacement is stopped if a frozen node
    returns.
    """
    newest = sorted(tasks, key=lambda t: t.created_at, reverse=True)
    return sorted(
        newest, key=lambda t: (_natural_sort_key(names.task(t)), t.desired_state in ENDED)
    )


def _natural_sort_key(name: str) -> tuple[str, int]:
    head, _, tail = name.rpartition(".")
    return (head, int(tail)) if tail.isdigit() else (name, 0)


def _row(task: ApiTask, name: str, node: str, error: str, *, no_trunc: bool) -> TableRow:
    image = task.spec.container.image
    status = task.status
    if not no_trunc and len(error) > ERROR_CELLS:
        error = error[: ERROR_CELLS - 1] + "…"
    return {
        "ID": task.id if no_trunc else task.id[:SHORT_ID],
        "Name": name,
        "Image": image if no_trunc else short_image(image),
        "Node": node,
        "DesiredState": task.desired_state.capitalize(),
        "CurrentState": ago.describe_age(status.timestamp, status.state.capitalize()),
        "Error": f'"{error}"' if error else "",
        "Ports": ",".join(single_port(port).mapping() for port in status.port_status.ports),
    }


def print_tasks(app: App, tasks: Sequence[ApiTask], *, no_resolve: bool) -> None:
    """List tasks. The earlier tasks of a slot are indented below its current one."""
    names = NameCache(app, resolve=not no_resolve)
    tasks = sort_tasks(tasks, names)
    errors: dict[str, str] = {}
    if app.no_trunc and not app.quiet:
        errors = _log_tails(app, tasks, names) | _errors_with_shortages(app, tasks)
    cells = []
    before = ""
    for task in tasks:
        name = names.task(task)
        error = "; ".join(filter(None, (errors.get(task.id, task.error), task.forced_stop)))
        label = f" \\_ {name}" if name == before else name
        before = name
        cells.append(_row(task, label, names.node(task.node_id), error, no_trunc=app.no_trunc))
    columns = COLUMNS if any(row["Ports"] for row in cells) else COLUMNS[:-1]
    print_table(app, columns, cells, key="ID")


def _log_tails(app: App, tasks: Sequence[ApiTask], names: NameCache) -> dict[str, str]:
    """The errors of the latest failed tasks with their last log lines, by task ID."""
    failed = {names.task(task): task for task in reversed(tasks) if task.status.state == "failed"}
    return {
        task.id: " ".join(f"{task.error}: {' / '.join(lines)}".split())
        for task in list(failed.values())[:MAX_DETAILED]
        if (lines := last_lines(app, task.id, LOG_LINES))
    }


def _errors_with_shortages(app: App, tasks: Sequence[ApiTask]) -> dict[str, str]:
    """The errors of pending tasks with the constraint or resource that no node offers."""
    pending = {task.service_id for task in tasks if task.error and task.status.state == "pending"}
    return {
        reason.task_id: "; ".join([reason.message, *reason.lacking])
        for service_id in sorted(pending)[:MAX_DETAILED]
        if (service := find_object(app.client, SERVICES, service_id, WITH_SHORTAGES))
        for reason in service.health.reasons
        if reason.lacking
    }
