"""The dashboard's table of managers as Raft members. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources.nodes import node_note, node_severity, node_state
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, numeric_column
from swarmlet.model.dashboard import NodeRow


def raft_role(cluster: ClusterModel, row: NodeRow) -> Span:
    if not row.reachable:
        return Span("not answering", node_severity(cluster, row))
    if row.leader:
        return Span("leader", "accent")
    return Span("follower", node_severity(cluster, row) or "good")


def raft_lag(cluster: ClusterModel, row: NodeRow) -> int:
    """The log entries that a manager lacks; -1 if unknown, as only the leader tracks this."""
    matched = cluster.raft.matched.get(row.id)
    return -1 if matched is None else max(0, cluster.raft.commit - matched)


def _lag_cell(cluster: ClusterModel, row: NodeRow) -> Span:
    entries = raft_lag(cluster, row)
    return NO_VALUE if entries < 0 else Span(str(entries))


def manager_rows(cluster: ClusterModel, _: ListScope) -> Sequence[NodeRow]:
    return sorted((n for n in cluster.nodes.values() if n.manager), key=lambda row: row.name)


TABLE: Final[TableSpec[NodeRow]] = TableSpec(
    name="members",
    columns=(
        ColumnSpec("MANAGER", lambda _, r: Span(r.name, "bold"), 10, 40),
        ColumnSpec("ROLE", raft_role, 13),
        ColumnSpec("NODE", node_state, 12),
        ColumnSpec("ADDRESS", lambda _, r: Span(r.addr), 11, 24, 1),
        numeric_column("BEHIND", _lag_cell, raft_lag, min_width=7, rank=2),
    ),
    rows=manager_rows,
    words=lambda _, r: f"{r.name} {r.addr}",
    severity=node_severity,
    note=node_note,
    empty="no managers",
)
