"""Forwarding beside VPNs, an operator's rules, neighbours in the same subnet and attackers."""

import socket
import struct
from collections.abc import Callable

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment, PublishedPort
from swarmlet.net.kernel.conntrack import conntrack_socket, request
from swarmlet.net.plan.icmp import checksum

from tests.netns.driven import PATIENCE
from tests.netns.rig import Lan, Namespace, connect, eventually, exchange, lan_of, tcp, udp

CLIENT = "10.88.0.100"
ENTRY = "10.88.0.1"
VIP = "10.10.9.202"
PORTS = {"near": 8081, "far": 8082}

TAILSCALE = """*mangle
-I PREROUTING -m conntrack --ctstate ESTABLISHED,RELATED -m connmark ! --mark 0/0xff0000 \
-j CONNMARK --restore-mark --nfmask 0xff0000 --ctmask 0xff0000
COMMIT
*filter
:ts-input -
-I INPUT -j ts-input
-A ts-input ! -i tailscale0 -s 100.64.0.0/10 -j DROP
COMMIT
"""
WG_QUICK = """table ip wg-quick-wg0 { chain premangle {
type filter hook prerouting priority -150; meta l4proto udp meta mark set ct mark; }; }
"""


@pytest.fixture
def lan():
    """Two hosts. Clients enter through the first, which runs service near but not service far."""
    for lan in lan_of(2):
        lan.network("red", 9)
        for node, (name, port) in enumerate(PORTS.items(), start=1):
            ports = (PublishedPort("tcp", port, 80), PublishedPort("udp", port, 80))
            lan.service(name, Attachment("red", f"10.10.9.20{node}"), ports=ports)
            lan.task(f"{name}1", node, Attachment("red", f"10.10.9.1{node}"))
        lan.give()
        yield lan


def served(space: Namespace, address: str, port: int) -> bool:
    try:
        with connect(space, (address, port), patience=0.5) as sock:
            sock.settimeout(PATIENCE)  # the kernel connects at once, but the server is a thread
            return bool(exchange(sock))
    except OSError:
        return False


def change(lan: Lan, name: str, **fields: object) -> None:
    lan.tables.services[name] = replace(lan.tables.services[name], **fields)
    lan.give()


def test_replies_reach_their_client_despite_tailscale_and_wg_quick_rules(lan):
    """Both VPNs take all traffic that their rules can get, and start after swarmlet."""
    host = lan.hosts[2]
    host.space.run("iptables-restore", "-n", stdin=TAILSCALE)
    host.space.run("nft", "-f", "-", stdin=WG_QUICK)
    host.space.sysctl("net/ipv4/conf/all/src_valid_mark", "1")
    host.space.ip(
        *(f"route add blackhole {to} table 52" for to in (CLIENT, "10.10.0.0/16", "100.64.0.0/10")),
        "rule add pref 5270 lookup 52",
        "route add blackhole default table 51820",
        "rule add not fwmark 51820 table 51820",
        "rule add table main suppress_prefixlength 0",
    )
    eventually(lambda: served(lan.client, ENTRY, 8082))
    assert udp(lan.client, ENTRY, 8082) == f"far1 {CLIENT}"
    assert udp(lan.containers["near1"].space, VIP, 80) == "far1 10.10.9.11"
    assert tcp(lan.containers["far1"].space, "10.10.9.11", 80) == "near1 10.10.9.12"
    daemon = lan.serve(host.space, "daemon", 99)
    eventually(lambda: served(lan.hosts[1].space, "100.64.0.2", 99))
    daemon.close()
    eventually(lambda: host.order("differences") == [])


def test_docker_user_filters_outside_clients_at_their_entry_node_and_no_other_traffic(lan):
    """Also if an older version left its rule on top, and after the engine moved its jump."""
    rules = """*filter
:DOCKER-USER -
-A DOCKER-USER -m connmark --mark 0x10000000/0x10000000 -j ACCEPT
-A DOCKER-USER -p tcp -m conntrack --ctorigdstport 8082 -j RETURN
-A DOCKER-USER -j DROP
-D FORWARD -j DOCKER-USER
-I FORWARD -j DROP
-I FORWARD -j DOCKER-USER
COMMIT
"""
    for host in lan.hosts.values():
        host.space.run("iptables-restore", "-n", stdin=rules)
    for host in lan.hosts.values():
        eventually(lambda: host.order("differences") == [])  # noqa: B023 - called at once
        assert "iptables chain FORWARD" not in host.log()
    assert tcp(lan.client, ENTRY, 8082) == f"far1 {CLIENT}"
    assert tcp(lan.containers["near1"].space, VIP, 80) == "far1 10.10.9.11"
    assert not served(lan.client, ENTRY, 8081)
    assert not served(lan.client, "10.88.0.2", 8081)
    lan.hosts[1].order("clear")
    assert "connmark" not in lan.hosts[1].space.run("iptables", "-S")


