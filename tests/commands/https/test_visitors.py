"""Commands name the sites that lose visitors, or HTTP/2."""

import pytest
from swarmlet.cli.common.problems import ProblemReport
from swarmlet.cli.https.findings import route_findings

from tests.commands.https.routes import create_site


@pytest.fixture
def cluster(make_cluster):
    """Both nodes have an old HAProxy, and the name of the site points to the worker."""
    cluster = make_cluster(workers=1)
    cluster.world.sites.haproxy.update(n1="2.6.12-1+deb12u3", n2="2.6.12-1+deb12u3")
    cluster.world.sites.dns["a.test"] = (cluster.machines["n2"].address,)
    create_site(cluster, "a.test", replicas=1)
    return cluster


def test_doctor_names_the_nodes_without_http2_and_the_remedy_and_route_ls_does_not(cluster):
    assert "HTTP/2" not in cluster.ok("route", "ls").err
    with cluster.app() as app:
        findings = str(route_findings(app, ProblemReport(), cluster=False))
    assert "a.test: no HTTP/2 with the HAProxy of n1, n2" in findings
    assert "Debian 13" in findings


def test_doctor_says_on_managers_and_workers_that_http2_is_missing(cluster):
    for name in cluster.machines:
        with cluster.app(on=name) as app:
            findings = route_findings(app, ProblemReport(), cluster=False)
        assert [f.result for f in findings if "no HTTP/2" in f.detail] == ["note"]


@pytest.mark.parametrize("command", ["drain", "update --availability=drain", "rm --force"])
def test_taking_a_node_out_of_service_warns_of_the_sites_whose_dns_points_to_it(shop, command):
    assert "interrupts a.test: DNS leads visitors only to n2" in shop.run(f"node {command} n2").err
