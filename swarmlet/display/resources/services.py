"""The dashboard's table of services. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display import amounts
from swarmlet.display.cells import (
    HALTED,
    UPDATING,
    Span,
    abbreviate_image_id,
    format_mode,
    sparkline,
)
from swarmlet.display.cluster import (
    NOTHING,
    TREND,
    TREND_PERIODS,
    ClusterModel,
    TaskSummary,
    blocking_reason,
    problems_of,
    service_health,
    task_summary,
    trend,
)
from swarmlet.display.ports import short_ports
from swarmlet.display.resources.problems import mark_of, note_of
from swarmlet.display.table import (
    ColumnSpec,
    ListScope,
    TableSpec,
    age_column,
    numeric_column,
    usage_column,
)
from swarmlet.model.dashboard import HealthSummary, ResourceUsage, ServiceRow, image_version
from swarmlet.model.problems import ClusterProblem

BAR: Final = 8


def is_job(row: ServiceRow) -> bool:
    return row.mode.endswith("-job")


def is_stopped(row: ServiceRow) -> bool:
    return row.health is not None and row.health.stopped


def ready_count(cluster: ClusterModel, row: ServiceRow) -> int:
    """The number of a service's running tasks or, for a job, its completed tasks."""
    summary = service_health(cluster, row)
    return summary.completed if is_job(row) else summary.running


def is_converged(cluster: ClusterModel, row: ServiceRow) -> bool:
    """Whether a service has converged. For a manager of version 0.1, its tasks are counted."""
    return row.health.converged if row.health else ready_count(cluster, row) >= row.wanted


def service_severity(cluster: ClusterModel, row: ServiceRow) -> str:
    return mark_of(problems_of(cluster, "service", row.name))


def format_replicas(cluster: ClusterModel, row: ServiceRow) -> Span:
    """The cell for a service's ready and desired replicas, such as ``7/8``."""
    is_complete = is_converged(cluster, row)
    style = service_severity(cluster, row) or ("good" if is_complete else "busy")
    if is_stopped(row):
        style = "dim"
    return Span(f"{ready_count(cluster, row)}/{row.wanted}", style)


def service_state(cluster: ClusterModel, row: ServiceRow) -> Span:
    """The cell for a service's update progress or problem; empty if it simply runs."""
    summary = service_health(cluster, row)
    if summary.waits_for_job:
        return Span("waits for a job", "busy")
    if summary.stopped:  # first, because its update stands still
        return Span("stopped", "dim")
    if row.update in UPDATING:
        share = min(1.0, summary.updated / max(1, row.wanted))
        bar = "━" * int(BAR * share)
        direction = "back " if row.update == "rollback_started" else ""
        return Span(f"{bar:─<{BAR}} {direction}{summary.updated}/{row.wanted}", "busy")
    if row.update in HALTED:
        return Span(f"{HALTED[row.update]} paused", service_severity(cluster, row))
    if is_job(row) and ready_count(cluster, row) < row.wanted and summary.running:
        return Span(f"{summary.running} running", "busy")
    if is_converged(cluster, row):
        return _converged_state(summary, problems_of(cluster, "service", row.name))
    is_failing = summary.reason and summary.cause in ("failing", "failed")
    text = summary.cause if is_failing else _pending_summary(cluster, task_summary(cluster, row))
    return Span(text, service_severity(cluster, row) or "busy")


def _converged_state(summary: HealthSummary, problems: Sequence[ClusterProblem]) -> Span:
    if summary.cause == "check-fails":
        return Span("check fails", mark_of(problems) or "busy")
    if problems:
        return Span(problems[0].severity.name.lower(), mark_of(problems))
    if summary.asleep:
        return Span("asleep", "dim")
    is_complete = summary.completed or (summary.ended and not summary.running)
    return Span("complete", "dim") if is_complete else Span("")


