"""The dashboard's table of stacks, built by grouping services by their stack. Pure."""

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from swarmlet.display.cells import Span
from swarmlet.display.cluster import NOTHING, ClusterModel, problems_of
from swarmlet.display.resources import services
from swarmlet.display.resources.problems import mark_of, note_of
from swarmlet.display.table import (
    ColumnSpec,
    ListScope,
    TableSpec,
    age_column,
    numeric_column,
    usage_column,
)
from swarmlet.model.dashboard import BoardRow, ResourceUsage, ServiceRow


class StackRow(BoardRow, frozen=True):
    """A stack with its services as a table row; ``id`` is the stack's name."""

    services: tuple[ServiceRow, ...]


def stack_rows(cluster: ClusterModel, _: ListScope) -> Sequence[StackRow]:
    """The rows of all stacks, sorted by name."""
    stacked = sorted((s for s in cluster.services.values() if s.stack), key=attrgetter("stack"))
    groups = groupby(stacked, attrgetter("stack"))
    return [StackRow(id=name, services=tuple(members)) for name, members in groups]


def stack_severity(cluster: ClusterModel, row: StackRow) -> str:
    return mark_of(problems_of(cluster, "stack", row.id))


def _services_cell(cluster: ClusterModel, row: StackRow) -> Span:
    if all(map(services.is_stopped, row.services)):
        return Span("stopped", "dim")
    converged = sum(services.is_converged(cluster, service) for service in row.services)
    style = stack_severity(cluster, row) or ("good" if converged == len(row.services) else "busy")
    return Span(f"{converged}/{len(row.services)}", style)


def _is_stopped_by_user(row: ServiceRow) -> bool:
    return row.health is not None and row.health.stopped and not row.health.waits_for_job


def _stack_note(cluster: ClusterModel, row: StackRow) -> str:
    stopped = [service.name for service in row.services if _is_stopped_by_user(service)]
    is_partly_stopped = 0 < len(stopped) < len(row.services)
    notes = (
        note_of(problems_of(cluster, "stack", row.id)),
        f"stopped: {', '.join(sorted(stopped))}" if is_partly_stopped else "",
    )
    return " · ".join(filter(None, notes))


def _tasks_cell(cluster: ClusterModel, row: StackRow) -> Span:
    running = sum(services.ready_count(cluster, service) for service in row.services)
    return Span(f"{running}/{sum(service.wanted for service in row.services)}")


def _stack_usage(cluster: ClusterModel, row: StackRow) -> ResourceUsage:
    return sum((services.service_usage(cluster, service) for service in row.services), NOTHING)


TABLE: Final[TableSpec[StackRow]] = TableSpec(
    name="stacks",
    columns=(
        ColumnSpec("STACK", lambda _, r: Span(r.id, "bold"), 12, 40),
        numeric_column(
            "SERVICES", _services_cell, lambda _, r: len(r.services), min_width=8, rank=1
        ),
        numeric_column(
            "TASKS",
            _tasks_cell,
            lambda _, r: sum(s.wanted for s in r.services),
            min_width=9,
            rank=2,
        ),
        usage_column("CPU", "cpu", _stack_usage, 3)._replace(min_width=7),
        usage_column("MEM", "memory", _stack_usage, 3),
        age_column("AGE", lambda r: min(service.created for service in r.services), 4),
    ),
    rows=stack_rows,
    words=lambda _, r: f"{r.id} {' '.join(service.name for service in r.services)}",
    severity=stack_severity,
    note=_stack_note,
    empty="no stacks yet: swarmlet compose up -d",
)
