"""Logs as they are printed: each line with its task's name in front, in colour on a terminal."""

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli.app import App
from swarmlet.cli.log_lines import TaskLogLine
from swarmlet.cli.problems import PartialFailure, sanitize_line, strip_control_chars
from swarmlet.cli.tasks import NameCache
from swarmlet.client import quote_segment

#: Colours of tasks, in the order in which they speak up.
COLOURS: Final = ("cyan", "yellow", "green", "magenta", "blue", "bright_cyan", "bright_yellow")

_STDERR: Final = 2


class LogPrinter:
    """Prints lines of many tasks; what was an error there is one here."""

    def __init__(self, app: App, *, timestamps: bool, show_names: bool) -> None:
        self._app = app
        self._timestamps = timestamps
        self._show_names = show_names
        self._heads: dict[str, tuple[str, str]] = {}  # by task: its name, and its colour
        self._names: NameCache | None = None
        self._incomplete_notice = ""

    def show(self, lines: Sequence[TaskLogLine]) -> None:
        """Print lines."""
        for stream, group in groupby(lines, attrgetter("stream")):
            if stream == SYSTEM_ERROR:
                self._incomplete_notice = b" ".join(line.text for line in group).decode(
                    errors="replace"
                )
                continue
            err = stream == _STDERR
            self._app.write_raw(
                b"".join(self._format_line(line, err=err) for line in group), err=err
            )

    def end(self) -> None:
        """Say what is missing. Raises PartialFailure."""
        if self._incomplete_notice:
            reasons = self._incomplete_notice.rpartition("reasons: ")[2].strip()
            raise PartialFailure(
                "some logs could not be read", why=reasons, advice="swarmlet node ls"
            )

    def _format_line(self, line: TaskLogLine, *, err: bool) -> bytes:
        head = self._head(line, err=err) if self._show_names and line.task else ""
        time = line.time + b" " if self._timestamps and line.time else b""
        text = sanitize_line(line.text) if self._app.is_terminal(err=err) else line.text
        return head.encode() + time + text

    def _head(self, line: TaskLogLine, *, err: bool) -> str:
        """``web.1@wrk-1 | ``, as wide as the widest so far."""
        if line.task not in self._heads:
            colour = COLOURS[len(self._heads) % len(COLOURS)]
            self._heads[line.task] = (strip_control_chars(self._name(line)), colour)
        name, colour = self._heads[line.task]
        width = max(len(other) for other, _ in self._heads.values())
        return self._app.colorize(f"{name:<{width}} | ", colour, err=err)

    def _name(self, line: TaskLogLine) -> str:
        self._names = self._names or NameCache(self._app)
        node = self._names.node({"NodeID": line.node})
        task = self._app.client.find(f"/tasks/{quote_segment(line.task)}")
        return f"{self._names.task(task) if task else line.task}@{node}"
