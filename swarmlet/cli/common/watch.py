"""``--watch`` for list commands: redraws the table on a terminal, prints changes on a pipe."""

import json
import shutil
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import click

from swarmlet.cli.app import App, CapturedOutput
from swarmlet.cli.common import ago, template
from swarmlet.cli.common.polling import RetryingPoller
from swarmlet.model.json_types import Json
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line

#: Seconds between two refreshes.
PERIOD: Final = 1.0


def watch(read: Callable[[], object]) -> None:
    """Run a list command repeatedly, until it is interrupted."""
    app = click.get_current_context().ensure_object(App)
    if app.is_terminal() and app.style.startswith("table") and not app.quiet:
        _redraw(app, read)
    else:
        _follow(app, read)


def _redraw(app: App, read: Callable[[], object]) -> None:
    frame = LiveRegion()
    table = list[str]()
    warnings = list[str]()
    retry = RetryingPoller(app, warnings.append)
    while True:
        output = retry.poll(lambda: _capture(app, read))
        if output is not None:
            table = output.data
            warnings[:] = output.warnings
        lines = [*table, *warnings]
        console.echo(frame.render(lines, *shutil.get_terminal_size()), newline=False)
        app.sleep(PERIOD)


class LiveRegion:
    def __init__(self) -> None:
        self._lines: Sequence[str] = ()
        self._size = (0, 0)
        self._height = 0

    def render(self, lines: Sequence[str], columns: int, rows: int) -> str:
        """Return the terminal output that replaces the last drawn lines, cut to fit the screen."""
        if (lines, (columns, rows)) == (self._lines, self._size):
            return ""
        up = f"\x1b[{self._height}F" if self._height else ""
        if self._size not in ((0, 0), (columns, rows)):
            up = "\x1b[H"  # after a resize, the block's position is unknown
        self._lines = lines
        self._size = (columns, rows)
        max_lines = max(1, rows - 2)
        visible = (
            [*lines[:max_lines], f"… and {len(lines) - max_lines} more"]
            if len(lines) > max_lines
            else lines
        )
        self._height = len(visible)
        text = "".join(f"{console.join(line)}\x1b[K\n" for line in visible)
        return console.TrustedText(f"{up}\x1b[?7l{text}\x1b[J\x1b[?7h")


def _follow(app: App, read: Callable[[], object]) -> None:
    style = app.style
    app.style = "json"  # so that the rows are captured
    compiled = (
        None if style.startswith("table") or style == "json" else template.FormatTemplate(style)
    )
    retry = RetryingPoller(app, app.note)
    before: dict[str, Json] = {}
    warnings: list[str] = []
    while True:
        output = retry.poll(lambda: _capture(app, read))
        if output is not None:
            if output.warnings != warnings:
                warnings = output.warnings
                for warning in warnings or ["the warning does not apply any more"]:
                    console.echo(warning, err=True)
            current = {_row_key(row): row for row in output.rows}
            for row in diff_rows(before, current):
                if app.quiet:
                    app.out(one_line(_row_key(row)))
                else:
                    app.out(compiled.render(row) if compiled else json.dumps(row))
            before = current
        app.sleep(PERIOD)


def diff_rows(before: Mapping[str, Json], current: Mapping[str, Json]) -> list[Json]:
    """Compare two tables; return the rows with ``Change`` set to added, changed or removed."""
    changed_rows = [
        {**row, "Change": "removed"} for key, row in before.items() if key not in current
    ]
    for key, row in current.items():
        if key not in before:
            changed_rows.append({**row, "Change": "added"})
        elif _without_ages(row) != _without_ages(before[key]):
            changed_rows.append({**row, "Change": "changed"})
    return changed_rows


def _without_ages(row: Json) -> Json:
    return {
        key: text.steady if isinstance(text, ago.AgeText) else text for key, text in row.items()
    }


def _row_key(row: Json) -> str:
    return str(row.get("ID") or row["Name"])


def _capture(app: App, read: Callable[[], object]) -> CapturedOutput:
    with app.capture_output() as output:
        read()
    return output
