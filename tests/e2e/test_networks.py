"""Creating, inspecting and removing networks with both clients.

test_overlay.py and test_mesh.py test their traffic.
"""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest
from swarmlet.model.json_types import Json

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (1, 1)

COMPOSE = """\
version: "3.8"
services:
  web:
    image: busybox:lab
    command: ["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 1000 & wait $$!; done"]
    networks: [front, default]
    ports: ["18080:80"]
  db:
    image: busybox:lab
    command: ["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 1000 & wait $$!; done"]
networks:
  front:
    attachable: true
    ipam: {config: [{subnet: 10.77.0.0/24}]}
"""


@pytest.fixture
def compose(tmp_path):
    path = tmp_path / "shop.yml"
    path.write_text(COMPOSE)
    return str(path)


def overlays(cluster: Cluster) -> list[Json]:
    return [n for n in cluster.client("m1").get("/networks") if n["Scope"] == "swarm"]


def names(cluster: Cluster, host: str = "m1", *words: str) -> list[str]:
    return cluster.docker(host, "network", "ls", "--format", "{{.Name}}", *words).stdout.split()


def shown(cluster: Cluster, kind: str, name: str, template: str) -> str:
    return cluster.docker("m1", kind, "inspect", "--format", template, name).stdout.strip()


def test_an_overlay_network_is_created_listed_and_removed(cluster):
    """It is listed beside the engine's own networks, by both clients."""
    # No random identifier begins like a name with a hyphen.
    made = cluster.docker(
        *("m1", "network", "create", "-d", "overlay", "--subnet", "10.80.0.0/24"),
        *("--gateway", "10.80.0.9", "--label", "a=b", "ov-1"),
    ).stdout.strip()
    assert names(cluster) == sorted(["bridge", "host", "ingress", "none", "ov-1"])
    assert names(cluster, "m1", "-f", "driver=overlay", "-f", "label=a=b") == ["ov-1"]
    [full] = json.loads(cluster.docker("m1", "network", "inspect", made[:8]).stdout)
    assert (full["Name"], full["Scope"], full["Driver"]) == ("ov-1", "swarm", "overlay")
    assert full["IPAM"]["Config"] == [{"Subnet": "10.80.0.0/24", "Gateway": "10.80.0.9"}]
    listed = cluster.swarmlet("m1", "network", "ls", "--format", "{{.Name}} {{.Scope}}").stdout
    assert "ov-1 swarm" in listed.splitlines()
    assert cluster.docker("m1", "network", "rm", "ov-1").stdout.strip() == "ov-1"
    assert names(cluster, "m1", "-f", "driver=overlay") == ["ingress"]
    assert (
        "network ov-1 not found"
        in cluster.docker("m1", "network", "inspect", "ov-1", check=False).stderr
    )


def test_local_networks_go_to_the_engine_and_a_worker_refuses_overlays(cluster):
    """The worker's refusal has Docker's error message."""
    for host in ("m1", "w1"):
        cluster.docker(host, "network", "create", "mine")
        assert "mine" in names(cluster, host)
        assert "mine" in cluster.engine(host, "network", "ls", "--format", "{{.Name}}").stdout
        cluster.docker(host, "network", "rm", "mine")
    refused = cluster.docker("w1", "network", "create", "-d", "overlay", "ov", check=False)
    assert "Cannot create a multi-host network from a worker node" in refused.stderr


def test_invalid_networks_are_refused_with_a_clear_message(cluster):
    def refused(*words: str) -> str:
        return cluster.docker("m1", "network", "create", *words, check=False).stderr

    assert "subnet 10.76.0.0/23 overlaps 10.76.0.0/24 of network ingress" in refused(
        "-d", "overlay", "--subnet", "10.76.0.0/23", "ov"
    )
    own = cluster.address("w1").rpartition(".")[0] + ".0/24"
    assert f"subnet {own} overlaps" in refused("-d", "overlay", "--subnet", own, "ov")
    assert "not supported yet by swarmlet" in refused("-d", "overlay", "--ipv6", "ov")
    assert "network with name ingress already exists" in refused("ingress")
    assert names(cluster, "m1", "-f", "driver=overlay") == ["ingress"]


def test_containers_have_the_mtu_of_their_network(cluster):
    cluster.docker(
        *("m1", "network", "create", "-d", "overlay"),
        *("--opt", "com.docker.network.driver.mtu=1400", "ov"),
    )
    cluster.create("web", "--network", "ov", "--mode", "global")
    cluster.wait_running("web", 2)
    for host in ("m1", "w1"):
        [container] = cluster.containers_on(host, "web")
        words = ("exec", container["Id"], "cat", "/sys/class/net/eth0/mtu")
        assert cluster.engine(host, *words).stdout.strip() == "1400"


#: A program that listens on a port until its stdin closes.
LISTEN = (
    "import socket, sys; server = socket.create_server(('', int(sys.argv[1]))); print(flush=True); "
)
LISTEN += "sys.stdin.read()"


