"""The dashboard's lists: filtering, sorting, the cursor and marks. Pure."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources import (
    events,
    images,
    jobs,
    managers,
    networks,
    nodes,
    problems,
    routes,
    secrets,
    services,
    stacks,
    tasks,
    volumes,
    work,
)
from swarmlet.display.table import AnyColumn, AnyTable
from swarmlet.model.dashboard import BoardRow
from swarmlet.tui.core import filters, local_lists
from swarmlet.tui.core.state import Pane
from swarmlet.tui.core.table import content_widths

TABLES: Final[dict[str, AnyTable]] = {
    table.name: table
    for table in (
        services.TABLE,
        nodes.TABLE,
        tasks.TABLE,
        stacks.TABLE,
        networks.TABLE,
        events.TABLE,
        managers.TABLE,
        routes.TABLE,
        problems.TABLE,
        volumes.TABLE,
        volumes.BACKUPS,
        jobs.TABLE,
        jobs.RUNS,
        work.TABLE,
        images.TABLE,
        secrets.file_table("secret"),
        secrets.file_table("config"),
        local_lists.CONTEXT_TABLE,
        local_lists.FORWARD_TABLE,
    )
}


def refresh_pane(pane: Pane, cluster: ClusterModel) -> Pane:
    """Recompute a pane's rows from the cluster. The cursor stays on its row if that exists."""
    table = TABLES[pane.table]
    all_rows: Sequence[BoardRow] = table.rows(cluster, pane.scope)
    if pane.query:
        fits = filters.row_filter(table, cluster, pane.query)
        all_rows = [row for row in all_rows if fits(row)]
    if pane.only_problems:
        all_rows = [row for row in all_rows if table.severity(cluster, row)]
    if pane.viewport.sort:
        all_rows = _sort_rows(table, cluster, all_rows, pane)
    rows = tuple(all_rows)
    viewport = pane.viewport._replace(cursor=_cursor_position(table, pane, rows))
    marked = viewport.marks and viewport.marks & {row.id for row in rows}
    return replace(
        pane,
        rows=rows,
        viewport=viewport._replace(marks=marked),
        widths=content_widths(table, cluster, rows),
    )


def _sort_rows(
    table: AnyTable, cluster: ClusterModel, rows: Sequence[BoardRow], pane: Pane
) -> list[BoardRow]:
    column = next(column for column in table.columns if column.title == pane.viewport.sort)
    key = column.key or (lambda cluster, row: column.cell(cluster, row).text)
    backwards = column.high_first != pane.viewport.backwards
    return sorted(rows, key=lambda row: key(cluster, row), reverse=backwards)


def _cursor_position(table: AnyTable, pane: Pane, rows: Sequence[BoardRow]) -> int:
    cursor = pane.viewport.cursor
    if pane.row is None or (table.stream and cursor == 0):
        return 0
    if cursor < len(rows) and rows[cursor].id == pane.row.id:
        return cursor
    matches = (number for number, row in enumerate(rows) if row.id == pane.row.id)
    return next(matches, max(0, min(cursor, len(rows) - 1)))


def move_cursor_to(pane: Pane, index: int) -> Pane:
    """Move a pane's cursor to a row, clamped to the existing rows."""
    cursor = max(0, min(index, len(pane.rows) - 1))
    return replace(pane, viewport=pane.viewport._replace(cursor=cursor))


def position_after(key: str, position: int, *, height: int, last: int) -> int:
    """Where a key leads in a list or a text: up, down, pgup, pgdn, first or last."""
    page = max(1, height - 1)
    steps = {"up": -1, "down": 1, "pgup": -page, "pgdn": page}
    return position + steps[key] if key in steps else {"first": 0, "last": last}[key]


def move_cursor(pane: Pane, key: str) -> Pane:
    cursor = position_after(key, pane.viewport.cursor, height=pane.height, last=len(pane.rows) - 1)
    return move_cursor_to(pane, cursor)


def toggle_mark(pane: Pane) -> Pane:
    """Toggle the mark of the row under the cursor, and move to the next row."""
    if pane.row is None:
        return pane
    marks = pane.viewport.marks ^ {pane.row.id}
    return move_cursor(replace(pane, viewport=pane.viewport._replace(marks=marks)), "down")


def selected_rows(pane: Pane) -> tuple[BoardRow, ...]:
    """The rows that an action applies to: the marked rows, else the row under the cursor."""
    marks = tuple(row for row in pane.rows if row.id in pane.viewport.marks)
    return marks or ((pane.row,) if pane.row else ())


def cycle_sort(pane: Pane) -> Pane:
    """Sort by the next column; after the last one, in the natural order again."""
    columns: Sequence[AnyColumn] = TABLES[pane.table].columns
    titles = ["", *(column.title for column in columns if not column.wide or pane.viewport.wide)]
    after = titles[(titles.index(pane.viewport.sort) + 1) % len(titles)]
    return replace(pane, viewport=pane.viewport._replace(sort=after, backwards=False))
