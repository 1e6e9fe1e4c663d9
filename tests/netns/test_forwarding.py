"""The traffic that must pass, and which backend answers it."""

import re
import socket
import struct

import pytest

from tests.netns.rig import connect, eventually, exchange, tcp, udp

#: Enough connections that each of three backends gets one, except in one run of 10^8.
MANY = 48

CLIENT = "10.88.0.100"

#: Below those that the kernel gives out itself (net.ipv4.ip_local_port_range).
CLIENT_PORT = 21_000

SCTP = 132


def names(answers: "set[str]") -> set[str]:
    return {answer.split()[0] for answer in answers}


def test_tasks_reach_each_other_on_all_nodes_without_address_translation(lan):
    client_space = lan.containers["web1"].space
    assert tcp(client_space, "10.10.9.31", 80) == "sticky1 10.10.9.11"
    assert tcp(client_space, "10.10.9.12", 80) == "web2 10.10.9.11"
    assert udp(client_space, "10.10.9.23", 80) == "far3 10.10.9.11"


def test_a_virtual_address_leads_to_every_backend(lan):
    """Also to the calling task itself, which then sees the gateway as its client."""
    client_space = lan.containers["web1"].space
    answers = {tcp(client_space, "10.10.9.200", 80) for _ in range(MANY)}
    assert answers == {"web1 10.10.9.1", "web2 10.10.9.11", "web3 10.10.9.11"}
    assert names({udp(client_space, "10.10.9.200", 80) for _ in range(MANY)}) == {
        "web1",
        "web2",
        "web3",
    }


@pytest.mark.parametrize("entry", ["10.88.0.1", "10.88.0.2", "10.88.0.3"])
def test_a_published_port_keeps_the_clients_address(lan, entry):
    """For every entry node and every backend."""
    everyone = {f"web{n} {CLIENT}" for n in (1, 2, 3)}
    assert {tcp(lan.client, entry, 8080) for _ in range(MANY)} == everyone
    assert {udp(lan.client, entry, 5353) for _ in range(MANY)} == everyone


@pytest.mark.parametrize("entry", ["10.88.0.1", "10.88.0.3"])
def test_sctp_ports_are_published_like_tcp_and_udp_ports(lan, entry):
    """The packet is built by hand, since not every kernel has SCTP sockets."""
    task = lan.containers["far3"].space
    server, client = (space.socket(socket.SOCK_RAW, SCTP) for space in (task, lan.client))
    with server, client:
        client.sendto(sctp_init(40_000, 7777), (entry, 0))
        packet, sender = server.recvfrom(1024)
    assert sender[0] == CLIENT
    assert struct.unpack_from("!2xH", packet, (packet[0] & 15) * 4) == (38_412,)


def test_connections_from_one_client_port_through_different_nodes_stay_separate(lan):
    source = (CLIENT, CLIENT_PORT)
    connections = [connect(lan.client, (f"10.88.0.{n}", 8081), source=source) for n in (1, 2, 3)]
    for _ in range(2):
        assert [exchange(sock) for sock in connections] == [f"far3 {CLIENT}"] * 3
    for sock in connections:
        sock.close()


@pytest.mark.parametrize("first", ["client", "task"])
def test_a_half_closed_connection_is_tracked_for_an_hour_on_each_node_of_its_way(lan, first):
    task, neighbour = lan.containers["far3"], lan.containers["web1"].space
    for space, to, nodes in (
        (lan.client, ("10.88.0.1", 8081), (1, 3)),
        (lan.client, ("10.88.0.3", 8081), (3,)),
        (lan.hosts[1].space, ("127.0.0.1", 8081), (1,)),
        (neighbour, ("10.10.9.201", 80), (1, 3)),
        (neighbour, ("10.10.9.23", 80), (1, 3)),
    ):
        with connect(space, to) as client:
            exchange(client)
            server = task.server.newest
            closing, other = (client, server) if first == "client" else (server, client)
            closing.shutdown(socket.SHUT_WR)
            assert other.recv(1) == b""
            for node in nodes:
                assert seconds_left(lan.hosts[node].space, client.getsockname()[1]) > 3000


def seconds_left(host, client_port: int) -> int:
    """The time until a host forgets a connection, once that is half-closed."""

    def find():
        flows = host.run("cat", "/proc/net/nf_conntrack")
        return re.search(rf"(\d+) CLOSE_WAIT \S+ \S+ sport={client_port} ", flows)

    eventually(find)
    return int(find()[1])


def test_a_port_answers_on_every_address_of_the_node(lan):
    """From the node itself too: loopback, its own address, and virtual addresses."""
    host = lan.hosts[2].space
    for address, port in (("127.0.0.1", 8080), ("10.88.0.2", 8080), ("10.10.9.200", 80)):
        answers = {tcp(host, address, port) for _ in range(MANY)}
        assert names(answers) == {"web1", "web2", "web3"}


def test_vxlan_packets_are_not_tracked(lan):
    """Each direction has its own ports, so the entries would only fill the table."""
    assert tcp(lan.containers["web1"].space, "10.10.9.12", 80) == "web2 10.10.9.11"
    tracked = lan.hosts[2].space.run("cat", "/proc/net/nf_conntrack")
    assert "dport=80" in tracked
    assert "dport=4789 " not in tracked


