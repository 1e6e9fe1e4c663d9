"""Records this node's peaks of usage, and gives them to managers.

It has no timer: the agent samples anyway. A window is written when it ends or the daemon stops. A
sharp rise is written at once, because the machine may not live to the end of that window.
"""

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.agent.usage import UsageStep
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.dashboard import peak_files
from swarmlet.features.dashboard.core.peaks import merge_windows, sharp_rises, step_peaks
from swarmlet.features.dashboard.peak_files import HOUR
from swarmlet.model.peaks import PEAK_WINDOW, PEAKS_KEPT_FOR, PeakWindow, ServicePeak
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.pacing import run_paced
from swarmlet.runtime.wakeup import Wakeup

#: A page ends with the hour in which its lines reach this size.
PAGE_BYTES: Final = 1 << 19

#: Lines that wait in memory while the disk takes none: two for each window that is kept.
MAX_UNSAVED: Final = 2 * PEAKS_KEPT_FOR // PEAK_WINDOW

#: Seconds for which a daemon that stops waits for the last write.
LAST_WRITE_TIMEOUT: Final = 2.0


class PeakQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a node's peak usage from ``since`` to ``until``, for some services."""

    since: Instant
    until: Instant
    #: The stacks that the client may see; None for all services.
    stacks: tuple[str, ...] | None = None
    #: Names of services or stacks; none for all.
    names: tuple[str, ...] = ()

    def selects(self, peak: ServicePeak) -> bool:
        if self.stacks is not None and peak.stack not in self.stacks:
            return False
        return not self.names or peak.name in self.names or peak.stack in self.names


class PeakPage(msgspec.Struct, frozen=True, kw_only=True):
    """One page of a node's records of peak usage.

    ``continues_at`` is the ``since`` of the next page, or 0 on the last one.
    """

    windows: tuple[PeakWindow, ...] = ()
    continues_at: Instant = Instant(0)


READ_PEAKS: Final = NodeMethod[PeakQuery, PeakPage]("peaks", PeakQuery, PeakPage)

#: The number of an hour since the epoch, and a line of its file.
_Line = tuple[int, bytes]


class PeakRecorder(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._folder = context.directory / "peaks"
        self._open: PeakWindow | None = None
        #: The last whole window, and the sharp rises since then.
        self._known = PeakWindow(Instant(0))
        self._unsaved = deque[_Line](maxlen=MAX_UNSAVED)
        self._has_unsaved = Wakeup()
        self._is_failing = False
        self._disk_thread = trio.CapacityLimiter(1)  # a disk that hangs holds only one thread
        context.agent.usage_collector.on_step = self.add
        context.nodes.handle(READ_PEAKS, self._answer)

    def add(self, step: UsageStep) -> None:
        """Merge a sample of usage into the peaks of the current interval."""
        peaks = step_peaks(step)
        if self._open is not None and self._open.start != peaks.start:
            self._write_soon(self._open)
            self._known = self._open
            self._open = None
        self._open = merge_windows(self._open, peaks) if self._open else peaks
        if rises := sharp_rises(self._known, peaks):
            self._write_soon(rises)
            self._known = merge_windows(self._known, rises)

    def _write_soon(self, window: PeakWindow) -> None:
        self._unsaved.append(_line_of(window))
        self._has_unsaved.set()

    async def run(self) -> None:
        """Write peaks to disk until cancelled, and then those of the unfinished interval."""
        try:
            while True:
                await self._has_unsaved.take()
                await self._save()
        finally:
            if self._open is not None:
                self._write_soon(self._open)
            with trio.move_on_after(LAST_WRITE_TIMEOUT, shield=True):
                await self._save()

    async def _save(self) -> None:
        """Write the unsaved lines. After an error they wait for the next line."""
        while self._unsaved:
            append = partial(peak_files.append_line, self._folder, *self._unsaved[0])
            try:
                await trio.to_thread.run_sync(
                    append, abandon_on_cancel=True, limiter=self._disk_thread
                )
            except OSError as exc:
                if not self._is_failing:
                    log.warning("peaks-not-saved", path=str(self._folder), reason=exc.strerror)
                self._is_failing = True
                return
            self._unsaved.popleft()
            self._is_failing = False

    async def _answer(self, query: PeakQuery, _caller: str) -> PeakPage:
        in_memory = list(self._unsaved)
        if self._open is not None:
            in_memory.append(_line_of(self._open))
        read = partial(self._read_page, query, in_memory)
        return await trio.to_thread.run_sync(
            run_paced, read, abandon_on_cancel=True, limiter=self._disk_thread
        )

    def _read_page(self, query: PeakQuery, in_memory: Sequence[_Line]) -> PeakPage:
        windows: dict[Instant, PeakWindow] = {}
        size = 0
        hours = range(query.since // HOUR, query.until // HOUR + 1)
        for hour in hours[-peak_files.FILES :]:
            if size >= PAGE_BYTES:
                return PeakPage(windows=tuple(windows.values()), continues_at=Instant(hour * HOUR))
            lines = peak_files.read_lines(self._folder, hour)
            lines += b"".join(line for its_hour, line in in_memory if its_hour == hour)
            size += len(lines)
            for window in peak_files.decode_lines(lines):
                if query.since <= window.start <= query.until:
                    new = replace(window, services=tuple(filter(query.selects, window.services)))
                    old = windows.get(window.start)
                    windows[window.start] = merge_windows(old, new) if old else new
        return PeakPage(windows=tuple(windows.values()))


def _line_of(window: PeakWindow) -> _Line:
    return window.start // HOUR, peak_files.encode_line(window)
