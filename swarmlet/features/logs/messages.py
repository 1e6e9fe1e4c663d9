"""The messages in which a manager requests logs from a node."""

from typing import Final

import msgspec

from swarmlet.model.logs.lines import (
    BEGINNING,
    LogEntry,
    LogFilter,
    LogGap,
    LogOrigin,
    LogSelector,
    LogTime,
)
from swarmlet.rpc.nodes import NodeMethod

#: Seconds between two pages of a node that has nothing else to send.
KEEPALIVE: Final = 5.0


class LogRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Requests logs. ``resume`` has the times from which tasks continue after a broken stream."""

    selector: LogSelector
    filter: LogFilter = LogFilter()
    follow: bool = False
    resume: dict[str, LogTime] = {}


class LogPage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part of a node's logs. The origin of a task comes with its first line.

    ``failures`` are the gaps in logs that exist but cannot be read now. ``started_at`` is set once
    all earlier lines are sent: it is the node's time of the request. ``error`` is why the node
    cannot answer at all.
    """

    entries: list[LogEntry] = []
    origins: list[LogOrigin] = []
    gaps: list[LogGap] = []
    failures: list[LogGap] = []
    started_at: LogTime = BEGINNING
    is_last: bool = False
    error: str = ""


#: A stream of pages. Any byte from the manager ends a followed log once its tasks have ended.
READ_LOGS: Final = NodeMethod[LogRequest, None]("read-logs", LogRequest)

#: Returns an origin of each service and stack with selected logs, even if they were deleted.
FIND_LOGS: Final = NodeMethod[list[LogSelector], list[list[LogOrigin]]](
    "find-logs", list[LogSelector], list[list[LogOrigin]]
)
