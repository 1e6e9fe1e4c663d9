"""The traffic that the rules must block."""

import socket
import struct
import time

import pytest
from swarmlet.net.plan.constants import VNI, bridge_name, vtep_mac

from tests.netns.rig import Namespace, connect, eventually, tcp, udp

#: The errors of a refused connection. A timeout does not count.
FORBIDDEN = r"No route|unreachable|refused"

#: A datagram that its own host refuses is not even sent.
REFUSED = (ConnectionRefusedError, PermissionError)


@pytest.mark.parametrize("client_kind", ["web1", "client", "host"])
def test_a_service_without_backends_refuses_connections_and_datagrams_at_once(lan, client_kind):
    space = {
        "web1": lan.containers["web1"].space,
        "client": lan.client,
        "host": lan.hosts[1].space,
    }[client_kind]
    targets = [("10.88.0.1", 8083), ("10.88.0.2", 8083)]
    if client_kind != "client":
        targets += [("10.10.9.203", 80)]
    for address, port in targets:
        with pytest.raises(ConnectionRefusedError):
            tcp(space, address, port)
        with pytest.raises(REFUSED):
            udp(space, address, port)


def test_tasks_cannot_reach_tasks_or_virtual_addresses_of_other_networks(lan):
    client_space = lan.containers["blue1"].space
    for address in ("10.10.9.11", "10.10.9.12", "10.10.9.200", "10.10.11.61"):
        with pytest.raises(OSError, match=FORBIDDEN):
            tcp(client_space, address, 80)


def test_outside_machines_cannot_reach_a_task_by_routing_through_its_node(lan):
    lan.client.ip(*(f"route replace 10.10.{n}.0/24 via 10.88.0.1" for n in (9, 10, 11)))
    try:
        for address in ("10.10.9.11", "10.10.9.12", "10.10.9.200", "10.10.11.61"):
            with pytest.raises(TimeoutError):
                connect(lan.client, (address, 80), patience=0.5)
    finally:
        lan.client.ip(*(f"route del 10.10.{n}.0/24" for n in (9, 10, 11)))


def test_an_internal_network_cannot_reach_the_outside_other_networks_or_its_host(lan):
    outside = lan.serve(lan.client, "outside", 7002)
    host = lan.serve(lan.hosts[1].space, "host", 7003)
    client_space = lan.containers["dark1"].space
    for address, port in (
        ("10.88.0.100", 7002),
        ("10.88.0.1", 7003),
        ("10.10.11.1", 7003),
        ("10.10.9.11", 80),
        ("10.88.0.1", 8080),
        ("10.88.0.2", 8080),
    ):
        with pytest.raises(OSError, match=FORBIDDEN):
            tcp(client_space, address, port)
    outside.close()
    host.close()


def test_an_internal_network_can_query_dns_at_its_gateway(lan):
    names = lan.serve(lan.hosts[1].space, "names", 53)
    assert udp(lan.containers["dark1"].space, "10.10.11.1", 53) == "names 10.10.11.61"
    assert tcp(lan.containers["dark1"].space, "10.10.11.1", 53) == "names 10.10.11.61"
    names.close()


def test_a_task_cannot_reach_the_hosts_loopback_addresses(lan):
    """Although route_localnet is on, which published ports at 127.0.0.1 need."""
    secret = lan.serve(lan.hosts[1].space, "secret", 7004)
    client_space = lan.containers["web1"].space
    client_space.sysctl("net/ipv4/conf/eth0/route_localnet", "1")
    client_space.ip("route del local 127.0.0.0/8 dev lo table local", "addr del 127.0.0.1/8 dev lo")
    client_space.ip("route add 127.0.0.0/8 via 10.10.9.1 src 10.10.9.11")
    with pytest.raises(TimeoutError):
        connect(client_space, ("127.0.0.1", 7004), patience=0.5)
    assert secret.clients == []
    secret.close()


@pytest.mark.parametrize("forged", ["10.10.9.12", "10.10.9.31", "10.10.10.73", "10.88.0.3"])
def test_a_task_cannot_forge_a_source(lan, forged):
    """Of a task of the same network there or here, of another network, or of a node."""
    forger = lan.containers["web1"].space
    for target in ("sticky1", "far3"):
        server = lan.containers[target].server
        address = lan.tables.tasks[target].attachments[0].address
        server.clients.clear()
        forger.ip(f"addr add {forged}/32 dev eth0")
        try:
            send(forger, forged, (address, 80))
        finally:
            forger.ip(f"addr del {forged}/32 dev eth0")
        # A later valid datagram arrives, so the forged ones would have arrived by now.
        assert udp(forger, address, 80) == f"{target} 10.10.9.11"
        assert forged not in server.clients


