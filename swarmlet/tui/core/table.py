"""Draws tables: which columns fit, and which rows are visible."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import AnyColumn, AnyTable
from swarmlet.display.times import local_text
from swarmlet.model.dashboard import BoardRow
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.text import Line, display_width, fit_line, fit_text, keep_end, wrap_text


class Viewport(NamedTuple):
    """The view settings of a table: cursor (-1 for none), first row, marks and sort order."""

    cursor: int = -1
    top: int = 0
    marks: frozenset[str] = frozenset()
    sort: str = ""
    backwards: bool = False
    wide: bool = False


# Chooses the columns that fit, and draws only the visible rows.

#: Cells between columns, and before the first one: the cursor, a mark or a warning, a blank.
GAP: Final = 2
MARGIN: Final = 3
#: Lines of the note below the row under the cursor. Other rows get what there is room for.
MAX_NOTE_LINES: Final = 6
#: The size of the evenly spread sample of rows that determines the column widths.
MEASURED: Final = 200

#: Columns that are shown, with their widths.
ColumnLayout = Sequence[tuple[AnyColumn, int]]


class RenderedTable(NamedTuple):
    """A drawn table: its lines, the index of its first visible row, and each line's row index."""

    lines: list[Line]
    top: int
    rows: list[int]


class TableContent(NamedTuple):
    table: AnyTable
    cluster: ClusterModel
    rows: Sequence[BoardRow]
    viewport: Viewport
    width: int
    #: Of the last column, once the columns are laid out.
    last_width: int = 0
    #: Lines of the note of each row that is not under the cursor.
    note_lines: int = 1


def content_widths(
    table: AnyTable, cluster: ClusterModel, rows: Sequence[BoardRow]
) -> tuple[int, ...]:
    """The width of each column's longest text, in a sample of the rows."""
    sample = rows[:: len(rows) // MEASURED + 1]
    return tuple(
        max((display_width(column.cell(cluster, row).text) for row in sample), default=0)
        if column.max_width
        else column.min_width
        for column in table.columns
    )


def layout_columns(
    table: AnyTable, preferred: Sequence[int], available: int, *, wide: bool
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


def draw_table(content: TableContent, preferred: Sequence[int], height: int) -> RenderedTable:
    """Draw a table's titles and the rows around its cursor, in at most ``height`` lines."""
    table = content.table
    viewport = content.viewport
    width = content.width
    columns = layout_columns(table, preferred, width, wide=viewport.wide)
    head = fit_line(tuple(_title_spans(columns, viewport)), width)
    if not content.rows:
        return RenderedTable(
            [head, fit_line((Span(" " * MARGIN + table.empty, "dim"),), width)], 0, []
        )
    content = content._replace(last_width=columns[-1][1])
    content = _with_longest_notes(content, height - 1)
    top = _first_visible_row(content, height - 1)
    lines = [head]
    numbers = []
    for number in range(top, len(content.rows)):
        if len(lines) >= height:
            break
        row_lines = [_draw_row(content, columns, number), *_draw_note(content, number)]
        del row_lines[height - len(lines) :]
        lines += row_lines
        numbers += [number] * len(row_lines)
    return RenderedTable(lines, top, numbers)


def _with_longest_notes(content: TableContent, height: int) -> TableContent:
    """Give the explanations below rows as many lines as leave the important rows visible."""
    count = _rows_to_see(content, height)
    if count < height:
        for lines in range(MAX_NOTE_LINES, 1, -1):
            longer = content._replace(note_lines=lines)
            if _line_count(longer, 0, count) <= height:
                return longer
    return content


def _rows_to_see(content: TableContent, height: int) -> int:
    """How many rows must stay visible: up to the last troubled row of the first screen, or all.

    Healthy rows further down give way, or a long list would cut off the reasons.
    """
    first_screen = enumerate(content.rows[:height], 1)
    troubled = [n for n, row in first_screen if content.table.severity(content.cluster, row)]
    return max(troubled, default=len(content.rows))


def _line_count(content: TableContent, first: int, end: int) -> int:
    return sum(1 + len(_draw_note(content, number)) for number in range(first, end))


def _title_spans(columns: ColumnLayout, viewport: Viewport) -> Iterator[Span]:
    yield Span(" " * (MARGIN - GAP))
    arrow = "▴" if viewport.backwards else "▾"
    for column, width in columns:
        mark = arrow if column.title == viewport.sort else ""
        text = fit_text(column.title + mark, width, right=column.right)
        yield Span(" " * GAP + text, "sorted" if mark else "head")


def _first_visible_row(content: TableContent, height: int) -> int:
    """The first row to show: the previous one, adjusted to keep the cursor visible."""
    viewport = content.viewport
    count = len(content.rows)
    top = min(viewport.top, count - 1)
    if viewport.cursor >= 0:
        top = min(max(top, viewport.cursor - height + 1), viewport.cursor)
        while top < viewport.cursor and _line_count(content, top, viewport.cursor + 1) > height:
            top += 1
    # No blank lines below the last row while there are rows above the first.
    while top > 0 and count - top < height and _line_count(content, top - 1, count) <= height:
        top -= 1
    return top


def _draw_row(content: TableContent, columns: ColumnLayout, number: int) -> Line:
    """Draw one row. The row under the cursor has one colour, to be readable in every theme."""
    row = content.rows[number]
    selected = number == content.viewport.cursor
    level = content.table.severity(content.cluster, row)
    mark = (
        Span("●", "accent")
        if row.id in content.viewport.marks
        else Span("!" if level else " ", level)
    )
    spans = [Span("▸" if selected else " "), mark, Span(" ")]
    for column, width in columns:
        text, style = column.cell(content.cluster, row)
        spans += [Span(_fit_cell(text, width, column), style), Span(" " * GAP)]
    line = fit_line(spans[:-1], content.width)
    return (Span("".join(span.text for span in line), "cursor"),) if selected else line


def _fit_cell(text: str, width: int, column: AnyColumn) -> str:
    return fit_text(keep_end(text, width) if column.end else text, width, right=column.right)


def _draw_note(content: TableContent, number: int) -> list[Line]:
    """Draw the explanation below a table row, such as the reason of a failure."""
    row = content.rows[number]
    selected = number == content.viewport.cursor
    note = one_line(content.table.note(content.cluster, row))
    is_redundant = content.table.stream and (
        not selected or display_width(note) <= content.last_width
    )
    if not note or is_redundant:
        return []
    # Only the branch has the colour: sentences in yellow cannot be read on a light terminal.
    level = content.table.severity(content.cluster, row)
    style = "" if level else "dim"
    max_lines = MAX_NOTE_LINES if selected else content.note_lines
    texts = wrap_text(local_text(content.cluster, note), content.width - MARGIN - 2, max_lines)
    branches = ["└", *" " * (MAX_NOTE_LINES - 1)]
    return [
        fit_line(
            (Span(f"{' ' * MARGIN}{branch} ", level or "dim"), Span(text, style)), content.width
        )
        for branch, text in zip(branches, texts, strict=False)
    ]
