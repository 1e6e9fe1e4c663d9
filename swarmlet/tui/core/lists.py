"""Lists under a cursor: what is in them, in which order, and how one moves. Pure."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.model.board import BoardRow
from swarmlet.tui.core import filters
from swarmlet.tui.core.cluster import ClusterModel
from swarmlet.tui.core.resources import events, managers, networks, nodes, services, stacks, tasks
from swarmlet.tui.core.state import Pane
from swarmlet.tui.core.table import ColumnSpec, TableSpec, content_widths

TABLES: Final[dict[str, TableSpec]] = {
    table.name: table
    for table in (
        services.TABLE,
        nodes.TABLE,
        tasks.TABLE,
        stacks.TABLE,
        networks.TABLE,
        events.TABLE,
        managers.TABLE,
    )
}


def refresh_pane(pane: Pane, cluster: ClusterModel) -> Pane:
    """A pane with the rows that it has now. The cursor stays on its row while that is there."""
    table = TABLES[pane.table]
    all_rows: Sequence[BoardRow] = table.rows(cluster, pane.scope)
    if pane.sought:
        fits = filters.row_filter(table, cluster, pane.sought)
        all_rows = [row for row in all_rows if fits(row)]
    if pane.troubled:
        all_rows = [row for row in all_rows if table.severity(cluster, row)]
    if pane.look.sort:
        all_rows = _sort_rows(table, cluster, all_rows, pane)
    rows = tuple(all_rows)
    viewport = pane.look._replace(cursor=_cursor(table, pane, rows))
    marked = viewport.marks and viewport.marks & {row.id for row in rows}
    return replace(
        pane,
        rows=rows,
        look=viewport._replace(marks=marked),
        wants=content_widths(table, cluster, rows),
    )


def _sort_rows(
    table: TableSpec, cluster: ClusterModel, rows: Sequence[BoardRow], pane: Pane
) -> list[BoardRow]:
    column = next(column for column in table.columns if column.title == pane.look.sort)
    key = column.key or (lambda cluster, row: column.cell(cluster, row).text)
    backwards = column.high_first != pane.look.backwards
    return sorted(rows, key=lambda row: key(cluster, row), reverse=backwards)


def _cursor(table: TableSpec, pane: Pane, rows: Sequence[BoardRow]) -> int:
    cursor = pane.look.cursor
    if pane.row is None or (table.stream and cursor == 0):
        return 0
    if cursor < len(rows) and rows[cursor].id == pane.row.id:
        return cursor
    matches = (number for number, row in enumerate(rows) if row.id == pane.row.id)
    return next(matches, max(0, min(cursor, len(rows) - 1)))


def move_cursor_to(pane: Pane, index: int) -> Pane:
    """A pane with the cursor on a row, or as near as there are rows."""
    return replace(pane, look=pane.look._replace(cursor=max(0, min(index, len(pane.rows) - 1))))


def move_cursor(pane: Pane, key: str) -> Pane:
    """A pane after a key that moves the cursor."""
    cursor, page = pane.look.cursor, max(1, pane.height - 1)
    targets = {
        "up": cursor - 1,
        "down": cursor + 1,
        "pgup": cursor - page,
        "pgdn": cursor + page,
        "first": 0,
        "last": len(pane.rows) - 1,
    }
    return move_cursor_to(pane, targets[key])


def toggle_mark(pane: Pane) -> Pane:
    """Mark the row under the cursor, or take its mark away, and go on to the next."""
    if pane.row is None:
        return pane
    marks = pane.look.marks ^ {pane.row.id}
    return move_cursor(replace(pane, look=pane.look._replace(marks=marks)), "down")


def selected_rows(pane: Pane) -> tuple[BoardRow, ...]:
    """What an action is done to: all that is marked, else what the cursor is on."""
    marks = tuple(row for row in pane.rows if row.id in pane.look.marks)
    return marks or ((pane.row,) if pane.row else ())


def cycle_sort(pane: Pane) -> Pane:
    """Sort by the next column; after the last one, in the natural order again."""
    columns: Sequence[ColumnSpec] = TABLES[pane.table].columns
    titles = ["", *(column.title for column in columns if not column.wide or pane.look.wide)]
    after = titles[(titles.index(pane.look.sort) + 1) % len(titles)]
    return replace(pane, look=pane.look._replace(sort=after, backwards=False))
