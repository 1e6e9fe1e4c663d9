"""``stats``: the resource usage of tasks on all nodes, now or in the last two days."""

import shutil
from collections.abc import Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, NO_TRUNC, ObjectNameType
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.task.peaks import print_peaks
from swarmlet.client.typed import follow
from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.display.resources.tasks import task_name, task_node, task_usage
from swarmlet.errors import About
from swarmlet.model.api.dashboard import STREAM_BOARD, BoardQuery
from swarmlet.model.dashboard import TaskRow
from swarmlet.model.quantities import format_bytes
from swarmlet.runtime import console

COLUMNS: Final = (
    Column("TASK", "Name", 0),
    Column("NODE", "Node", 1),
    Column("CPU", "CPUPerc"),
    Column("MEMORY", "MemUsage"),
    Column("NET IN / OUT", "NetIO", 3),
    Column("READ / WRITTEN", "BlockIO", 4),
    Column("PIDS", "PIDs", 2),
)

#: Moves the cursor to the top left, and clears the screen.
_CLEAR_SCREEN: Final = console.TrustedText("\x1b[H\x1b[J")

#: The terminal lines not used for tasks: the titles, the count of hidden rows, and the cursor.
_OTHER_LINES: Final = 3


@click.command(
    epilog=example(
        "swarmlet stats",
        "swarmlet stats --no-stream shop_web shop_db.1",
        "swarmlet stats --since 12h",
        "swarmlet stats --since 02:00 --until 04:00 shop_db",
    )
)
@click.argument(
    "names",
    nargs=-1,
    metavar="[SERVICE|STACK|TASK]...",
    type=ObjectNameType("service", "stack", "task"),
)
@click.option("--no-stream", is_flag=True, help="Show the usage once, and end.")
@click.option(
    "--since",
    default="",
    metavar="TIME",
    help="Show the peaks since this time, such as 12h (ago) or 22:00. Two days are kept.",
)
@click.option("--until", default="", metavar="TIME", help="Show the peaks until this time.")
@FORMAT
@NO_TRUNC
@pass_app
def stats(app: App, names: tuple[str, ...], since: str, until: str, *, no_stream: bool) -> None:
    """Show the resource usage of tasks: processor, memory, network, disk and processes.

    It runs until Ctrl-C, even if its output is piped. For one table, add --no-stream.

    With --since, show the highest processor and memory usage of each node and service, and when
    that was. Name services, stacks or nodes to see how their usage changed over that time.
    """
    if since or until:
        print_peaks(app, names, since, until)
        return
    if not no_stream and not app.is_terminal():
        app.note("this goes on until Ctrl-C; for one table, add --no-stream")
    cluster = ClusterModel()
    for board in follow(app.client, STREAM_BOARD, BoardQuery()):
        if board.doubt not in {"", cluster.stale_reason}:
            app.warn(f"this may be old: {board.doubt}")
        cluster = apply_board(cluster, board)
        if not board.samples:
            continue
        rows = [_row(cluster, task) for task in _running_tasks(cluster, names)]
        redraw = app.is_terminal() and not no_stream and app.style == "table"
        max_rows = shutil.get_terminal_size().lines - _OTHER_LINES if redraw else len(rows)
        if redraw:
            console.echo(_CLEAR_SCREEN, newline=False)
        print_table(app, COLUMNS, rows[:max_rows])
        if len(rows) > max_rows:
            app.note(f"… and {len(rows) - max_rows} more")
        if no_stream:
            return


def _running_tasks(cluster: ClusterModel, names: Sequence[str]) -> list[TaskRow]:
    """The named running tasks, or all, by CPU usage. Raises NoSuchObject."""
    tasks = [t for t in cluster.tasks.values() if not names or _names(cluster, t) & set(names)]
    for name in names:
        if not any(name in _names(cluster, task) for task in tasks):
            raise NoSuchObject(
                f"{name} has no tasks",
                advice="swarmlet service ls lists services",
                about=About("task", (name,)),
            )
    return sorted(
        (task for task in tasks if task.state == "running"),
        key=lambda task: (-task_usage(cluster, task).cpu, task_name(cluster, task)),
    )


def _names(cluster: ClusterModel, task: TaskRow) -> set[str]:
    service = cluster.services.get(task.service)
    owners = (service.name, service.stack) if service else ()
    return {task_name(cluster, task), task.id, task.service, *owners}


def _row(cluster: ClusterModel, task: TaskRow) -> TableRow:
    row = {"ID": task.id, "Name": task_name(cluster, task), "Node": task_node(cluster, task)}
    usage = cluster.sample.tasks.get(task.id)
    if usage is None:  # its node does not answer, or has no sample yet
        return row | dict.fromkeys(("CPUPerc", "MemUsage", "NetIO", "BlockIO", "PIDs"), "-")
    limit = f" / {format_bytes(task.memory)}" if task.memory else ""
    return {
        **row,
        "CPUPerc": f"{usage.cpu / 1e7:.1f}%",
        "MemUsage": format_bytes(usage.memory) + limit,
        "NetIO": f"{format_bytes(usage.received)}/s / {format_bytes(usage.sent)}/s",
        "BlockIO": f"{format_bytes(usage.read)}/s / {format_bytes(usage.written)}/s",
        "PIDs": str(usage.processes or "-"),
    }