@pytest.mark.parametrize("tags", ["", "81000000", "88a80000", "8100000081000000"])
def test_a_task_cannot_forge_a_source_with_vlan_tagged_frames(lan, tags):
    """The kernel treats frames of VLAN 0 as untagged."""
    forger, server = lan.containers["web1"], lan.containers["far3"].server
    server.clients.clear()
    bridge = bridge_name("red")
    to = lan.hosts[1].space.mac_of(bridge) + forger.places[bridge].mac
    head = bytes.fromhex(to.replace(":", "") + tags + "0800")
    for source in ("10.10.9.31", "10.10.9.11"):
        send_frame(forger.space, head + datagram(source=source, to="10.10.9.23"))
    if not tags:  # control: the valid frame arrives
        eventually(lambda: "10.10.9.11" in server.clients)
    assert udp(forger.space, "10.10.9.23", 80) == "far3 10.10.9.11"
    assert "10.10.9.31" not in server.clients


def test_a_task_cannot_divert_its_neighbours_packets_by_forging_its_mac(lan):
    forger, victim = lan.containers["web1"], lan.containers["sticky1"]
    host, bridge = lan.hosts[1], bridge_name("red")
    assert tcp(host.space, "10.10.9.31", 80) == "sticky1 10.10.9.1"
    to = host.space.mac_of(bridge) + victim.places[bridge].mac
    head = bytes.fromhex(to.replace(":", "") + "0800")
    send_frame(forger.space, head + datagram(source="10.10.9.11", to="10.10.9.23"))
    assert udp(forger.space, "10.10.9.23", 80) == "far3 10.10.9.11"
    shown = host.space.run("bridge", "fdb", "show", "br", bridge, "brport", forger.ports[0])
    assert victim.places[bridge].mac not in shown
    assert tcp(host.space, "10.10.9.31", 80) == "sticky1 10.10.9.1"


def test_vxlan_packets_from_outside_machines_and_from_tasks_are_dropped(lan):
    server = lan.containers["far3"].server
    server.clients.clear()
    frame = vxlan(source="10.10.9.12", to="10.10.9.23", entry=3)
    for space in (lan.client, lan.containers["web1"].space, lan.containers["web3"].space):
        with space.socket(socket.SOCK_DGRAM) as sock:
            for _ in range(3):
                sock.sendto(frame, ("10.88.0.3", lan.tables.data_port))
    assert tcp(lan.containers["web1"].space, "10.10.9.23", 80) == "far3 10.10.9.11"
    assert "10.10.9.12" not in server.clients
    # Control: the same packet from a peer does arrive.
    with lan.hosts[2].space.socket(socket.SOCK_DGRAM) as sock:
        sock.sendto(frame, ("10.88.0.3", lan.tables.data_port))
    deadline = time.monotonic() + 10
    while "10.10.9.12" not in server.clients:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def send(space: Namespace, source: str, to: tuple[str, int]) -> None:
    """Send datagrams with a forged source address."""
    with space.socket(socket.SOCK_DGRAM) as sock:
        sock.bind((source, 0))
        for _ in range(3):
            sock.sendto(b"forged", to)


def send_frame(space: Namespace, frame: bytes) -> None:
    """Send a raw Ethernet frame."""
    sock = space.inside(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
    with sock:
        sock.bind(("eth0", 0))
        for _ in range(3):
            sock.send(frame)


def vxlan(*, source: str, to: str, entry: int, vni: int = VNI) -> bytes:
    """A datagram in IP, in a frame from node 2 to node ``entry``, in VXLAN."""
    frame = bytes.fromhex((vtep_mac(entry) + vtep_mac(2)).replace(":", "")) + b"\x08\x00"
    return struct.pack("!II", 0x08000000, vni << 8) + frame + datagram(source=source, to=to)


def datagram(*, source: str, to: str) -> bytes:
    """An IP packet with a UDP datagram to port 80."""
    body = b"injected"
    udp_ = struct.pack("!HHHH", 4444, 80, 8 + len(body), 0) + body
    head = struct.pack(
        "!BBHHHBBH4s4s",
        0x45,
        0,
        20 + len(udp_),
        1,
        0,
        64,
        17,
        0,
        socket.inet_aton(source),
        socket.inet_aton(to),
    )
    total = sum(struct.unpack("!10H", head))
    total = (total & 0xFFFF) + (total >> 16)
    total = (total & 0xFFFF) + (total >> 16)
    return head[:10] + struct.pack("!H", ~total & 0xFFFF) + head[12:] + udp_
