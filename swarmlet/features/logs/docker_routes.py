"""``/services/{id}/logs`` and ``/tasks/{id}/logs``: merged logs in the form of the Engine API."""

import re
from contextlib import suppress
from functools import partial
from typing import Final

from swarmlet.api.core import log_lines
from swarmlet.api.core.log_lines import LogLine
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes import tasks
from swarmlet.errors import InvalidInput, NotFound, Unavailable
from swarmlet.features.logs.cluster_log import ClusterLog, LogBatch, LoggedTask
from swarmlet.features.logs.node import LogServer
from swarmlet.features.logs.routes import stream_to_client
from swarmlet.features.logs.selection import LogSelection, select_logs
from swarmlet.features.logs.task_stubs import LIFETIME
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api.merged_logs import LogNotice
from swarmlet.model.logs.lines import (
    BEGINNING,
    END,
    STDERR,
    STDOUT,
    LogFilter,
    LogOrigin,
    LogTime,
    log_time,
)
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_step
from swarmlet.runtime.plain_text import one_line

# From this API version on, the content type shows whether the stream is multiplexed.
_TYPED: Final = (1, 42)

_TAIL: Final = re.compile("[0-9]+|all")
_NEGATIVE: Final = re.compile("-[0-9]+")
_TIME: Final = re.compile(r"(-?[0-9]{1,18})(?:\.([0-9]{1,9}))?")

#: The ID of the task to which notices about missing lines are attributed.
NOTICE_TASK: Final = "missing-logs"

#: Seconds for which a listed task has a stand-in, in case that it is removed just now.
_LISTED_LIFETIME: Final = 10.0


def _parse_filter(call: ApiCall) -> LogFilter:
    """Parse the query. Raises InvalidInput, in the words of Docker's daemon/cluster/services.go."""
    streams = tuple(n for n, name in ((STDOUT, "stdout"), (STDERR, "stderr")) if call.flag(name))
    tail = call.query.get("tail") or "all"
    if not streams:
        raise InvalidInput("Bad parameters: you must choose at least one stream")
    if _NEGATIVE.fullmatch(tail):
        raise InvalidInput("negative tail values not supported")
    if not _TAIL.fullmatch(tail):
        raise InvalidInput('tail value must be a positive integer or "all"')
    return LogFilter(
        since=_parse_time(call, "since") or BEGINNING,
        until=_parse_time(call, "until") or END,
        streams=streams,
        details=call.flag("details") and call.caller.role is not ClientRole.VIEWER,
        tail=None if tail == "all" or len(tail) > 18 else int(tail),
    )


def _parse_time(call: ApiCall, name: str) -> LogTime:
    text = call.query.get(name) or "0"
    if not (match := _TIME.fullmatch(text)):
        raise InvalidInput(f'could not parse {name} timestamp: "{text}"')
    instant = int(match[1]) * SECOND + int((match[2] or "").ljust(9, "0"))
    return log_time(instant) if instant > 0 else b""


async def service_logs(call: ApiCall) -> ApiResponse:
    """``GET /services/{id}/logs``: the logs of its tasks; with ``follow``, of new tasks too."""
    lines, view = _parse_filter(call), await fresh_view(call)
    selection = await select_logs(call, view, services=[call.params["id"]])
    service = next(filter(None, map(view.service, selection.selector.service_ids)), None)
    tty = service is not None and service.spec.task_template.container.tty
    return _DockerLog(call, service.id if service else "", tty=tty).response(selection, lines)


async def task_logs(call: ApiCall) -> ApiResponse:
    """``GET /tasks/{id}/logs``: the log of one task."""
    lines, view = _parse_filter(call), await fresh_view(call)
    selection = await select_logs(call, view, tasks=[call.params["id"]])
    task = next(iter(selection.listed_tasks), None)
    tty = task is not None and task.spec.container.tty
    return _DockerLog(call, task.service_id if task else "", tty=tty).response(selection, lines)


async def inspect_task(call: ApiCall) -> ApiResponse:
    """``GET /tasks/{id}``, which a client sends once for each task in a log, removed or not."""
    stub = None
    with suppress(Unavailable):
        stub = call.backend.part(LogServer).task_stubs.take(call.caller.name, call.params["id"])
    try:
        return await tasks.inspect_task(call)
    except NotFound:
        if stub is None:
            raise
        return ApiResponse(stub)


