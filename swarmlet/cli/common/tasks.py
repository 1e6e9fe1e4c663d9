"""The table of tasks that ``service ps``, ``node ps``, ``stack ps`` and ``task ls`` print."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.cli.common.log_lines import last_lines
from swarmlet.cli.common.table import SHORT_ID, Column, TableRow, print_table
from swarmlet.client.api import Json
from swarmlet.errors import SwarmletError
from swarmlet.model.service_health import HealthReport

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

#: The states of a task in order, and the final states.
ORDER: Final = (
    "new", "allocated", "pending", "assigned", "accepted", "preparing", "ready", "starting",
    "running", "complete", "shutdown", "failed", "rejected", "remove", "orphaned",
)  # fmt: skip
ENDED: Final = frozenset(ORDER[ORDER.index("complete") :])
FILTERS: Final = ("id", "name", "node", "service", "desired-state", "label")


class NameCache:
    """The names of all services and nodes by ID, fetched once; empty without ``resolve``."""

    def __init__(self, app: App, *, resolve: bool = True) -> None:
        services, nodes = (
            _list_or_empty(app, path) if resolve else () for path in ("/services", "/nodes")
        )
        self.services = {s["ID"]: str(s["Spec"]["Name"]) for s in services}
        self.nodes = {n["ID"]: _hostname(n) for n in nodes}

    def task(self, task: Json) -> str:
        """Return a task's name: ``service.slot``, or ``service.node`` for a global service."""
        service_id = str(task.get("ServiceID", ""))
        service = self.services.get(service_id, service_id)
        return f"{service}.{task.get('Slot') or task.get('NodeID', '')}"

    def node(self, task: Json) -> str:
        """The name of a task's node."""
        node_id = str(task.get("NodeID", ""))
        return self.nodes.get(node_id, node_id)


def _list_or_empty(app: App, path: str) -> Sequence[Json]:
    """Fetch a list, or nothing after an error: tasks can be shown without names."""
    try:
        return list(app.client.get(path) or ())
    except SwarmletError:
        return ()


def _hostname(node: Json) -> str:
    return str((node.get("Description") or {}).get("Hostname") or node["ID"])


def fetch_tasks(app: App, query: Mapping[str, str]) -> list[Json]:
    """Fetch the tasks that match a query."""
    return list(app.client.get("/tasks", dict(query) or None) or ())


def sort_tasks(tasks: Sequence[Json], names: NameCache) -> list[Json]:
    """Sort tasks by name, then those that are desired to run first, then the newest first.

    The newest task is not always the running one: a replacement is stopped if a frozen node
    returns.
    """
    newest = sorted(tasks, key=lambda t: str(t.get("CreatedAt", "")), reverse=True)
    return sorted(newest, key=lambda t: (_natural(names.task(t)), t.get("DesiredState") in ENDED))


def _natural(name: str) -> tuple[str, int]:
    head, _, tail = name.rpartition(".")
    return (head, int(tail)) if tail.isdigit() else (name, 0)


def task_rows(tasks: Sequence[Json], names: NameCache, *, no_trunc: bool = False) -> list[TableRow]:
    """Build the table rows of tasks; earlier tasks of a slot are indented below the current one."""
    result: list[TableRow] = []
    before = ""
    for task in sort_tasks(tasks, names):
        name = names.task(task)
        label = f" \\_ {name}" if name == before else name
        before = name
        result.append(_row(task, label, names.node(task), no_trunc=no_trunc))
    return result


def _row(task: Json, name: str, node: str, *, no_trunc: bool) -> TableRow:
    status = task.get("Status") or {}
    state = str(status.get("State", "")).capitalize()
    error = error_of(task)
    image = str(container_spec(task).get("Image", ""))
    if not no_trunc:
        image = image.partition("@sha256:")[0]
        if len(error) > ERROR_CELLS:
            error = error[: ERROR_CELLS - 1] + "…"
    return {
        "ID": task["ID"] if no_trunc else task["ID"][:SHORT_ID],
        "Name": name,
        "Image": image,
        "Node": node,
        "DesiredState": str(task.get("DesiredState", "")).capitalize(),
        "CurrentState": ago.describe_age(str(status.get("Timestamp", "")), state),
        "Error": f'"{error}"' if error else "",
        "Ports": _ports(status),
    }


def container_spec(task: Json) -> Json:
    """The container spec of a task."""
    return ((task.get("Spec") or {}).get("ContainerSpec")) or {}


def error_of(task: Json) -> str:
    """Return a task's error and failed health check in one line; "" if it has neither."""
    status = task.get("Status") or {}
    error = " ".join(str(status.get("Err", "")).split())
    code = (status.get("ContainerStatus") or {}).get("ExitCode")
    if not error and status.get("State") == "failed" and code:
        error = f"task: non-zero exit ({code})"
    return "; ".join(filter(None, (status.get("FailedCheck"), error)))


def _ports(status: Json) -> str:
    ports = (status.get("PortStatus") or {}).get("Ports") or ()
    return ",".join(
        f"*:{p.get('PublishedPort', '')}->{p['TargetPort']}/{p.get('Protocol', 'tcp')}"
        for p in ports
    )


def print_tasks(
    app: App,
    tasks: Sequence[Json],
    *,
    style: str,
    quiet: bool,
    no_trunc: bool,
    no_resolve: bool = False,
) -> None:
    """Print tasks as a list command prints them."""
    names = NameCache(app, resolve=not no_resolve)
    if no_trunc and not quiet:
        tasks = _with_shortages(app, _with_log_tails(app, tasks, names))
    cells = task_rows(tasks, names, no_trunc=no_trunc)
    ids = [row["ID"] for row in cells] if quiet or app.quiet else None
    columns = COLUMNS if any(row["Ports"] for row in cells) else COLUMNS[:-1]
    print_table(app, columns, cells, style=style, ids=ids, no_trunc=no_trunc)


def _with_log_tails(app: App, tasks: Sequence[Json], names: NameCache) -> list[Json]:
    """Append the last log lines to the errors of the latest failed tasks."""
    failed = {names.task(t): t["ID"] for t in reversed(sort_tasks(tasks, names)) if _has_failed(t)}
    selected = list(failed.values())[:MAX_DETAILED]
    annotated: list[Json] = []
    for task in tasks:
        lines = last_lines(app, task["ID"], LOG_LINES) if task["ID"] in selected else []
        if lines:
            message = f"{error_of(task)}: {' / '.join(lines)}"
            task = task | {"Status": task["Status"] | {"Err": message, "FailedCheck": ""}}  # noqa: PLW2901
        annotated.append(task)
    return annotated


def _with_shortages(app: App, tasks: Sequence[Json]) -> list[Json]:
    """Append to the errors of pending tasks the constraint or resource that no node offers."""
    pending = {t["ServiceID"] for t in tasks if error_of(t) and t["Status"]["State"] == "pending"}
    errors: dict[str, str] = {}
    for service_id in sorted(pending)[:MAX_DETAILED]:
        service = app.client.find(f"/services/{service_id}", {"health": "why"}) or {}
        for reason in msgspec.convert(service.get("Health", {}), HealthReport).reasons:
            if reason.lacking:
                errors[reason.task_id] = "; ".join([reason.message, *reason.lacking])
    return [
        task | {"Status": task["Status"] | {"Err": errors[task["ID"]]}}
        if task["ID"] in errors
        else task
        for task in tasks
    ]


def _has_failed(task: Json) -> bool:
    return bool((task.get("Status") or {}).get("State") == "failed")
