"""Runs the analysis of each release in progress (:mod:`swarmlet.control.release_analysis`)."""

import math
from collections.abc import Callable
from contextlib import suppress

import trio

from swarmlet.control.release_analysis import INTERVAL, ReleaseAnalysis
from swarmlet.errors import SwarmletError
from swarmlet.manager import prometheus
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model.objects import Service, Task
from swarmlet.model.prometheus import PROMETHEUS
from swarmlet.model.traffic import TaskTraffic
from swarmlet.state.store import ChangeSet, StoreView

#: A service, and the canary version of its release.
_ReleaseKey = tuple[str, int]


class ReleaseMonitor:
    """One task for each release, for one leadership. Without a release it never wakes."""

    def __init__(self, replica: Replica, proposer: Proposer) -> None:
        self._replica = replica
        self._proposer = proposer
        self._known: set[_ReleaseKey] = set()
        self._start, self._started = trio.open_memory_channel[_ReleaseKey](math.inf)

    def update(self, view: StoreView, change: ChangeSet) -> None:
        """Notice releases that are new to this leader."""
        for service in map(view.service, change.services):
            if (key := _key(service)) and key not in self._known:
                self._known.add(key)
                self._start.send_nowait(key)

    async def run(self, traffic: Callable[[Task], TaskTraffic | None]) -> None:
        """Analyse releases until cancelled."""
        async with trio.open_nursery() as nursery:
            async for key in self._started:
                nursery.start_soon(self._analyse, key, ReleaseAnalysis(traffic))

    def _service(self, key: _ReleaseKey) -> Service | None:
        service = self._replica.view.service(key[0])
        return service if _key(service) == key else None

    async def _analyse(self, key: _ReleaseKey, analysis: ReleaseAnalysis) -> None:
        while service := self._service(key):
            query = analysis.due_query(self._replica.view, service, trio.current_time())
            result = await _ask(service, query) if query else None
            if service := self._service(key):
                command = analysis.observe(self._replica.view, service, trio.current_time(), result)
                if command is not None:
                    with suppress(SwarmletError):  # the next observation decides again
                        await self._proposer.propose_with_outcomes(command)
            await trio.sleep(INTERVAL)
        self._known.remove(key)


def _key(service: Service | None) -> _ReleaseKey | None:
    return (service.id, service.release.canary_version) if service and service.release else None


async def _ask(service: Service, query: str) -> float | str:
    """The result of a query, or why it has none."""
    server = PROMETHEUS.read(service.spec.labels)
    if server is None:
        return f"the label {PROMETHEUS.name} names no server"
    try:
        return await prometheus.query(server, query)
    except SwarmletError as exc:
        return exc.message
