"""``GET /swarmlet/logs``: the merged logs of services, stacks and tasks, as JSON lines."""

import re
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio

from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes.events import parse_time
from swarmlet.errors import InvalidInput
from swarmlet.features.logs.cluster_log import ClusterLog, LogBatch, LoggedTask
from swarmlet.features.logs.core.notices import slot_name
from swarmlet.features.logs.selection import LogSelection, routed_services, select_logs
from swarmlet.model.api.merged_logs import LineQuery, LogQuery, LogUpdate, MergedLine, TaskOfLog
from swarmlet.model.logs.lines import BEGINNING, END, REQUESTS, LogEntry, LogFilter, log_time
from swarmlet.model.quantities import quote_input
from swarmlet.runtime.pacing import run_step
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: The most lines that ``last`` may select, and the most names and searched bytes in a request.
MAX_LAST: Final = 10_000
MAX_NAMES: Final = 200
MAX_TEXT: Final = 1000

_COUNT: Final = re.compile(r"[0-9]{1,9}")


async def _send_json(log: ClusterLog) -> None:
    async def send(batch: LogBatch) -> None:
        lines = await run_step(lambda: list(map(_line_json, batch.entries)))
        tasks = [_task_json(log.call.backend.view(), task) for task in batch.tasks]
        update = LogUpdate(tasks, lines, [*batch.notices])
        await log.call.exchange.send(msgspec.json.encode(update) + b"\n")

    await log.run(send)


def _task_json(view: StoreView, logged: LoggedTask) -> TaskOfLog:
    origin = logged.origin
    task, node = view.task(origin.task_id), node_name(view, logged.node_id)
    has_ended = task is None or not task.is_active or task.status.state.ended
    return TaskOfLog(origin.task_id, slot_name(origin, node), origin.service_name, node, has_ended)


def _line_json(entry: LogEntry) -> MergedLine:
    try:
        text, data = entry.text.decode(), b""
    except UnicodeDecodeError:
        text, data = entry.text.decode(errors="replace"), entry.text
    return MergedLine(entry.time.decode(errors="replace"), entry.task_id, entry.stream, text, data)


async def read_logs(call: ApiCall, query: LogQuery) -> ApiResponse:
    """Stream the selected lines in the order of time, and notices about missing ones."""
    services, stacks, tasks = (
        list(filter(None, names.split(","))) for names in (query.service, query.stack, query.task)
    )
    if not 0 < len(services) + len(stacks) + len(tasks) <= MAX_NAMES:
        raise InvalidInput(f"name 1 to {MAX_NAMES} services, stacks or tasks")
    lines = _parse_filter(call, query)
    view = await fresh_view(call)
    selection = await select_logs(call, view, services=services, stacks=stacks, tasks=tasks)
    return _respond(call, selection, lines, follow=query.follow)


async def read_requests(call: ApiCall, query: LineQuery) -> ApiResponse:
    """``GET /swarmlet/routes/logs``: the requests of routes, like the lines of other logs."""
    names = list(filter(None, query.service.split(",")))
    if len(names) > MAX_NAMES:
        raise InvalidInput(f"name at most {MAX_NAMES} services or host names")
    lines, view = _parse_filter(call, query), await fresh_view(call)
    services = [s for name in names or [""] for s in routed_services(view, name) or [name] if s]
    selection = await select_logs(call, view, services=services, kind=REQUESTS)
    return _respond(call, selection, lines, follow=query.follow)


def _respond(
    call: ApiCall, selection: LogSelection, lines: LogFilter, *, follow: bool
) -> ApiResponse:
    log = ClusterLog(call, selection, lines, follow=follow)
    return ApiResponse(
        headers=[(b"Content-Type", b"application/x-ndjson")],
        stream=lambda: stream_to_client(call, lambda: _send_json(log)),
    )


def _parse_filter(call: ApiCall, query: LineQuery) -> LogFilter:
    since = parse_time(query.since)
    until = parse_time(query.until)
    if query.until and until < since:
        raise InvalidInput("until is before since")
    text = query.grep.encode()
    if len(text) > MAX_TEXT:
        raise InvalidInput(f"the text to search for is longer than {MAX_TEXT} bytes")
    last = _parse_count(query.last, "last")
    if last is not None and last > MAX_LAST:
        raise InvalidInput(f"last is {last}: at most {MAX_LAST} lines are allowed")
    return LogFilter(
        since=log_time(since) if since else BEGINNING,
        until=log_time(until) if query.until else END,
        text=text,
        ignore_case=query.ignore_case,
        tail=_parse_count(query.tail, "tail"),
        last=last,
    )


def _parse_count(text: str, name: str) -> int | None:
    text = text or "all"
    if text != "all" and not _COUNT.fullmatch(text):
        raise InvalidInput(f"{name} is {quote_input(text)}: a number of lines, or all, is needed")
    return None if text == "all" else int(text)


async def stream_to_client(call: ApiCall, run: Callable[[], Awaitable[None]]) -> None:
    """Run a function that streams a response, until it returns or the client disconnects."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call.exchange.watch_client)
        await run()
        nursery.cancel_scope.cancel()