def _pending_summary(cluster: ClusterModel, summary: TaskSummary) -> str:
    """The state and waiting time of a service's tasks that do not run yet."""
    states = ("pending", *(task.state for task in summary.live if task.state != "running"))
    word = next((word for word in states if summary.states.get(word)), "")
    if not word:
        return "waiting"
    since = min(task.since for task in summary.live if task.state == word)
    return f"{word} {amounts.age(since, cluster.at)}"


def _image_cell(_: ClusterModel, row: ServiceRow) -> Span:
    current = abbreviate_image_id(row.image)
    before = abbreviate_image_id(row.before)
    if row.update not in UPDATING or not before:
        return Span(current)
    if before == current:
        has_changed = row.digest != row.before_digest
        change = f"{image_version(current, row.digest)} ← {row.before_digest or 'no digest'}"
        return Span(change if has_changed else current)
    same_repository = before.rpartition(":")[0] == current.rpartition(":")[0]
    return Span(f"{current} ← {before.rpartition(':')[2] if same_repository else before}")


def service_usage(cluster: ClusterModel, row: ServiceRow) -> ResourceUsage:
    return cluster.sample.services.get(row.id, NOTHING)


def _trend_cell(cluster: ClusterModel, row: ServiceRow) -> Span:
    """A sparkline of a service's CPU usage in the last five minutes, scaled to its peak."""
    values = trend(cluster, lambda p: p.services.get(row.id, NOTHING).cpu, TREND, TREND_PERIODS)
    return Span(sparkline(values, max(values)), "busy")


def format_ports(row: ServiceRow) -> str:
    return short_ports(row.published) or " ".join(row.ports)


def service_note(cluster: ClusterModel, row: ServiceRow) -> str:
    return note_of(problems_of(cluster, "service", row.name)) or blocking_reason(cluster, row)


def urgency(cluster: ClusterModel, row: ServiceRow) -> tuple[int, bool]:
    """The sort key of a service's state: higher for services that need attention."""
    worst = max((p.severity for p in problems_of(cluster, "service", row.name)), default=-1)
    return worst, worst < 0 and bool(service_state(cluster, row).text)


def service_rows(cluster: ClusterModel, scope: ListScope) -> Sequence[ServiceRow]:
    """The rows of all services, or those of a stack or network, sorted by name."""
    service_rows = list(cluster.services.values())
    if scope.kind == "stack":
        service_rows = [row for row in service_rows if row.stack == scope.id]
    elif scope.kind == "network":
        service_rows = [row for row in service_rows if scope.id in row.networks]
    return sorted(service_rows, key=lambda row: row.name)


TABLE: Final[TableSpec[ServiceRow]] = TableSpec(
    name="services",
    columns=(
        ColumnSpec("SERVICE", lambda _, r: Span(r.name, "bold"), 12, 40),
        ColumnSpec("MODE", lambda _, r: Span(format_mode(r.mode), "dim"), 10, 14, 6),
        numeric_column("REPLICAS", format_replicas, ready_count, min_width=8, rank=1),
        ColumnSpec("STATE", service_state, 14, 18, 2, key=urgency, high_first=True),
        ColumnSpec("IMAGE", _image_cell, 12, 50, 5, end=True),
        usage_column("CPU", "cpu", lambda c, r: c.sample.services.get(r.id), 3),
        usage_column("MEM", "memory", lambda c, r: c.sample.services.get(r.id), 3),
        ColumnSpec("5 MIN", _trend_cell, TREND, rank=4),
        ColumnSpec("PORTS", lambda _, r: Span(format_ports(r)), 5, 24, 7),
        ColumnSpec("STACK", lambda _, r: Span(r.stack), 6, 20, 8, wide=True),
        age_column("AGE", lambda r: r.created, 8, wide=True),
    ),
    rows=service_rows,
    words=lambda _, r: f"{r.name} {r.mode} {r.image} {r.stack} {' '.join(r.ports)}",
    severity=service_severity,
    note=service_note,
    empty="no services yet: swarmlet compose up -d, or swarmlet service create",
)
