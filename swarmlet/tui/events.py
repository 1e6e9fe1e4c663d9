"""What is shown of events, the newest first. Pure."""

import datetime as dt
from collections.abc import Sequence
from typing import Final

from swarmlet.clock import Instant
from swarmlet.model.board import Happening, Row
from swarmlet.tui.cluster import Cluster
from swarmlet.tui.table import Column, Scope, Table
from swarmlet.tui.text import Span


class EventRow(Row, frozen=True):
    """An event with a name of its own."""

    event: Happening


def clock(instant: Instant, zone: dt.tzinfo) -> str:
    """A time of the day, where the user is."""
    return dt.datetime.fromtimestamp(instant // 1_000_000_000, zone).strftime("%H:%M:%S")


def rows(cluster: Cluster, scope: Scope) -> Sequence[EventRow]:
    """All that are remembered."""
    del scope
    events = cluster.events
    return [
        EventRow(id=f"{event.at} {event.name} {event.text}", event=event)
        for event in reversed(events)
    ]


TABLE: Final[Table] = Table(
    name="events",
    columns=(
        Column(
            "TIME",
            lambda c, r: Span(clock(r.event.at, c.zone), "dim"),
            8,
            key=lambda _, r: -r.event.at,
        ),
        Column("KIND", lambda _, r: Span(r.event.kind, "dim"), 7, 8, 2),
        Column("NAME", lambda _, r: Span(r.event.name, "bold"), 12, 30, 1),
        Column("WHAT", lambda _, r: Span(r.event.text, "bad" if r.event.bad else ""), 16, 200),
    ),
    rows=rows,
    words=lambda _, r: f"{r.event.kind} {r.event.name} {r.event.text}",
    level=lambda _, r: "bad" if r.event.bad else "",
    stream=True,
    empty="no events yet",
)
