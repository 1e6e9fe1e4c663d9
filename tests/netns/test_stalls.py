"""New connections avoid a node that has stopped answering, although no manager says so."""

import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
import trio
from msgspec.structs import replace
from swarmlet.features.https.proxy.haproxy import HaProxy, find_haproxy
from swarmlet.model.forwarding import Attachment, PublishedPort, Reachability
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.tunnels import lane_ports

from tests.netns.conftest import MIXED, bridge_nf
from tests.netns.driven import PATIENCE
from tests.netns.rig import connect, eventually, exchange, lan_of

#: Enough connections that some go to each of three tasks.
MANY = 30

VIP = ("10.10.9.200", 80)
PORT = ("10.88.0.1", 8080)


def three_replicas(*, encrypted=False):
    """A service with a task on each of three hosts, and one whose only task is on the third."""
    for lan in lan_of(3):
        bridge_nf(lan, MIXED[0])
        for key, peer in lan.tables.peers.items():
            lan.tables.peers[key] = replace(peer, network_version=NETWORK_VERSION)
        lan.network("red", 9, encrypted=encrypted)
        lan.service("web", Attachment("red", VIP[0]), ports=(PublishedPort("tcp", 8080, 80),))
        lan.service("db", Attachment("red", "10.10.9.201"))
        if encrypted:
            lan.exchange_keys()
        for n in lan.hosts:
            lan.task(f"web{n}", n, Attachment("red", f"10.10.9.1{n}"))
        lan.task("db3", 3, Attachment("red", "10.10.9.23"))
        lan.give()
        lan.settle()
        try:
            yield lan
        finally:
            lan.hosts[1].kill()
            trio.run(HaProxy(lan.hosts[1].directory / "haproxy").kill)


@pytest.fixture
def lan():
    yield from three_replicas()


@pytest.fixture
def encrypted():
    if shutil.which("wg") is None or shutil.which("wireguard-go") is None:
        pytest.skip("needs Debian's wireguard-tools and wireguard-go")
    yield from three_replicas(encrypted=True)


@contextmanager
def dropping(host, match='iifname "eth0"'):
    """Make a host drop the packets that it gets; by default all of them."""
    chain = f"chain arriving {{ type filter hook prerouting priority -400; {match} drop; }}"
    host.space.run("nft", "-f", "-", stdin=f"table ip stall {{\n{chain}\n}}\n")
    yield
    host.space.run("nft", "delete table ip stall")


def ask(space, to):
    with connect(space, to, patience=PATIENCE) as sock:
        return exchange(sock).split()[0]


def at_once(function, *arguments):
    with ThreadPoolExecutor(MANY) as pool:
        return set(pool.map(lambda _: function(*arguments), range(MANY)))


def counter(space, protocol, name):
    lines = space.run("cat", "/proc/net/snmp").splitlines()
    names, counts = (line.split() for line in lines if line.startswith(f"{protocol}:"))
    return int(counts[names.index(name)])


def watch_at_first_host(lan):
    """Start the watch, and wait until it has pinged both other hosts.

    A connection just before its start uses up the kernel's report for that host.
    """
    host = lan.hosts[1]
    host.order("avoid_stalls")

    def are_both_pinged():
        ask(host.space, VIP)
        return all(counter(lan.hosts[n].space, "Icmp", "InEchos") for n in (2, 3))

    eventually(are_both_pinged)


def socket_to(task, space, kind):
    """A socket that the service's virtual address has led to this task."""
    while True:
        sock = space.socket(kind)
        sock.connect(VIP)
        if exchange(sock).startswith(task):
            return sock
        sock.close()


def test_new_connections_avoid_a_stalled_node_and_its_open_connections_stay(lan):
    host, client = lan.hosts[1], lan.containers["web1"].space
    watch_at_first_host(lan)
    with (
        socket_to("web3", client, socket.SOCK_STREAM) as stream,
        socket_to("web3", client, socket.SOCK_DGRAM) as flow,
    ):
        for space, to in ((client, VIP), (lan.client, PORT), (host.space, ("127.0.0.1", 8080))):
            with dropping(lan.hosts[3]):
                assert at_once(ask, space, to) == {"web1", "web2"}
                assert host.order("avoided") == ["web3"]
                flow.send(b"x")  # a deleted flow would get another task now
            eventually(lambda: not host.order("avoided"))
        assert {exchange(sock).split()[0] for sock in (stream, flow)} == {"web3"}
    assert at_once(ask, client, VIP) == {"web1", "web2", "web3"}
    assert host.order("differences") == []


