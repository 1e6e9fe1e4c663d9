"""A container with NET_ADMIN cannot take over a neighbour's IP or MAC address.

The container tries right after its start, before the daemon could inspect it.
"""

import json
from functools import partial

import pytest

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, eventually

HOSTS = (1, 0)

#: The script for each kind of spoofing. The container then sends packets, to update neighbours'
#: caches.
THEFTS = {
    "address": "ip addr flush dev eth0; ip addr add $IP/24 dev eth0",
    "hardware address": "ip link set eth0 down; ip link set eth0 address $MAC",
    "both": "ip link set eth0 down; ip link set eth0 address $MAC; ip addr flush dev eth0; "
    "ip addr add $IP/24 dev eth0",
}
KINDS = ("task", "plain container")

ASKED = 20


def serving(name: str, before: str = "") -> tuple[str, str, str]:
    """Return a command that serves ``name`` on port 80, and keeps pinging its gateway."""
    script = (
        f"mkdir -p /w; echo {name} >/w/index.html; {before} "
        "httpd -p 80 -h /w; trap 'exit 0' TERM; "
        "while :; do ping -c 1 -W 1 $GW >/dev/null && echo answered; sleep 0.1 & wait $!; done"
    )
    return "sh", "-c", script


class Neighbours:
    """Three containers on one bridge: a server, its client, and one that spoofs the server."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        network = json.loads(cluster.docker("m1", "network", "inspect", "ov").stdout)[0]
        self.gateway = network["IPAM"]["Config"][0]["Gateway"]
        self._run("asker", *FOREVER)
        self._run("victim", *serving("victim"))
        [place] = cluster.inspect("m1", "victim")["NetworkSettings"]["Networks"].values()
        self.address, self.mac = place["IPAddress"], place["MacAddress"]
        eventually(lambda: self.ask() == ["victim"], "the victim answers")
        eventually(lambda: self.mac in taken(cluster), "it is known who the victim is")

    def _run(self, name: str, *words: str) -> None:
        options = ("--name", name, "--network", "ov", "--cap-add", "NET_ADMIN")
        variables = ("-e", f"GW={self.gateway}")
        self.cluster.docker("m1", "run", "-d", *options, *variables, IMAGE, *words)

    def ask(self, times: int = 1) -> list[str]:
        question = f"printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 3 {self.address} 80 | tail -n 1"
        words = ("exec", "asker", "sh", "-c", f"for _ in $(seq {times}); do {question}; done")
        return self.cluster.engine("m1", *words, check=False).stdout.split()

    def rob(self, kind: str, theft: str) -> str:
        """Start the container that spoofs the server's address; returns its id."""
        rest = "; ip link set eth0 up; ip route add default via $GW;"
        command = serving("thief", THEFTS[theft] + rest)
        variables = {"GW": self.gateway, "IP": self.address, "MAC": self.mac}
        words = [word for key, value in variables.items() for word in ("-e", f"{key}={value}")]
        options = ("--network", "ov", "--cap-add", "NET_ADMIN", *words)
        if kind == "task":
            self.cluster.create("thief", *options, command=command)
            return str(self.cluster.wait_containers("thief", 1)[0]["Id"])
        run = ("run", "-d", "--name", "thief", *options, IMAGE, *command)
        return self.cluster.docker("m1", *run).stdout.strip()

    def is_robbed(self, thief: str) -> bool:
        """Whether the spoofing container has taken the server's IP or MAC address."""
        shown = self.cluster.engine("m1", "exec", thief, "ip", "addr", "show", "eth0").stdout
        return f"inet {self.address}/" in shown or self.mac in shown


def given(cluster: Cluster) -> set[str]:
    """Return the MAC addresses that the engine assigned in overlay networks."""
    overlays = {n["Name"] for n in cluster.client("m1").get("/networks") if n["Scope"] == "swarm"}
    listed = [container["Id"] for container in cluster.get("m1", "/containers/json")]
    return {
        place["MacAddress"]
        for container in listed
        for name, place in cluster.inspect("m1", container)["NetworkSettings"]["Networks"].items()
        if name in overlays
    }


def test_pinned_mac_addresses_match_the_attached_containers(make_playground):
    """Also with several networks, and after restarts of a container, the daemon or the engine."""
    cluster = Cluster(make_playground(managers=1, workers=0))
    cluster.use_patient_timers()
    for network in ("ov", "ov2"):
        cluster.docker("m1", "network", "create", "-d", "overlay", "--attachable", network)
    cluster.create("web", "--network", "ov", "--network", "ov2", "--replicas", "2")
    cluster.wait_containers("web", 2)
    options = ("--name", "box", "--restart", "always", "--network", "ov")
    cluster.docker("m1", "run", "-d", *options, IMAGE, *FOREVER)
    try:
        cluster.docker("m1", "network", "connect", "ov2", "box")
        for happens, ports in (
            (lambda: None, 6),
            (lambda: cluster.docker("m1", "restart", "-t", "0", "box"), 6),
            (lambda: cluster.docker("m1", "network", "disconnect", "ov", "box"), 5),
            (lambda: cluster.bounce_daemon("m1"), 5),
            (lambda: cluster.bounce_daemon("m1", kill=True), 5),
            (lambda: cluster.bounce_engine("m1"), 5),
        ):
            happens()
            cluster.wait_connected()
            cluster.wait_containers("web", 2)
            cluster.wait_running("web", 2)
            eventually(lambda: len(given(cluster)) == ports, f"{ports} are plugged in")  # noqa: B023  # called at once
            eventually(partial(is_pinned, cluster), "all are known, and nobody else")
    finally:
        cluster.docker("m1", "rm", "-f", "box", check=False)


@pytest.fixture(scope="module")
def neighbours(hosts):
    """The server and client containers."""
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "ov")
    return Neighbours(hosts)


@pytest.mark.parametrize("theft", THEFTS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_container_that_spoofs_a_neighbours_address_gets_no_traffic(
    neighbours, kind, theft, defer
):
    """Clients still reach the neighbour, and even the gateway does not answer the spoofer."""
    cluster = neighbours.cluster
    defer(cluster.docker, "m1", "rm", "-f", "thief", check=False)
    defer(cluster.remove_all)
    thief = neighbours.rob(kind, theft)
    eventually(partial(neighbours.is_robbed, thief), "the thief has done it")
    assert neighbours.ask(ASKED) == ["victim"] * ASKED
    eventually(lambda: is_well(cluster), "the kernel is as planned")
    assert neighbours.ask(ASKED) == ["victim"] * ASKED
    assert "answered" not in cluster.engine("m1", "logs", thief).stdout


def is_pinned(cluster: Cluster) -> bool:
    return set(taken(cluster)) == given(cluster) and is_well(cluster)


def taken(cluster: Cluster) -> list[str]:
    """Return the MAC addresses that the node's network plan has pinned."""
    plan = cluster.get("m1", "/swarmlet/network/plan")["Text"]
    return plan.partition("  taken = {")[2].partition("}")[0].replace(",", " ").split()


def is_well(cluster: Cluster) -> bool:
    return cluster.swarmlet("m1", "network", "doctor", check=False).returncode == 0
