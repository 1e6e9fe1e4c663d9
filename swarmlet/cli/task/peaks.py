"""``stats --since``: the peaks of nodes and services, with times in the reader's zone."""

import datetime as dt
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.silent_nodes import require_all_nodes
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.common.times import period_query
from swarmlet.cli.errors import BadValue, NoSuchObject
from swarmlet.cli.machines.core import traffic
from swarmlet.client.api import if_route_is_unknown
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import ask
from swarmlet.display.amounts import format_count
from swarmlet.display.times import from_stamp
from swarmlet.errors import About, FailedPrecondition
from swarmlet.model.api import usage
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.api.usage import PeaksQuery
from swarmlet.model.peaks import PEAKS_KEPT_FOR, PeakHistory, PeakSeries
from swarmlet.model.quantities import format_bytes, format_duration
from swarmlet.runtime.clock import SECOND, utc_now

SUMMARY_COLUMNS: Final = (
    Column("NAME", "Title", 1),
    Column("CPU", "CPUPerc"),
    Column("AT", "CPUAt"),
    Column("MEMORY", "MemUsage"),
    Column("AT", "MemAt"),
)
COURSE_COLUMNS: Final = (
    Column("NAME", "Title", 1),
    Column("FROM", "From"),
    Column("CPU", "CPUPerc"),
    Column("MEMORY", "MemUsage"),
    Column("LARGEST TASK", "TaskMemUsage"),
)

#: The windows that a row of a course may have, so that rows begin at round times.
_WINDOWS_IN_A_ROW: Final = (1, 2, 3, 6, 12)
_MAX_ROWS: Final = 50

#: The most periods that one warning lists.
_MAX_PERIODS: Final = 3

#: Timeout in seconds for the answer, for which the manager waits for silent nodes.
_TIMEOUT: Final = 120.0

_NO_DATA: Final = "-"


def print_peaks(app: App, names: Sequence[str], since: str, until: str) -> None:
    """Print the peaks of all objects, or those of the named ones over time.

    Raises PartialFailure.
    """
    history = _fetch(app, names, since, until)
    if names:
        shown = _select(app, history, names)
        width = _windows_in_a_row(history) if app.style == "table" else 1
        rows = [row for series in shown for row in _course(history, series, width)]
        print_table(app, COURSE_COLUMNS, rows)
    else:
        services = [series for series in history.services if not _is_traffic_check(series)]
        services.sort(key=lambda series: -(_highest(series.memory) or 0))
        shown = [*history.nodes, *services]
        width = 1
        print_table(app, SUMMARY_COLUMNS, [_summary(history, series) for series in shown])
    if app.style == "table":
        start = _moment(history, 0)
        step = format_duration(width * history.step)
        app.note(f"the peaks of each {step} since {_short(start)}; times are in {start:%Z}")
    _warn(app, history, shown)
    require_all_nodes(app, history.missing)


def _fetch(app: App, names: Sequence[str], since: str, until: str) -> PeakHistory:
    query = period_query(since, until)
    _check_period(query)
    too_old = FailedPrecondition(
        "the daemon runs an older release of swarmlet, which keeps no peaks",
        advice="swarmlet upgrade installs this release on all nodes",
    )
    client = app.client_with_timeout(timeout=_TIMEOUT)
    with if_route_is_unknown(too_old):
        return ask(client, usage.PEAKS, PeaksQuery(services=",".join(names), **query))


def _check_period(query: dict[str, str]) -> None:
    now = utc_now().timestamp()
    until = float(query.get("until", now))
    if until < now - PEAKS_KEPT_FOR / SECOND:
        raise BadValue("--until is too long ago", advice="peaks are kept for two days")
    if float(query.get("since", 0)) > min(until, now):
        raise BadValue(
            "--since is after --until, or in the future",
            advice="give the earlier time as --since, such as --since 12h --until 6h",
        )


def _select(app: App, history: PeakHistory, names: Sequence[str]) -> list[PeakSeries]:
    """Select the usage series of the named nodes and services.

    Raises NoSuchObject, or PartialFailure if a node that did not answer may have one.
    """
    everything = (*history.nodes, *history.services)
    for name in names:
        if not any(name in _names_of(series) for series in everything):
            require_all_nodes(app, history.missing)
            raise NoSuchObject(
                f"no service, stack or node called {name} has peaks in this period",
                advice="swarmlet stats --since 48h lists all that have some",
                about=About("service", (name,)),
            )
    return [series for series in everything if not _names_of(series).isdisjoint(names)]


def _is_traffic_check(series: PeakSeries) -> bool:
    """Whether a series belongs to a temporary service with which ``setup`` tests traffic."""
    return series.name.startswith(f"{traffic.NAME}-")


def _names_of(series: PeakSeries) -> set[str]:
    return {series.name, series.id, series.stack} - {""}


# --- rows ---------------------------------------------------------------------------------------


def _summary(history: PeakHistory, series: PeakSeries) -> TableRow:
    row = _cells(series, slice(None))
    for field, values in (("CPU", series.cpu), ("Mem", series.memory)):
        peak = _highest(values)
        if peak is None:
            row |= {f"{field}At": _NO_DATA, f"{field}Time": ""}
        else:
            moment = _moment(history, values.index(peak))
            row |= {f"{field}At": _short(moment), f"{field}Time": moment.isoformat()}
    return row


