"""``service logs``, ``task logs`` and ``stack logs``: what containers on all nodes say."""

import queue
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final

import click

from swarmlet.cli import places, services
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.log_lines import TaskLogLine
from swarmlet.cli.log_reader import (
    EVERYTHING,
    LogSource,
    service_log_source,
    stream_lines,
    task_log_source,
)
from swarmlet.cli.log_view import LogPrinter
from swarmlet.cli.options import SERVICE, STACK, TASK, F
from swarmlet.cli.problems import BadValue
from swarmlet.cli.stack import require_stack_services
from swarmlet.cli.times import to_unix_time

Json = Any

#: Pieces of logs that may wait to be printed.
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
        # Docker's, for what is so here anyway: whole lines, and names of tasks without identifiers.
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
        [task_log_source(places.find_latest_task(app, name)) for name in task],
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
    """Several logs at once. Threads, since each waits for its own; they end with the process."""
    batches: queue.Queue[list[TaskLogLine] | Exception | None] = queue.Queue(WAITING)

    def run(reader: Callable[[], Iterator[list[TaskLogLine]]]) -> None:
        try:
            for lines in reader():
                batches.put(lines)
            batches.put(None)
        except Exception as exc:  # noqa: BLE001 - it is raised where it can be told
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
