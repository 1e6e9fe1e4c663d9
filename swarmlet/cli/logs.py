"""``logs``, and the ``logs`` of services, stacks, tasks and routes, from all nodes."""

import queue
import re
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple, TypedDict, Unpack

import click

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services, task_lookup
from swarmlet.cli.common.log_lines import (
    EVERYTHING,
    LogPart,
    LogSource,
    TaskLogLine,
    read_log_parts,
    service_log_source,
    stream_lines,
    task_log_source,
)
from swarmlet.cli.common.options import SERVICE, STACK, TASK, F, ObjectNameType
from swarmlet.cli.common.targets import EITHER, find_targets, services_of
from swarmlet.cli.common.tasks import NameCache
from swarmlet.cli.common.times import to_unix_time
from swarmlet.cli.errors import BadValue, NoSuchObject, PartialFailure
from swarmlet.cli.stacks.commands import require_stack_services
from swarmlet.client.api import RemoteError, is_unknown_route
from swarmlet.client.objects import find_object
from swarmlet.errors import NotSupported
from swarmlet.model import older_texts
from swarmlet.model.api.docker.tasks import TASKS
from swarmlet.model.api.merged_logs import READ_LOGS, READ_REQUESTS, LogNotice, LogQuery, TaskOfLog
from swarmlet.model.dashboard import task_label
from swarmlet.model.logs.lines import REQUESTS, STDERR
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line, shown_text

_COUNT: Final = re.compile(r"all|[0-9]{1,9}")


class LogOptions(NamedTuple):
    """The options of the commands for logs, as they were typed."""

    follow: bool = False
    tail: str = "all"
    last: str = "all"
    since: str = ""
    until: str = ""
    grep: str = ""
    ignore_case: bool = False
    timestamps: bool = False
    raw: bool = False
    #: The tasks' stderr goes to stdout too.
    merges_streams: bool = False
    #: Gets the socket of the log's stream, by which another thread can end it.
    on_open: Callable[[socket.socket], object] | None = None
    #: Gives the name before a task's lines, in place of ``web.1@wrk-1``.
    name_of: Callable[[TaskOfLog], str] | None = None
    #: Gets each line once, in order, and says whether to show it.
    is_new: Callable[[TaskLogLine], bool] | None = None


class CommonLogFlags(TypedDict):
    """The options that ``compose logs`` has too."""

    follow: bool
    tail: str
    since: str
    until: str
    timestamps: bool


class _LogFlags(CommonLogFlags):
    raw: bool
    last: str
    grep: str
    ignore_case: bool


def _options(function: F) -> F:
    for option in (
        click.option("-t", "--timestamps", is_flag=True, help="Show timestamps."),
        click.option("-i", "--ignore-case", is_flag=True, help="Let --grep ignore case."),
        click.option("--grep", default="", metavar="TEXT", help="Show only lines with this text."),
        click.option("--until", default="", metavar="TIME", help="Show lines up to this time."),
        click.option(
            "--since",
            default="",
            metavar="TIME",
            help="Show lines since this time: 10m (ago), or a date.",
        ),
        click.option(
            "--last",
            default="all",
            metavar="N",
            help="Show the last N lines of all tasks together.",
        ),
        click.option(
            "-n", "--tail", default="all", metavar="N", help="Show the last N lines of each task."
        ),
        click.option("-f", "--follow", is_flag=True, help="Keep running and show new lines."),
        click.option("--raw", is_flag=True, help="Do not show the names of tasks."),
        # Docker's flags, accepted and ignored.
        click.option("--no-trunc", "--no-task-ids", is_flag=True, hidden=True, expose_value=False),
    ):
        function = option(function)
    return function


