"""What a table is: columns, rows, and what is said of them. Pure."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from swarmlet.tui.cluster import Cluster
from swarmlet.tui.text import Span


class Scope(NamedTuple):
    """What a list is about: all of the cluster, or what belongs to one object of a kind.

    ``past``: also what is no more.
    """

    kind: str = ""
    id: str = ""
    past: bool = False


class Column(NamedTuple):
    """A column. It has ``least`` cells at least and up to ``most`` if its texts need them.

    When the room is short those with the highest ``rank`` are left out first. ``key`` is what rows
    are ordered by, if that is not the text; ``high_first``: the most interesting are the highest.
    """

    title: str
    cell: Callable[[Cluster, Any], Span]
    least: int
    most: int = 0
    rank: int = 0
    right: bool = False
    #: Of a text that is too long the end is shown: of an image its tag.
    end: bool = False
    #: Only when wide columns were asked for.
    wide: bool = False
    key: Callable[[Cluster, Any], Any] | None = None
    high_first: bool = False


def figure(
    title: str,
    cell: Callable[[Cluster, Any], Span],
    key: Callable[[Cluster, Any], float],
    *,
    min_width: int = 5,
    rank: int = 0,
) -> Column:
    """A column of numbers, of which high ones matter most."""
    return Column(title, cell, min_width, rank=rank, right=True, key=key, high_first=True)


class Table(NamedTuple):
    """A kind of list."""

    name: str
    columns: tuple[Column, ...]
    #: Rows in their natural order.
    rows: Callable[[Cluster, Scope], Sequence[Any]]
    #: What a filter searches in.
    words: Callable[[Cluster, Any], str]
    #: ``bad`` or ``warn`` if a row needs somebody, else "".
    level: Callable[[Cluster, Any], str]
    #: What is said below a row.
    note: Callable[[Cluster, Any], str] = lambda *_: ""
    labels: Callable[[Any], dict[str, str]] = lambda _: {}
    #: New rows come first, and a cursor on the first row stays there.
    stream: bool = False
    empty: str = "nothing"


class Look(NamedTuple):
    """How a table is looked at: where the cursor is (-1: nowhere), and what is the first row."""

    at: int = -1
    top: int = 0
    marks: frozenset[str] = frozenset()
    sort: str = ""
    backwards: bool = False
    wide: bool = False
