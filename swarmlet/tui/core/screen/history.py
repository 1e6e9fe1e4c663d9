"""The details of a node or a service that are read on request: peaks, and what fills disks."""

from collections.abc import Iterator, Sequence
from typing import Final

from swarmlet.display import disks
from swarmlet.display.amounts import format_count, format_usage
from swarmlet.display.cells import Span, sparkline
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import ONCE, AnyRead, ApiRead, ReadResult
from swarmlet.display.table import ListScope
from swarmlet.display.times import local_time
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api import usage
from swarmlet.model.api.usage import DiskOwnersQuery, NodeQuery, PeaksQuery
from swarmlet.model.disks import DiskReport
from swarmlet.model.peaks import PeakHistory, PeakSeries

#: A label and its text.
Detail = tuple[str, Span]

#: Seconds between two reads of peaks and of free space.
_EVERY: Final = 60.0
#: Cells of a line of peaks that are not its chart.
_BESIDE_CHART: Final = 41
#: The most owners of a disk, and the most times of kills, that are named.
_NAMED: Final = 5


def reads(scope: ListScope, cluster: ClusterModel) -> Iterator[AnyRead]:
    if peaks := _peaks_read(scope, cluster):
        yield peaks
    if scope.kind == "node":
        yield _space_read(scope.id)
        if cluster.role is ClientRole.ADMIN:
            yield _owners_read(scope.id)


def _peaks_read(scope: ListScope, cluster: ClusterModel) -> ApiRead[PeakHistory] | None:
    if scope.kind == "node":
        query = PeaksQuery(node=scope.id)
    elif scope.kind == "service" and scope.id in cluster.services:
        query = PeaksQuery(services=cluster.services[scope.id].name)
    else:
        return None
    return ApiRead.of(usage.PEAKS, query).after(_EVERY)


def _space_read(node_id: str) -> ApiRead[DiskReport]:
    return ApiRead.of(usage.DISKS, NodeQuery(node_id)).after(_EVERY)


def _owners_read(node_id: str) -> ApiRead[DiskReport]:
    # The node walks through its disk for each answer.
    return ApiRead.of(usage.DISK_OWNERS, DiskOwnersQuery(node_id)).after(ONCE)


def _absence(result: ReadResult | None, waiting: str) -> Span:
    """The text in place of missing data: ``waiting``, an error, or the silent nodes."""
    if result is None:
        return Span(waiting, "dim")
    silent = getattr(result.value, "missing", ())
    reasons = "; ".join(f"no answer from {node.name}: {node.reason}" for node in silent)
    return Span(result.error or reasons or "nothing was measured", "dim")


# --- peaks --------------------------------------------------------------------------------------


def peak_lines(
    scope: ListScope, cluster: ClusterModel, width: int
) -> tuple[list[tuple[Span, ...]], list[Detail]]:
    """The charts of an object's peaks in the last two days, and the notes below them."""
    read = _peaks_read(scope, cluster)
    if read is None:
        return [], []
    history = cluster.answer(read)
    series = _own_series(scope, cluster, history) if history else None
    if history is None or series is None:
        return [], [("2 days", _absence(cluster.results.get(read.path), "loading …"))]
    cells = max(1, width - _BESIDE_CHART)
    charts = [
        (Span(" 2 days   CPU    ", "dim"), *_chart(cluster, history, series, "cpu", cells)),
        (Span("          memory ", "dim"), *_chart(cluster, history, series, "memory", cells)),
    ]
    notes = []
    if kills := series.out_of_memory:
        times = ", ".join(_window_time(cluster, history, number) for number in kills[-_NAMED:])
        earlier = f", and {format_count(len(kills) - _NAMED, 'time')} before"
        text = f"for lack of memory: {times}{earlier if len(kills) > _NAMED else ''}"
        notes.append(("killed", Span(text, "bad")))
    if history.missing:
        names = ", ".join(node.name for node in history.missing)
        notes.append(("", Span(f"without what ran on {names}: no answer", "dim")))
    return charts, notes


def _own_series(scope: ListScope, cluster: ClusterModel, history: PeakHistory) -> PeakSeries | None:
    if scope.kind == "node":
        return next(iter(history.nodes), None)
    # The answer also has the services of a stack with the same name.
    name = cluster.services[scope.id].name
    return next((series for series in history.services if series.name == name), None)


def _window_time(cluster: ClusterModel, history: PeakHistory, number: int) -> str:
    """Format the start of a measuring interval in local time, to the minute."""
    return local_time(cluster, history.start + number * history.step).rpartition(":")[0]


def _chart(
    cluster: ClusterModel, history: PeakHistory, series: PeakSeries, field: str, cells: int
) -> Iterator[Span]:
    """Draw a sparkline of ``cpu`` or ``memory``, followed by its peak and that peak's time."""
    values: list[int | None] = getattr(series, field)
    peak = max(filter(None, values), default=0)
    top = getattr(series, f"total_{field}") or peak
    yield Span(sparkline(_highest_by_cell(values, cells), top), "busy")
    if peak:
        yield Span(f" {format_usage(field, peak):>6}")
        yield Span(f" at {_window_time(cluster, history, values.index(peak))}", "dim")


def _highest_by_cell(values: Sequence[int | None], cells: int) -> list[int]:
    """Reduce values to at most ``cells`` columns of a chart, each with its highest value.

    Only a column without any measurement gets 0, and stays blank.
    """
    highest = [0] * min(cells, len(values))
    for number, value in enumerate(values):
        if value is not None:
            cell = number * len(highest) // len(values)
            highest[cell] = max(highest[cell], value, 1)
    return highest


# --- disks --------------------------------------------------------------------------------------


def disk_facts(cluster: ClusterModel, node_id: str) -> Iterator[Detail]:
    """The free space of each of a node's disks and, for an admin, what fills it most."""
    space_read, owners_read = _space_read(node_id), _owners_read(node_id)
    spaces = cluster.answer(space_read) or DiskReport()
    if not spaces.nodes:
        yield "disk", _absence(cluster.results.get(space_read.path), "loading …")
        return
    for disk in spaces.nodes[0].disks:
        yield "disk", Span(f"{disk.space.path}: {disks.describe_space(disk.space)}")
    if cluster.role is not ClientRole.ADMIN:
        return
    measured = cluster.answer(owners_read) or DiskReport()
    if not measured.nodes:
        yield "used by", _absence(cluster.results.get(owners_read.path), "measuring …")
        return
    (node,) = measured.nodes
    for disk in node.disks:
        largest = disk.owners[:_NAMED]
        texts = (f"{disks.owner_size(owner)} {disks.describe_owner(owner)}" for owner in largest)
        place = f"{disk.space.path}: " if len(node.disks) > 1 else ""
        yield "used by", Span(place + " · ".join(texts))
    yield "", Span("; ".join(node.warnings), "dim")