@click.command(epilog=example("swarmlet logs -f shop_web", "swarmlet logs --last 100 shop"))
@click.argument(
    "names", nargs=-1, required=True, metavar="SERVICE|STACK...", type=ObjectNameType(*EITHER)
)
@_options
@pass_app
def logs(app: App, /, names: tuple[str, ...], **how: Unpack[_LogFlags]) -> None:
    """Show the logs of services or stacks, from all nodes, also of tasks that were removed."""
    options = LogOptions(**how)
    _log_query(options)  # refuses a wrong value before the first request
    targets = find_targets(app, names, "logs")

    def older_sources() -> list[LogSource]:
        members = services_of(targets)
        return [service_log_source(services.get_service(app, member.id)) for member in members]

    by_kind = {kind: ",".join(t.name for t in targets if t.kind == kind) for kind in EITHER}
    _show(app, by_kind, older_sources, options)


@click.command(
    epilog=example(
        "swarmlet service logs -f shop_web",
        "swarmlet service logs --since 2d --until 1d --grep error shop_web shop_api",
    )
)
@click.argument("service", nargs=-1, required=True, type=SERVICE)
@_options
@pass_app
def service(app: App, /, service: tuple[str, ...], **how: Unpack[_LogFlags]) -> None:
    """Show the logs of services, from all nodes, also of tasks that were removed."""
    show_service_logs(app, service, LogOptions(**how))


def show_service_logs(app: App, names: Sequence[str], options: LogOptions) -> None:
    def older_sources() -> list[LogSource]:
        return [service_log_source(services.get_service(app, name)) for name in names]

    _show(app, {"service": ",".join(names)}, older_sources, options)


@click.command(epilog=example("swarmlet stack logs -f --last 100 shop"))
@click.argument("stack", nargs=-1, required=True, type=STACK)
@_options
@pass_app
def stack(app: App, /, stack: tuple[str, ...], **how: Unpack[_LogFlags]) -> None:
    """Show the logs of all tasks of stacks, also of tasks that were removed."""
    show_stack_logs(app, stack, LogOptions(**how))


def show_stack_logs(app: App, names: Sequence[str], options: LogOptions) -> None:
    def older_sources() -> list[LogSource]:
        members = (member for name in names for member in require_stack_services(app, name))
        return list(map(service_log_source, members))

    _show(app, {"stack": ",".join(names)}, older_sources, options)


@click.command(epilog=example("swarmlet task logs shop_web.1", "swarmlet task logs q3x0f8c1a2"))
@click.argument("task", nargs=-1, required=True, type=TASK)
@_options
@pass_app
def task(app: App, /, task: tuple[str, ...], **how: Unpack[_LogFlags]) -> None:
    """Show the logs of tasks, also of tasks that have ended or were removed."""
    show_task_logs(app, task, LogOptions(**how), show_names=len(task) > 1)


def show_task_logs(
    app: App, names: Sequence[str], options: LogOptions, *, show_names: bool
) -> None:
    def older_sources() -> list[LogSource]:
        return [task_log_source(task_lookup.find_latest_task(app, name)) for name in names]

    references = [_task_reference(app, name) for name in names]
    targets = {"task": ",".join(references)}
    _show(app, targets, older_sources, options, show_names=show_names)


@click.command(
    epilog=example("swarmlet route logs -f", "swarmlet route logs --grep proxy: shop.example.com")
)
@click.argument("service", nargs=-1, type=SERVICE)
@_options
@pass_app
def route(app: App, /, service: tuple[str, ...], **how: Unpack[_LogFlags]) -> None:
    """Show the HTTP requests to services (default: all). A host name selects its services.

    A route with --http-log logs all its requests. Other routes log only some of the errors that the
    proxy itself returned. --tail means --last.
    """
    last = how["tail"] if how["last"] == "all" else how["last"]
    options = LogOptions(**how)._replace(last=last, tail="all")
    query = _log_query(options).about({"service": ",".join(service)})
    printer = LogPrinter(app, timestamps=how["timestamps"], show_names=not how["raw"])
    printer.show_all(read_log_parts(app.client.stream(READ_REQUESTS.target(query))))


def _task_reference(app: App, name: str) -> str:
    """The ID of a listed task; else the name, for which the nodes search their archives."""
    try:
        return task_lookup.find_latest_task(app, name).id
    except NoSuchObject:
        return name


