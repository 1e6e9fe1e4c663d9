"""Prints lists as tables, as one JSON object per line, or through a template."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.runtime import console
from swarmlet.runtime.clock import in_local_zone
from swarmlet.runtime.plain_text import one_line

GAP: Final = 3
#: The minimum width to which a column shrinks, unless its title is longer.
MIN_WIDTH: Final = 8

#: The colour of a cell by its first word. A colour never carries information of its own.
COLOURS: Final = {
    "running": "green",
    "ready": "green",
    "leader": "green",
    "reachable": "green",
    "complete": "green",
    "ok": "green",
    "repaired": "blue",
    "problem": "red",
    "warning": "yellow",
    "preparing": "blue",
    "starting": "blue",
    "assigned": "blue",
    "accepted": "blue",
    "pending": "yellow",
    "drain": "yellow",
    "pause": "yellow",
    "disconnected": "yellow",
    "failed": "red",
    "rejected": "red",
    "down": "red",
    "unreachable": "red",
}


class Column(NamedTuple):
    """A table column. On a narrow terminal, columns with a higher ``shrinks`` are cut first."""

    title: str
    field: str
    shrinks: int = 0


TableRow = Mapping[str, str]


def print_table(
    app: App, columns: Sequence[Column], rows: Sequence[TableRow], *, key: str = ""
) -> None:
    """Print rows in the chosen ``--format``; with ``-q``, only their field ``key``.

    With ``--no-trunc``, no cell is cut, however narrow the terminal is.
    """
    if key and app.quiet:
        for row in rows:
            app.out(one_line(row[key]))
    elif app.style == "json":
        for row in rows:
            app.out_row(row)
    elif app.style == "table":
        width = None if app.no_trunc else app.width()
        for line in render_table(columns, rows, width=width, color=app.uses_color()):
            app.out(line)
    else:
        _render_template(app, columns, rows)


def render_table(
    columns: Sequence[Column], rows: Sequence[TableRow], *, width: int | None, color: bool = False
) -> list[str]:
    """Return the lines of a table no wider than ``width``. Cells are cut, never wrapped."""
    cells = [[in_local_zone(one_line(row.get(c.field, ""))) for c in columns] for row in rows]
    widths = [max([len(c.title), *(len(line[i]) for line in cells)]) for i, c in enumerate(columns)]
    if width is not None:
        _shrink(columns, widths, width)
    head = _line([one_line(c.title) for c in columns], widths, cut=width)
    return [head, *(_line(line, widths, color=color, cut=width) for line in cells)]


def _shrink(columns: Sequence[Column], widths: list[int], width: int) -> None:
    """Reduce the column ``widths`` in place until a table row fits into ``width``."""
    order = sorted(range(len(columns)), key=lambda i: -columns[i].shrinks)
    for i in order:
        excess = sum(widths) + GAP * (len(widths) - 1) - width
        if excess <= 0:
            return
        min_width = min(widths[i], max(MIN_WIDTH, len(columns[i].title)))
        widths[i] = max(min_width, widths[i] - excess)


def _line(
    cells: Sequence[str], widths: Sequence[int], *, color: bool = False, cut: int | None = None
) -> str:
    parts = []
    offset = 0
    for text, width in zip(cells, widths, strict=True):
        available = width if cut is None else min(width, cut - offset)
        if available <= 0:
            break
        visible = text if len(text) <= available else text[: available - 1] + "…"
        parts.append(_colorize(visible, color=color) + " " * (width - len(visible)))
        offset += width + GAP
    return console.TrustedText((" " * GAP).join(parts).rstrip())  # each cell is one plain line


def _colorize(text: str, *, color: bool) -> str:
    colour = COLOURS.get(text.split(" ", 1)[0].lower(), "") if color else ""
    return console.style(text, colour) if colour else text


def _render_template(app: App, columns: Sequence[Column], rows: Sequence[TableRow]) -> None:
    """Print each row through a template; the prefix ``table`` adds titles and aligns columns."""
    from swarmlet.cli.common import template  # noqa: PLC0415 - only a template needs it

    aligned = app.style.startswith("table ")
    compiled = template.FormatTemplate(app.style.removeprefix("table "))
    if not aligned:
        for row in rows:
            app.out(compiled.render(row))
        return
    titles = {c.field: c.title for c in columns}
    lines = [compiled.render(template.HeaderRow(titles)).split("\t")]
    lines += [compiled.render(row).split("\t") for row in rows]
    count = max(len(line) for line in lines)
    widths = [max(len(line[i]) for line in lines if i < len(line)) for i in range(count)]
    for line in lines:
        padded = [text.ljust(w + GAP) for text, w in zip(line, widths, strict=False)]
        app.out(console.TrustedText("".join(padded).rstrip()))
