"""IPv6 clients at published ports, on hosts in two subnets. This machine is the client."""

import socket
from functools import partial

import pytest
from swarmlet.model.publish_addresses import RELAY_TARGET
from swarmlet.playground import machine
from swarmlet.playground.playground import PlaygroundOptions
from swarmlet.playground.topology import ipv6_address

from tests.e2e.cluster import PATIENCE, eventually

HOSTS = (1, 1)
OPTIONS = PlaygroundOptions(ipv6=True, subnets=(("w1",),))

#: Answers each message, by TCP and by UDP, with the name of its task and the client's address.
SERVER = """
import socket, threading
def name(peer): return f"{socket.gethostname()} {peer[0]}".encode()
def talk(sock, peer):
    while sock.recv(99): sock.send(name(peer))
    sock.close()
def accept(listener):
    while True: threading.Thread(target=talk, args=listener.accept()).start()
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 80))
threading.Thread(target=accept, args=(socket.create_server(("", 80)),)).start()
while True:
    peer = udp.recvfrom(99)[1]
    udp.sendto(name(peer), peer)
"""
RELAY = "swarmlet.net.relay"
KINDS = (socket.SOCK_STREAM, socket.SOCK_DGRAM)


def create(cluster, *words):
    options = ("--mount=type=bind,src=/,dst=/host,ro", "--stop-signal=KILL", *words)
    ports = ("--publish=8000:80", "--publish=8000:80/udp")
    command = ("busybox", "chroot", "/host", "/usr/bin/python3", "-c", SERVER)
    cluster.create("web", *ports, *options, command=command)


def label(cluster, text):
    cluster.docker(
        "m1", "service", "update", "-d", "--no-resolve-image", "--label-add", text, "web"
    )


def say(sock) -> str:
    sock.send(b"?")
    return sock.recv(99).decode()


def ask(address, kind=socket.SOCK_STREAM, source="", patience=1) -> str:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as sock:
        sock.settimeout(patience)
        sock.bind((source, 0))
        try:
            sock.connect((address, 8000))
            return say(sock)
        except OSError:
            return ""


def wait_served(address):
    return [eventually(partial(ask, address, kind), f"{address} answers") for kind in KINDS]


def test_published_ports_work_on_every_ipv6_address_even_while_the_daemon_is_down(cluster):
    assert not cluster.processes("m1", RELAY)
    create(cluster, "--constraint=node.hostname==w1")
    first, second = ipv6_address(cluster.address("m1")), ipv6_address(cluster.address("m1")) + "77"
    cluster.playground.run("m1", "ip", "addr", "add", f"{second}/64", "dev", "eth0", "nodad")
    for address in (first, second, cluster.playground.host("w1").ipv6_address):
        wait_served(address)
    with socket.create_connection((first, 8000), 30) as client:
        before = say(client)
        cluster.playground.stop_daemon("m1")
        try:
            assert wait_served(first) == [before, before]
        finally:
            cluster.playground.start_daemon("m1")
        cluster.wait_connected()
        assert say(client) == before
    cluster.remove("web")
    eventually(lambda: not cluster.processes("m1", RELAY), "the relay ends with the last port")


def test_ipv6_clients_are_sticky_by_address_and_publish_limits_apply(cluster):
    create(cluster, "--replicas=2", "--label=swarmlet.lb.sticky=client-ip")
    cluster.wait_running("web", 2)
    node = ipv6_address(cluster.address("m1"))
    clients = [f"{node}{number}" for number in range(100, 120)]
    for client in clients:
        bridge = cluster.playground.layout.bridge
        machine.run(["ip", "addr", "add", f"{client}/128", "dev", bridge, "nodad"])

    def tasks(patience=1):
        return [ask(node, source=c, patience=patience).partition(" ")[0] for c in clients]

    eventually(lambda: len(names := set(tasks())) == 2 and all(names), "both tasks have clients")
    assert tasks(PATIENCE) == tasks(PATIENCE)

    with socket.create_connection((node, 8000), 30, (clients[1], 0)) as unwanted:
        say(unwanted)
        label(cluster, f"swarmlet.publish.allow={clients[0]}")
        with pytest.raises(ConnectionResetError):
            unwanted.recv(1)
    for kind in KINDS:
        assert eventually(partial(ask, node, kind, clients[0]), "the allowed client is served")
        assert not ask(node, kind, clients[1])

    label(cluster, "swarmlet.publish.allow=0.0.0.0/0,::/0")
    wait_served(cluster.address("m1"))
    label(cluster, f"swarmlet.publish.address={node}")
    eventually(lambda: not ask(cluster.address("m1")), "IPv4 clients are refused")
    wait_served(node)
    label(cluster, f"swarmlet.publish.address={cluster.address('m1')}")
    eventually(lambda: not ask(node), "IPv6 clients are refused")
    wait_served(cluster.address("m1"))


def test_the_ipv6_relay_cannot_connect_to_a_program_that_listens_on_the_host(cluster):
    """The relay may try to connect for a moment after a port was removed."""
    probe = f"""
import socket
server = socket.create_server(("", 8001))
for address in ("127.0.0.1", "{RELAY_TARGET}"):
    print(socket.socket().connect_ex((address, 8001)) == 0)
"""
    done = cluster.playground.run("m1", "python3", "-c", probe)
    assert done.stdout.split() == ["True", "False"]
