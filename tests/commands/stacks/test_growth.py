"""A deployment does not pay for the services and the nodes that it does not concern."""

from unittest import mock
from urllib.parse import urlencode

from swarmlet.features.problems.node import ProblemFinder

from tests.sim.cluster.users import service_spec

ROUTE = {"swarmlet.http.hosts": "a.test", "swarmlet.http.port": "80", "swarmlet.http.tls": "off"}

STACK = """
services:
  web:
    image: serves:1
    ports: ["8080:80"]
    deploy:
      x-swarmlet:
        http: {hosts: [b.test], port: 80, tls: "off"}
"""


def test_a_new_route_and_port_are_compared_only_with_services_that_have_one(cluster, tmp_path):
    published = {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 9090}]}}
    cluster.create(service_spec("plain", "serves:1"))
    cluster.create(service_spec("routed", "serves:1") | {"Labels": ROUTE})
    cluster.create(service_spec("published", "serves:1") | published)
    (tmp_path / "stack.yml").write_text(STACK)
    cluster.ok("stack", "deploy", "--detach", "-c", tmp_path / "stack.yml", "shop")
    lists = [cluster.get(f"/services?{urlencode(r.query)}") for r in cluster.sent("GET /services")]
    names = {service["Spec"]["Name"] for listed in lists for service in listed}
    assert names == {"routed", "published", "shop_web"}


def test_no_node_is_surveyed_to_say_what_a_pending_task_lacks(cluster):
    with mock.patch.object(ProblemFinder, "refresh") as refresh:
        words = ("--name", "web", "--constraint", "node.labels.disk==ssd", "--timeout", "20s")
        created = cluster.run("service", "create", *words, "serves:1")
        listed = cluster.ok("service", "ps", "--no-trunc", "web")
    assert "node.labels.disk==ssd" in created.err
    assert "node.labels.disk==ssd" in listed.out
    assert refresh.call_count == 0
