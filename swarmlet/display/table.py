"""The definition of a table: its columns, and how its rows are selected and styled. Pure."""

from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from swarmlet.display import amounts
from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import NOTHING, ClusterModel
from swarmlet.display.reads import AnyRead
from swarmlet.model.dashboard import ResourceUsage
from swarmlet.runtime.clock import Instant

Row = TypeVar("Row")


class ListScope(NamedTuple):
    """The scope of a dashboard list: the whole cluster, or the object with this kind and ID.

    ``past``: include ended tasks.
    """

    kind: str = ""
    id: str = ""
    past: bool = False


class ColumnSpec(NamedTuple, Generic[Row]):
    """A table column, from ``min_width`` up to ``max_width`` cells wide if its texts need that.

    On a narrow screen, columns with the highest ``rank`` are dropped first. ``key`` is the sort
    key, by default the text. ``high_first``: sort in descending order by default.
    """

    title: str
    cell: Callable[[ClusterModel, Row], Span]
    min_width: int
    max_width: int = 0
    rank: int = 0
    right: bool = False
    #: Truncate at the beginning instead of the end, to keep an image's tag.
    end: bool = False
    #: Shown only in wide mode.
    wide: bool = False
    key: Callable[[ClusterModel, Row], Any] | None = None
    high_first: bool = False
    #: It gets up to a third of the line before any other column grows.
    grows_first: bool = False


def numeric_column(
    title: str,
    cell: Callable[[ClusterModel, Row], Span],
    key: Callable[[ClusterModel, Row], float],
    *,
    min_width: int = 5,
    rank: int = 0,
) -> ColumnSpec[Row]:
    """A right-aligned column of numbers that sorts in descending order by default."""
    return ColumnSpec(title, cell, min_width, rank=rank, right=True, key=key, high_first=True)


def count_column(
    title: str, count: Callable[[ClusterModel, Row], int], rank: int
) -> ColumnSpec[Row]:
    return numeric_column(
        title, lambda c, r: Span(str(count(c, r))), count, min_width=len(title), rank=rank
    )


def usage_column(
    title: str, field: str, usage_of: Callable[[ClusterModel, Row], ResourceUsage | None], rank: int
) -> ColumnSpec[Row]:
    """A column for one field of a row's usage, if that is known."""
    formatter, width = (amounts.format_cpu, 6) if field == "cpu" else (amounts.short_bytes, 5)

    def cell(cluster: ClusterModel, row: Row) -> Span:
        usage = usage_of(cluster, row)
        return Span(formatter(getattr(usage, field))) if usage else NO_VALUE

    return numeric_column(
        title,
        cell,
        lambda c, r: getattr(usage_of(c, r) or NOTHING, field),
        min_width=width,
        rank=rank,
    )


def age_column(
    title: str, since: Callable[[Row], Instant], rank: int, *, wide: bool = False
) -> ColumnSpec[Row]:
    return ColumnSpec(
        title,
        lambda cluster, row: Span(amounts.age(since(row), cluster.at)),
        max(6, len(title)),
        rank=rank,
        right=True,
        wide=wide,
        key=lambda _, row: -since(row),
    )


class TableSpec(NamedTuple, Generic[Row]):
    name: str
    columns: tuple[ColumnSpec[Row], ...]
    #: Rows in their natural order.
    rows: Callable[[ClusterModel, ListScope], Sequence[Row]]
    #: The text of a row that filters search.
    words: Callable[[ClusterModel, Row], str]
    #: ``bad`` or ``warn`` if a row needs attention, else "".
    severity: Callable[[ClusterModel, Row], str]
    #: The note below a row. In a stream, it repeats a truncated last column under the cursor.
    note: Callable[[ClusterModel, Row], str] = lambda *_: ""
    labels: Callable[[Row], dict[str, str]] = lambda _: {}
    #: New rows come first, and a cursor on the first row stays there.
    stream: bool = False
    empty: str = "nothing"
    #: Where the rows come from, unless that is the board.
    source: Callable[[ListScope], AnyRead | None] = lambda _: None


#: For code that lays out all tables alike, and reads no field of their rows.
AnyColumn = ColumnSpec[Any]
AnyTable = TableSpec[Any]
