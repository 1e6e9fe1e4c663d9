"""The values of task logs: lines, their origins, missing lines, and queries."""

import datetime as dt
import enum
import re
from collections.abc import Sequence
from typing import Final

import msgspec

from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.plain_text import shown_text

STDOUT: Final = 1
STDERR: Final = 2

#: A time in UTC as Docker writes it, with nine decimals. Such times sort as bytes.
LogTime = bytes

#: Bounds that sort before and after every time.
BEGINNING: Final = b""
END: Final = b"~"

_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_LAST_SECOND: Final = 253_402_300_799  # of the year 9999


def log_time(instant: int) -> LogTime:
    """Convert nanoseconds since the epoch to the time of a log line."""
    seconds, nanos = divmod(max(instant, 0), SECOND)
    moment = _EPOCH + dt.timedelta(seconds=min(seconds, _LAST_SECOND))
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{nanos:09d}Z".encode()


def instant_of(time: LogTime) -> Instant:
    """Convert the time of a log line to nanoseconds since the epoch."""
    moment = dt.datetime.fromisoformat(time[:19].decode()).replace(tzinfo=dt.UTC)
    return Instant(int(moment.timestamp()) * SECOND + int(time[20:29]))


class LogEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A line of a task. Without a final newline, it continues in the next entry or ends the log."""

    time: LogTime
    stream: int
    text: bytes
    task_id: str


#: The bytes that a line counts for besides its text: about what an engine stores with it.
ENTRY_OVERHEAD: Final = 64


def entries_size(entries: Sequence[LogEntry]) -> int:
    """The size of lines in bytes, as limits count it."""
    return sum([len(entry.text) for entry in entries]) + ENTRY_OVERHEAD * len(entries)


#: Follows a service's ID and name in the origin of its log of requests. No task has such an origin.
REQUESTS: Final = "/requests"


class LogOrigin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The task that wrote a log. ``slot`` is its number as users see it, or "" for a global task.

    ``details`` are the engine's attributes of each line, which may hold the values of variables.
    """

    task_id: str
    service_id: str
    service_name: str
    stack: str = ""
    slot: str = ""
    details: bytes = b""


class GapReason(enum.StrEnum):
    """Why lines are missing. The values are stored, and sent between nodes."""

    ROTATED = "rotated"
    TRIMMED = "trimmed"
    EXPIRED = "expired"
    EVICTED = "evicted"
    NOT_KEPT = "not-kept"
    DISK_FULL = "disk-full"
    CONTAINER_REMOVED = "container-removed"
    UNREADABLE = "unreadable"


class LogGap(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A time in which lines are missing. An origin without a task stands for several tasks."""

    origin: LogOrigin
    reason: GapReason
    first: LogTime = BEGINNING
    last: LogTime = END
    detail: str = ""


class LogSelector(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Selects tasks by the IDs of their services, by names, or by references to single tasks.

    Except for ``service_ids``, only tasks of ``visible_stacks`` match, unless that is None.
    """

    service_ids: frozenset[str] = frozenset()
    service_names: frozenset[str] = frozenset()
    stacks: frozenset[str] = frozenset()
    tasks: tuple[str, ...] = ()
    visible_stacks: frozenset[str] | None = None
    #: The services of listed tasks that have started. Deleted logs are recorded by service.
    task_services: dict[str, str] = {}

    def matches(self, origin: LogOrigin) -> bool:
        if origin.service_id in self.service_ids:
            return True
        if self.visible_stacks is not None and origin.stack not in self.visible_stacks:
            return False
        return (
            origin.service_name in self.service_names
            or origin.service_id in self.service_names
            or origin.stack in self.stacks
            or any(_is_task(origin, reference) for reference in self.tasks)
        )


#: The shortest prefix of an ID that selects a removed task.
_MIN_PREFIX: Final = 4


def _is_task(origin: LogOrigin, reference: str) -> bool:
    """Whether a reference is a task's ID or its prefix, alone or after a name, or its slot."""
    if reference in (origin.service_name, f"{origin.service_name}.{origin.slot}"):
        return True
    name, _, prefix = reference.rpartition(".")
    is_own_name = not name or name.startswith(f"{origin.service_name}.")
    return is_own_name and len(prefix) >= _MIN_PREFIX and origin.task_id.startswith(prefix)


def _shows(line: str, text: str) -> bool:
    """Whether a line contains a text. A tab also matches spaces, as copied from a terminal."""
    return text in line or ("\t" in line and re.sub(r"\s+", " ", text) in re.sub(r"\s+", " ", line))


class LogFilter(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Selects lines. ``tail`` limits the earlier lines of each task, ``last`` those of all."""

    since: LogTime = BEGINNING
    until: LogTime = END
    streams: tuple[int, ...] = (STDOUT, STDERR)
    text: bytes = b""
    ignore_case: bool = False
    tail: int | None = None
    last: int | None = None
    #: Whether the origins of lines need the engine's details.
    details: bool = False

    @property
    def passes_last_lines(self) -> bool:
        """Whether the filter keeps all of a log's last lines, so reading its tail is enough."""
        return self.until == END and not self.text and len(self.streams) > 1

    def overlaps(self, first: LogTime, last: LogTime) -> bool:
        return first <= self.until and last >= self.since

    def apply(self, entries: list[LogEntry]) -> list[LogEntry]:
        """The lines that pass, without regard to ``tail`` and ``last``."""
        if self.text:
            text = self.text.decode(errors="replace")
            # A text with controls in it can only mean the line as it was written.
            show = shown_text if shown_text(text) == text else str
            fold = str.casefold if self.ignore_case else str
            text = fold(text)
            lines = ((e, fold(show(e.text.decode(errors="replace")))) for e in entries)
            entries = [entry for entry, line in lines if _shows(line, text)]
        since, until, streams = self.since, self.until, self.streams
        return [e for e in entries if since <= e.time <= until and e.stream in streams]
