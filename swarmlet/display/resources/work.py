"""The dashboard's table of long-running operations. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import ApiRead
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, age_column
from swarmlet.display.times import local_text
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.work import LIST_WORK, Work, WorkList, WorkState
from swarmlet.model.dashboard import BoardRow

WORK: Final = ApiRead.of(LIST_WORK).after(1.0)

_STYLES: Final[dict[str, str]] = {
    WorkState.RUNNING: "busy",
    WorkState.HALFWAY: "bad",
    WorkState.FAILED: "warn",
    WorkState.SUCCEEDED: "good",
}


class WorkRow(BoardRow, frozen=True):
    name: str
    work: Work


def state_cell(state: str) -> Span:
    return Span(state, _STYLES.get(state, "dim"))


def cancel_refusal(_: ClusterModel, row: WorkRow) -> str:
    try:
        row.work.require_cancellation()
    except FailedPrecondition as error:
        return "; ".join(filter(None, (error.message, error.advice)))
    return ""


def cancel_effect(work: Work) -> str:
    """A sentence on what cancelling this operation does.

    Raises FailedPrecondition if it cannot be cancelled.
    """
    return f"This ends {work.title}: {work.require_cancellation().effect}."


def _rows(cluster: ClusterModel, _: ListScope) -> Sequence[WorkRow]:
    listed = cluster.answer(WORK) or WorkList(())
    return [WorkRow(id=work.id, name=work.name, work=work) for work in listed.work]


def _note(_: ClusterModel, row: WorkRow) -> str:
    work = row.work
    has_failed = work.state in {WorkState.HALFWAY, WorkState.FAILED}
    return " · ".join(filter(None, (work.details, work.advice))) if has_failed else ""


TABLE: Final[TableSpec[WorkRow]] = TableSpec(
    name="work",
    columns=(
        ColumnSpec("NAME", lambda _, r: Span(r.name, "bold"), 8, 40),
        ColumnSpec("WORK", lambda _, r: Span(r.work.kind), 10, 24),
        ColumnSpec("STATE", lambda _, r: state_cell(r.work.state), 9),
        ColumnSpec("BY", lambda _, r: Span(r.work.author), 6, 20, 3),
        age_column("SINCE", lambda r: r.work.ended_at or r.work.began_at, 2),
        ColumnSpec("DETAILS", lambda c, r: Span(local_text(c, r.work.details)), 20, 120, 1),
    ),
    rows=_rows,
    words=lambda _, r: f"{r.name} {r.work.kind} {r.work.state} {r.work.author} {r.work.details}",
    severity=lambda _, r: "bad" if r.work.state == WorkState.HALFWAY else "",
    note=_note,
    empty="no work is under way",
    source=lambda _: WORK,
)