class _DockerLog:
    """Formats one client's log. Earlier services of the same name appear as ``service_id``."""

    def __init__(self, call: ApiCall, service_id: str, *, tty: bool) -> None:
        self._call = call
        self._service_id = service_id
        self._tty = tty
        self._has_timestamps = call.flag("timestamps")
        self._has_details = call.flag("details")
        self._details: dict[str, bytes] = {}
        self._failures: list[str] = []

    def response(self, selection: LogSelection, lines: LogFilter) -> ApiResponse:
        call = self._call
        log = ClusterLog(call, selection, lines, follow=call.flag("follow"))
        kind = "multiplexed" if call.version >= _TYPED and not self._tty else "raw"
        headers = [(b"Content-Type", f"application/vnd.docker.{kind}-stream".encode())]
        return ApiResponse(
            headers=headers, stream=lambda: stream_to_client(call, partial(self._run, log))
        )

    async def _run(self, log: ClusterLog) -> None:
        await log.run(self._send)
        if self._failures:
            await self._call.exchange.send(self._encode(_incomplete("; ".join(self._failures))))

    async def _send(self, batch: LogBatch) -> None:
        for task in batch.tasks:
            self._announce(task)
        data = await run_step(
            lambda: b"".join(
                [self._line(e.time, e.stream, e.task_id, e.text) for e in batch.entries]
            )
        )
        if data := data + b"".join(map(self._notice, batch.notices)):
            await self._call.exchange.send(data)

    def _announce(self, task: LoggedTask) -> None:
        """Prepare the details for a task's log lines, and a stub for ``GET /tasks/{id}``."""
        if not self._has_details:
            return
        call, origin = self._call, task.origin
        service_id = self._service_id or origin.service_id
        details = log_lines.format_details(
            (
                ("com.docker.swarm.node.id", task.node_id),
                ("com.docker.swarm.service.id", service_id),
                ("com.docker.swarm.task.id", origin.task_id),
            )
        )
        if call.caller.role is not ClientRole.VIEWER:  # they can have the values of variables
            details += filter(None, origin.details.split(b","))
        self._details[origin.task_id] = b",".join(sorted(details))
        stub = {
            "ID": origin.task_id,
            "ServiceID": service_id,
            "NodeID": task.node_id,
            "Slot": int(origin.slot) if origin.slot.isdecimal() else 0,
            "Spec": {"ContainerSpec": {}},
            "Status": {"State": "remove", "Message": "only its log is left"},
            "DesiredState": "remove",
        }
        lifetime = _LISTED_LIFETIME if call.backend.view().task(origin.task_id) else LIFETIME
        call.backend.part(LogServer).task_stubs.add(call.caller.name, stub, lifetime)

    def _notice(self, notice: LogNotice) -> bytes:
        """A notice as a line on stderr. Docker's own error line would fail the command."""
        if notice.failed:
            self._failures.append(notice.message)
        if notice.failed or self._tty or not self._call.flag("stderr"):
            return b""
        origin = LogOrigin(task_id=NOTICE_TASK, service_id="swarmlet", service_name="")
        self._announce(LoggedTask(origin, notice.node_id))
        text = f"warning: {one_line(notice.message)}\n".encode()
        return self._line(log_time(self._call.backend.now()), STDERR, NOTICE_TASK, text)

    def _line(self, time: LogTime, stream: int, task_id: str, text: bytes) -> bytes:
        if self._has_details:
            text = b"%s %s" % (self._details.get(task_id, b""), text)
        return self._encode(
            LogLine(stream, b"%s %s" % (time, text) if self._has_timestamps else text)
        )

    def _encode(self, line: LogLine) -> bytes:
        return line.text if self._tty else log_lines.frame_line(line)


def _incomplete(reason: str) -> LogLine:
    """The error line for an incomplete log, in Docker's words (swarmkit, manager/logbroker)."""
    text = (
        "Error grabbing logs: rpc error: code = Unknown desc = warning: incomplete log stream. "
        f"some logs could not be retrieved for the following reasons: {reason}\n"
    )
    return LogLine(log_lines.SYSTEM_ERROR, text.encode())
