"""Reads the logs of services and tasks from the API, as lines that know their task."""

from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from swarmlet.api.core import log_lines
from swarmlet.api.core.log_lines import MultiplexedLogDecoder, TtyLogDecoder
from swarmlet.cli.app import App
from swarmlet.client.api import Json, quote_segment
from swarmlet.errors import SwarmletError


class TaskLogLine(NamedTuple):
    """A line, and whose it is. ``task`` is "" for one that is no task's: the API's own."""

    stream: int
    time: bytes
    task: str
    node: str
    text: bytes


def parse_log_line(line: log_lines.LogLine) -> TaskLogLine:
    """A line that was asked for with details and timestamps."""
    time, _, rest = line.text.partition(b" ")
    details, _, text = rest.partition(b" ")
    attributes = dict(parse_qsl(details.decode(errors="replace"), separator=","))
    task = attributes.get("com.docker.swarm.task.id")
    node = attributes.get("com.docker.swarm.node.id", "")
    if not task:
        return TaskLogLine(line.stream, b"", "", "", line.text)
    return TaskLogLine(line.stream, time, task, node, text)


#: What the API is asked for, so that each line tells whose it is.
EVERYTHING: Final = {"stdout": "1", "stderr": "1", "details": "1", "timestamps": "1"}


class LogSource(NamedTuple):
    """A log of the API, and whether its containers have terminals."""

    path: str
    tty: bool


def service_log_source(service: Json) -> LogSource:
    """The log of a service."""
    return LogSource(
        f"/services/{quote_segment(service['ID'])}/logs", _tty(service["Spec"]["TaskTemplate"])
    )


def task_log_source(task: Json) -> LogSource:
    """The log of a task."""
    return LogSource(f"/tasks/{quote_segment(task['ID'])}/logs", _tty(task["Spec"]))


def _tty(template: Json) -> bool:
    return bool((template.get("ContainerSpec") or {}).get("TTY"))


def last_lines(app: App, task: str, count: int) -> list[str]:
    """The last lines of a task, by its identifier; none where they cannot be had."""
    query = {**EVERYTHING, "tail": str(count)}
    try:
        source = task_log_source(app.client.get(f"/tasks/{quote_segment(task)}"))
        entries = [
            line for lines in stream_lines(app, source, query) for line in lines if line.task
        ]
    except SwarmletError:
        return []
    last = sorted(entries, key=attrgetter("time"))[-count:]
    return [line.text.decode(errors="replace").rstrip() for line in last]


def stream_lines(
    app: App, source: LogSource, query: Mapping[str, str]
) -> Iterator[list[TaskLogLine]]:
    """A log, in pieces as they come."""
    return read_log_lines(source, app.client.stream(source.path, query))


def read_log_lines(source: LogSource, pieces: Iterable[bytes]) -> Iterator[list[TaskLogLine]]:
    """The lines of a log that was asked for with :data:`EVERYTHING`."""
    splitter = TtyLogDecoder() if source.tty else MultiplexedLogDecoder()
    for piece in pieces:
        yield [parse_log_line(line) for line in splitter.feed(piece)]
    yield [parse_log_line(line) for line in splitter.flush()]
