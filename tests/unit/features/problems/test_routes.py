"""``GET /swarmlet/problems`` puts the worst first, and says if the list may be wrong."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.subjects import node_problem
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.objects import NodeCause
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


async def test_a_managers_problem_has_the_cause_in_the_status_of_its_node(api, backend, finder):
    node = backend.add_node("m2")
    status = replace(node.status, cause=NodeCause.STATE_DIFFERS, message="other words")
    backend.store.put_node(replace(node, status=status))
    kinds = (ProblemKind.MANAGER_UNREACHABLE, ProblemKind.DISK_FULL)
    finder.problems = [node_problem(kind, node, "") for kind in kinds]
    reply = await ask(api, "GET", "/swarmlet/problems")
    assert [problem["NodeCause"] for problem in reply.json] == ["state-differs", ""]


async def test_the_list_is_stale_without_the_leaders_report_or_a_quorum(api, backend, finder):
    finder.answers = False
    assert "not reported" in (await ask(api, "GET", "/swarmlet/problems")).headers["swarmlet-stale"]
    backend.behind = "no leader"
    assert (await ask(api, "GET", "/swarmlet/problems")).headers["swarmlet-stale"] == "no leader"
