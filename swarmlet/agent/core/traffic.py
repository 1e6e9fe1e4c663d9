"""Computes a task's connection counts, rate and idle time from the kernel's packet counters."""

from collections import deque
from typing import Final

from swarmlet.model.traffic import TaskTraffic
from swarmlet.net.plan.traffic import PacketCounts

#: Seconds over which the rate of new connections is averaged.
RATE_WINDOW: Final = 10.0


class TaskMeter:
    """Computes one task's traffic figures from samples. Times are monotonic seconds."""

    def __init__(self, counts: PacketCounts, now: float) -> None:
        self.counts = counts
        self.figures = TaskTraffic(opened=counts.opened, failed=counts.failed)
        self._active_at = now
        self._history = deque([(now, counts.opened)])

    def update(
        self, counts: PacketCounts, established: int, now: float, *, half_closed: int = 0
    ) -> bool:
        """Add a sample of packet counters; return whether the leader needs a new report.

        A task with ``half_closed`` connections is not idle, since it may owe their answers.
        """
        new = PacketCounts(*(a - b for a, b in zip(counts, self.counts, strict=True)))
        if min(new) < 0:  # the rules were loaded again
            new = counts
        before = self.figures
        self.counts = counts
        if any(new) or established or half_closed or before.open:
            self._active_at = now
        opened = before.opened + new.opened
        self._history.append((now, opened))
        while self._history[1][0] <= now - RATE_WINDOW:
            self._history.popleft()
        since, earlier = self._history[0]
        self.figures = TaskTraffic(
            open=established,
            rate=(opened - earlier) / max(now - since, 1.0),
            opened=opened,
            failed=before.failed + new.failed,
            idle=now - self._active_at,
        )
        is_active = any(new) or half_closed > 0
        return is_active or (established, self.figures.rate) != (before.open, before.rate)
