"""Remembers the last lines from a node, so that a new stream neither repeats nor loses any."""

from typing import Final

from swarmlet.model.logs.lines import BEGINNING, LogEntry, LogTime, instant_of, log_time
from swarmlet.runtime.clock import SECOND

#: The most streams of tasks that are remembered. The least recently used are forgotten.
MAX_MARKS: Final = 10_000


class DeliveredLines:
    """For each stream of each task: the latest time, and the number of lines with that time.

    ``floor`` is a time before which all lines were delivered, or skipped on request.
    """

    def __init__(self) -> None:
        self.floor = BEGINNING
        self._marks: dict[tuple[str, int], tuple[LogTime, int]] = {}
        self._to_skip: dict[tuple[str, int], tuple[LogTime, int]] = {}

    def resume(self) -> dict[str, LogTime]:
        """Prepare for a new stream; return the time from which each task must be sent again."""
        self._to_skip = dict(self._marks)
        times: dict[str, LogTime] = {}
        for (task_id, _), (time, _) in self._marks.items():
            times[task_id] = max(time, times.get(task_id, BEGINNING))
        # A second earlier, since the two streams of a task are not quite in order.
        return {task_id: log_time(instant_of(time) - SECOND) for task_id, time in times.items()}

    def add(self, entries: list[LogEntry]) -> list[LogEntry]:
        """Record lines, and return those that were not delivered before."""
        if self._to_skip:
            entries = list(filter(self._is_new, entries))
        for entry in entries:
            time, count = self._marks.pop((entry.task_id, entry.stream), (BEGINNING, 0))
            count = count + 1 if time == entry.time else 1
            self._marks[entry.task_id, entry.stream] = entry.time, count
        while len(self._marks) > MAX_MARKS:
            time, _ = self._marks.pop(next(iter(self._marks)))
            self.floor = self.floor and max(self.floor, log_time(instant_of(time) + 1))
        return entries

    def _is_new(self, entry: LogEntry) -> bool:
        key = entry.task_id, entry.stream
        time, count = self._to_skip.get(key, (BEGINNING, 0))
        if entry.time == time and count:
            self._to_skip[key] = time, count - 1
            return False
        return entry.time >= time
