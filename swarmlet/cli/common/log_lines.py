"""Reads the logs of services and tasks from the API, as lines with their task and node."""

import json
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from swarmlet.api.core import log_lines
from swarmlet.api.core.log_lines import LogDecoder
from swarmlet.cli.app import App
from swarmlet.client.api import quote_segment, split_lines
from swarmlet.client.objects import get_object
from swarmlet.client.typed import decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import TASKS, ApiTask
from swarmlet.model.api.merged_logs import LogNotice, LogUpdate, MergedLine, TaskOfLog
from swarmlet.runtime.plain_text import shown_text
from swarmlet.runtime.private_values import without_values


class TaskLogLine(NamedTuple):
    """A log line with its origin. ``task`` is "" for a line that the API itself wrote."""

    stream: int
    time: bytes
    task: str
    node: str
    text: bytes


def parse_log_line(line: log_lines.LogLine) -> TaskLogLine:
    time, _, rest = line.text.partition(b" ")
    details, _, text = rest.partition(b" ")
    attributes = dict(parse_qsl(details.decode(errors="replace"), separator=","))
    task = attributes.get("com.docker.swarm.task.id")
    node = attributes.get("com.docker.swarm.node.id", "")
    if not task:
        return TaskLogLine(line.stream, b"", "", "", line.text)
    return TaskLogLine(line.stream, time, task, node, text)


class LogPart(NamedTuple):
    """A part of a merged log: tasks with their first lines, lines, and notices of missing ones."""

    tasks: list[TaskOfLog]
    lines: list[TaskLogLine]
    missing: list[LogNotice]


def read_log_parts(chunks: Iterable[bytes]) -> Iterator[LogPart]:
    """Decode the response of a route of merged logs."""
    for document in map(json.loads, split_lines(chunks)):
        update = decode(document, LogUpdate)
        yield LogPart(update.tasks, list(map(_in_bytes, update.lines)), update.missing)


def _in_bytes(line: MergedLine) -> TaskLogLine:
    text = line.data or line.text.encode()
    return TaskLogLine(line.stream, line.time.encode(), line.task, "", text)


#: The query for both streams, with the timestamp, task and node of each line.
EVERYTHING: Final = {"stdout": "1", "stderr": "1", "details": "1", "timestamps": "1"}


class LogSource(NamedTuple):
    path: str
    tty: bool


def service_log_source(service: ApiService) -> LogSource:
    container = service.spec.task_template.container
    return LogSource(f"/services/{quote_segment(service.id)}/logs", container.tty)


def task_log_source(task: ApiTask) -> LogSource:
    return LogSource(f"/tasks/{quote_segment(task.id)}/logs", task.spec.container.tty)


def last_lines(app: App, task: str, count: int) -> list[str]:
    """Fetch the last log lines of the task with this ID; none if the log is unavailable."""
    query = {**EVERYTHING, "tail": str(count)}
    try:
        source = task_log_source(get_object(app.client, TASKS, task))
        entries = [
            line for lines in stream_lines(app, source, query) for line in lines if line.task
        ]
    except SwarmletError:
        return []
    last = sorted(entries, key=attrgetter("time"))[-count:]
    return [shown_text(line.text.decode(errors="replace")).rstrip() for line in last]


def stream_lines(
    app: App, source: LogSource, query: Mapping[str, str]
) -> Iterator[list[TaskLogLine]]:
    """Request a log, and yield batches of lines as they arrive."""
    return read_log_lines(source, app.client.stream(source.path, query))


def read_log_lines(source: LogSource, pieces: Iterable[bytes]) -> Iterator[list[TaskLogLine]]:
    """Decode the chunks of a log that was requested with :data:`EVERYTHING` into lines."""
    splitter = LogDecoder(tty=source.tty)
    for piece in pieces:
        yield [parse_log_line(line) for line in splitter.feed(piece)]
    yield [parse_log_line(line) for line in splitter.flush()]


def quoted_log(app: App, lines: list[str], hint: str) -> list[str]:
    """Log lines as they are shown below an error, followed by a hint; empty without lines."""
    # A program that cannot connect often prints its address, with the password.
    shown = (without_values(line, app.private_variables) for line in lines)
    return [*(f"  | {line}" for line in shown), hint] if lines else []