def test_a_node_reaches_the_published_ports_of_another_node(lan):
    """Even if the backend runs on the calling node."""
    answers = {tcp(lan.hosts[2].space, "10.88.0.1", 8080) for _ in range(MANY)}
    assert names(answers) == {"web1", "web2", "web3"}


def test_a_task_reaches_the_published_ports_of_other_networks(lan):
    client_space = lan.containers["blue1"].space
    assert tcp(client_space, "10.88.0.1", 8081) == "far3 10.10.10.71"
    assert tcp(client_space, "10.88.0.3", 8081).startswith("far3 ")


def test_a_port_published_at_one_address_is_closed_at_all_others(lan):
    assert tcp(lan.client, "10.88.0.1", 8084) == f"one2 {CLIENT}"
    for space, address in ((lan.client, "10.88.0.2"), (lan.hosts[1].space, "127.0.0.1")):
        with pytest.raises(ConnectionRefusedError):
            tcp(space, address, 8084)


def test_a_port_published_by_the_engines_iptables_rule_reaches_the_task(lan):
    """A virtual address of another network stays closed, although it is redirected too."""
    rule = "PREROUTING -m addrtype --dst-type LOCAL -p tcp --dport 9090 -j DNAT"
    words = f"{rule} --to-destination 10.10.9.11:80".split()
    node, neighbour = lan.hosts[1].space, lan.containers["blue1"].space
    node.run("iptables", "-t", "nat", "-A", *words)
    try:
        assert tcp(lan.client, "10.88.0.1", 9090) == f"web1 {CLIENT}"
        assert tcp(neighbour, "10.88.0.1", 9090) == "web1 10.10.10.71"
        with pytest.raises(OSError, match="No route"):
            tcp(neighbour, "10.10.9.200", 80)
    finally:
        node.run("iptables", "-t", "nat", "-D", *words)


def test_a_sticky_client_gets_the_same_backend_through_every_node(lan):
    answers = {tcp(lan.client, f"10.88.0.{n}", 8082) for n in (1, 2, 3) for _ in range(8)}
    assert len(answers) == 1


def test_a_task_in_two_networks_answers_in_both(lan):
    """Also outside clients that arrive by the network without its default route."""
    assert tcp(lan.containers["web1"].space, "10.10.9.205", 80) == "both2 10.10.9.11"
    assert tcp(lan.containers["blue1"].space, "10.10.10.205", 80) == "both2 10.10.10.71"
    for entry in ("10.88.0.1", "10.88.0.2"):
        assert tcp(lan.client, entry, 8085) == f"both2 {CLIENT}"


def test_an_internal_network_serves_its_published_ports(lan):
    for entry in ("10.88.0.1", "10.88.0.2"):
        answers = {tcp(lan.client, entry, 8086) for _ in range(MANY)}
        assert answers == {f"dark1 {CLIENT}", f"dark2 {CLIENT}"}
    assert tcp(lan.containers["dark1"].space, "10.10.11.62", 80) == "dark2 10.10.11.61"


def test_a_port_published_by_the_engines_nft_rule_reaches_its_container(lan):
    host = lan.hosts[1].space
    rule = "tcp dport 18099 fib daddr type local dnat to 10.10.9.11:80"
    chain = "chain pre { type nat hook prerouting priority dstnat; " + rule + "; }"
    host.run("nft", "-f", "-", stdin="table ip engine {\n" + chain + "\n}\n")
    try:
        assert tcp(lan.client, "10.88.0.1", 18099) == f"web1 {CLIENT}"
    finally:
        host.run("nft", "delete", "table", "ip", "engine")


def test_forwarding_works_on_a_host_that_routes_the_whole_address_pool_elsewhere(lan):
    host = lan.hosts[1].space
    host.ip("route add 10.0.0.0/8 via 10.88.0.100")
    try:
        client_space = lan.containers["web1"].space
        assert tcp(client_space, "10.10.9.12", 80) == "web2 10.10.9.11"
        assert tcp(lan.containers["web2"].space, "10.10.9.11", 80) == "web1 10.10.9.12"
        assert tcp(client_space, "10.10.9.201", 80) == "far3 10.10.9.11"
        assert tcp(lan.client, "10.88.0.1", 8081) == f"far3 {CLIENT}"
        assert tcp(host, "127.0.0.1", 8081).startswith("far3 ")
    finally:
        host.ip("route del 10.0.0.0/8")


def test_tasks_reach_the_outside_with_their_nodes_address(lan):
    outside = lan.serve(lan.client, "outside", 7001)
    assert tcp(lan.containers["web2"].space, CLIENT, 7001) == "outside 10.88.0.2"
    outside.close()


def test_no_host_has_drift_or_failures(lan):
    for host in lan.hosts.values():
        assert host.order("differences") == [], host.log()
        assert host.order("statistics")["failures"] == 0, host.log()


def sctp_init(source: int, port: int) -> bytes:
    """The first packet of an association (RFC 9260, 3.3.2), with its sum: CRC32c."""
    chunk = struct.pack("!BBHIIHHI", 1, 0, 20, 1, 65_535, 1, 1, 1)
    head = struct.pack("!HHI", source, port, 0)
    total = 0xFFFF_FFFF
    for byte in head + bytes(4) + chunk:
        total ^= byte
        for _ in range(8):
            total = total >> 1 ^ (0x82F6_3B78 if total & 1 else 0)
    return head + struct.pack("<I", total ^ 0xFFFF_FFFF) + chunk
