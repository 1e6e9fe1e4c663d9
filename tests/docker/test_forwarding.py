"""swarmlet's forwarding rules beside a real engine's, with the FORWARD policy DROP."""

import subprocess
import tempfile
from pathlib import Path

import pytest
from swarmlet.engine.core.networks import network_body
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    PublishedPort,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.net.plan.constants import bridge_name

from tests.docker import host
from tests.docker.host import EngineHost
from tests.netns.driven import Driven
from tests.netns.rig import eventually

MANY = 24

QUESTION = b"GET / HTTP/1.0\r\n\r\n"

NETWORKS = {
    name: NetworkRecord(
        id=name, name=name, subnet=f"10.10.{third}.0/24", gateway=f"10.10.{third}.1"
    )
    for name, third in (("red", 9), ("blue", 10))
}


class Node:
    """An engine, and a forwarder in its network namespace."""

    def __init__(self, engine: EngineHost) -> None:
        assert engine.process
        self.engine = engine
        self.forwarder = Driven(f"/proc/{engine.process.pid}/ns/net")
        self.forwarder.start()

    def run(self, *words: str) -> str:
        command = ["nsenter", f"--net={self.forwarder.path}", *words]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def network(self, record: NetworkRecord) -> None:
        bridge = self.forwarder.order("bridge", record)
        body = network_body(record, bridge=bridge["name"], mtu=bridge["mtu"])
        options = [f"--opt={key}={value}" for key, value in body["Options"].items()]
        subnet = [f"--subnet={record.subnet}", f"--gateway={record.gateway}"]
        self.engine.docker("network", "create", "-d", "bridge", *subnet, *options, record.name)
        self.forwarder.order("adopt", record)

    def task(self, record: TaskRecord) -> None:
        place = record.attachments[0]
        script = f"echo {record.name} >/www/index.html; exec httpd -f -p 80 -h /www"
        options = ["--network", place.network_id, "--ip", place.address, "--name", record.name]
        self.engine.docker("run", "-d", *options, "busybox:lab", "sh", "-c", script)

    def state(self) -> list[str]:
        """Return the host's links, firewall rules and routes, without counters."""
        links = [line.split()[1] for line in self.run("ip", "-o", "link").splitlines()]
        return [
            *links,
            self.run("nft", "list", "tables"),
            self.run("iptables", "-S"),
            self.run("iptables", "-t", "nat", "-S"),
            self.run("ip", "rule"),
            self.run("ip", "-4", "route", "show", "table", "all"),
        ]

    def ask(self, asker: str, address: str, port: int = 80) -> str:
        """Send an HTTP request from a container; returns the response body, or "" on failure."""
        words = ["nc", "-w", "3", address, str(port)]
        done = self.engine.docker("exec", "-i", asker, *words, stdin=QUESTION, check=False)
        return done.stdout.decode().rpartition("\r\n")[2].strip()

    def ask_here(self, address: str, port: int = 80) -> str:
        """Send an HTTP request from the node itself; returns the response body."""
        words = ["nsenter", f"--net={self.forwarder.path}", "busybox", "nc", "-w", "3"]
        done = subprocess.run(
            [*words, address, str(port)], input=QUESTION, capture_output=True, check=False
        )
        return done.stdout.decode().rpartition("\r\n")[2].strip()


@pytest.fixture
def node():
    """A node with a separate engine, so that no other test changes its network state."""
    host.require()
    engine = EngineHost(Path(tempfile.mkdtemp(prefix="swlt-")))
    try:
        engine.boot()
        engine.import_image("busybox:lab")
        node = Node(engine)
        try:
            yield node
        finally:
            node.forwarder.delete()
    finally:
        engine.destroy()


def records() -> ForwardingTables:
    tasks = {
        name: TaskRecord(
            id=name,
            service_id=name.rstrip("12"),
            name=name,
            node=1,
            serving=True,
            attachments=(Attachment(network, address),),
        )
        for name, network, address in (
            ("web1", "red", "10.10.9.11"),
            ("web2", "red", "10.10.9.12"),
            ("other1", "blue", "10.10.10.11"),
        )
    }
    web = ServiceRecord(
        id="web",
        name="web",
        attachments=(Attachment("red", "10.10.9.200"),),
        ports=(PublishedPort("tcp", 8080, 80),),
    )
    peers = {"n1": PeerRecord(id="n1", number=1, addr="127.0.0.1")}
    return ForwardingTables(
        me=1, peers=peers, networks=NETWORKS, services={"web": web}, tasks=tasks
    )


def test_forwarding_rules_balance_publish_and_isolate_real_containers(node):
    """Clearing the forwarder afterwards restores the host's network state."""
    assert "-P FORWARD DROP" in node.run("iptables", "-S", "FORWARD")
    before = node.state()
    tables = records()
    node.forwarder.order("tables", tables)
    for network in NETWORKS.values():
        node.network(network)
    for task in tables.tasks.values():
        node.task(task)

    both = {"web1", "web2"}
    eventually(lambda: {node.ask_here(f"10.10.9.{last}") for last in (11, 12)} == both)
    script = "wget -q -O - http://10.10.9.200/; " * MANY
    answers = node.engine.docker("exec", "web1", "sh", "-ec", script).stdout.decode().split()
    assert (len(answers), set(answers)) == (MANY, both)
    assert {node.ask_here("127.0.0.1", 8080) for _ in range(MANY)} == both
    assert {node.ask_here("10.10.9.200") for _ in range(MANY)} == both
    assert node.ask("web1", "10.10.9.12") == "web2"
    # Another network's task reaches what is published, and nothing else.
    assert node.ask("other1", "10.10.10.1", 8080) in both
    assert node.ask("other1", "10.10.9.12") == ""
    assert node.ask("other1", "10.10.9.200") == ""
    assert node.forwarder.order("differences") == []

    for name in tables.tasks:
        node.engine.docker("rm", "-f", name)
    for name in NETWORKS:
        node.engine.docker("network", "rm", name)
    node.forwarder.order("clear")
    assert node.state() == before


def test_flushed_engine_firewall_rules_are_logged(node):
    """Our own rules are restored. The engine creates no bridge until it is restarted."""
    red, blue = NETWORKS.values()
    node.forwarder.order("tables", records())
    node.network(red)
    node.run("nft", "flush", "ruleset")
    eventually(lambda: "engine-firewall-rules-missing" in node.forwarder.log())
    eventually(lambda: "table ip swarmlet" in node.run("nft", "list", "tables"))
    bridge = bridge_name(blue.id)
    option = f"com.docker.network.bridge.name={bridge}"
    words = ["network", "create", "--subnet", blue.subnet, "-o", option, "blue"]
    assert b"No chain/target/match by that name" in node.engine.docker(*words, check=False).stderr
    # The engine never removes the half-created bridge by itself.
    assert bridge in node.run("ip", "-br", "link")
    node.forwarder.order("discard", blue.id)
    assert bridge not in node.run("ip", "-br", "link")
