"""``service logs``, ``task logs`` and ``stack logs``: the output of containers on all nodes."""

import queue
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

import click

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import message_codes, services, task_lookup
from swarmlet.cli.common.log_lines import (
    EVERYTHING,
    LogSource,
    TaskLogLine,
    service_log_source,
    stream_lines,
    task_log_source,
)
from swarmlet.cli.common.options import SERVICE, STACK, TASK, F
from swarmlet.cli.common.tasks import NameCache
from swarmlet.cli.common.times import to_unix_time
from swarmlet.cli.errors import BadValue, PartialFailure
from swarmlet.cli.stack.commands import require_stack_services
from swarmlet.client.api import Json, quote_segment
from swarmlet.runtime.plain_text import one_line

#: The maximum number of batches of lines that are queued for printing.
WAITING: Final = 16

_TAIL: Final = re.compile(r"all|\d{1,9}")


def _options(function: F) -> F:
    for option in (
        click.option("-t", "--timestamps", is_flag=True, help="Show timestamps."),
        click.option(
            "--since",
            default="",
            metavar="TIME",
            help="Show lines since this time: 10m (ago), or a date.",
        ),
        click.option(
            "-n", "--tail", default="all", metavar="N", help="Show the last N lines of each task."
        ),
        click.option("-f", "--follow", is_flag=True, help="Keep running and show new lines."),
        click.option("--raw", is_flag=True, help="Do not show the names of tasks."),
        # Docker's flags, accepted and ignored: lines are never cut, and have no task IDs.
        click.option("--no-trunc", "--no-task-ids", is_flag=True, hidden=True, expose_value=False),
    ):
        function = option(function)
    return function


@click.command(
    epilog=example("swarmlet service logs -f web", "swarmlet service logs --since 10m web api")
)
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@_options
@pass_app
def service(app: App, /, service: tuple[str, ...], **how: Json) -> None:
    """Show the logs of services, from all nodes."""
    _show(app, [service_log_source(services.get_service(app, name)) for name in service], how)


@click.command(epilog=example("swarmlet stack logs -f --tail 10 shop"))
@click.argument("stack", type=STACK)
@_options
@pass_app
def stack(app: App, /, stack: str, **how: Json) -> None:
    """Show the logs of all tasks of a stack."""
    _show(app, [service_log_source(service) for service in require_stack_services(app, stack)], how)


@click.command(epilog=example("swarmlet task logs web.1", "swarmlet task logs q3x0f8c1a2"))
@click.argument("task", nargs=-1, required=True, type=TASK)
@_options
@pass_app
def task(app: App, /, task: tuple[str, ...], **how: Json) -> None:
    """Show the logs of tasks, also of tasks that have ended."""
    _show(
        app,
        [task_log_source(task_lookup.find_latest_task(app, name)) for name in task],
        how,
        show_names=len(task) > 1,
    )


def _show(
    app: App, sources: Sequence[LogSource], options: Mapping[str, Json], *, show_names: bool = True
) -> None:
    if not _TAIL.fullmatch(options["tail"]):
        raise BadValue(
            f"--tail: {options['tail']!r} is not a number of lines", advice="use a number, or all"
        )
    query = {
        **EVERYTHING,
        "follow": str(int(options["follow"])),
        "tail": options["tail"],
        "since": to_unix_time("--since", options["since"]),
    }
    view = LogPrinter(
        app, timestamps=options["timestamps"], show_names=show_names and not options["raw"]
    )
    readers = [partial(stream_lines, app, source, query) for source in sources]
    if options["follow"]:
        batches = _read_concurrently(readers)
    else:
        batches = (lines for reader in readers for lines in reader())
        if options["tail"] != "all":  # few enough to be put in order
            all_lines = [line for lines in batches for line in lines]
            batches = iter([sorted(all_lines, key=attrgetter("time"))])
    for lines in batches:
        view.show(lines)
    view.end()


def _read_concurrently(
    readers: Sequence[Callable[[], Iterator[list[TaskLogLine]]]],
) -> Iterator[list[TaskLogLine]]:
    """Yield batches from several logs as they arrive, each read by a daemon thread."""
    batches: queue.Queue[list[TaskLogLine] | Exception | None] = queue.Queue(WAITING)

    def run(reader: Callable[[], Iterator[list[TaskLogLine]]]) -> None:
        try:
            for lines in reader():
                batches.put(lines)
            batches.put(None)
        except Exception as exc:  # noqa: BLE001 - raised again in the main thread
            batches.put(exc)

    for reader in readers:
        threading.Thread(target=run, args=(reader,), daemon=True).start()
    remaining = len(readers)
    while remaining:
        batch = batches.get()
        if isinstance(batch, Exception):
            raise batch
        if batch is None:
            remaining -= 1
        else:
            yield batch


# --- output -------------------------------------------------------------------------------------

#: The colours of tasks, assigned in the order of their first lines.
COLOURS: Final = ("cyan", "yellow", "green", "magenta", "blue", "bright_cyan", "bright_yellow")

_STDERR: Final = 2


class LogPrinter:
    """Prints the log lines of many tasks behind their names; their stderr goes to stderr."""

    def __init__(self, app: App, *, timestamps: bool, show_names: bool) -> None:
        self._app = app
        self._timestamps = timestamps
        self._show_names = show_names
        self._heads: dict[str, tuple[str, str]] = {}  # by task: its name, and its colour
        self._names: NameCache | None = None
        self._incomplete_notice = ""

    def show(self, lines: Sequence[TaskLogLine]) -> None:
        """Print a batch of log lines. An error about missing logs is saved for :meth:`end`."""
        for stream, group in groupby(lines, attrgetter("stream")):
            if stream == SYSTEM_ERROR:
                self._incomplete_notice = b" ".join(line.text for line in group).decode(
                    errors="replace"
                )
                continue
            err = stream == _STDERR
            self._app.out_lines([self._format_line(line, err=err) for line in group], err=err)

    def end(self) -> None:
        """Raise PartialFailure if the logs of some tasks could not be read."""
        if self._incomplete_notice:
            reasons = message_codes.missing_log_reasons(self._incomplete_notice)
            raise PartialFailure(
                "some logs could not be read", why=reasons, advice="swarmlet node ls"
            )

    def _format_line(self, line: TaskLogLine, *, err: bool) -> bytes:
        head = self._head(line, err=err) if self._show_names and line.task else ""
        time = line.time + b" " if self._timestamps and line.time else b""
        return head.encode() + time + line.text

    def _head(self, line: TaskLogLine, *, err: bool) -> str:
        """Return the prefix of a line, such as ``web.1@wrk-1 | ``, padded to the widest so far."""
        if line.task not in self._heads:
            colour = COLOURS[len(self._heads) % len(COLOURS)]
            self._heads[line.task] = (one_line(self._name(line)), colour)
        name, colour = self._heads[line.task]
        width = max(len(other) for other, _ in self._heads.values())
        return self._app.colorize(f"{name:<{width}} | ", colour, err=err)

    def _name(self, line: TaskLogLine) -> str:
        self._names = self._names or NameCache(self._app)
        node = self._names.node({"NodeID": line.node})
        task = self._app.client.find(f"/tasks/{quote_segment(line.task)}")
        return f"{self._names.task(task) if task else line.task}@{node}"
