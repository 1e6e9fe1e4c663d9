"""The API routes that merge the logs of tasks, or HTTP access logs, from all nodes."""

from collections.abc import Mapping
from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Lines, TypedRoute


class LineQuery(ApiQuery, frozen=True, kw_only=True):
    """The filters that choose log lines. Times are written as for Docker's logs."""

    #: Names or IDs, separated by commas.
    service: str = ""
    follow: bool = False
    since: str = ""
    until: str = ""
    grep: str = ""
    ignore_case: bool = False
    #: The number of the last lines of each task, and of all tasks together.
    tail: str = "all"
    last: str = "all"


class LogQuery(LineQuery, frozen=True, kw_only=True):
    stack: str = ""
    task: str = ""

    def about(self, names: Mapping[str, str]) -> "LogQuery":
        """A copy of this query for the ``service``, ``stack`` or ``task`` given in ``names``."""
        return msgspec.structs.replace(
            self,
            service=names.get("service", ""),
            stack=names.get("stack", ""),
            task=names.get("task", ""),
        )


class TaskOfLog(ApiBody, frozen=True):
    """A task with lines in a log. ``ended``: it was stopped, replaced or removed."""

    id: str
    name: str
    service: str = ""
    node: str = ""
    ended: bool = False


class MergedLine(ApiBody, frozen=True, omit_defaults=True, gc=False):
    """One line of a task's log.

    If it is not UTF-8, ``text`` has replacement characters, and ``data`` the exact bytes.
    """

    time: str
    task: str
    stream: int
    text: str
    data: bytes = b""


class LogNotice(ApiBody, frozen=True, kw_only=True):
    """A notice that log lines are missing. With ``failed``, they exist but could not be read."""

    message: str
    failed: bool = False
    node_id: str = ""


class LogUpdate(msgspec.Struct, rename="pascal", frozen=True, omit_defaults=True):
    """One JSON line of a merged log's stream.

    A task is described in the update that has its first log line.
    """

    tasks: list[TaskOfLog] = []
    lines: list[MergedLine] = []
    missing: list[LogNotice] = []


READ_LOGS: Final = TypedRoute(
    "GET", "/swarmlet/logs", Permission.VIEW, LogQuery, Lines[LogUpdate], "0.3"
)
READ_REQUESTS: Final = TypedRoute(
    "GET", "/swarmlet/routes/logs", Permission.VIEW, LineQuery, Lines[LogUpdate], "0.4"
)
