"""Collects what a dashboard shows of routes beyond the state: their load, and their DNS records."""

from typing import Final

import trio

from swarmlet.api.backend import Backend
from swarmlet.api.core.board_routes import RouteFacts
from swarmlet.features.route_statistics.node import RouteStatistics
from swarmlet.features.route_status.node import RouteChecker
from swarmlet.model.route_reports import NameReport
from swarmlet.runtime.pacing import run_steps

#: Seconds between lookups of the names, and the least if there is a new name.
LOOKUP_EVERY: Final = 60.0
MIN_LOOKUP_PAUSE: Final = 5.0
#: Seconds for which a dashboard's first line waits for the lookups.
FIRST_LOOKUP_TIMEOUT: Final = 1.0


class RouteFactCollector:
    def __init__(self, backend: Backend, nursery: trio.Nursery) -> None:
        self._backend = backend
        self._nursery = nursery
        self._names: dict[str, NameReport] = {}
        self._looked_up_at: float | None = None
        self._has_names = trio.Event()

    async def collect(self) -> RouteFacts:
        """The present facts. A cluster without routes causes no call."""
        hosts = frozenset(self._backend.view().routes.hosts())
        if not hosts:
            return RouteFacts()
        now, last = trio.current_time(), self._looked_up_at
        pause = LOOKUP_EVERY if hosts <= self._names.keys() else MIN_LOOKUP_PAUSE
        if last is None or now >= last + pause:
            self._looked_up_at = now
            self._nursery.start_soon(self._look_up, hosts)
        loads = await self._backend.part(RouteStatistics).fetch()
        if last is None:
            with trio.move_on_at(now + FIRST_LOOKUP_TIMEOUT):
                await self._has_names.wait()
        return RouteFacts(loads, self._names)

    async def _look_up(self, hosts: frozenset[str]) -> None:
        survey = await self._backend.part(RouteChecker).survey(self._backend.view(), hosts)
        self._names = dict(await run_steps((host, survey.name_report(host)) for host in hosts))
        self._has_names.set()
