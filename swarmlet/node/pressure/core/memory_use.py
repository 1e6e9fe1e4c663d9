"""When a node tells the leader how much memory its tasks use. Each report is a log entry. Pure."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from swarmlet.model.pressure import MemoryUse
from swarmlet.node.pressure.core.rule import SupplyLevel

#: The least seconds between two measurements.
MEASURE_EVERY: Final = 10.0

#: The most services in a report, so that it fits into the node's description.
MOST_SERVICES: Final = 200


class MemoryReporter:
    """Each ``level`` is the one of the node's limits that has least to spare."""

    def __init__(self) -> None:
        self.report: MemoryUse | None = None
        self._measured_at = -math.inf
        self._measured_free = 0
        self._measured_tasks: AbstractSet[str] | None = None

    def is_due(self, level: SupplyLevel, tasks: AbstractSet[str], now: float) -> bool:
        has_moved = abs(level.free - self._measured_free) >= level.margin / 4
        has_changed = has_moved or tasks != self._measured_tasks
        return has_changed and now - self._measured_at >= MEASURE_EVERY

    def record(
        self,
        level: SupplyLevel,
        tasks: AbstractSet[str],
        sizes: Mapping[str, Sequence[int]],
        now: float,
    ) -> bool:
        """Take in the ``sizes`` of the tasks, by service. Returns whether the report is new."""
        self._measured_at = now
        self._measured_free = level.free
        self._measured_tasks = tasks
        totals = Counter({service: sum(each) for service, each in sizes.items()})
        largest = totals.most_common(MOST_SERVICES)
        means = {service: total // len(sizes[service]) for service, total in largest}
        in_use = sum(total for _, total in largest)
        new = MemoryUse(room=max(0, in_use + level.spare), task_sizes=means)
        if (old := self.report) is not None:
            error = sum(
                abs(mean - old.task_sizes.get(service, 0)) * len(sizes[service])
                for service, mean in means.items()
            )
            has_same_tasks = error < max(level.margin / 2, in_use / 16)
            # With ample room, its exact amount decides nothing.
            has_same_room = abs(new.room - old.room) < max(level.margin / 2, level.spare / 4)
            if has_same_tasks and has_same_room:
                return False
        self.report = new
        return True
