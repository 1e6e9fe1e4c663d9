"""Adds up the peaks of all nodes to a series for each node and each service. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterator

from swarmlet.model.peaks import PEAK_WINDOW, PeakSeries, PeakWindow, ServicePeak
from swarmlet.model.specs import Resources
from swarmlet.runtime.clock import Instant


class PeakSums:
    """Adds up the nodes' peak usage over ``count`` time intervals, beginning at ``start``."""

    def __init__(self, start: Instant, count: int) -> None:
        self._start = start
        self._count = count
        self._nodes: dict[str, PeakSeries] = {}
        #: By name and stack, then by window. Nodes that had the same samples are summed at once.
        self._services = defaultdict[tuple[str, str], dict[int, list[ServicePeak]]](dict)

    def add_node(self, node_id: str, name: str, resources: Resources) -> None:
        """Create an empty series of peaks for a node, unless it has one."""
        series = PeakSeries(
            id=node_id,
            name=name,
            total_cpu=resources.nano_cpus,
            total_memory=resources.memory_bytes,
            cpu=self._gaps(),
            memory=self._gaps(),
        )
        self._nodes.setdefault(node_id, series)

    def add(self, node_id: str, window: PeakWindow) -> None:
        """Add a node's peak usage in one interval. Call :meth:`add_node` first."""
        number = (window.start - self._start) // PEAK_WINDOW
        if not 0 <= number < self._count:
            return
        self._nodes[node_id].cpu[number] = window.cpu
        self._nodes[node_id].memory[number] = window.memory
        for peak in window.services:
            parts = self._services[peak.name, peak.stack].setdefault(number, [])
            _add_part(parts, peak)

    def nodes(self) -> list[PeakSeries]:
        return sorted(self._nodes.values(), key=lambda series: (series.name, series.id))

    def services(self) -> Iterator[PeakSeries]:
        for (name, stack), windows in sorted(self._services.items()):
            series = PeakSeries(
                name=name,
                stack=stack,
                cpu=self._gaps(),
                memory=self._gaps(),
                task_memory=self._gaps(),
            )
            for number, parts in sorted(windows.items()):
                _fill_window(series, number, parts)
            yield series

    def _gaps(self) -> list[int | None]:
        return [None] * self._count


def _add_part(parts: list[ServicePeak], new: ServicePeak) -> None:
    for index, old in enumerate(parts):
        if old.samples == new.samples:
            parts[index] = ServicePeak(
                name=old.name,
                stack=old.stack,
                cpu=old.cpu + new.cpu,
                memory=old.memory + new.memory,
                task_memory=max(old.task_memory, new.task_memory),
                samples=old.samples,
                out_of_memory=old.out_of_memory or new.out_of_memory,
            )
            return
    parts.append(new)


def _fill_window(series: PeakSeries, number: int, parts: Collection[ServicePeak]) -> None:
    if any(part.out_of_memory for part in parts):
        series.out_of_memory.append(number)
    groups = list(_at_the_same_time(parts))
    if not groups:
        return  # its tasks were killed before any sample
    series.cpu[number] = max(sum(part.cpu for part in group) for group in groups)
    series.memory[number] = max(sum(part.memory for part in group) for group in groups)
    series.task_memory[number] = max(part.task_memory for part in parts)


def _at_the_same_time(parts: Collection[ServicePeak]) -> Iterator[list[ServicePeak]]:
    """Yield the groups of a service's per-node peaks whose tasks ran at the same time.

    Only these may be added up, or a task that has moved would count twice.
    """
    if len(parts) == 1:  # the usual case, in which all samples are alike
        yield from ([part] for part in parts if part.samples)
        return
    for sample in range(max(part.samples for part in parts).bit_length()):
        if group := [part for part in parts if part.samples & (1 << sample)]:
            yield group
