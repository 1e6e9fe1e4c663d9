"""The types for peak resource usage, as nodes record it and ``GET /swarmlet/peaks`` sends it.

Times are nanoseconds since the epoch, amounts are bytes and billionths of a core.
"""

from typing import Final

import msgspec

from swarmlet.model.silent_nodes import SilentNode
from swarmlet.runtime.clock import SECOND, Instant, Nanos

#: The length of a window. Windows begin at multiples of it, so those of all nodes match.
PEAK_WINDOW: Final = Nanos(300 * SECOND)

#: How long a node keeps its peaks.
PEAKS_KEPT_FOR: Final = Nanos(48 * 3600 * SECOND)


def window_start(at: int) -> Instant:
    return Instant(at - at % PEAK_WINDOW)


# --- what a node records; stored in its files, and sent between nodes ---------------------------


class ServicePeak(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The highest combined usage of a service's tasks on one node, in one window of time."""

    name: str
    stack: str = ""
    cpu: int = 0
    memory: int = 0
    #: The most memory of a single task, which is what a limit applies to.
    task_memory: int = 0
    #: A bit for each sample of the window in which the service had a task here.
    samples: int = 0
    #: Whether the kernel has killed one of its processes for lack of memory.
    out_of_memory: bool = False


class PeakWindow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The peak usage of a node, and of each of its services, in one five-minute interval."""

    start: Instant
    cpu: int = 0
    memory: int = 0
    services: tuple[ServicePeak, ...] = ()


# --- the answer of the API ----------------------------------------------------------------------


class PeakSeries(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The peak CPU and memory usage of a node or a service, with one value per interval.

    A value is None if nothing was measured.
    """

    name: str
    cpu: list[int | None]
    memory: list[int | None]
    #: Only for a node: its ID, and what it has today, if that is known.
    id: str = ""
    total_cpu: int = 0
    total_memory: int = 0
    #: Only for a service. It goes by its name, so its peaks outlast its removal.
    stack: str = ""
    task_memory: list[int | None] = []
    #: The numbers of the windows in which a process was killed for lack of memory.
    out_of_memory: list[int] = []


class PeakHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The peak resource usage of nodes and services, in time intervals of equal length.

    Interval ``n`` of each series begins at ``start + n * step``. The peaks of services lack what
    ran on the ``missing`` nodes.
    """

    start: Instant
    step: Nanos = PEAK_WINDOW
    nodes: tuple[PeakSeries, ...] = ()
    services: tuple[PeakSeries, ...] = ()
    missing: tuple[SilentNode, ...] = ()
