"""Starts this node's proxy with the cluster's first route."""

import os
import shutil
from collections.abc import Iterator, Mapping
from typing import Final

import trio

from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.https.proxy import haproxy
from swarmlet.features.https.proxy.controller import ProxyController
from swarmlet.features.https.proxy.core.health import notice_seconds
from swarmlet.features.https.proxy.core.messages import ProxyCertificates, ProxyStatus
from swarmlet.features.https.proxy.core.request_meter import RequestMeter
from swarmlet.features.logs.node import LogServer
from swarmlet.model.forwarding import ForwardingTables, ServiceRecord
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime import fallback
from swarmlet.runtime.pacing import run_steps

#: Timeout in seconds for the proxy to stop using withdrawn tasks. The leader waits for ten.
APPLY_TIMEOUT: Final = 5.0


class ProxyNode(NodePart):
    """This node's HTTP proxy. ``controller`` is None until the proxy is first needed."""

    def __init__(self, context: FeatureContext) -> None:
        self.controller: ProxyController | None = None
        self._networking = context.agent.networking
        self._directory = context.directory / "proxy"
        self._context = context
        self._services: object = None
        self._needed = trio.Event()
        self._scope = trio.CancelScope()
        self._running = trio.Lock()
        self._networking.follower = self

    async def run(self) -> None:
        """Keep the proxy up to date from the first route on, or if this node ran it before."""
        with self._scope:
            if self._has_files():
                self._start()
            await self._needed.wait()
            async with self._running:
                await self._start().run()

    def _has_files(self) -> bool:
        return any(map(os.path.exists, (self._directory, fallback.mirror(self._directory))))

    def _start(self) -> ProxyController:
        if self.controller is None:
            self.controller = ProxyController(
                self._directory,
                self._networking.applied_records,
                haproxy.this_host(),
                self._context.agent.session.report_requests,
                self._keep_line,
                cut_off_from=self._cut_off_from,
            )
            self._needed.set()
        return self.controller

    def _cut_off_from(self) -> tuple[str, ...]:
        """The IDs of the silent nodes, while this node has no leader."""
        # A leader replaces lost tasks, and requests should wait for that in the proxy.
        return () if self._context.agent.session.manager else self._networking.unreached()

    def _keep_line(self, service_id: str, time: int, text: str) -> None:
        if service := self._networking.tables.services.get(service_id):
            self._context.part(LogServer).requests.add(service_id, service.name, time, text)

    def set_tables(self, tables: ForwardingTables) -> None:
        if self.controller is not None:
            self.controller.mark_changed()
        elif tables.services is not self._services:
            self._services = tables.services
            if any(service.routes for service in tables.services.values()):
                self._start()

    async def wait_applied(self) -> None:
        """Wait with a timeout until the proxy sends no requests to withdrawn tasks."""
        if self.controller is not None:
            with trio.move_on_after(APPLY_TIMEOUT):
                await self.controller.wait_applied()

    async def wait_policies(self) -> None:
        """Wait until any running proxy enforces the network policies of the records so far."""
        if self.controller is not None:
            await self.controller.wait_policies()

    async def before_shutdown(self) -> None:
        """Give load balancers time to send the visitors to other nodes."""
        tables = self._networking.tables
        if self.controller is None or tables.own_peer is None:
            return
        notice = notice_seconds(tables)
        # A proxy that hangs must not use up the time in which the tasks can stop.
        with trio.move_on_after(APPLY_TIMEOUT + notice):
            await self.controller.send_visitors_away(notice)

    async def stop(self) -> None:
        """End the proxy for good, and delete its files and keys."""
        self._scope.cancel()
        async with self._running:
            if self._has_files():
                await self._start().haproxy.kill()
                shutil.rmtree(self._directory, ignore_errors=True)

    async def set_certificates(self, certificates: ProxyCertificates) -> None:
        """Replace all certificates, and wait until they are in effect. Raises SwarmletError."""
        if not self._scope.cancel_called:
            await self._start().set_certificates(certificates)

    def status(self) -> ProxyStatus:
        return self.controller.status() if self.controller else ProxyStatus()

    async def metrics(self) -> list[MetricSample]:
        """The state of the proxy, and the requests of each route on this node."""
        if self.controller is None:
            return []
        routes = route_metrics(self.controller.requests.meter, self._networking.tables.services)
        return [*proxy_metrics(self.status()), *await run_steps(routes)]


# --- metrics -------------------------------------------------------------------------------------

PROXY_RUNNING: Final = Metric("swarmlet_proxy_running", "1 while this node's HTTP proxy runs.")
PROXY_FAILING: Final = Metric(
    "swarmlet_proxy_failing", "1 while the HTTP proxy cannot be started or take its routes."
)
PROXY_RESTARTS: Final = Metric("swarmlet_proxy_restarts_total", "Times that the proxy has died.")
PROXY_RELOADS: Final = Metric("swarmlet_proxy_reloads_total", "Reloads of the proxy.")

_ROUTE: Final = ("service", "route")
ROUTE_REQUESTS: Final = Metric(
    "swarmlet_route_requests_total", "Requests that arrived at this node.", _ROUTE
)
ROUTE_ERRORS: Final = Metric(
    "swarmlet_route_errors_total", "Requests with a 5xx answer, or without an answer.", _ROUTE
)
ROUTE_LATENCY: Final = Metric(
    "swarmlet_route_latency_seconds",
    "Time until the response's headers, in a sample of the requests.",
    _ROUTE,
    buckets=(0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)


def proxy_metrics(status: ProxyStatus) -> Iterator[MetricSample]:
    """The state of the proxy; nothing on a node that should run none."""
    if status.version or status.problem:
        yield MetricSample(PROXY_RUNNING, bool(status.version))
        yield MetricSample(PROXY_FAILING, bool(status.problem))
        yield MetricSample(PROXY_RESTARTS, status.restarts)
        yield MetricSample(PROXY_RELOADS, status.reloads)


def route_metrics(
    meter: RequestMeter, services: Mapping[str, ServiceRecord]
) -> Iterator[MetricSample]:
    """The totals of each route. Other tasks may run between the items."""
    for route, counts in list(meter.totals.items()):
        service = services.get(route[0])
        if service is None or not service.routes:
            continue
        labels = (service.name, route[1])
        yield MetricSample(ROUTE_REQUESTS, counts.started, labels)
        yield MetricSample(ROUTE_ERRORS, counts.errors, labels)
        if timed := counts.timed:
            within = (timed - counts.slower_than(round(s * 1000)) for s in ROUTE_LATENCY.buckets)
            seconds = meter.milliseconds[route] / 1000
            yield MetricSample(ROUTE_LATENCY, seconds, labels, (*within, timed))