def _show(
    app: App,
    targets: Mapping[str, str],
    older_sources: Callable[[], Sequence[LogSource]],
    options: LogOptions,
    *,
    show_names: bool = True,
) -> None:
    query = _log_query(options)
    printer = LogPrinter(
        app,
        timestamps=options.timestamps,
        show_names=show_names and not options.raw,
        merges_streams=options.merges_streams,
        name_of=options.name_of,
        is_new=options.is_new,
    )
    try:
        chunks = app.client.stream(READ_LOGS.target(query.about(targets)), on_open=options.on_open)
        printer.show_all(read_log_parts(chunks))
    except RemoteError as error:
        if not is_unknown_route(error):
            raise _with_advice(error, targets) from None
        given = {"until": query.until, "grep": query.grep, "last": query.last != "all"}
        if newer := [name for name, value in given.items() if value]:
            raise NotSupported(
                f"--{newer[0]} needs swarmlet 0.3.0 on the manager",
                advice="upgrade the manager, or leave the option out",
            ) from None
        printer.show_all(read_older_logs(app, older_sources(), query))


def _log_query(options: LogOptions) -> LogQuery:
    for name, count in (("tail", options.tail), ("last", options.last)):
        if not _COUNT.fullmatch(count):
            raise BadValue(
                f"--{name}: {count!r} is not a number of lines",
                advice="use a number, or all",
            )
    since = to_unix_time("--since", options.since)
    until = to_unix_time("--until", options.until)
    if since and until and float(until) < float(since):
        raise BadValue("--until is before --since", advice="for yesterday: --since 2d --until 1d")
    return LogQuery(
        follow=options.follow,
        since="" if since.startswith("-") else since,
        until="0" if until.startswith("-") else until,
        grep=options.grep.encode(errors="replace").decode(),
        ignore_case=options.ignore_case,
        tail=options.tail,
        last=options.last,
    )


def _with_advice(error: RemoteError, targets: Mapping[str, str]) -> Exception:
    """The error for a stack or task that is not found, in the words of the other commands."""
    for kind in targets.keys() & {"stack", "task"}:
        if name := error.missing_name(kind, targets[kind].split(",")):
            advice = error.advice or f"swarmlet {kind} ls lists the {kind}s"
            return NoSuchObject(f"there is no {kind} {name}", advice=advice, about=error.about)
    return error


# --- output -------------------------------------------------------------------------------------

#: The colours of tasks, assigned in the order of their first lines.
COLOURS: Final = ("cyan", "yellow", "green", "magenta", "blue", "bright_cyan", "bright_yellow")


#: A line without a newline continues only if it has at least this many bytes.
_SHORTEST_PIECE: Final = 4096


