"""Words the notices about missing lines: one for each service and reason. Pure."""

from collections.abc import Iterable
from typing import Final

import msgspec

from swarmlet.model.api.merged_logs import LogNotice
from swarmlet.model.dashboard import task_label
from swarmlet.model.logs.lines import END, GapReason, LogGap, LogOrigin, LogTime
from swarmlet.model.logs.settings import LogSettings
from swarmlet.model.quantities import format_bytes, format_duration
from swarmlet.runtime.clock import SECOND

_DAY: Final = 86_400 * SECOND

_REASONS: Final = {
    GapReason.ROTATED: "the engine rotates the log at its size limit",
    GapReason.TRIMMED: "only the last {task_size} of a task are kept (--log-task-size)",
    GapReason.EXPIRED: "logs of ended tasks expire after {retention} (--log-retention)",
    GapReason.EVICTED: "logs of ended tasks reached a node's limit (--log-node-size)",
    GapReason.NOT_KEPT: "no logs of removed tasks were kept (--log-retention 0)",
    GapReason.DISK_FULL: "a node's disk was nearly full",
    GapReason.CONTAINER_REMOVED: "a container was removed, but not by swarmlet",
    GapReason.UNREADABLE: "the log cannot be read",
}


def slot_name(origin: LogOrigin, node_name: str) -> str:
    """A task's name without its ID: ``web.3``, or ``agent.wrk-1`` for a global service."""
    return f"{origin.service_name}.{origin.slot or node_name}"


class GapSummary:
    def __init__(self) -> None:
        self._gaps: dict[tuple[str, GapReason, bool], tuple[LogGap, str, str]] = {}

    def add(self, gap: LogGap, node_id: str, node_name: str, *, failed: bool = False) -> None:
        """Add a gap, and join it with others of its service and reason."""
        origin = gap.origin
        key, subject = (origin.service_name, gap.reason, failed), origin.service_name
        if key in self._gaps:
            old = self._gaps[key][0]
            first, last = min(old.first, gap.first), max(old.last, gap.last)
            gap = msgspec.structs.replace(gap, first=first, last=last)
        elif origin.task_id:
            subject = f"{task_label(slot_name(origin, node_name), origin.task_id)}@{node_name}"
        self._gaps[key] = gap, subject, node_id

    def take(self, settings: LogSettings, since: LogTime) -> Iterable[LogNotice]:
        """Remove all gaps, and return the notices of those that end after a time."""
        gaps, self._gaps = self._gaps, {}
        return [
            LogNotice(message=_message(gap, subject, settings), failed=failed, node_id=node_id)
            for (_, _, failed), (gap, subject, node_id) in sorted(gaps.items())
            if gap.last >= since
        ]


def _message(gap: LogGap, subject: str, settings: LogSettings) -> str:
    days, rest = divmod(settings.retention, _DAY)
    reason = _REASONS[gap.reason].format(
        task_size=format_bytes(min(settings.task_size, settings.node_size // 2)),
        retention=f"{days}d" if days and not rest else format_duration(settings.retention),
    )
    if gap.reason is GapReason.ROTATED:  # an engine does not record what it has dropped
        return f"lines of {subject} before {_seconds(gap.last)} may be missing: {reason}"
    end = "on" if gap.last == END else f"to {_seconds(gap.last)}"
    detail = f": {gap.detail}" if gap.detail else ""
    return f"lines of {subject} from {_seconds(gap.first)} {end} are missing: {reason}{detail}"


def _seconds(time: LogTime) -> str:
    return time[:19].decode(errors="replace") + "Z"