def test_a_new_connection_to_the_only_task_waits_until_its_stalled_node_answers(lan):
    host, client = lan.hosts[1], lan.containers["web1"].space
    watch_at_first_host(lan)
    with ThreadPoolExecutor(1) as pool:
        with dropping(lan.hosts[3]):
            answer = pool.submit(ask, client, ("10.10.9.201", 80))
            eventually(lambda: host.order("avoided") == ["web3"])
        assert answer.result() == "db3"


def test_new_connections_go_to_other_tasks_when_only_the_leader_suspects_the_node(lan):
    host = lan.hosts[1]
    with dropping(lan.hosts[3]), ThreadPoolExecutor(1) as pool:
        answers = pool.submit(at_once, ask, lan.client, PORT)
        eventually(lambda: "src=10.10.9.13" in host.space.run("cat", "/proc/net/nf_conntrack"))
        lan.tables.peers["n3"] = lan.peer(3, Reachability.SUSPECT)
        host.give(lan.tables)
        assert answers.result() == {"web1", "web2"}


def test_a_node_whose_encrypted_tunnel_drops_packets_gets_no_new_connections(encrypted):
    client = encrypted.containers["web1"].space
    watch_at_first_host(encrypted)
    eventually(lambda: at_once(ask, client, VIP) == {"web1", "web2", "web3"})
    with dropping(encrypted.hosts[3], f"udp dport {lane_ports(DEFAULT_DATA_PORT)[0]}"):
        assert at_once(ask, client, VIP) == {"web1", "web2"}
    eventually(lambda: not encrypted.hosts[1].order("avoided"))


def test_a_node_that_ignores_pings_is_not_avoided_and_is_pinged_no_longer(lan):
    host, deaf = lan.hosts[1], lan.hosts[3].space
    deaf.sysctl("net/ipv4/icmp_echo_ignore_all", "1")
    watch_at_first_host(lan)

    def pings(space):
        return counter(space, "Icmp", "InEchos")

    def only_the_other_node_is_still_pinged():
        before = pings(deaf)
        others = pings(lan.hosts[2].space)
        eventually(lambda: at_once(ask, host.space, VIP) and pings(lan.hosts[2].space) > others + 1)
        return pings(deaf) == before > 0

    eventually(only_the_other_node_is_still_pinged)
    assert "peers-stalled" not in host.log()


def add_route(lan):
    """Give the service a route. Its tasks answer a request with their names."""
    route = RouteRecord(hosts=("web.test",), port=81, plain=True)
    lan.tables.services["web"] = replace(lan.tables.services["web"], routes=(route,))
    for name in (name for name in lan.containers if name.startswith("web")):
        answer = f"HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\n{name}"
        lan.serve(lan.containers[name].space, answer, 81)._answer = lambda _, a=answer: a.encode()
        lan.change(name, listens=(81,))


def post(space):
    """The body of the answer to a request that must not be sent twice; "" without a proxy."""
    with suppress(ConnectionRefusedError), connect(space, (PORT[0], 80), patience=PATIENCE) as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nhost: web.test\r\ncontent-length: 0\r\n\r\n")
        return sock.recv(1024).decode().partition("\r\n\r\n")[2]
    return ""


@pytest.mark.skipif(not find_haproxy(), reason="needs haproxy")
def test_requests_that_wait_for_stalled_nodes_go_to_the_task_that_is_left(lan):
    host = lan.hosts[1]
    add_route(lan)
    watch_at_first_host(lan)
    eventually(lambda: at_once(post, lan.client) == {"web1", "web2", "web3"})
    failed_before = counter(host.space, "Tcp", "AttemptFails")
    # One rule, so that both fall silent at once. A request that is repeated to a node which stalls
    # a moment later has no repetition left.
    with dropping(host, f"ip saddr {{ {lan.hosts[2].address}, {lan.hosts[3].address} }}"):
        assert at_once(post, lan.client) == {"web1"}, host.log()
    # An attempt that HAProxy gives up after its own timeout is not counted.
    assert counter(host.space, "Tcp", "AttemptFails") > failed_before
