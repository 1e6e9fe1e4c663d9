"""HTTPS through every node loses no request while tasks, routes, daemons and nodes change."""

import os
import signal
from pathlib import Path

import pytest
from swarmlet.features.https.proxy.haproxy import find_haproxy

from tests.e2e.cluster import eventually
from tests.e2e.https.sites import PYTHON, Browser, create_app

pytestmark = [
    pytest.mark.skipif(not find_haproxy(), reason="needs haproxy"),
    pytest.mark.skipif(not Path(PYTHON).exists(), reason="needs the system's python3"),
]

HOSTS = (1, 2)

WITH_SLOW_REQUESTS = (("POST", "/"), ("GET", "/"), ("POST", "/slow"))


def proxies(cluster, host):
    return cluster.processes(host, "haproxy.cfg")


@pytest.mark.spoils_cluster
def test_updates_drains_new_routes_and_daemon_restarts_lose_no_request(cluster):
    assert not proxies(cluster, "m1")
    cluster.docker("m1", "network", "create", "-d", "overlay", "--internal", "back")
    slow_start = ("--env=START_DELAY=1", "--constraint=node.role==worker", "--update-monitor=1ms")
    create_app(cluster, "web", "--replicas=2", "--network=back", *slow_start)
    create_app(cluster, "chat", "--constraint=node.role==manager")
    browser = Browser(cluster)
    for name in ("web", "chat"):
        browser.wait_served(name, "m1", "w1")
    assert browser.get("m1", "web")[2] == cluster.playground.record.gateway

    with (
        browser.tunnel("w1", "chat"),
        browser.load("web", "m1", "w1", requests=WITH_SLOW_REQUESTS),
    ):
        cluster.swarmlet("m1", "service", "update", "--env-add=VERSION=2", "web")
        cluster.swarmlet("m1", "service", "update", "--route-add=more.localhost,port=8080", "chat")
        browser.wait_served("more", "m1", "w1")
        cluster.bounce_daemon("w1", kill=True)
        cluster.bounce_daemon("m1")
        cluster.wait_connected()
        cluster.swarmlet("m1", "service", "scale", "web=1")
        (host,) = cluster.places("web")
        cluster.swarmlet("m1", "node", "drain", "--wait", host)
        assert browser.get("m1", "web")[1] == "2"


@pytest.mark.spoils_cluster
def test_routes_survive_the_loss_of_a_node_the_proxy_process_and_all_managers(cluster):
    cluster.docker("m1", "network", "create", "-d", "overlay", "--opt", "encrypted", "safe")
    create_app(cluster, "web", "--mode=global", "--constraint=node.role==worker", "--network=safe")
    browser = Browser(cluster)
    browser.wait_served("web", "m1", "w1")
    eventually(lambda: len({browser.get("m1", "web")[0] for _ in range(4)}) == 2, "both serve")

    cluster.use_default_timers()
    with browser.load("web", "m1", "w1", requests=[("GET", "/")]):
        cluster.playground.kill("w2")
        cluster.wait_state("w2", "down")

    cluster.playground.kill("m1")
    cluster.playground.kill("w1")
    cluster.playground.start("w1")
    browser.wait_served("web", "w1")
    (pid,) = proxies(cluster, "w1")
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: proxies(cluster, "w1") not in ([], [pid]), "the proxy is back")
    browser.wait_served("web", "w1")

    cluster.swarmlet("w1", "leave", "--force")
    assert not proxies(cluster, "w1")
    assert not (cluster.playground.layout.host("w1").state_dir / "proxy").exists()
