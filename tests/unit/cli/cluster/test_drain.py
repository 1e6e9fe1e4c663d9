"""``node drain`` with a wrong option, and beside a one-off, whose streams are not simulated."""

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi


def _node_routes(api: FakeApi, name: str) -> str:
    node = swarm.node(name)
    node = node | {"Spec": node["Spec"] | {"Availability": "drain"}}  # as it is after the update
    api.on(f"GET /nodes/{name}", node)
    api.on(f"GET /nodes/{node['ID']}", node)
    api.on(f"POST /nodes/{node['ID']}/update", None)
    api.on(f"DELETE /nodes/{node['ID']}", None)
    return f"POST /nodes/{node['ID']}/update"


def test_a_drain_does_not_report_a_node_as_empty_while_a_one_off_runs_there(cli, api):
    _node_routes(api, "wrk-1")
    budgets = {"Waiting": ["the one-off web.run.x keeps the node"], "OneOffs": 1}
    api.on(f"GET /swarmlet/nodes/{swarm.node('wrk-1')['ID']}/budgets", budgets)
    assert "warning: the one-off web.run.x" in cli("node", "drain", "wrk-1").err
    result = cli("node", "drain", "--wait", "--timeout=1s", "wrk-1")
    assert (result.status, result.out) == (9, "")
    assert "error: wrk-1 still runs 1 task; the one-off web.run.x" in result.err


def test_invalid_timeout_drains_no_node(cli, api):
    assert cli("node", "drain", "--wait", "--timeout=soon", "wrk-1").status == 2
    assert not api.requests
