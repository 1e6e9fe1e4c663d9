"""Metrics for Prometheus: ``/swarmlet/metrics`` on the API's socket, ``/metrics`` on a port."""

import math
from collections.abc import Callable, Iterator
from typing import Final

import trio

from swarmlet.api import wording
from swarmlet.api.backend import Backend
from swarmlet.api.calls import error_response
from swarmlet.api.exchange import Exchange
from swarmlet.api.http1 import HttpStatistics
from swarmlet.errors import NotFound
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample, MetricsRegistry
from swarmlet.pacing import Pacer

#: Seconds that the same text is shown. On a port that anybody may reach, asking must cost little.
MADE_EVERY: Final = 1.0


class MetricsExporter:
    """What a daemon shows; ``server_stats`` is what its API counts."""

    def __init__(self, backend: Backend, server_stats: Callable[[], HttpStatistics]) -> None:
        self._backend = backend
        self._server_stats = server_stats
        self._metrics = MetricsRegistry()
        self.observe_request = self._metrics.observe_request
        self._render_lock = trio.Lock()
        self._cache = (-math.inf, b"")

    async def render(self) -> bytes:
        """Everything, as Prometheus reads it; made once a second at most, whoever asks."""
        async with self._render_lock:
            rendered_at, text = self._cache
            if trio.current_time() - rendered_at >= MADE_EVERY:
                readings = [
                    *await self._backend.metric_samples(),
                    *_server_metrics(self._server_stats()),
                ]
                text = b"".join(await Pacer().collect(self._metrics.render(readings)))
                self._cache = (trio.current_time(), text)
            return text

    async def __call__(self, exchange: Exchange) -> None:
        """Answer one exchange on a port that has nothing else."""
        path = exchange.request.target.partition(b"?")[0]
        if exchange.request.method not in {"GET", "HEAD"} or path != b"/metrics":
            answer = error_response(
                NotFound(wording.PAGE_NOT_FOUND, advice="metrics: GET /metrics")
            )
            kind = (b"Content-Type", b"application/json")
            await exchange.respond(answer.status, [kind], answer.encode_body())
            return
        kind = (b"Content-Type", metrics.CONTENT_TYPE.encode())
        await exchange.respond(200, [kind], await self.render())


def _server_metrics(stats: HttpStatistics) -> Iterator[MetricSample]:
    yield MetricSample(metrics.API_CONNECTIONS, stats.connections)
    yield MetricSample(metrics.API_REQUESTS, stats.requests)
    yield MetricSample(metrics.API_REFUSED, stats.refused)
    yield MetricSample(metrics.API_FAILURES, stats.broken_handlers + stats.broken_connections)
