"""Commands name the sites that lose visitors, or HTTP/2."""

import msgspec
import pytest
from swarmlet.cli.common.problems import ProblemReport
from swarmlet.cli.https.route import route_findings
from swarmlet.model.https.reports import NodeProxyReport, ProxyState, RouteReport, RoutesReport

from tests.fakes import swarm

PROXY = NodeProxyReport("m1", ProxyState.RUNNING, "2.6.12-1+deb12u3")
ROUTE = RouteReport(
    url="https://a.test",
    host="a.test",
    path="",
    service="web",
    service_id="web",
    port=80,
    http1_nodes=("m1",),
)


def report(*routes):
    return msgspec.to_builtins(RoutesReport(routes, (PROXY,)))


def test_route_ls_names_the_nodes_without_http2_and_the_remedy(api, cli):
    api.on("GET /swarmlet/routes", report(ROUTE))
    result = cli("route", "ls")
    assert result.status == 0
    assert "a.test: no HTTP/2 with the HAProxy of m1" in result.err
    assert "Debian 13" in result.err


@pytest.mark.parametrize("role", ["manager", "worker"])
def test_doctor_says_that_http2_is_missing(api, cli, role):
    api.on("GET /swarmlet/proxy", report())
    if role == "manager":
        api.on("GET /swarmlet/routes", report(ROUTE))
    findings = route_findings(cli.app(), ProblemReport(), cluster=False)
    assert [f.result for f in findings if "no HTTP/2" in f.detail] == ["note"]


@pytest.mark.parametrize("command", [["drain"], ["update", "--availability=drain"], ["rm"]])
def test_taking_a_node_out_names_the_sites_that_point_to_it(api, cli, command):
    node = swarm.node("wrk-1")
    api.on("GET /nodes/wrk-1", node)
    api.on(f"POST /nodes/{node['ID']}/update", None)
    api.on(f"DELETE /nodes/{node['ID']}", None)
    api.on(f"GET /swarmlet/nodes/{node['ID']}/visitors", {"Interrupted": ["a.test: why"]})
    result = cli("node", *command, "wrk-1")
    assert result.status == 0
    assert "interrupts a.test: why" in result.err