def test_a_lan_host_in_an_overlay_subnet_reaches_the_node_but_not_the_overlay(lan):
    host, neighbour = lan.hosts[1].space, lan.client
    for name, third in (("blue", 20), ("sealed", 21)):
        lan.network(name, third, encrypted=name == "sealed")
    lan.give()
    ours, theirs = lan.serve(host, "host", 99), lan.serve(neighbour, "neighbour", 99)
    for node in lan.hosts.values():
        node.space.ip(f"route add default via {CLIENT}")
    for address in ("10.10.20.50", "10.10.21.50"):
        neighbour.ip(f"address add {address}/32 dev eth0")
        assert tcp(host, address, 99) == f"neighbour {ENTRY}"
        assert tcp(lan.containers["near1"].space, address, 99) == f"neighbour {ENTRY}"
        with connect(neighbour, (ENTRY, 99), (address, 0)) as sock:
            assert exchange(sock) == f"host {address}"
    for name, port in PORTS.items():
        with connect(neighbour, (ENTRY, port), ("10.10.20.50", 0)) as sock:
            assert exchange(sock) == f"{name}1 10.10.20.50"
    host.run("iptables", "-P", "FORWARD", "ACCEPT")
    neighbour.ip(*(f"route add {to} via {ENTRY}" for to in ("10.10.9.0/24", "100.64.0.0/16")))
    for address, port in (("10.10.9.11", 80), (VIP, 80), ("10.10.9.1", 99)):
        assert not served(neighbour, address, port)
    ours.close()
    theirs.close()


def test_an_outside_machine_cannot_use_a_source_address_of_a_tasks_network(lan):
    for device in ("all", "eth0"):
        lan.hosts[1].space.sysctl(f"net/ipv4/conf/{device}/rp_filter", "0")
    for address in ("10.10.9.12", "10.10.9.50"):
        lan.client.ip(f"address add {address}/32 dev lo")
    lan.client.sysctl("net/ipv4/conf/eth0/arp_announce", "2")
    for address in ("10.10.9.12", "10.10.9.50"):
        with lan.client.socket(socket.SOCK_DGRAM) as sock:
            sock.bind((address, 0))
            sock.sendto(b"x", (ENTRY, 8081))
    assert udp(lan.client, ENTRY, 8081)
    assert lan.containers["near1"].server.clients == [CLIENT]


def test_a_port_published_on_loopback_is_unreachable_from_other_machines(lan):
    change(lan, "near", publish_address="127.0.0.1")
    host = lan.hosts[1].space
    for space in (lan.client, host):
        space.sysctl("net/ipv4/conf/all/route_localnet", "1")
    lan.client.ip("address del 127.0.0.1/8 dev lo", f"route add 127.0.0.0/8 via {ENTRY}")
    assert not served(lan.client, "127.0.0.1", 8081)
    with pytest.raises(ConnectionRefusedError):
        udp(lan.client, "127.0.0.1", 8081)
    assert lan.containers["near1"].server.clients == []
    assert served(host, "127.0.0.1", 8081)
    assert not served(host, "127.0.0.2", 8081)


