"""Reads HAProxy's counters and its log of requests, and reports the figures to the leader."""

import os
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

import trio

from swarmlet.features.https.proxy.core.plan import CANARIES, WAITING, PlannedRoute
from swarmlet.features.https.proxy.core.request_lines import describe_request
from swarmlet.features.https.proxy.core.request_meter import ProxyNames, RequestMeter
from swarmlet.features.https.proxy.core.slots import RouteState, server_name
from swarmlet.features.https.proxy.haproxy import HaProxy, ProxyFailed
from swarmlet.model.https.options import LOG, MAINTENANCE
from swarmlet.rpc.core.messages import RequestReport
from swarmlet.runtime.pacing import run_step, run_steps
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between readings of the counters, and the timeout of one.
READ_EVERY: Final = 2.0
READ_TIMEOUT: Final = 1.0

#: At most these bytes of the log, about 40 lines, are read after each pause of these seconds.
BYTES_AT_ONCE: Final = 6000
LOG_PAUSE: Final = 0.01

#: Keeps a line of a service's log of requests: its ID, nanoseconds since 1970 or 0 for now, text.
KeepLine = Callable[[str, int, str], None]


def proxy_names(
    pid: int,
    routes: Collection[PlannedRoute],
    states: Mapping[str, RouteState],
    releasing: Collection[str],
) -> ProxyNames:
    """The routes and tasks of a process. ``releasing`` are the IDs of services in a release."""
    by_backend: dict[str, tuple[str, str]] = {}
    tasks: dict[tuple[str, str], str] = {}
    for route in routes:
        names = (route.name, route.name + CANARIES, route.name + WAITING)
        by_backend |= dict.fromkeys(names, (route.service_id, route.title))
        for backend in names[:2] if route.service_id in releasing else ():
            slots = states[route.name].backends.get(backend, ())
            tasks |= {(backend, server_name(i)): slot.task_id for i, slot in enumerate(slots)}
    logged = frozenset(route.name for route in routes if LOG.read(route.record.labels))
    closed = frozenset(by_backend[r.name] for r in routes if MAINTENANCE.read(r.record.labels))
    return ProxyNames(pid, by_backend, tasks, logged, closed)


class RequestReader:
    """Measures the requests of this node's proxy. ``names`` returns None while none is loaded."""

    def __init__(
        self,
        haproxy: HaProxy,
        names: Callable[[], ProxyNames | None],
        report: Callable[[RequestReport], None],
        keep: KeepLine,
    ) -> None:
        self.meter = RequestMeter()
        self._haproxy = haproxy
        self._current_names = names
        self._report = report
        self._keep = keep
        #: How many log lines of the present process were known to be dropped.
        self._dropped = 0
        self._names: ProxyNames | None = None
        self._serving = Wakeup()
        self._loaded = Wakeup()
        self._lock = trio.Lock()

    def set_serving(self, *, is_serving: bool) -> None:
        """Note whether a proxy may have clients. If not, report that there are no requests."""
        if is_serving:
            self._serving.set()
        else:
            self._serving.clear()
            self.meter.reset_tasks()
            self._report(RequestReport())

    def on_loaded(self) -> None:
        self.meter.process_started_at = trio.current_time()
        self._names = self._current_names()
        self._dropped = 0
        self._loaded.set()
        self._serving.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_log)
            while True:
                await self._serving.wait()
                await self.read()
                async with self._lock:
                    await run_steps(self.meter.expire(trio.current_time()))
                    report = await run_step(lambda: self.meter.report(trio.current_time()))
                if self._serving.is_set():
                    self._report(report)
                await trio.sleep(READ_EVERY)

    async def read(self) -> None:
        """Add the present counters. A reload loses those that were not read before it."""
        async with self._lock:
            if (before := self._current_names()) is None:
                return
            # 2 selects the rows of backends, 6 those of their servers too.
            servers = {f"show stat {backend} 6 -1" for backend, _ in before.tasks}
            info = ["show info"] if before.logged else []
            table = None
            with suppress(ProxyFailed), trio.move_on_after(READ_TIMEOUT):
                table = await self._haproxy.ask(*info, "show stat -1 2 -1", *sorted(servers))
            self._names = names = self._current_names()
            if table and names and names.pid == before.pid:
                self._note_dropped(table, names)
                await run_steps(self.meter.add_reading(table, names, trio.current_time()))

    async def _read_log(self) -> None:
        await self._loaded.wait()
        pipe = self._haproxy.log
        rest = b""
        try:
            while True:
                await trio.lowlevel.wait_readable(pipe)
                with suppress(BlockingIOError):
                    *lines, rest = (rest + os.read(pipe, BYTES_AT_ONCE)).split(b"\n")
                    for line in lines:
                        self._add_line(line.decode(errors="replace"))
                await trio.sleep(LOG_PAUSE)
        finally:
            self._haproxy.log = -1
            os.close(pipe)

    def _add_line(self, line: str) -> None:
        if self._names is not None:
            self.meter.add_log_line(line, self._names)
            if request := describe_request(line, self._names.logged):
                self._keep(*request)

    def _note_dropped(self, table: str, names: ProxyNames) -> None:
        """Note in each full request log how many lines HAProxy dropped because of a full pipe."""
        match = re.search(r"^DroppedLogs: (\d+)", table, re.MULTILINE)
        count = int(match[1]) - self._dropped if match else 0
        if count:
            self._dropped += count
            for service_id in {names.routes[name][0] for name in names.logged}:
                self._keep(service_id, 0, f"up to {count} requests are missing: too many at once")
