"""The leader counts the listed problems by kind and severity."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.features.problems.metrics import ProblemMetrics
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity

DOWN = replace(ClusterProblem.of(ProblemKind.NODE_DOWN, "w1", ""), severity=Severity.DEGRADED)


async def samples(*, leads=True, has_reported=True):
    context = mock.Mock()
    context.manager().leader = mock.Mock() if leads else None
    context.part().refresh = mock.AsyncMock(return_value=has_reported)
    effect = replace(DOWN, severity=Severity.OUTAGE, caused_by=(DOWN.id,))
    context.part().find = mock.AsyncMock(return_value=[DOWN, DOWN, effect])
    return {sample.labels: sample.value for sample in await ProblemMetrics(context).metrics()}


async def test_each_problem_counts_once_and_other_series_are_zero():
    counts = await samples()
    assert (counts["node-down", "degraded"], counts["node-down", "outage"]) == (2, 1)
    assert (counts["job-failed", "outage"], sum(counts.values())) == (0, 3)


@pytest.mark.parametrize("lack", ["leads", "has_reported"])
async def test_only_a_leader_that_has_surveyed_the_nodes_exports_counts(lack):
    assert await samples(**{lack: False}) == {}
