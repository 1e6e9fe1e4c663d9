"""The dashboard's table of the cluster's problems. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, age_column
from swarmlet.model.dashboard import BoardRow
from swarmlet.model.problems import ClusterProblem


class ProblemRow(BoardRow, frozen=True):
    problem: ClusterProblem


def problem_severity(problem: ClusterProblem) -> str:
    """``warn`` for something that has happened, such as a rollback; else ``bad``."""
    return "warn" if problem.kind.is_event else "bad"


def problem_rows(cluster: ClusterModel, _: ListScope) -> Sequence[ProblemRow]:
    """The rows of all problems, those of nodes first."""
    return [ProblemRow(id=problem.id, problem=problem) for problem in cluster.problems.found]


TABLE: Final[TableSpec] = TableSpec(
    name="problems",
    columns=(
        ColumnSpec("PROBLEM", lambda _, r: Span(r.problem.title, "bold"), 24, 120),
        ColumnSpec("STACK", lambda _, r: Span(r.problem.stack), 6, 20, 2),
        age_column("SINCE", lambda r: r.problem.since, 1),
    ),
    rows=problem_rows,
    words=lambda _, r: f"{r.problem.title} {r.problem.reason}",
    severity=lambda _, r: problem_severity(r.problem),
    note=lambda _, r: r.problem.reason,
    empty="no problem was reported",
)
