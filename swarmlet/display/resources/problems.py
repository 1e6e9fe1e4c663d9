"""The dashboard's table of the cluster's problems, and the styles of affected rows. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, age_column
from swarmlet.display.times import local_text
from swarmlet.model.dashboard import BoardRow
from swarmlet.model.problem_groups import group_problems
from swarmlet.model.problems import ClusterProblem, Severity


class ProblemRow(BoardRow, frozen=True):
    problem: ClusterProblem
    #: The title of the problem that it follows from.
    cause: str = ""


def problem_severity(problem: ClusterProblem) -> str:
    """The style of a problem: ``warn`` for a warning, else ``bad``."""
    return "warn" if problem.severity is Severity.WARNING else "bad"


def mark_of(problems: Sequence[ClusterProblem]) -> str:
    """The style of a row with these problems, of which the first is the worst; "" for none."""
    return problem_severity(problems[0]) if problems else ""


def note_of(problems: Sequence[ClusterProblem]) -> str:
    """The note below a row with these problems."""
    return " · ".join("; ".join(filter(None, (p.title, p.reason))) for p in problems[:3])


def problem_rows(cluster: ClusterModel, _: ListScope) -> Sequence[ProblemRow]:
    """The rows of all problems, grouped by root cause, the worst group first."""
    return [
        ProblemRow(id=problem.id, problem=problem, cause="" if problem is cause else cause.title)
        for cause, members in group_problems(cluster.problems.found)
        for problem in members
    ]


def _problem_note(_: ClusterModel, row: ProblemRow) -> str:
    parts = (row.problem.reason, row.cause and f"cause: {row.cause}", row.problem.advice)
    return " · ".join(filter(None, parts))


def _severity_cell(_: ClusterModel, row: ProblemRow) -> Span:
    return Span(row.problem.severity.name.lower(), problem_severity(row.problem))


TABLE: Final[TableSpec[ProblemRow]] = TableSpec(
    name="problems",
    columns=(
        ColumnSpec("PROBLEM", lambda c, r: Span(local_text(c, r.problem.title), "bold"), 56, 120),
        ColumnSpec("SEVERITY", _severity_cell, 8, rank=1, key=lambda _, r: -r.problem.severity),
        ColumnSpec("STACK", lambda _, r: Span(r.problem.stack), 6, 20, 2),
        age_column("SINCE", lambda r: r.problem.since, 1),
    ),
    rows=problem_rows,
    words=lambda _, r: f"{r.problem.title} {r.problem.reason}",
    severity=lambda _, r: problem_severity(r.problem),
    note=_problem_note,
    empty="no problem was reported",
)
