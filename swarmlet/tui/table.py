"""What a table is: columns, rows, and what is said of them. Pure."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from swarmlet.tui.cluster import ClusterModel
from swarmlet.tui.text import Span


class ListScope(NamedTuple):
    """What a list is about: all of the cluster, or what belongs to one object of a kind.

    ``past``: also what is no more.
    """

    kind: str = ""
    id: str = ""
    past: bool = False


class ColumnSpec(NamedTuple):
    """A column. It has ``min_width`` cells at least and up to ``max_width`` if its texts need them.

    When the room is short those with the highest ``rank`` are left out first. ``key`` is what rows
    are ordered by, if that is not the text; ``high_first``: the most interesting are the highest.
    """

    title: str
    cell: Callable[[ClusterModel, Any], Span]
    min_width: int
    max_width: int = 0
    rank: int = 0
    right: bool = False
    #: Of a text that is too long the end is shown: of an image its tag.
    end: bool = False
    #: Only when wide columns were asked for.
    wide: bool = False
    key: Callable[[ClusterModel, Any], Any] | None = None
    high_first: bool = False


def numeric_column(
    title: str,
    cell: Callable[[ClusterModel, Any], Span],
    key: Callable[[ClusterModel, Any], float],
    *,
    min_width: int = 5,
    rank: int = 0,
) -> ColumnSpec:
    """A column of numbers, of which high ones matter most."""
    return ColumnSpec(title, cell, min_width, rank=rank, right=True, key=key, high_first=True)


class TableSpec(NamedTuple):
    """A kind of list."""

    name: str
    columns: tuple[ColumnSpec, ...]
    #: Rows in their natural order.
    rows: Callable[[ClusterModel, ListScope], Sequence[Any]]
    #: What a filter searches in.
    words: Callable[[ClusterModel, Any], str]
    #: ``bad`` or ``warn`` if a row needs somebody, else "".
    severity: Callable[[ClusterModel, Any], str]
    #: What is said below a row.
    note: Callable[[ClusterModel, Any], str] = lambda *_: ""
    labels: Callable[[Any], dict[str, str]] = lambda _: {}
    #: New rows come first, and a cursor on the first row stays there.
    stream: bool = False
    empty: str = "nothing"


class Viewport(NamedTuple):
    """How a table is looked at: where the cursor is (-1: nowhere), and what is the first row."""

    cursor: int = -1
    top: int = 0
    marks: frozenset[str] = frozenset()
    sort: str = ""
    backwards: bool = False
    wide: bool = False