def _course(history: PeakHistory, series: PeakSeries, width: int) -> Iterator[TableRow]:
    """Yield the table rows of a series over time, each covering ``width`` time intervals."""

    def row_of(window: int) -> int:
        on_the_clock = _moment(history, window).replace(tzinfo=dt.UTC)
        return int(on_the_clock.timestamp()) * SECOND // (width * history.step)

    for _, group in groupby(range(len(series.cpu)), row_of):
        windows = list(group)
        moment = _moment(history, windows[0])
        cells = _cells(series, slice(windows[0], windows[-1] + 1))
        yield cells | {"From": _short(moment), "Time": moment.isoformat()}


def _windows_in_a_row(history: PeakHistory) -> int:
    count = max(len(series.cpu) for series in (*history.nodes, *history.services))
    fitting = (width for width in _WINDOWS_IN_A_ROW if count <= width * _MAX_ROWS)
    return next(fitting, _WINDOWS_IN_A_ROW[-1])


def _cells(series: PeakSeries, windows: slice) -> dict[str, str]:
    """The table cells with the peak usage in some intervals, formatted and as raw numbers."""
    cpu = _highest(series.cpu[windows])
    memory = _highest(series.memory[windows])
    task_memory = _highest(series.task_memory[windows])
    numbers = range(len(series.cpu))[windows]
    cells = {
        "Kind": "node" if series.id else "service",
        "Name": series.name,
        "Title": f"node {series.name}" if series.id else series.name,
        "CPUPerc": _NO_DATA,
        "MemUsage": _NO_DATA,
        "TaskMemUsage": "",
        "NanoCPUs": "",
        "MemoryBytes": "",
        "OutOfMemory": str(any(window in numbers for window in series.out_of_memory)).lower(),
    }
    if cpu is not None:
        total = f" / {series.total_cpu / 1e7:.0f}%" if series.total_cpu else ""
        cells |= {"CPUPerc": f"{cpu / 1e7:.0f}%{total}", "NanoCPUs": str(cpu)}
    if memory is not None:
        total = f" / {format_bytes(series.total_memory)}" if series.total_memory else ""
        cells |= {"MemUsage": format_bytes(memory) + total, "MemoryBytes": str(memory)}
    if task_memory is not None:
        cells["TaskMemUsage"] = format_bytes(task_memory)
    return cells


def _highest(values: Iterable[int | None]) -> int | None:
    return max((value for value in values if value is not None), default=None)


def _moment(history: PeakHistory, window: int) -> dt.datetime:
    """The start of a measuring interval, in the user's local time."""
    seconds = (history.start + window * history.step) // SECOND
    return dt.datetime.fromtimestamp(seconds, dt.UTC).astimezone()


def _short(moment: dt.datetime) -> str:
    """Format a time in a form that ``--since`` accepts, such as ``27 Dec 03:10``."""
    return f"{moment.day} {moment:%b %H:%M}"


# --- warnings -----------------------------------------------------------------------------------


def _warn(app: App, history: PeakHistory, shown: Sequence[PeakSeries]) -> None:
    for series in shown:
        if series.out_of_memory:
            periods = _periods(history, series.out_of_memory)
            app.warn(f"{series.name} had a process killed for lack of memory: {periods}")
    # The gap of any node is also one in the sums of services.
    has_services = any(not series.id for series in shown)
    first_windows = _first_windows(app, history)
    for node in history.nodes:
        windows = range(first_windows.get(node.id, 0), len(node.cpu))
        gaps = [window for window in windows if node.cpu[window] is None]
        is_only_the_latest = gaps == [len(node.cpu) - 1]  # its first sample may be still to come
        if gaps and not is_only_the_latest and (has_services or node in shown):
            app.warn(f"node {node.name} has recorded nothing: {_periods(history, gaps)}")


def _first_windows(app: App, history: PeakHistory) -> dict[str, int]:
    """Map each node's ID to its first interval after joining; earlier gaps are expected."""
    if all(None not in node.cpu[:1] for node in history.nodes):
        return {}
    windows = {}
    for node in list_objects(app.client, NODES):
        joined_at = from_stamp(node.created_at)
        windows[node.id] = max(0, (joined_at - history.start) // history.step + 1)
    return windows


def _periods(history: PeakHistory, windows: Sequence[int]) -> str:
    """Describe sorted measuring intervals as periods, such as ``27 Dec 03:10 to 03:25``."""
    periods = []
    for _, run in groupby(enumerate(windows), lambda pair: pair[1] - pair[0]):
        adjacent = [window for _, window in run]
        start = _moment(history, adjacent[0])
        end = _moment(history, adjacent[-1] + 1)
        end_text = f"{end:%H:%M}" if end.date() == start.date() else _short(end)
        periods.append(f"{_short(start)} to {end_text}")
    text = ", ".join(periods[-_MAX_PERIODS:])
    if len(periods) > _MAX_PERIODS:
        text += f", and {format_count(len(periods) - _MAX_PERIODS, 'earlier period')}"
    return text
