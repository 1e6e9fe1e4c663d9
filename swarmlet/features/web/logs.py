"""Reads logs for the page: the lines of a view, the same as a file, and a task's last lines."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec

from swarmlet.api.http.exchange import Exchange
from swarmlet.features.web.core.guards import RESPONSE_HEADERS
from swarmlet.features.web.core.places import PagePlace, log_span
from swarmlet.features.web.local_api import LocalApi
from swarmlet.model.api.merged_logs import READ_LOGS, LogQuery, LogUpdate
from swarmlet.model.dashboard import task_label
from swarmlet.runtime.plain_text import shown_text

#: The most characters of a line on the page, and how many of them precede a search's match.
_LINE_CHARS: Final = 4000
_BEFORE_MATCH: Final = 200

#: The most tasks whose names a log keeps.
_LOG_TASKS: Final = 10_000


class PageLine(NamedTuple):
    """A log line as sent to the browser. ``task`` is an ID, and ``name`` that task's name.

    ``place`` numbers a task's lines with equal timestamps, which Podman gives to a burst of lines.
    """

    time: str
    task: str
    name: str
    node: str
    is_stderr: bool = False
    text: str = ""
    place: int = 0

    def shortened(self, search: str = "") -> "PageLine":
        """This line, or the part of it that has the searched text, with a mark at each cut."""
        match = self.text.lower().find(search.lower())
        start = match - _BEFORE_MATCH if match + len(search) > _LINE_CHARS else 0
        end = start + _LINE_CHARS
        text = self.text[start:end]
        if start > 0:
            text = f"… {text}"
        if end < len(self.text):
            text = f"{text} …"
        return self._replace(text=text)


def log_query(place: PagePlace, now: int) -> LogQuery:
    """The parameters that select the lines of a view of logs."""
    since, until = log_span(place, now)
    subject = {place.section.removesuffix("s"): place.name}
    subject = {"task": place.option("task")} if place.option("task") else subject
    query = LogQuery(grep=place.option("q"), ignore_case=True, since=since, until=until)
    return query.about(subject)


async def read_log(
    api: LocalApi, receive: Callable[[list[PageLine], list[str]], Awaitable[None]], query: LogQuery
) -> None:
    """Pass each part of a log to a callback: its lines, and the notes about missing ones."""
    tasks = dict[str, PageLine]()  # each task's last line, without its text

    async def decode(part: bytes) -> None:
        update = msgspec.json.decode(part, type=LogUpdate)
        for task in update.tasks:
            tasks[task.id] = PageLine("", task.id, task.name, task.node)
        lines = []
        for entry in update.lines:
            last = tasks.get(entry.task) or PageLine("", entry.task, "", "")
            tasks[last.task] = last._replace(
                time=entry.time,
                is_stderr=entry.stream == 2,
                place=last.place + 1 if last.time == entry.time else 0,
            )
            lines.append(tasks[last.task]._replace(text=shown_text(entry.text)))
        while len(tasks) > _LOG_TASKS:
            del tasks[next(iter(tasks))]
        await receive(lines, [entry.message for entry in update.missing])

    await api.follow(READ_LOGS.target(query), decode)


async def send_log_file(api: LocalApi, exchange: Exchange, query: LogQuery) -> None:
    """Answer with all selected lines, uncut. The response begins only once the API has agreed."""

    async def write(lines: list[PageLine], notes: list[str]) -> None:
        if not exchange.started:
            await exchange.start(200, [*RESPONSE_HEADERS, (b"Content-Type", b"text/plain")])
        rows = [f"{x.time} {task_label(x.name, x.task)}@{x.node} | {x.text}\n" for x in lines]
        rows += [f"swarmlet: {note}\n" for note in notes]
        await exchange.send_promptly("".join(rows).encode())

    await read_log(api, write, query)
    await write([], [])
    await exchange.end()
