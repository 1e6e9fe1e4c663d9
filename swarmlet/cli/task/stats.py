"""``stats``: the resource usage of tasks on all nodes."""

import shutil
from collections.abc import Mapping, Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, NO_TRUNC, ObjectNameType
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import NoSuchObject
from swarmlet.client.api import Json
from swarmlet.model.sizes import format_bytes
from swarmlet.runtime import console

COLUMNS: Final = (
    Column("TASK", "Name", 0),
    Column("NODE", "Node", 1),
    Column("CPU", "CPUPerc"),
    Column("MEMORY", "MemUsage"),
    Column("NET IN / OUT", "NetIO", 3),
    Column("READ / WRITTEN", "BlockIO", 4),
)

#: Moves the cursor to the top left, and clears the screen.
_CLEAR_SCREEN: Final = console.TrustedText("\x1b[H\x1b[J")

#: The terminal lines not used for tasks: the titles, the count of hidden rows, and the cursor.
_OTHER_LINES: Final = 3


@click.command(
    epilog=example("swarmlet stats", "swarmlet stats --no-stream web db.1", "swarmlet stats api")
)
@click.argument(
    "names", nargs=-1, metavar="[SERVICE|TASK]...", type=ObjectNameType("service", "task")
)
@click.option("--no-stream", is_flag=True, help="Show the usage once, and end.")
@FORMAT
@NO_TRUNC
@pass_app
def stats(app: App, names: tuple[str, ...], style: str, *, no_stream: bool, no_trunc: bool) -> None:
    """Show the resource usage of tasks: processor, memory, network and disk."""
    usage, stale_reason = StatsTable(), ""
    for board in app.client.stream_json("/swarmlet/board"):
        usage.update(board)
        if board.get("doubt", "") not in {"", stale_reason}:
            app.warn(f"this may be old: {board['doubt']}")
        stale_reason = board.get("doubt", "")
        if not board.get("samples"):
            continue
        rows = usage.rows(names)
        redraw = app.is_terminal() and not no_stream and (style or app.style) in {"", "table"}
        max_rows = shutil.get_terminal_size().lines - _OTHER_LINES if redraw else len(rows)
        if redraw:
            console.echo(_CLEAR_SCREEN, newline=False)
        print_table(app, COLUMNS, rows[:max_rows], style=style, no_trunc=no_trunc)
        if len(rows) > max_rows:
            app.note(f"… and {len(rows) - max_rows} more")
        if no_stream:
            return


class StatsTable:
    """The tasks and their resource usage, built up from the API's stream of cluster updates."""

    def __init__(self) -> None:
        self._tables: dict[str, dict[str, Json]] = {"nodes": {}, "services": {}, "tasks": {}}
        self._usage: Mapping[str, Sequence[int]] = {}

    def update(self, board: Json) -> None:
        """Apply one message of the stream."""
        for name, table in self._tables.items():
            if board.get("whole"):
                table.clear()
            table |= {row["id"]: row for row in board.get("rows", {}).get(name, ())}
            for ident in board.get("gone", {}).get(name, ()):
                table.pop(ident, None)
        if samples := board.get("samples"):
            self._usage = samples[-1].get("tasks", {})

    def rows(self, names: Sequence[str]) -> list[TableRow]:
        """Return rows for the named running tasks, or all, by CPU usage. Raises NoSuchObject."""
        tasks = [(task, self._name(task)) for task in self._tables["tasks"].values()]
        for name in names:
            if not any(self._matches_name(task, task_name, name) for task, task_name in tasks):
                raise NoSuchObject(
                    f"{name} has no tasks", advice="swarmlet service ls lists services"
                )
        visible = [
            (task, task_name)
            for task, task_name in tasks
            if task["state"] == "running"
            and (not names or any(self._matches_name(task, task_name, name) for name in names))
        ]
        visible.sort(key=lambda pair: (-self._usage.get(pair[0]["id"], (0,))[0], pair[1]))
        return [self._row(task, task_name) for task, task_name in visible]

    def _matches_name(self, task: Json, task_name: str, name: str) -> bool:
        service = self._tables["services"].get(task["service"], {})
        return name in {task_name, task["id"], task["service"], service.get("name")}

    def _name(self, task: Json) -> str:
        service = self._tables["services"].get(task["service"], {}).get("name", task["service"])
        return f"{service}.{task.get('slot') or self._node(task)}"

    def _node(self, task: Json) -> str:
        node = task.get("node", "")
        return str(self._tables["nodes"].get(node, {}).get("name", node))

    def _row(self, task: Json, task_name: str) -> TableRow:
        row = {"ID": task["id"], "Name": task_name, "Node": self._node(task)}
        usage = self._usage.get(task["id"])
        if usage is None:  # its node does not answer, or has no sample yet
            return row | dict.fromkeys(("CPUPerc", "MemUsage", "NetIO", "BlockIO"), "-")
        cpu, memory, received, sent, read, written = usage
        limit = f" / {format_bytes(task['memory'])}" if task.get("memory") else ""
        return {
            **row,
            "CPUPerc": f"{cpu / 1e7:.1f}%",
            "MemUsage": format_bytes(memory) + limit,
            "NetIO": f"{format_bytes(received)}/s / {format_bytes(sent)}/s",
            "BlockIO": f"{format_bytes(read)}/s / {format_bytes(written)}/s",
        }
