"""``GET /swarmlet/problems`` puts the worst first, and says if the list may be wrong."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.subjects import node_problem
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.objects import NodeCause
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity
from swarmlet.model.risks import ACCEPTED

from tests.unit.api.access.stacks import DEPLOYER, VIEWER_OF_ALL
from tests.unit.api.http_client import ask, ask_as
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


async def test_the_problem_of_an_unreachable_manager_includes_the_cause_from_its_nodes_status(
    api, backend, finder
):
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


async def test_an_accepted_risk_stays_accepted_when_a_client_sends_the_spec_without_labels(api):
    async def accepted_after(labels):
        swarm = (await ask(api, "GET", "/swarm")).json
        path = f"/swarm/update?version={swarm['Version']['Index']}"
        assert (await ask(api, "POST", path, swarm["Spec"] | {"Labels": labels})).status == 200
        risks = (await ask(api, "GET", "/swarmlet/risks")).json
        return [risk["Kind"] for risk in risks if risk["Accepted"]]

    assert await accepted_after({ACCEPTED.name: "no-backup"}) == ["no-backup"]
    assert await accepted_after({}) == ["no-backup"]
    assert await accepted_after({ACCEPTED.name: ""}) == []


@pytest.mark.parametrize("caller", [DEPLOYER, VIEWER_OF_ALL])
async def test_only_admins_learn_that_the_cluster_lacks_a_backup_or_a_receiver(api, caller):
    assert len((await ask(api, "GET", "/swarmlet/risks")).json) == 2
    assert (await ask_as(api, caller, "GET", "/swarmlet/risks")).json == []
