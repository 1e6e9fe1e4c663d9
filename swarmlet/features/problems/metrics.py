"""Counts the listed problems for Prometheus, at each scrape."""

from collections import Counter
from collections.abc import Iterable
from itertools import product
from typing import Final

from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.problems import ProblemKind, Severity
from swarmlet.obs.metrics import Metric, MetricSample

PROBLEM_COUNT: Final = Metric(
    "swarmlet_problems",
    "Problems that `swarmlet status` lists (leader only).",
    ("kind", "severity"),
)


class ProblemMetrics(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._context = context

    async def metrics(self) -> Iterable[MetricSample]:
        """A sample for each kind and severity, also at 0; none if not everything was checked."""
        manager = self._context.manager()
        finder = self._context.part(ProblemFinder)
        if manager is None or manager.leader is None or not await finder.refresh():
            return ()
        counts = Counter((p.kind, p.severity) for p in await finder.find(manager.replica.view))
        return [
            MetricSample(PROBLEM_COUNT, counts[kind, severity], (kind, severity.name.lower()))
            for kind, severity in product(ProblemKind, Severity)
        ]
