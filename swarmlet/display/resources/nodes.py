"""The dashboard's table of nodes. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display import amounts
from swarmlet.display.cells import NO_VALUE, Span, format_labels, sparkline
from swarmlet.display.cluster import NOTHING, TREND, TREND_PERIODS, ClusterModel, problems_of, trend
from swarmlet.display.resources.problems import mark_of, note_of
from swarmlet.display.table import (
    ColumnSpec,
    ListScope,
    TableSpec,
    count_column,
    numeric_column,
    usage_column,
)
from swarmlet.model.dashboard import NodeRow, ResourceUsage


def node_state(cluster: ClusterModel, row: NodeRow) -> Span:
    mark = node_severity(cluster, row)
    if row.state != "ready":
        return Span(row.state, mark)
    if row.availability == "drain":
        return Span("draining" if cluster.task_counts.get(row.id) else "drained", mark)
    return Span("paused", mark) if row.availability == "pause" else Span("ready", mark or "good")


def node_role(cluster: ClusterModel, row: NodeRow) -> Span:
    if row.manager and not row.reachable:
        return Span("manager, silent", node_severity(cluster, row))
    return Span(f"{row.role}{' ★' if row.leader else ''}", "accent" if row.leader else "")


def _role_cell(cluster: ClusterModel, row: NodeRow) -> Span:
    """A node's role for a narrow column.

    An unreachable manager gets only a cross, because the note below its row explains it.
    """
    role = node_role(cluster, row)
    return Span("manager ✗", role.style) if row.manager and not row.reachable else role


def node_usage(cluster: ClusterModel, row: NodeRow) -> ResourceUsage:
    return cluster.sample.nodes.get(row.id, NOTHING)


def load_cell(part: float, total: float) -> Span:
    """A cell with a percentage of load."""
    return Span(amounts.format_percent(part, total)) if total and part else NO_VALUE


def _trend_cell(cluster: ClusterModel, row: NodeRow) -> Span:
    values = trend(cluster, lambda p: p.nodes.get(row.id, NOTHING).cpu, TREND, TREND_PERIODS)
    return Span(sparkline(values, row.nano_cpus), "busy")


def node_severity(cluster: ClusterModel, row: NodeRow) -> str:
    return mark_of(problems_of(cluster, "node", row.id))


def node_note(cluster: ClusterModel, row: NodeRow) -> str:
    state = row.message if row.state != "ready" else ""
    return note_of(problems_of(cluster, "node", row.id)) or state


def node_rows(cluster: ClusterModel, _: ListScope) -> Sequence[NodeRow]:
    """The rows of all nodes: managers first, then sorted by name."""
    return sorted(cluster.nodes.values(), key=lambda row: (not row.manager, row.name))


def node_labels(row: NodeRow) -> str:
    return format_labels(row.labels, " ")


TABLE: Final[TableSpec[NodeRow]] = TableSpec(
    name="nodes",
    columns=(
        ColumnSpec("NODE", lambda _, r: Span(r.name, "bold"), 10, 40),
        ColumnSpec("ROLE", _role_cell, 9, rank=5),
        ColumnSpec("STATE", node_state, 8, 12, 1),
        count_column("TASKS", lambda c, r: c.task_counts.get(r.id, 0), 2),
        numeric_column(
            "CPU",
            lambda c, r: load_cell(node_usage(c, r).cpu, r.nano_cpus),
            lambda c, r: node_usage(c, r).cpu,
            rank=3,
        ),
        ColumnSpec("5 MIN", _trend_cell, TREND, rank=7),
        numeric_column(
            "MEM",
            lambda c, r: load_cell(node_usage(c, r).memory, r.memory),
            lambda c, r: node_usage(c, r).memory,
            rank=3,
        ),
        usage_column("IN", "received", lambda c, r: c.sample.nodes.get(r.id), 8),
        usage_column("OUT", "sent", lambda c, r: c.sample.nodes.get(r.id), 8),
        ColumnSpec("ADDRESS", lambda _, r: Span(r.addr), 11, 24, 9),
        ColumnSpec("ENGINE", lambda _, r: Span(r.engine, "dim"), 6, 12, 10),
        ColumnSpec("LABELS", lambda _, r: Span(node_labels(r), "dim"), 8, 60, 11, wide=True),
    ),
    rows=node_rows,
    words=lambda _, r: f"{r.name} {r.role} {r.state} {r.availability} {r.addr} {node_labels(r)}",
    severity=node_severity,
    note=node_note,
    labels=lambda r: r.labels,
    empty="no nodes",
)
