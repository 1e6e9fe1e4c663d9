"""Logs of services and tasks, for the dashboard."""

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import trio
import trio.abc

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli import log_lines, log_reader
from swarmlet.cli.problems import rewrite_docker_message
from swarmlet.client import Client, quote_segment
from swarmlet.errors import SwarmletError
from swarmlet.tui import feed
from swarmlet.tui.state import DashboardMessage, FollowLog, LinesReceived, PagerLine

#: Lines of each task with which a log begins.
TAIL: Final = 200
_STDERR: Final = 2
#: What steers a terminal: colours, the cursor, its title.
_CONTROL_SEQUENCE: Final = re.compile(
    r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\-_])"
)

#: The name of a task, by its identifier and that of its node.
TaskNamer = Callable[[str, str], str]


async def follow_log(
    client: Client, effect: FollowLog, name: TaskNamer, send: trio.abc.SendChannel[DashboardMessage]
) -> None:
    """Hand on a log until it ends, and say why it did."""

    def use(source: log_reader.LogSource, pieces: Iterator[bytes]) -> None:
        for lines in log_reader.read_log_lines(source, pieces):
            batch = LinesReceived(effect.number, tuple(_pager_line(line, name) for line in lines))
            trio.from_thread.run(send.send, batch)

    try:
        source = await trio.to_thread.run_sync(_source, client, effect, abandon_on_cancel=True)
        query = {**log_reader.EVERYTHING, "follow": "1", "tail": str(TAIL)}
        await feed.consume_stream(partial(_open, client, source, query), partial(use, source))
        end_message = "end of the log"
    except SwarmletError as error:
        end_message = rewrite_docker_message(error.message)
    await send.send(LinesReceived(effect.number, (), end_message))


def _open(
    client: Client,
    source: log_reader.LogSource,
    query: dict[str, str],
    on_open: feed.SocketCallback,
) -> Iterator[bytes]:
    return client.stream(source.path, query, on_open=on_open)


def _source(client: Client, effect: FollowLog) -> log_reader.LogSource:
    """Where the log is, and whether its containers have terminals."""
    details = client.get(f"/{effect.kind}s/{quote_segment(effect.id)}")
    return (
        log_reader.service_log_source(details)
        if effect.kind == "service"
        else log_reader.task_log_source(details)
    )


def _pager_line(line: log_lines.TaskLogLine, name: TaskNamer) -> PagerLine:
    text = _CONTROL_SEQUENCE.sub("", line.text.decode(errors="replace").rstrip("\r\n")).expandtabs()
    err = line.stream in (_STDERR, SYSTEM_ERROR)
    source = name(line.task, line.node) if line.task else ""
    return PagerLine(text, source, line.time.decode(errors="replace"), err)
