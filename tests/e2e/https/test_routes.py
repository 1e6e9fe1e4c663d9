"""Routes from a stack file: their reports, their conflicts with ports, and a swap of names."""

import json
import sys

import pytest
from swarmlet.features.https.proxy.haproxy import find_haproxy

from tests.e2e.cluster import eventually
from tests.e2e.https.sites import Browser
from tests.releases import TODAY

pytestmark = [
    pytest.mark.skipif(not find_haproxy(), reason="needs haproxy"),
]

#: Managers and workers of its playground.
HOSTS = (1, 1)

EXAMPLE = TODAY / "examples/https.yml"
DEPLOY = ("stack", "deploy", "--detach", "--resolve-image=never", "-c")
LIST_LISTENERS = (
    sys.executable,
    "-c",
    "from swarmlet.host.listeners import *; print(list_listeners())",
)


def routes(cluster):
    lines = cluster.swarmlet("m1", "route", "ls", "--format=json").stdout.splitlines()
    return {row["Name"]: row for row in map(json.loads, lines)}


def wait_for_line(cluster, text, *command):
    def output():
        result = cluster.swarmlet("m1", *command, check=False)
        return text in result.stdout + result.stderr and result.stdout

    return eventually(output, text)


def test_route_reports_track_swapped_routes_a_wrong_port_and_a_blocking_firewall(
    cluster, tmp_path, defer
):
    cluster.swarmlet("m1", *DEPLOY, str(EXAMPLE), "site")
    wait_for_line(cluster, "runs as asked", "service", "why", "site_api")
    assert Browser(cluster).get("w1", "site")[0] == "web"
    row = routes(cluster)["https://site.localhost/api"]
    assert [row[key] for key in ("Ready", "Nodes", "CertificateState")] == ["1", "2/2", "ready"]

    swapped = EXAMPLE.read_text().replace(" path: /api, strip-path: true,", "")
    swapped = swapped.replace("port: 8080\n", "port: 81\n          path: /api\n")
    (tmp_path / "swapped.yml").write_text(swapped)
    tasks = cluster.swarmlet("m1", "stack", "ps", "-q", "site").stdout
    cluster.swarmlet("m1", *DEPLOY, str(tmp_path / "swapped.yml"), "site")
    eventually(lambda: Browser(cluster).get("w1", "site")[0] == "api", "the names are swapped")
    why = wait_for_line(cluster, "no task accepts", "service", "why", "site_web")
    assert "runs as asked" not in why
    assert cluster.swarmlet("m1", "stack", "ps", "-q", "site").stdout == tasks

    rule = ("INPUT", "-i", "eth0", "-p", "tcp", "--dport", "443", "-j", "DROP")
    cluster.playground.run("w1", "iptables", "-A", *rule)
    defer(cluster.playground.run, "w1", "iptables", "-D", *rule)
    wait_for_line(cluster, "443/tcp are refused by iptables", "doctor", "--cluster")

    # The proxy must not count as a program that keeps routes from its own ports.
    assert "haproxy" not in cluster.playground.run("m1", *LIST_LISTENERS).stdout
