"""Renders metrics with prometheus_client, which is loaded at the first scrape."""

from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client import PROCESS_COLLECTOR
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from swarmlet.obs.metrics import Metric, MetricSample

#: Lines that are formatted in one step.
_PART: Final = 200

_Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily


class _SampleCollector(Collector):
    """Passes the samples of one metric to prometheus_client."""

    def __init__(self, metric: Metric, samples: Iterable[MetricSample]) -> None:
        self._family: _Family
        if metric.buckets:
            bounds = (*map(str, metric.buckets), "+Inf")
            self._family = HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)
            for _, value, labels, counts in samples:
                self._family.add_metric(labels, list(zip(bounds, counts, strict=True)), value)
        else:
            kind = CounterMetricFamily if metric.name.endswith("_total") else GaugeMetricFamily
            self._family = kind(metric.name, metric.help, labels=metric.labels)
            for _, value, labels, _ in samples:
                self._family.add_metric(labels, value)

    def collect(self) -> Iterator[_Family]:
        yield self._family


def render(samples: Iterable[MetricSample]) -> Iterator[bytes]:
    """Yield the samples and this process's metrics as text, in chunks that are quick to produce."""
    families: dict[Metric, list[MetricSample]] = {}
    for sample in samples:
        families.setdefault(sample.metric, []).append(sample)
    for metric, family in families.items():
        size = _PART // (len(metric.buckets) + 1)
        for start in range(0, len(family), size):
            part = generate_latest(_SampleCollector(metric, family[start : start + size]))
            yield part.split(b"\n", 2)[2] if start else part  # HELP and TYPE come only once
    yield generate_latest(PROCESS_COLLECTOR)