class LogPrinter:
    """Prints the log lines of many tasks behind their names; their stderr goes to stderr."""

    def __init__(
        self,
        app: App,
        *,
        timestamps: bool,
        show_names: bool,
        merges_streams: bool = False,
        name_of: Callable[[TaskOfLog], str] | None = None,
        is_new: Callable[[TaskLogLine], bool] | None = None,
    ) -> None:
        self._name_of = name_of
        self._is_new = is_new
        self._app = app
        self._merges_streams = merges_streams
        self._timestamps = timestamps
        self._show_names = show_names
        self._tasks: dict[str, tuple[str, str]] = {}  # by ID: its name, and its colour
        self._names: set[str] = set()
        self._width = 0
        self._heads: dict[tuple[str, bool], bytes] = {}
        self._unfinished: dict[bool, str] = {}  # by stream: the task whose line lacks its end

    def show_all(self, parts: Iterator[LogPart]) -> None:
        """Print a log. Raises PartialFailure at its end if some logs could not be read."""
        failures = []
        for part in parts:
            for task in part.tasks:
                self._add_task(task)
            for stream, lines in groupby(filter(self._is_new, part.lines), attrgetter("stream")):
                err = stream == STDERR and not self._merges_streams
                self._app.out_lines([self._format_line(line, err=err) for line in lines], err=err)
            for notice in part.missing:
                if notice.failed:
                    failures.append(notice.message)
                else:
                    self._app.warn(notice.message)
        if failures:
            raise PartialFailure(
                "some logs could not be read", why="; ".join(failures), advice="swarmlet node ls"
            )

    def _add_task(self, task: TaskOfLog) -> None:
        """Name a task ``web.1@wrk-1``; add its ID if it has ended or the name is already used."""
        if task.id in self._tasks:
            return
        is_plain = not task.ended and task.name not in self._names
        if is_plain:
            self._names.add(task.name)
        name = task.name if is_plain else task_label(task.name, task.id)
        if task.service.endswith(REQUESTS):
            name = task.service.removesuffix(REQUESTS)
        name = one_line(self._name_of(task) if self._name_of else f"{name}@{task.node}")
        self._tasks[task.id] = name, COLOURS[len(self._tasks) % len(COLOURS)]
        if len(name) > self._width:
            self._width = len(name)
            self._heads.clear()

    def _format_line(self, line: TaskLogLine, *, err: bool) -> bytes:
        unfinished = self._unfinished.pop(err, None)
        text = line.text
        if console.is_terminal(err=err):
            text = shown_text(text.decode(errors="replace"), colours=True).encode()
        elif not text.endswith(b"\n"):
            if self._show_names and len(text) < _SHORTEST_PIECE:  # the end of its log
                text += b"\n"
            else:
                self._unfinished[err] = line.task
        if unfinished == line.task:
            return text
        head = self._head(line.task, err=err) if self._show_names and line.task else b""
        time = line.time + b" " if self._timestamps and line.time else b""
        # Another task's unfinished line must end first, or the two would read as one.
        line_break = b"" if unfinished is None else b"\n"
        return line_break + head + time + text

    def _head(self, task_id: str, *, err: bool) -> bytes:
        """Return the prefix of a line, such as ``web.1@wrk-1 | ``, padded to the widest so far."""
        if (task_id, err) not in self._heads:
            name, colour = self._tasks.get(task_id, (one_line(task_id), ""))
            head = self._app.colorize(f"{name:<{self._width}} | ", colour, err=err)
            self._heads[task_id, err] = head.encode()
        return self._heads[task_id, err]


# --- older logs -----------------------------------------------------------------------------------


#: The maximum number of batches of lines that are queued for printing.
WAITING: Final = 16


def read_older_logs(app: App, sources: Sequence[LogSource], query: LogQuery) -> Iterator[LogPart]:
    """Yield the logs in the form of a merged log. Only follow, tail and since take effect."""
    names = NameCache(app)
    seen_ids = {""}
    for lines in _read_older_batches(app, sources, query):
        new = {line.task: line for line in lines if line.task not in seen_ids}
        seen_ids.update(new)
        errors = (
            line.text.decode(errors="replace") for line in lines if line.stream == SYSTEM_ERROR
        )
        yield LogPart(
            [_describe_task(app, names, line) for line in new.values()],
            [line for line in lines if line.stream != SYSTEM_ERROR],
            [LogNotice(message=older_texts.missing_log_reasons(e), failed=True) for e in errors],
        )


def _read_older_batches(
    app: App, sources: Sequence[LogSource], query: LogQuery
) -> Iterator[list[TaskLogLine]]:
    asked = {"follow": str(int(query.follow)), "tail": query.tail, "since": query.since}
    readers = [partial(stream_lines, app, source, EVERYTHING | asked) for source in sources]
    if query.follow:
        # A followed log never ends, so reading one after the other would show only the first.
        return _read_concurrently(readers)
    batches = (lines for reader in readers for lines in reader())
    if query.tail == "all":
        return batches  # whole logs may be too large to be sorted in memory
    all_lines = [line for lines in batches for line in lines]
    return iter([sorted(all_lines, key=attrgetter("time"))])


def _describe_task(app: App, names: NameCache, line: TaskLogLine) -> TaskOfLog:
    task = find_object(app.client, TASKS, line.task)
    name = names.task(task) if task else line.task
    node = names.node(line.node)
    return TaskOfLog(line.task, name, node=node)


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