def test_publishing_a_port_that_a_host_program_uses_is_refused_or_warned_of(cluster):
    """The ssh port is refused. Another port gives a warning, and the doctor reports it."""
    netns = cluster.playground.layout.host("w1").netns
    with ExitStack() as programs:
        for port in ("22", "18081"):
            words = ["ip", "netns", "exec", netns, sys.executable, "-c", LISTEN, port]
            program = programs.enter_context(
                subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            assert program.stdout
            assert program.stdout.readline()
        words = ["m1", "service", "create", "-d", "--no-resolve-image", "--name", "git"]
        refused = cluster.docker(*words, "-p", "22:22", IMAGE, *FOREVER, check=False)
        assert "port 22/tcp is the ssh port of node w1" in refused.stderr
        warned = cluster.docker(*words, "-p", "18081:22", IMAGE, *FOREVER)
        assert "port 18081/tcp is in use by python" in warned.stderr
        only = ("doctor", "--cluster", "--only", "published-ports")
        eventually(lambda: "18081/tcp" in cluster.swarmlet("m1", *only).stdout, "it is listed")


def test_services_show_their_addresses_and_ports_and_a_port_conflict_names_the_owner(cluster):
    network = cluster.docker(
        "m1", "network", "create", "-d", "overlay", "--subnet", "10.80.0.0/24", "ov"
    ).stdout.strip()
    web = cluster.create("web", "--network", "ov", "--publish", "18080:80", "--publish", "81")
    virtual = shown(cluster, "service", "web", "{{json .Endpoint.VirtualIPs}}")
    assert json.loads(virtual) == [{"NetworkID": network, "Addr": "10.80.0.2/24"}]
    ports = json.loads(shown(cluster, "service", "web", "{{json .Endpoint.Ports}}"))
    assert [p["PublishedPort"] for p in ports] == [18080, 30000]
    line = cluster.docker("m1", "service", "ls", "--format", "{{.Ports}}").stdout
    assert "*:18080->80/tcp" in line
    taken = cluster.docker(
        *("m1", "service", "create", "-d", "--no-resolve-image", "--name", "two"),
        *("-p", "18080:80", IMAGE, *FOREVER),
        check=False,
    )
    assert f"port '18080' is already in use by service 'web' ({web})" in taken.stderr
    [task] = eventually(lambda: cluster.running("web"), "web runs")
    assert task["NetworksAttachments"][0]["Addresses"] == ["10.80.0.3/24"]
    verbose = cluster.docker("m1", "network", "inspect", "-v", "ov").stdout
    details = json.loads(verbose)[0]["Services"]["web"]
    assert (details["VIP"], details["Tasks"][0]["EndpointIP"]) == ("10.80.0.2", "10.80.0.3")
    rows = cluster.swarmlet("m1", "service", "endpoints", "web").stdout.splitlines()
    assert [row.split()[1] for row in rows[1:]] == [
        "10.80.0.2",
        "*:18080->80/tcp",
        "*:30000->81/tcp",
        "10.80.0.3",
    ]


def test_stock_stack_deploy_makes_networks_and_changes_nothing_the_second_time(cluster, compose):
    cluster.docker("m1", "stack", "deploy", "--resolve-image=never", "-c", compose, "shop")
    assert names(cluster, "m1", "-f", "driver=overlay") == ["ingress", "shop_default", "shop_front"]
    for name in ("shop_web", "shop_db"):
        cluster.wait_running(name, 1)
    before = {s["Spec"]["Name"]: s for s in cluster.client("m1").get("/services")}
    cluster.docker("m1", "stack", "deploy", "--resolve-image=never", "-c", compose, "shop")
    tasks = [t for name in before for t in cluster.tasks(name)]  # others may still be going
    for service in cluster.client("m1").get("/services"):
        assert service["Endpoint"] == before[service["Spec"]["Name"]]["Endpoint"]
    cluster.docker("m1", "stack", "rm", "shop")
    assert names(cluster, "m1", "-f", "driver=overlay") == ["ingress"]
    assert len(tasks) == 2


def test_swarmlet_stack_deploy_keeps_the_networks_that_docker_stack_deploy_created(
    cluster, compose
):
    """A stack that docker deployed is unchanged for swarmlet, whose rm removes its networks."""
    cluster.docker("m1", "stack", "deploy", "--resolve-image=never", "-c", compose, "shop")
    before = {n["Name"]: n["Id"] for n in overlays(cluster)}
    done = cluster.swarmlet("m1", "stack", "deploy", "--resolve-image=never", "-c", compose, "shop")
    assert "created" not in done.stderr
    assert {n["Name"]: n["Id"] for n in overlays(cluster)} == before
    removed = cluster.swarmlet("m1", "stack", "rm", "--yes", "shop").stderr
    assert "Removing network shop_front" in removed
    assert [n["Name"] for n in overlays(cluster)] == ["ingress"]
