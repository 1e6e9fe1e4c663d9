"""A worker behind a masquerading router, a data port that closes, and encryption of all traffic."""

import subprocess
from functools import partial

import pytest
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e import test_encrypted
from tests.e2e.cluster import Cluster, eventually
from tests.e2e.test_overlay import SERVER, answer_of

pytestmark = test_encrypted.pytestmark

HOSTS = (1, 2)
OPTIONS = PlaygroundOptions(nat=(("w2",),))
PORT = 8080
ALL = {"m1", "w1", "w2"}


@pytest.fixture(scope="module")
def site(hosts):
    """Run a task on each node behind one published port. w2 drops all new inbound traffic."""
    for rule in ("-i lo", "-m conntrack --ctstate ESTABLISHED,RELATED"):
        iptables(hosts, "w2", f"-A INPUT {rule} -j ACCEPT")
    iptables(hosts, "w2", "-P INPUT DROP")
    options = ("--mode=global", f"--publish={PORT}:80", "--hostname={{.Node.Hostname}}")
    hosts.create("web", *options, command=SERVER)
    hosts.wait_running("web", 3)
    return hosts


def iptables(cluster: Cluster, host: str, words: str) -> None:
    netns = cluster.playground.layout.host(host).netns
    subprocess.run(["nsenter", f"--net=/run/netns/{netns}", "iptables", *words.split()], check=True)


def is_served_by(cluster: Cluster, entry: str, nodes: set[str]) -> bool:
    """Whether all requests to a node succeed, and are served by exactly these nodes."""
    answering = set()
    for _ in range(30):
        if (answer := answer_of(cluster.address(entry), PORT)) is None:
            return False
        answering.add(answer[1])
    return answering == nodes


def test_a_worker_behind_nat_serves_and_is_reached_by_managers(site):
    for entry in ("m1", "w2"):
        eventually(partial(is_served_by, site, entry, ALL), "all tasks answer")
    [container] = site.containers_on("w2", "web")
    assert site.docker("m1", "exec", container["Id"], "hostname").stdout == "w2\n"
    assert "behind NAT" in site.swarmlet("m1", "node", "ls").stdout
    assert "through its tunnel" in site.swarmlet("w2", "doctor", "--only", "advertised").stdout


@pytest.mark.spoils_cluster
def test_a_node_with_a_blocked_vxlan_port_is_avoided_until_encryption_is_turned_on(site):
    iptables(site, "w1", "-I INPUT -i eth0 -p udp --dport 4789 -j DROP")
    eventually(lambda: "cannot reach w1" in site.swarmlet("m1", "node", "ls").stdout, "it is named")
    eventually(partial(is_served_by, site, "m1", {"m1", "w2"}), "w1 is avoided")
    assert "on w1 cannot be reached from m1" in site.swarmlet("m1", "service", "why", "web").stdout
    site.swarmlet("m1", "update", "--encrypt")
    with test_encrypted.Wire(site, "w1", b"cgi-bin") as wire:
        eventually(partial(is_served_by, site, "m1", ALL), "w1 answers through its tunnel")
    assert not wire.seen
    site.swarmlet("m1", "network", "doctor")
