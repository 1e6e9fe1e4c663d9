"""The dashboard's table of events, newest first. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec
from swarmlet.display.times import local_text, local_time
from swarmlet.model.dashboard import BoardEvent, BoardRow


class EventRow(BoardRow, frozen=True):
    """An event as a table row, with an ID derived from its time and text."""

    event: BoardEvent


def _text_cell(cluster: ClusterModel, row: EventRow) -> Span:
    return Span(local_text(cluster, row.event.text), "bad" if row.event.bad else "")


def event_rows(cluster: ClusterModel, _: ListScope) -> Sequence[EventRow]:
    """The rows of all stored events, newest first."""
    return [
        EventRow(id=f"{event.at} {event.name} {event.text}", event=event)
        for event in reversed(cluster.events)
    ]


TABLE: Final[TableSpec[EventRow]] = TableSpec(
    name="events",
    columns=(
        ColumnSpec(
            "TIME",
            lambda c, r: Span(local_time(c, r.event.at), "dim"),
            8,
            20,
            key=lambda _, r: -r.event.at,
        ),
        ColumnSpec("KIND", lambda _, r: Span(r.event.kind, "dim"), 7, 8, 2),
        ColumnSpec("NAME", lambda _, r: Span(r.event.name, "bold"), 12, 60, 1, grows_first=True),
        ColumnSpec("WHAT", _text_cell, 16, 200),
    ),
    rows=event_rows,
    words=lambda _, r: f"{r.event.kind} {r.event.name} {r.event.text}",
    severity=lambda _, r: "bad" if r.event.bad else "",
    note=lambda _, r: r.event.text,
    stream=True,
    empty="no events yet",
)