def test_vxlan_from_outside_the_cluster_is_dropped_whatever_its_destination(lan):
    host = lan.hosts[1].space
    frame = struct.pack("!II", 8 << 24, 7001 << 8) + bytes.fromhex("0a5864400001" * 2) + bytes(48)

    def received() -> int:
        counters = host.run("cat", "/proc/net/snmp").split("\nUdp: ")[2]
        return int(counters.split()[0])

    before = received()
    lan.client.ip(f"route add default via {ENTRY}")
    with lan.client.socket(socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for address in (ENTRY, "10.88.0.255", "255.255.255.255", "224.0.0.1"):
            sock.sendto(frame, (address, 4789))
    assert served(lan.client, ENTRY, 8081)
    assert received() == before


def test_the_host_does_not_route_other_traffic_unless_it_did_before_swarmlet(lan):
    host, private = lan.hosts[1], lan.namespace()
    host.space.ip(
        f"link add eth1 type veth peer name eth0 netns {private.name}",
        "address add 192.0.2.1/24 dev eth1",
        "link set eth1 up",
    )
    private.ip("address add 192.0.2.2/24 dev eth0", "link set eth0 up")
    private.ip("route add default via 192.0.2.1")
    lan.client.ip(f"route add 192.0.2.0/24 via {ENTRY}")
    server = lan.serve(private, "database", 99)
    host.kill()
    host.space.run("iptables", "-P", "FORWARD", "ACCEPT")
    assert served(lan.client, "192.0.2.2", 99)
    host.space.sysctl("net/ipv4/ip_forward", "0")
    for _ in ("first start", "restart"):
        host.kill()
        host.start()
        host.give(lan.tables)
        assert not served(lan.client, "192.0.2.2", 99)
        assert served(lan.containers["near1"].space, "192.0.2.2", 99)
        assert served(lan.client, ENTRY, 8082)
    (host.directory / "may-block-transit").unlink()  # as versions before 0.3 leave it
    for forwarding in ("1", "0"):  # an upgrade, and the next boot
        host.kill()
        host.space.sysctl("net/ipv4/ip_forward", forwarding)
        host.start()
        host.give(lan.tables)
        assert served(lan.client, "192.0.2.2", 99)
    server.close()


def send_stray(space: Namespace, sock: socket.socket, act: Callable[[], object]) -> None:
    """Send a segment far ahead of the window. ``act`` makes the other end send one."""
    (own, own_port), (peer, peer_port) = sock.getsockname(), sock.getpeername()
    with space.socket(socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        act()
        while (fields := struct.unpack_from("!HHII", raw.recv(200), 20))[1] != own_port:
            pass
        ahead = (fields[3] + 50_000_000) % 2**32
        segment = struct.pack(
            "!HHIIBBHHH", own_port, peer_port, ahead, fields[2], 80, 24, 500, 0, 0
        )
        segment += b"xx"
        pseudo = socket.inet_aton(own) + socket.inet_aton(peer) + struct.pack("!HH", 6, 22)
        total = struct.pack("!H", checksum(pseudo + segment))
        raw.sendto(segment[:16] + total + segment[18:], (peer, 0))


def flush_conntrack() -> None:
    with conntrack_socket() as sock:
        request(sock, 1 << 8 | 2, b"")  # IPCTNL_MSG_CT_DELETE without a flow means all


def test_connections_survive_out_of_window_segments_and_lost_conntrack_entries(lan):
    host = lan.hosts[1].space
    clients = {"outside": lan.client, "host": host, "task": lan.containers["near1"].space}
    for kind, name, to in (
        ("outside", "near", (ENTRY, 8081)),
        ("outside", "far", (ENTRY, 8082)),
        ("host", "near", ("127.0.0.1", 8081)),
        ("task", "far", (VIP, 80)),
    ):
        task = lan.containers[f"{name}1"]
        with connect(clients[kind], to) as sock:
            answer = exchange(sock)
            send_stray(clients[kind], sock, lambda: exchange(sock))
            send_stray(task.space, task.server.newest, lambda: exchange(sock))
            assert exchange(sock) == exchange(sock) == answer, (kind, name)
            for node in lan.hosts.values():
                node.space.inside(flush_conntrack)
            if kind != "task":
                task.server.newest.sendall(b"first")
                sock.sendall(b"x")
                assert sock.recv(5) == b"first", (kind, name)
            else:
                assert exchange(sock) == answer


def test_only_allowed_clients_are_served_and_others_lose_their_connections(lan):
    def allow(*ranges: str) -> None:
        for name, port in PORTS.items():
            ports = tuple(PublishedPort(kind, port, 80, ranges) for kind in ("tcp", "udp"))
            change(lan, name, ports=ports)

    lan.client.ip("address add 10.88.0.101/24 dev eth0")
    allow("10.88.0.100/31", "2001:db8::/32")
    kept = connect(lan.client, (ENTRY, 8082), ("10.88.0.101", 0))
    own = connect(lan.hosts[1].space, (ENTRY, 8082))
    lost = [connect(lan.client, (ENTRY, port)) for port in PORTS.values()]
    lost.append(lan.client.socket(socket.SOCK_DGRAM))
    lost[-1].connect((ENTRY, 8082))
    assert all(map(exchange, (kept, own, *lost)))
    allow("10.88.0.101/32")
    for sock in lost:
        with sock, pytest.raises(ConnectionError):
            exchange(sock)
    with kept, own:
        assert all(map(exchange, (kept, own)))
    for host in lan.hosts.values():
        with pytest.raises(ConnectionRefusedError):
            tcp(lan.client, host.address, 8081)
    allow("2001:db8::/32")
    with pytest.raises(ConnectionRefusedError):
        connect(lan.client, (ENTRY, 8081), ("10.88.0.101", 0))
    assert served(lan.hosts[1].space, "127.0.0.1", 8081)
    eventually(lambda: lan.hosts[1].order("differences") == [])


def test_a_task_cannot_bypass_its_ports_client_allowlist_by_sending_from_the_port(lan):
    change(lan, "near", ports=(PublishedPort("udp", 7000, 7000, ("192.0.2.0/24",)),))
    with (
        lan.containers["near1"].space.socket(socket.SOCK_DGRAM) as server,
        lan.client.socket(socket.SOCK_DGRAM) as client,
    ):
        server.bind(("", 7000))
        client.bind(("", 7001))
        server.sendto(b"x", (CLIENT, 7001))
        assert client.recvfrom(1)[1] != (ENTRY, 7000)


def test_a_disallowed_client_of_a_service_scaled_to_zero_is_refused_at_once(lan):
    lan.change("near1", serving=False)
    change(lan, "near", on_demand=True, ports=(PublishedPort("tcp", 8081, 80, ("192.0.2.0/24",)),))
    with pytest.raises(ConnectionRefusedError):
        tcp(lan.client, ENTRY, 8081)
