"""The dashboard's table of tasks. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import ENDED, Span, abbreviate_image_id
from swarmlet.display.cluster import (
    BROKEN,
    NOTHING,
    ClusterModel,
    TaskSummary,
    first_error,
    problems_of,
)
from swarmlet.display.resources.problems import mark_of
from swarmlet.display.table import (
    ColumnSpec,
    ListScope,
    TableSpec,
    age_column,
    usage_column,
)
from swarmlet.model.dashboard import ResourceUsage, TaskRow, image_version, task_label
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.naming import without_task_prefix
from swarmlet.model.problems import ClusterProblem, Severity

#: States on the way to running.
STARTING_STATES: Final = frozenset({"assigned", "accepted", "preparing", "ready", "starting"})


def _service_problems(cluster: ClusterModel, task: TaskRow) -> Sequence[ClusterProblem]:
    service = cluster.services.get(task.service)
    return problems_of(cluster, "service", service.name) if service else ()


def task_name(cluster: ClusterModel, task: TaskRow) -> str:
    """A task's display name: ``web.3``, or ``agent.wrk-1`` for a global service."""
    service = cluster.services.get(task.service)
    return f"{service.name if service else task.service}.{task.slot or task_node(cluster, task)}"


def unique_name(cluster: ClusterModel, task: TaskRow) -> str:
    """A task's display name with the prefix of its ID."""
    return task_label(task_name(cluster, task), task.id)


def _image_cell(cluster: ClusterModel, task: TaskRow) -> Span:
    """The cell for a task's image, with its digest if the name alone is ambiguous."""
    service = cluster.services.get(task.service)
    versions = (
        [(service.image, service.digest), (service.before, service.before_digest)]
        if service
        else []
    )
    is_ambiguous = any(name == task.image and digest != task.digest for name, digest in versions)
    text = image_version(task.image, task.digest) if is_ambiguous else task.image
    return Span(abbreviate_image_id(text), "" if task.current else "dim")


def task_node(cluster: ClusterModel, task: TaskRow) -> str:
    """The name of a task's node; "" while it has none."""
    row = cluster.nodes.get(task.node)
    return row.name if row else task.node


def task_state(cluster: ClusterModel, task: TaskRow) -> Span:
    """The cell for a task's state; ``stopping`` if it should end but has not yet."""
    if task.state in ENDED:
        return Span(task.state, task_severity(cluster, task) if task.state in BROKEN else "dim")
    if task.desired in ("shutdown", "remove"):
        return Span("stopping", "busy")
    style = task_severity(cluster, task) or ("good" if task.state == "running" else "busy")
    problems = _service_problems(cluster, task)
    is_unserved = any(problem.severity is Severity.OUTAGE for problem in problems)
    return Span(task.state, "bad" if is_unserved else style)


def task_usage(cluster: ClusterModel, task: TaskRow) -> ResourceUsage:
    return cluster.sample.tasks.get(task.id, NOTHING)


def task_error(cluster: ClusterModel, task: TaskRow) -> str:
    """A task's error or, while it is starting, the error of its slot's previous task."""
    if task.error or task.state == "running" or task.state in ENDED:
        return task.error
    service_tasks = cluster.summaries.get(task.service, TaskSummary()).tasks
    message = first_error(
        t for t in service_tasks if _slot_key(t) == _slot_key(task) and t.created < task.created
    )
    return f"previous task: {without_task_prefix(message)}" if message else ""


def _slot_key(task: TaskRow) -> tuple[int, str]:
    return task.slot, "" if task.slot else task.node


def task_severity(cluster: ClusterModel, task: TaskRow) -> str:
    """The style of a task that has failed or has an error: that of its service's problems."""
    is_faulty = task.state in BROKEN or (task.error and task.state not in ENDED)
    return mark_of(_service_problems(cluster, task)) if is_faulty else ""


def task_rows(cluster: ClusterModel, scope: ListScope) -> Sequence[TaskRow]:
    """The rows of all tasks, or those of a service or node, sorted by service and slot."""
    rows: list[TaskRow] = []
    for service in sorted(cluster.services.values(), key=lambda row: row.name):
        if scope.kind != "service" or service.id == scope.id:
            summary = cluster.summaries.get(service.id, TaskSummary())
            rows += summary.tasks if scope.past else summary.live
    return [task for task in rows if task.node == scope.id] if scope.kind == "node" else rows


TABLE: Final[TableSpec[TaskRow]] = TableSpec(
    name="tasks",
    columns=(
        ColumnSpec(
            "TASK",
            lambda c, t: Span(task_name(c, t), "dim" if t.state in ENDED else "bold"),
            14,
            44,
        ),
        ColumnSpec("NODE", lambda c, t: Span(task_node(c, t)), 6, 24, 2),
        ColumnSpec("STATE", task_state, 9, rank=1),
        age_column("SINCE", lambda t: t.since, 3),
        usage_column("CPU", "cpu", lambda c, t: c.sample.tasks.get(t.id), 4),
        usage_column("MEM", "memory", lambda c, t: c.sample.tasks.get(t.id), 4),
        ColumnSpec("IMAGE", _image_cell, 12, 40, 6, end=True),
        ColumnSpec("ID", lambda _, t: Span(t.id[:SHORT_ID], "dim"), SHORT_ID, rank=8, wide=True),
    ),
    rows=task_rows,
    words=lambda c, t: f"{task_name(c, t)} {task_node(c, t)} {t.state} {t.image} {t.error} {t.id}",
    severity=task_severity,
    note=task_error,
    empty="no tasks",
)
