"""Tables: their columns and rows, which columns fit, and which rows are drawn."""

from collections.abc import Callable, Iterator, Sequence
from textwrap import wrap
from typing import Any, Final, NamedTuple

from swarmlet.model.board import BoardRow
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.cluster import ClusterModel
from swarmlet.tui.core.text import (
    Line,
    Span,
    display_width,
    fit_line,
    fit_text,
    keep_end,
    truncate,
)

# --- table --------------------------------------------------------------------------------------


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
    #: It gets up to a third of the line before any other column grows.
    grows_first: bool = False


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
    #: What is said below a row; of a stream, the last column where it is cut under the cursor.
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


# --- drawing ------------------------------------------------------------------------------------
# Tables on a screen: which columns fit, and what of thousands of rows is drawn.

#: Cells between columns, and before the first one: the cursor, a mark or a warning, a blank.
GAP: Final = 2
MARGIN: Final = 3
#: Lines that are said at most below the row under the cursor; below others it is one.
SAID: Final = 4
#: Rows of which the widths of columns are taken, evenly spread: thousands would cost too much.
MEASURED: Final = 200

#: Columns that are shown, with their widths.
ColumnLayout = Sequence[tuple[ColumnSpec, int]]


class RenderedTable(NamedTuple):
    """Lines of a table, the first row in them, and for each line the position of its row."""

    lines: list[Line]
    top: int
    rows: list[int]


class TableContent(NamedTuple):
    """What is to be drawn, in lines of so many cells."""

    table: TableSpec
    cluster: ClusterModel
    rows: Sequence[BoardRow]
    viewport: Viewport
    width: int
    #: Of the last column, once the columns are laid out.
    last_width: int = 0


def content_widths(
    table: TableSpec, cluster: ClusterModel, rows: Sequence[BoardRow]
) -> tuple[int, ...]:
    """How wide the texts of each column are."""
    sample = rows[:: len(rows) // MEASURED + 1]
    return tuple(
        max((display_width(column.cell(cluster, row).text) for row in sample), default=0)
        if column.max_width
        else column.min_width
        for column in table.columns
    )


def layout_columns(
    table: TableSpec, preferred: Sequence[int], available: int, *, wide: bool
) -> ColumnLayout:
    """The columns that fit, and their widths."""
    available -= MARGIN - GAP
    visible = [(c, w) for c, w in zip(table.columns, preferred, strict=True) if wide or not c.wide]
    while sum(c.min_width + GAP for c, _ in visible) > available and len(visible) > 1:
        visible.remove(max(visible, key=lambda pair: pair[0].rank))
    spare = available - sum(c.min_width + GAP for c, _ in visible)
    widths = {column.title: column.min_width for column, _ in visible}
    claims = [(c, min(w, available // 3)) for c, w in visible if c.grows_first]
    for column, wanted in (*claims, *sorted(visible, key=lambda pair: pair[0].rank)):
        extra = max(0, min(spare, min(wanted, column.max_width) - widths[column.title]))
        widths[column.title] += extra
        spare -= extra
    return [(column, widths[column.title]) for column, _ in visible]


def draw_table(sheet: TableContent, preferred: Sequence[int], height: int) -> RenderedTable:
    """A table in at most so many lines: titles, and the rows around the cursor."""
    table, viewport, width = sheet.table, sheet.viewport, sheet.width
    columns = layout_columns(table, preferred, width, wide=viewport.wide)
    head = fit_line(tuple(_titles(columns, viewport)), width)
    if not sheet.rows:
        return RenderedTable(
            [head, fit_line((Span(" " * MARGIN + table.empty, "dim"),), width)], 0, []
        )
    sheet = sheet._replace(last_width=columns[-1][1])
    top = _top(sheet, height - 1)
    lines, numbers = [head], []
    for number in range(top, len(sheet.rows)):
        if len(lines) >= height:
            break
        row_lines = [_row(sheet, columns, number), *_notes(sheet, number)][: height - len(lines)]
        lines += row_lines
        numbers += [number] * len(row_lines)
    return RenderedTable(lines, top, numbers)


def _titles(columns: ColumnLayout, viewport: Viewport) -> Iterator[Span]:
    yield Span(" " * (MARGIN - GAP))
    for column, width in columns:
        mark = ("▴" if viewport.backwards else "▾") if column.title == viewport.sort else ""
        text = fit_text(column.title + mark, width, right=column.right)
        yield Span(" " * GAP + text, "sorted" if mark else "head")


def _top(sheet: TableContent, height: int) -> int:
    """The first row that is shown: that of last time, unless the cursor would be out of sight."""
    viewport, count = sheet.viewport, len(sheet.rows)

    def tall(first: int, end: int) -> int:
        return sum(1 + len(_notes(sheet, number)) for number in range(first, end))

    top = min(viewport.top, count - 1)
    if viewport.cursor >= 0:
        top = min(max(top, viewport.cursor - height + 1), viewport.cursor)
        while top < viewport.cursor and tall(top, viewport.cursor + 1) > height:
            top += 1
    # No blank lines below the last row while there are rows above the first.
    while top > 0 and count - top < height and tall(top - 1, count) <= height:
        top -= 1
    return top


def _row(sheet: TableContent, columns: ColumnLayout, number: int) -> Line:
    """A row. The one under the cursor has one colour, so that it can be read on every theme."""
    row, selected = sheet.rows[number], number == sheet.viewport.cursor
    level = sheet.table.severity(sheet.cluster, row)
    mark = (
        Span("●", "accent")
        if row.id in sheet.viewport.marks
        else Span("!" if level else " ", level)
    )
    spans = [Span("▸" if selected else " "), mark, Span(" ")]
    for column, width in columns:
        text, style = column.cell(sheet.cluster, row)
        spans += [Span(_cell(text, width, column), style), Span(" " * GAP)]
    line = fit_line(spans[:-1], sheet.width)
    return (Span("".join(span.text for span in line), "cursor"),) if selected else line


def _cell(text: str, width: int, column: ColumnSpec) -> str:
    return fit_text(keep_end(text, width) if column.end else text, width, right=column.right)


def _notes(sheet: TableContent, number: int) -> list[Line]:
    """What is said below a row: one line, or under the cursor all of it."""
    row, selected = sheet.rows[number], number == sheet.viewport.cursor
    note = one_line(sheet.table.note(sheet.cluster, row))
    is_redundant = sheet.table.stream and (not selected or display_width(note) <= sheet.last_width)
    if not note or is_redundant:
        return []
    style = sheet.table.severity(sheet.cluster, row) or "dim"
    text_width = max(1, sheet.width - MARGIN - 2)
    texts = wrap(note, text_width)[:SAID] if selected else [truncate(note, text_width)]
    branches = ["└", *" " * (SAID - 1)]
    return [
        fit_line((Span(f"{' ' * MARGIN}{branch} {text}", style),), sheet.width)
        for branch, text in zip(branches, texts, strict=False)
    ]
