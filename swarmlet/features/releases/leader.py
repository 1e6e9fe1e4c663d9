"""Runs the analysis of each release in progress (:mod:`swarmlet.control.releases.analysis`)."""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.releases import analysis as release_analysis
from swarmlet.errors import SwarmletError
from swarmlet.features import prometheus
from swarmlet.features.base import FeatureContext
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.objects import Service
from swarmlet.model.prometheus import PROMETHEUS
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import ChangeSet, StoreView

#: A service ID, and the canary version of its release.
_ReleaseKey = tuple[str, int]

RELEASE_SHARE: Final = Metric(
    "swarmlet_release_share",
    "Share of new connections for the new version of a release, 0 to 1 (leader only).",
    ("service",),
)
RELEASE_ROLLED_BACK: Final = Metric(
    "swarmlet_release_rolled_back",
    "1 from the rollback of a release until the next change of its service (leader only).",
    ("service",),
)


class ReleaseMonitor(LeaderTask):
    """Runs one analysis for each canary release. It is idle while there is none."""

    def __init__(self, leader: LeaderContext, _node: FeatureContext) -> None:
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._traffic = leader.traffic
        self._monitored: set[_ReleaseKey] = set()
        self._send, self._receive = trio.open_memory_channel[_ReleaseKey](math.inf)

    def metrics(self) -> Iterator[MetricSample]:
        """The canary's share of connections in each release, and the rolled-back releases."""
        for service in list(self._replica.view.services()):
            if service.release:
                yield MetricSample(RELEASE_SHARE, service.release.share / 100, (service.spec.name,))
            elif service.update_status and service.update_status.aborted:
                yield MetricSample(RELEASE_ROLLED_BACK, 1, (service.spec.name,))

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Queue an analysis for each release that has none yet."""
        for service in map(view.service, change.services):
            if (key := _key(view, service)) and key not in self._monitored:
                self._monitored.add(key)
                self._send.send_nowait(key)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for key in self._receive:
                nursery.start_soon(self._analyse, key)

    def _service(self, key: _ReleaseKey) -> Service | None:
        service = self._replica.view.service(key[0])
        return service if _key(self._replica.view, service) == key else None

    async def _analyse(self, key: _ReleaseKey) -> None:
        analysis = release_analysis.ReleaseAnalysis(self._traffic.of_task, self._traffic.requests)
        while service := self._service(key):
            query = analysis.due_query(self._replica.view, service, trio.current_time())
            result = await _query(self._replica.view, service, query) if query else None
            if service := self._service(key):
                command = analysis.observe(self._replica.view, service, trio.current_time(), result)
                if command is not None:
                    with suppress(SwarmletError):  # the next observation decides again
                        await self._proposer.propose_with_outcomes(command)
            await trio.sleep(release_analysis.INTERVAL)
        self._monitored.remove(key)


def _key(view: StoreView, service: Service | None) -> _ReleaseKey | None:
    if service is None or service.release is None:
        return None
    if is_stopped(view, service):
        return None  # its step would pass, or fail, without a canary
    return service.id, service.release.canary_version


async def _query(view: StoreView, service: Service, query: str) -> float | str:
    """The result of a Prometheus query, or its error message."""
    server = PROMETHEUS.read(service.spec.labels)
    if server is None:
        return f"the label {PROMETHEUS.name} names no server"
    try:
        prometheus.require_allowed(view)
        return await prometheus.query(server, query)
    except SwarmletError as exc:
        return exc.message
