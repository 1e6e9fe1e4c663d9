"""The metrics of a node's proxy and of the requests that it has served."""

from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.features.https.proxy.core.messages import ProxyStatus
from swarmlet.features.https.proxy.core.request_meter import RequestMeter
from swarmlet.model.forwarding import ServiceRecord
from swarmlet.obs.metrics import Metric, MetricSample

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
