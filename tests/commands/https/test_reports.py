"""What commands print about routes."""

import pytest
from swarmlet.cli.common.problems import ProblemReport
from swarmlet.cli.https.findings import route_findings

from tests.commands.https.routes import create_site
from tests.fakes.acme import DIRECTORY, RemoteOrder


def publish(cluster, replicas=1):
    """Create a site whose name points to the first node."""
    cluster.world.sites.dns["a.test"] = (cluster.machines["n1"].address,)
    create_site(cluster, "a.test", replicas=replicas)
    cluster.sleep(2)


def test_route_ls_counts_proxy_nodes_and_reports_failed_certificates_and_proxies(make_cluster):
    cluster = make_cluster(workers=2, uses="certificates")
    cluster.world.sites.haproxy["n2"] = ""
    cluster.world.publisher.ca.validates = lambda _: False
    cluster.ok("update", "--http-nodes", "node.hostname!=n3", "--acme-directory", DIRECTORY)
    publish(cluster, replicas=2)
    cluster.sleep(10)
    result = cluster.ok("route", "ls")
    row = result.out.splitlines()[1]
    assert row.split() == ["https://a.test", "web:8080", "2", "1/2", "failed", "n1"]
    assert result.err.count("the CA says") == 1
    assert "node n2 serves no routes; HAProxy is not installed" in result.err


def test_update_warns_of_a_route_that_no_node_serves_and_does_not_announce_it(shop):
    publish(shop.cluster)
    shop.cluster.world.sites.haproxy["n1"] = ""
    said = shop.run("service update --http-port 80 web").err
    assert "warning: https://a.test: no node serves it" in said
    assert "has the route" not in said


@pytest.mark.parametrize("outdated", [{"urls": {}}, {"certified": ()}], ids=["name", "certificate"])
def test_a_new_host_name_is_printed_only_after_the_proxies_have_loaded_it(cluster, outdated):
    publish(cluster)
    cluster.world.sites.outdated = outdated
    command = cluster.start("service", "update", "--label-add=swarmlet.http.hosts=b.test", "web")
    cluster.until(lambda: len(cluster.sent("GET /swarmlet/routes")) > 1)
    assert "has the route" not in command.err
    cluster.world.sites.outdated = {}
    assert "web has the route https://b.test" in cluster.finish(command).err


def test_service_list_and_details_show_the_url(shop):
    publish(shop.cluster)
    for line in ("service ls", "service inspect --pretty web"):
        assert "https://a.test->8080" in shop.run(line).out


def test_why_does_not_say_that_a_service_with_a_faulty_route_runs_as_asked(make_cluster):
    """A certificate that is still on its way is no fault."""
    cluster = make_cluster(uses="certificates")
    cluster.world.publisher.ca.reply = RemoteOrder()
    cluster.ok("update", "--acme-directory", DIRECTORY)
    publish(cluster)
    said = cluster.run("service", "why", "web").out
    for text in ("runs as asked", "goes to port 8080", "certificate"):
        assert text in said.lower()
    cluster.world.sites.haproxy["n1"] = ""
    said = cluster.run("service", "why", "web").out
    assert "no node serves it" in said
    assert "runs as asked" not in said


def test_doctor_fails_a_broken_proxy_and_only_notes_a_faulty_route(make_cluster):
    def results():
        with cluster.app() as app:
            return [each.result for each in route_findings(app, ProblemReport(), cluster=True)]

    cluster = make_cluster(workers=1)
    cluster.world.sites.haproxy["n2"] = ""
    publish(cluster)
    assert results() == ["ok", "problem", "ok"]
    cluster.ok("service", "scale", "web=0")
    assert results() == ["ok", "problem", "note"]
