"""``GET /swarmlet/problems`` puts the worst first, and says if the list may be wrong."""

import pytest
from msgspec.structs import replace
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity

from tests.unit.api.http_client import ask
from tests.unit.features.web.rig import FakeFinder


@pytest.fixture
def finder(backend):
    backend.parts[ProblemFinder] = FakeFinder()
    return backend.parts[ProblemFinder]


async def test_an_outage_is_listed_first_and_its_cause_directly_after_it(api, finder):
    other, cause, effect = (ClusterProblem.of(ProblemKind.NODE_DOWN, name, "") for name in "abc")
    finder.problems = [
        replace(effect, severity=Severity.OUTAGE, caused_by=(cause.id,)),
        other,
        cause,
    ]
    reply = await ask(api, "GET", "/swarmlet/problems")
    assert [problem["Object"] for problem in reply.json] == ["c", "b", "a"]
    assert "swarmlet-stale" not in reply.headers


async def test_the_list_is_stale_without_the_leaders_report_or_a_quorum(api, backend, finder):
    finder.answers = False
    assert "not reported" in (await ask(api, "GET", "/swarmlet/problems")).headers["swarmlet-stale"]
    backend.behind = "no leader"
    assert (await ask(api, "GET", "/swarmlet/problems")).headers["swarmlet-stale"] == "no leader"
