"""Sidecars on real hosts: a web server with a log shipper, and an application behind WireGuard."""

import shutil
import subprocess

import pytest

from tests.e2e.cluster import IMAGE, Cluster, eventually
from tests.e2e.visitor import Visitors

pytestmark = pytest.mark.release

#: Managers and workers of its playground.
HOSTS = (1, 2)

#: The sidecar answers at the port of the main service, and the main task's check needs it.
WEB = f"""
services:
  web:
    image: {IMAGE}
    init: true
    command: [sh, -c, "cd /log; hostname > new; mv new index.html; exec httpd -f -p 81"]
    healthcheck: {{test: "wget -qO- 127.0.0.1:80", interval: 3s, retries: 60}}
    volumes: ["log:/log"]
    ports: ["8080:80"]
    deploy:
      replicas: 2
      update_config: {{order: start-first, monitor: 1s}}
      placement: {{constraints: [node.role==worker]}}
      x-swarmlet: {{volumes: {{policy: none}}}}
  shipper:
    image: {IMAGE}
    init: true
    network_mode: service:web
    depends_on: {{web: {{condition: service_started}}}}
    command: [httpd, -f, -p, "80", -h, /log]
    healthcheck: {{test: "wget -qO- 127.0.0.1:81", interval: 3s, retries: 60}}
    volumes: ["log:/log:ro"]
    deploy:
      update_config: {{monitor: 1s}}
      x-swarmlet: {{volumes: {{policy: none}}}}
volumes:
  log:
"""

#: Brings a tunnel up after a second, with the programs of the host.
TUNNEL = (
    "sleep 1; mkdir -p /dev/net /var/run; mknod /dev/net/tun c 10 200; "
    "rm -f /var/run/wireguard/*; wireguard-go wg0; echo $$KEY > /key; "
    "wg set wg0 private-key /key listen-port 51820 peer $$PEER allowed-ips 10.200.0.0/24 $$MORE; "
    "ip addr add $$ADDRESS/24 dev wg0; ip link set wg0 up; echo inside > /tmp/index.html; "
    "exec httpd -f -h /tmp"
)

VPN = """
x-tunnel: &tunnel
  image: {image}
  init: true
  cap_add: [NET_ADMIN]
  command: [sh, -c, '{tunnel}']
  volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
  healthcheck: {{test: "wget -qO- 127.0.0.1", interval: 3s, retries: 120}}
services:
  provider:
    <<: *tunnel
    environment: {{KEY: "{keys[0]}", PEER: "{peers[1]}", ADDRESS: 10.200.0.1}}
    deploy: {{placement: {{constraints: [node.hostname==w2]}}}}
  vpn:
    <<: *tunnel
    depends_on: {{provider: {{condition: service_healthy}}}}
    environment:
      {{KEY: "{keys[1]}", PEER: "{peers[0]}", ADDRESS: 10.200.0.2, MORE: "endpoint {endpoint}"}}
    deploy:
      restart_policy: {{delay: 0s}}
      placement: {{constraints: [node.hostname==w1]}}
  app:
    image: {image}
    init: true
    network_mode: service:vpn
    command: [sh, -c, "ip link show wg0 >/dev/null || echo LEAK; exec sleep 100000"]
"""


def deploy(cluster: Cluster, name: str, text: str) -> str:
    words = ("stack", "deploy", "--resolve-image=never", "-c", "-", name)
    return cluster.swarmlet("m1", *words, stdin=text).stderr


def run_in(cluster: Cluster, container: dict, *words: str) -> str:
    done = cluster.engine(container["Host"], "exec", container["Id"], *words, check=False)
    return done.stdout.strip()


def namespaces(cluster: Cluster, service: str) -> list[str]:
    link = ("readlink", "/proc/self/ns/net")
    return sorted(run_in(cluster, container, *link) for container in cluster.containers(service))


def wait_paired(cluster: Cluster, main: str, sidecar: str, count: int) -> None:
    """Wait until each main container has one sidecar in its namespace, and no other runs."""

    def is_paired() -> bool:
        mains = namespaces(cluster, main)
        return len(mains) == count and all(mains) and namespaces(cluster, sidecar) == mains

    eventually(is_paired, f"{sidecar} runs in {count} of {main}", seen=cluster.containers)


def test_group_loses_no_request_in_updates_of_either_member_and_in_a_drain(cluster):
    deploy(cluster, "site", WEB)
    wait_paired(cluster, "site_web", "site_shipper", 2)
    shipper = cluster.containers("site_shipper")[0]
    assert "site_default" in run_in(cluster, shipper, "nslookup", "tasks.web.site_default")
    assert "site_shipper  unchanged" in deploy(cluster, "site", WEB)
    refusal = cluster.swarmlet("m1", "service", "scale", "site_shipper=5", check=False).stderr
    assert "scale site_web instead" in refusal

    cluster.wait_serving("site_web", "m1")
    with Visitors((), f"{cluster.address('m1')}:8080") as visitors:
        mains = cluster.started("site_web")
        done = cluster.docker("m1", "service", "update", "--env-add=V=2", "site_shipper")
        assert "converged" in done.stdout
        assert cluster.started("site_web") == mains
        cluster.swarmlet("m1", "service", "update", "--env-add=V=2", "site_web")
        cluster.docker("m1", "node", "update", "--availability=drain", "w1")
        cluster.wait_moved("site_web", 2, "w1")
        wait_paired(cluster, "site_web", "site_shipper", 2)
    assert (visitors.failures, visitors.answered > 0) == ([], True)


@pytest.mark.skipif(not shutil.which("wireguard-go"), reason="needs wireguard-go")
def test_application_traffic_stays_in_the_vpn_even_after_restarts_without_managers(cluster):
    def wg(*words: str, text: str = "") -> str:
        done = subprocess.run(
            ["wg", *words], input=text, text=True, capture_output=True, check=True
        )
        return done.stdout.strip()

    keys = [wg("genkey"), wg("genkey")]
    peers = [wg("pubkey", text=key) for key in keys]
    fields = {"image": IMAGE, "tunnel": TUNNEL, "keys": keys, "peers": peers}
    deploy(cluster, "safe", VPN.format(**fields, endpoint="provider:51820"))

    def wait_inside() -> dict:
        wait_paired(cluster, "safe_vpn", "safe_app", 1)
        (app,) = cluster.containers("safe_app")
        fetch = ("timeout", "3", "wget", "-qO-", "10.200.0.1")
        eventually(lambda: run_in(cluster, app, *fetch) == "inside", "the tunnel carries requests")
        assert "LEAK" not in cluster.engine("w1", "logs", app["Id"]).stdout
        return app

    first = wait_inside()
    cluster.engine("w1", "kill", cluster.containers("safe_vpn")[0]["Id"])
    eventually(lambda: first["Id"] not in cluster.started("safe_app"), "the application stops")
    second = wait_inside()

    cluster.playground.stop_daemon("m1", "w1")
    try:
        cluster.engine("w1", "restart", cluster.containers("safe_vpn")[0]["Id"])
        cluster.playground.start_daemon("w1")
        assert wait_inside()["Id"] == second["Id"]
        cluster.playground.kill("w1")
        cluster.playground.start("w1")
        assert wait_inside()["Id"] == second["Id"]
    finally:
        cluster.playground.start_daemon("m1")
