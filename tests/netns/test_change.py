"""What happens to connections when tasks, nodes, rules or the daemon go away."""

import contextlib
import fcntl
import re
import select
import socket
import sys
import termios
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment, PublishedPort, Reachability
from swarmlet.net.kernel.host import SAVED_SYSCTLS
from swarmlet.net.kernel.reload_guard import GUARD_SCRIPT, GUARD_TABLE
from swarmlet.net.plan.ruleset import delete_script
from swarmlet.net.plan.shards import SHARD_SIZE

from tests.netns.conftest import MIXED
from tests.netns.rig import PATIENCE, Lan, Namespace, connect, eventually, exchange, tcp, udp

CLIENT = "10.88.0.100"
MANY = 24


def reset(sock: socket.socket) -> bool:
    """Whether the next packet of a connection is answered by a reset."""
    try:
        exchange(sock)
    except ConnectionError:
        return True
    finally:
        sock.close()
    return False


@pytest.mark.parametrize("way", ["gone", "lost"])
def test_connections_to_a_removed_task_or_lost_node_are_reset(fresh, way):
    """By virtual address, by published port, and from the node itself; new ones go elsewhere."""
    fresh.change("web1", serving=False)
    client_space, host = fresh.containers["web1"].space, fresh.hosts[1].space
    connections = [
        connect(client_space, ("10.10.9.200", 80)),
        connect(client_space, ("10.10.9.12", 80)),
        connect(fresh.client, ("10.88.0.1", 8080)),
        connect(host, ("127.0.0.1", 8080)),
    ]
    assert {exchange(sock).split()[0] for sock in connections} == {"web2"}
    if way == "gone":
        del fresh.tables.tasks["web2"]
    else:
        fresh.tables.peers["n2"] = fresh.peer(2, Reachability.LOST)
    fresh.change("web1", serving=True)
    assert [reset(sock) for sock in connections] == [True] * len(connections)
    assert {tcp(fresh.client, "10.88.0.1", 8080) for _ in range(MANY)} == {f"web1 {CLIENT}"}
    with pytest.raises(ConnectionRefusedError):
        tcp(client_space, "10.10.9.12", 80)


def test_only_containers_reach_an_unready_task_that_is_named_like_its_service(fresh):
    """The proxy of routes connects from the node, and must go on waiting."""
    client_space, host = fresh.containers["web1"].space, fresh.hosts[1].space
    name = fresh.tables.services[fresh.tables.tasks["web2"].service_id].name
    fresh.change("web1", service_id="other")
    assert tcp(host, "10.10.9.200", 80).startswith("web2")
    fresh.change("web2", serving=False, hostname=name)
    assert tcp(client_space, "10.10.9.200", 80) == "web2 10.10.9.11"
    for space, address, port in ((host, "10.10.9.200", 80), (fresh.client, "10.88.0.1", 8080)):
        with pytest.raises(ConnectionRefusedError):
            tcp(space, address, port)


@pytest.mark.parametrize("fresh", MIXED, indirect=True)
def test_a_large_service_is_balanced_over_its_shards(fresh):
    """Each node's task is in a shard of its own. The other tasks have no address yet."""
    for n in range(SHARD_SIZE):
        idle = replace(fresh.tables.tasks["web2"], id=f"idle{n}", serving=False)
        fresh.tables.tasks[idle.id] = replace(idle, attachments=())
    client_space = fresh.containers["web1"].space

    def answering() -> list[set[str]]:
        for host in fresh.hosts.values():
            host.give(fresh.tables)
        ways = [
            (tcp, client_space, "10.10.9.200", 80),
            (tcp, fresh.client, "10.88.0.1", 8080),
            (udp, fresh.client, "10.88.0.2", 5353),
        ]
        return [{ask(*way).split()[0] for _ in range(MANY)} for ask, *way in ways]

    assert answering() == [{"web1", "web2"}] * 3
    assert "p_tcp_8080_s1" in fresh.hosts[1].space.run("nft", "list", "chains")
    fresh.tables.tasks["web1"] = replace(fresh.tables.tasks["web1"], serving=False)
    assert answering() == [{"web2"}] * 3
    assert tcp(fresh.client, "10.88.0.1", 8080) == f"web2 {CLIENT}"


def test_closed_connections_to_a_dead_task_stay_in_conntrack(fresh):
    """A deletion could hit the next connection from the same port."""
    fresh.change("web1", serving=False)
    host, to, source = fresh.hosts[1], ("10.88.0.1", 8080), (CLIENT, 21_000)
    with connect(fresh.client, to, source) as sock:
        assert exchange(sock) == f"web2 {CLIENT}"
        fresh.containers["web2"].server.close()
        assert sock.recv(1) == b""
    eventually(lambda: "TIME_WAIT" in host.space.run("cat", "/proc/net/nf_conntrack"))
    del fresh.tables.tasks["web2"]
    fresh.change("web1", serving=True)
    host.order("repair")
    assert "TIME_WAIT" in host.space.run("cat", "/proc/net/nf_conntrack")
    with connect(fresh.client, to, source) as sock:
        assert exchange(sock) == f"web1 {CLIENT}"


def test_an_idle_client_of_a_lost_node_is_reset(fresh):
    fresh.settle()
    fresh.change("web1", serving=False)
    client_space, host = fresh.containers["web1"].space, fresh.hosts[1].space
    waiting = [
        connect(client_space, ("10.10.9.200", 80)),
        connect(fresh.client, ("10.88.0.1", 8080)),
        connect(host, ("127.0.0.1", 8080)),
        half_closed := connect(fresh.client, ("10.88.0.1", 8080)),
    ]
    assert {exchange(sock).split()[0] for sock in waiting} == {"web2"}
    half_closed.shutdown(socket.SHUT_WR)
    eventually(lambda: "CLOSE_WAIT" in host.run("cat", "/proc/net/nf_conntrack"))
    fresh.tables.peers["n2"] = fresh.peer(2, Reachability.LOST)
    fresh.change("web1", serving=True)
    for sock in waiting:
        with sock, pytest.raises(ConnectionResetError):
            sock.recv(1)


def test_a_node_refuses_connections_to_its_stopped_container_until_it_runs_again(fresh):
    fresh.change("web1", serving=False)
    client_space = fresh.containers["web1"].space
    connections = [
        connect(client_space, ("10.10.9.200", 80)),
        connect(fresh.client, ("10.88.0.1", 8080)),
        connect(fresh.client, ("10.88.0.2", 8080)),
    ]
    assert {exchange(sock).split()[0] for sock in connections} == {"web2"}
    fresh.hosts[2].give(replace(fresh.tables, halted=frozenset({"web2"})))
    assert [reset(sock) for sock in connections] == [True] * len(connections)
    for entry in ("10.88.0.1", "10.88.0.2"):
        with pytest.raises(ConnectionRefusedError):
            tcp(fresh.client, entry, 8080)
    fresh.hosts[2].give(fresh.tables)
    assert tcp(fresh.client, "10.88.0.1", 8080) == f"web2 {CLIENT}"


def test_a_suspect_node_keeps_its_connections_but_gets_no_new_ones(fresh):
    fresh.change("web1", serving=False)
    old = connect(fresh.client, ("10.88.0.1", 8080))
    assert exchange(old) == f"web2 {CLIENT}"
    fresh.tables.peers["n2"] = fresh.peer(2, Reachability.SUSPECT)
    fresh.change("web1", serving=True)
    assert {tcp(fresh.client, "10.88.0.1", 8080) for _ in range(MANY)} == {f"web1 {CLIENT}"}
    assert exchange(old) == f"web2 {CLIENT}"
    old.close()


@pytest.mark.parametrize("end", ["the wait ends", "another task serves"])
def test_the_only_task_of_a_service_keeps_its_connections_while_its_node_may_be_stalled(fresh, end):
    fresh.settle()  # a task reaches itself only when its port is set up
    fresh.change("web1", serving=False)
    paths = [
        (fresh.containers["web1"].space, "10.10.9.200", 80),
        (fresh.client, "10.88.0.1", 8080),
        (fresh.hosts[1].space, "127.0.0.1", 8080),
    ]
    connections = [connect(space, (address, port)) for space, address, port in paths]
    fresh.tables.peers["n2"] = replace(fresh.peer(2, Reachability.LOST), awaited=True)
    fresh.give()
    assert {exchange(sock).split()[0] for sock in connections} == {"web2"}
    assert {tcp(*path).split()[0] for path in paths} == {"web2"}

    if end == "the wait ends":
        fresh.tables.peers["n2"] = fresh.peer(2, Reachability.LOST)
    fresh.change("web1", serving=end == "another task serves")
    for sock in connections:
        with sock, pytest.raises(ConnectionResetError):
            sock.recv(1)


def test_a_client_is_not_refused_during_a_reload_of_the_rules_and_connects_afterwards(fresh):
    space = fresh.hosts[1].space
    with fresh.client.socket() as client, space.socket() as server:
        server.bind(("10.88.0.1", 0))
        space.run("nft", GUARD_SCRIPT)
        try:
            client.settimeout(0)
            client.connect_ex(server.getsockname())
            assert select.select([], [client], [], 0.2) == ([], [], [])
        finally:
            server.listen()
            space.run("nft", delete_script([GUARD_TABLE]))
        client.settimeout(PATIENCE)
        client.sendall(b"x")


def test_a_busy_udp_client_moves_when_its_backend_leaves(fresh):
    """The client keeps one socket, so its flow never expires."""
    with (
        fresh.client.socket(socket.SOCK_DGRAM) as first,
        fresh.client.socket(socket.SOCK_DGRAM) as second,
    ):
        for entry, sock in ((1, first), (2, second)):
            sock.connect((f"10.88.0.{entry}", 5353))
        for leaving, staying in (("web1", "web2"), ("web2", "web1")):
            fresh.change(leaving, serving=False)
            assert {exchange(first), exchange(second)} == {f"{staying} {CLIENT}"}
            fresh.change(leaving, serving=True)


def test_flows_from_before_a_reload_of_the_rules_end_with_their_backend(fresh):
    fresh.change("web1", serving=False)
    client_space = fresh.containers["web1"].space
    with (
        client_space.socket(socket.SOCK_DGRAM) as sender,
        connect(client_space, ("10.10.9.200", 80)) as stream,
    ):
        sender.connect(("10.10.9.200", 80))
        assert exchange(sender) == exchange(stream) == "web2 10.10.9.11"
        fresh.network("blue", 10)  # another subnet replaces the tables
        fresh.settle()
        fresh.give()
        del fresh.tables.tasks["web2"]
        fresh.change("web1", serving=True)
        assert exchange(sender).startswith("web1")
        assert reset(stream)


def test_a_task_that_stops_serving_keeps_its_connections_and_stays_reachable(fresh):
    socks = [connect(fresh.client, ("10.88.0.1", 8080)) for _ in range(8)]
    before = [exchange(sock) for sock in socks]
    fresh.change("web2", serving=False)
    assert [exchange(sock) for sock in socks] == before
    assert tcp(fresh.containers["web1"].space, "10.10.9.12", 80) == "web2 10.10.9.11"
    for sock in socks:
        sock.close()


def test_connections_to_a_task_are_counted_at_its_node_as_open_and_as_busy(fresh):
    fresh.change("web1", serving=False)
    client_space = fresh.containers["web1"].space
    ways = [
        connect(client_space, ("10.10.9.200", 80)),
        connect(client_space, ("10.10.9.12", 80)),
        connect(fresh.client, ("10.88.0.1", 8080)),
        connect(fresh.client, ("10.88.0.2", 8080)),
        connect(fresh.hosts[2].space, ("127.0.0.1", 8080)),
    ]
    node = fresh.hosts[2]

    def count() -> list[int]:
        (counts,) = node.order("connections", ["10.10.9.12"]).values()
        return list(counts)

    def in_use() -> bool:
        for sock in ways:
            exchange(sock)
        return count() == [5, 5]

    eventually(in_use)
    assert node.order("connections", ["10.10.9.11"]) == {"10.10.9.11": [0, 0]}
    eventually(lambda: count() == [5, 0])
    fresh.containers["web2"].server.newest.shutdown(socket.SHUT_WR)
    eventually(lambda: count() == [4, 0])
    for sock in ways[:-1]:
        sock.shutdown(socket.SHUT_WR)
    eventually(lambda: node.space.run("cat", "/proc/net/nf_conntrack").count("CLOSE_WAIT") == 5)
    assert (count(), node.order("half_closed", "10.10.9.12")) == ([0, 0], 4)
    for sock in ways:
        sock.close()


def test_a_stopping_task_leaves_no_closed_connections_for_the_engine_to_delete(fresh):
    fresh.change("web1", serving=False)
    node, port = fresh.hosts[2], ("10.88.0.2", 8080)

    def tracked() -> list[str]:
        lines = node.space.run("cat", "/proc/net/nf_conntrack").splitlines()
        return sorted(line.split()[5] for line in lines if "dport=8080" in line)

    with connect(fresh.client, port) as kept:
        answer = exchange(kept)
        for _ in range(3):
            assert tcp(fresh.client, *port) == answer
            fresh.containers["web2"].server.newest.shutdown(socket.SHUT_WR)
        eventually(lambda: tracked() == ["ESTABLISHED", *["TIME_WAIT"] * 3])
        node.order("forget_closed", ["10.10.9.11"])
        assert len(tracked()) == 4
        node.order("forget_closed", ["10.10.9.12"])
        assert tracked() == ["ESTABLISHED"]
        assert exchange(kept) == answer


def test_a_continuously_used_connection_always_counts_as_busy(fresh):
    """Also if its last packet arrived in the current tick of the kernel's clock."""
    stop = threading.Event()

    def talk(sock):
        while not stop.is_set():
            exchange(sock)

    client_space = fresh.containers["web1"].space
    with connect(client_space, ("10.10.9.12", 80)) as sock, ThreadPoolExecutor() as pool:
        exchange(sock)
        talking = pool.submit(talk, sock)
        try:
            samples = [fresh.hosts[2].order("connections", ["10.10.9.12"]) for _ in range(20)]
        finally:
            stop.set()
        talking.result()
    assert samples == [{"10.10.9.12": [1, 1]}] * 20


#: Damage by other programs, and the log message for each.
DAMAGE = {
    "iptables -D FORWARD 3": "accepting rule in iptables chain FORWARD is missing",
    "nft flush ruleset": "nft table ip swarmlet is missing",
    "nft delete table bridge swarmlet": "nft table bridge swarmlet is missing",
    "nft flush set ip swarmlet swl_live": "nft ip swl_live: 10.10.9.1",
    "nft flush chain ip swarmlet swl_forward": "nft ip chain swl_forward: rules were changed",
    "nft add rule ip swarmlet swl_forward drop": "nft ip chain swl_forward: rules were changed",
    "nft add table ip swarmlet { flags dormant; }": "nft ip set swl_bridges is missing",
    "ip route del 10.10.9.12/32": "route 10.10.9.12/32 (task web2) is missing",
    "ip route add 10.10.9.77/32 dev lo proto 94": "route 10.10.9.77/32 should not be there",
    "ip route flush table 7002": "route default table 7002 (replies by node 10.88.0.2) is missing",
    "ip rule del pref 6991": "rule 6991 fwmark 0x2000002/0x2001fff (replies by node 10.88.0.2) is",
    "ip neigh flush dev swl0 nud permanent": "neighbour 100.64.0.2 dev swl0 (node 10.88.0.2) is",
    "bridge fdb del 0a:58:64:40:00:02 dev swl0": "fdb entry 0a:58:64:40:00:02 dev swl0 (node 10.88",
    "ip addr flush dev swl0": "address 100.64.0.1/32 dev swl0 is missing",
    "ip link set swl0 down": "device swl0 differs: up is False, not True",
    "ip link set swl0 mtu 1300": "device swl0 differs: mtu is 1300, not 1450",
    "ip link del swl0": "device swl0 is missing",
    "sysctl -w net.ipv4.conf.sl-red.proxy_arp=0": "net/ipv4/conf/sl-red/proxy_arp is 0, not 1",
    "sysctl -w net.ipv4.conf.swl0.rp_filter=1": "net/ipv4/conf/swl0/rp_filter is 1, not 2",
    "sysctl -w net.ipv4.conf.sl-red.forwarding=0": "net/ipv4/conf/sl-red/forwarding is 0, not 1",
    "sysctl -w net.ipv4.ip_forward=0": "net/ipv4/ip_forward is 0, not 1",
    "sysctl -w net.ipv4.neigh.sl-red.proxy_delay=80": "sl-red/proxy_delay is 80, not 0",
    "sysctl -w net.ipv6.conf.swl0.disable_ipv6=0": "net/ipv6/conf/swl0/disable_ipv6 is 0, not 1",
}


@pytest.mark.parametrize("fresh", MIXED, indirect=True)
def test_damage_by_other_programs_is_repaired_and_logged(fresh):
    host = fresh.hosts[1]
    client_space = fresh.containers["web1"].space
    for command, name in DAMAGE.items():
        # A running comparison would see only a part of the damage, such as lost routes.
        host.order("pause")
        seen = len(host.log())
        host.space.run(*command.split())
        host.order("resume")
        with contextlib.suppress(AssertionError):
            eventually(lambda: name in host.log()[seen:])  # noqa: B023  # called at once
        assert name in host.log()[seen:], command
        eventually(lambda: not host.order("differences"))
        assert tcp(client_space, "10.10.9.12", 80) == "web2 10.10.9.11", command
        assert {udp(fresh.client, "10.88.0.1", 5353) for _ in range(MANY)} == {
            f"web1 {CLIENT}",
            f"web2 {CLIENT}",
        }, command


def test_a_connection_survives_a_ruleset_flush_and_a_crash_of_the_daemon(fresh):
    fresh.change("web1", serving=False)
    sock = connect(fresh.client, ("10.88.0.1", 8080))
    assert exchange(sock) == f"web2 {CLIENT}"
    host = fresh.hosts[1]
    host.kill()
    assert exchange(sock) == f"web2 {CLIENT}"
    host.start()
    host.give(fresh.tables)
    assert exchange(sock) == f"web2 {CLIENT}"
    host.space.run("nft", "flush", "ruleset")
    eventually(lambda: not host.order("differences"))
    assert exchange(sock) == f"web2 {CLIENT}"
    sock.close()


@pytest.mark.parametrize("fresh", MIXED, indirect=True)
def test_a_restarted_daemon_removes_the_routes_and_flows_of_tasks_that_ended_meanwhile(fresh):
    host = fresh.hosts[1]
    fresh.change("web1", serving=False)
    with fresh.client.socket(socket.SOCK_DGRAM) as sock:
        sock.connect(("10.88.0.1", 5353))
        assert exchange(sock) == f"web2 {CLIENT}"
        host.kill()
        del fresh.tables.tasks["web2"]
        host.start()
        fresh.change("web1", serving=True)
        assert "10.10.9.12" not in host.space.run("ip", "route")
        assert exchange(sock) == f"web1 {CLIENT}"


def test_connections_survive_a_reduced_underlay_mtu(fresh):
    """Bridges and containers keep their MTU, and path MTU discovery adapts."""
    client_space = fresh.containers["web1"].space
    old = connect(client_space, ("10.10.9.12", 80))
    assert exchange(old) == "web2 10.10.9.11"
    for host in fresh.hosts.values():
        host.space.ip("link set eth0 mtu 1400")
    for host in fresh.hosts.values():
        eventually(lambda: "mtu 1350" in host.space.run("ip", "link", "show", "swl0"))  # noqa: B023  # called at once
    for sock in (old, connect(client_space, ("10.10.9.200", 80))):
        sock.sendall(bytes(200_000))
        eventually(lambda: unacknowledged(sock) == 0)  # noqa: B023  # called at once
        sock.close()


def unacknowledged(sock: socket.socket) -> int:
    """The bytes that the peer has not acknowledged."""
    return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


@pytest.mark.parametrize("engine", ["without its rules", "that leaves forwarding alone"])
def test_clear_restores_the_hosts_network_configuration_and_can_be_repeated(empty, engine):
    """That includes the sysctls that the kernel changes along with IP forwarding."""
    host = empty.hosts[1]
    host.space.sysctl("net/ipv4/ip_forward", "0")
    host.space.sysctl("net/ipv4/conf/eth0/forwarding", "1")
    host.space.sysctl("net/ipv4/conf/all/accept_redirects", "0")
    if engine == "without its rules":
        host.space.run("iptables-restore", "-n", stdin="*filter\n-F\n-X DOCKER-USER\nCOMMIT\n")
    before = snapshot(host.space)
    empty.network("red", 9)
    empty.task("web1", 1, Attachment("red", "10.10.9.11"))
    empty.task("web2", 2, Attachment("red", "10.10.9.12"))
    host.give(empty.tables)
    assert snapshot(host.space) != before
    assert (host.directory / SAVED_SYSCTLS).exists()
    host.order("clear")
    assert snapshot(host.space) == before
    assert not (host.directory / SAVED_SYSCTLS).exists()
    host.order("clear")
    assert snapshot(host.space) == before
    host.give(empty.tables)
    assert host.order("differences") == ["bridge sl-red (network red) is missing"]


@pytest.mark.parametrize("fresh", MIXED, indirect=True)
def test_an_identified_container_gets_an_arp_entry_and_a_static_fdb_entry(fresh):
    fresh.settle()
    host, mac = fresh.hosts[1].space, "02:42:0a:0a:09:0b"
    (port,) = fresh.containers["web1"].ports
    assert f"10.10.9.11 dev sl-red lladdr {mac} STALE" in host.run("ip", "neigh")
    assert f"{mac} dev {port} master sl-red static" in host.run("bridge", "fdb")
    assert fresh.hosts[1].order("differences") == []


def test_a_bridge_is_removed_unless_a_container_is_connected_to_it(empty):
    host = empty.hosts[2]
    empty.network("red", 9)
    host.give(empty.tables)
    host.need(empty.tables.networks["red"])
    host.order("discard", "red")
    assert "sl-red" not in host.space.run("ip", "link")
    host.bridges.clear()
    empty.task("web1", 2, Attachment("red", "10.10.9.11"))
    empty.give()
    host.order("discard", "red")
    assert "sl-red" in host.space.run("ip", "link")


def snapshot(space: Namespace) -> list[str]:
    """The whole network configuration of a host."""
    parts = [
        space.run("nft", "list", "ruleset"),
        space.run("iptables", "-S"),
        space.run("ip", "-o", "-4", "addr"),
        " ".join(line.split()[1] for line in space.run("ip", "-o", "link").splitlines()),
        space.run("ip", "rule"),
        space.run("ip", "-4", "route", "show", "table", "all"),
        space.run("ip", "-4", "neigh", "show", "nud", "permanent"),
        space.run("sysctl", "-a", "-r", r"^net\.ipv4\.(ip_forward|conf\.(all|default|eth0)\.)"),
        space.sysctl("net/netfilter/nf_conntrack_tcp_timeout_close_wait"),
    ]
    # Handles, counters and life times are no state.
    return [re.sub(r"valid_lft \S+|preferred_lft \S+", "", part) for part in parts]


def test_a_connection_survives_the_removal_of_its_mark_by_another_program(fresh):
    """Our iptables rule accepts by that mark, and the chain drops all else."""
    fresh.change("web1", serving=False)
    old = connect(fresh.client, ("10.88.0.1", 8080))
    assert exchange(old) == f"web2 {CLIENT}"
    thief = "add table ip thief\n"
    thief += "add chain ip thief take { type filter hook prerouting priority -10; }\n"
    thief += "add rule ip thief take ct state established ct mark set ct mark and 0xefffffff\n"
    fresh.hosts[1].space.run("nft", "-f", "-", stdin=thief)
    assert exchange(old) == f"web2 {CLIENT}"
    fresh.hosts[1].space.run("nft", "delete", "table", "ip", "thief")
    old.close()


def test_policy_rules_of_other_programs_keep_working_with_and_without_ours(fresh):
    space = fresh.hosts[1].space
    space.ip(
        "route add 198.51.100.0/24 via 10.88.0.2 table 52",
        "rule add pref 2000 from 203.0.113.5 lookup 52",
        *(f"rule add pref {pref} lookup 52" for pref in (5270, 7000, 10_500)),
    )
    for phase in ("with our rules", "without"):
        listed = space.run("ip", "rule", "show")
        assert [listed.count(f"{pref}:\tfrom") >= 1 for pref in (5270, 10_500)] == [True] * 2, phase
        assert "from 203.0.113.5 lookup 52" in listed, phase
        assert "via 10.88.0.2" in space.run("ip", "route", "get", "198.51.100.7"), phase
        if phase == "with our rules":
            fresh.hosts[1].order("clear")
    assert "7000:\tfrom all lookup 52" in space.run("ip", "rule", "show")


def steady(space: Namespace, to: tuple[str, int]) -> socket.socket:
    """A UDP socket whose flow already exists in connection tracking."""
    sock = space.socket(socket.SOCK_DGRAM)
    sock.sendto(b"x", to)
    return sock


def answer(sock: socket.socket, to: tuple[str, int]) -> str:
    """Send the next packet of a flow, and return the reply."""
    sock.sendto(b"x", to)
    return sock.recv(1024).decode()


def publish(lan: Lan, *ports: PublishedPort) -> None:
    lan.tables.services["web"] = replace(lan.tables.services["web"], ports=ports)
    lan.give()


def test_an_existing_udp_flow_is_redirected_once_its_port_is_published(fresh):
    """From any kind of client, and after the target port changes."""
    fresh.settle()
    places = {
        "outside": (fresh.client, "10.88.0.1"),
        "by another node": (fresh.client, "10.88.0.2"),
        "on another node": (fresh.hosts[2].space, "10.88.0.1"),
        "on the node": (fresh.hosts[1].space, "127.0.0.1"),
        "in a container": (fresh.containers["web1"].space, "10.88.0.1"),
        "in a container elsewhere": (fresh.containers["web2"].space, "10.88.0.1"),
    }
    with contextlib.ExitStack() as files:
        senders = {
            (where, port): (files.enter_context(steady(space, (address, port))), (address, port))
            for where, (space, address) in places.items()
            for port in (5514, 5515)
        }
        publish(fresh, PublishedPort("udp", 5514, 80), PublishedPort("udp", 5515, 80))
        for sender, (sock, to) in senders.items():
            assert answer(sock, to).startswith("web"), sender
        for name in ("web1", "web2"):
            again = fresh.serve(fresh.containers[name].space, f"again-{name}", 81)
            files.callback(again.close)
        publish(fresh, PublishedPort("udp", 5514, 81))
        for where in places:
            sock, to = senders[where, 5514]
            assert answer(sock, to).startswith("again-web"), where
        tracked = fresh.hosts[1].space.run("cat", "/proc/net/nf_conntrack")
        assert "dport=5514 " in tracked
        assert "dport=5515 " not in tracked


def test_publishing_a_port_ends_no_unrelated_udp_flow_and_no_tcp_connection(fresh):
    stay = fresh.tables.services["web"].ports
    with contextlib.ExitStack() as files:
        for number in (7001, 5514):
            program = fresh.serve(fresh.hosts[1].space, "program", number)
            files.callback(program.close)
        service, host = ("10.88.0.1", 5353), ("10.88.0.1", 7001)
        senders = [
            files.enter_context(steady(fresh.client, to)) for to in (host, *[service] * MANY)
        ]
        answers = [sock.recv(1024).decode() for sock in senders]
        connection = files.enter_context(connect(fresh.client, ("10.88.0.1", 5514)))
        for ports in (*stay, PublishedPort("udp", 5514, 80), PublishedPort("tcp", 5514, 80)), stay:
            publish(fresh, *ports)
            for sock, to, before in zip(senders, (host, *[service] * MANY), answers, strict=True):
                assert answer(sock, to) == before
            assert exchange(connection) == f"program {CLIENT}"


def test_udp_flows_that_began_before_the_rules_existed_are_corrected(fresh):
    """Both flows to a published port, and a container's flows to the outside."""
    host, container = fresh.hosts[1], fresh.containers["web1"].space
    host.order("clear")
    host.space.sysctl("net/ipv4/ip_forward", "1")
    published, outside_server = ("10.88.0.1", 5353), (CLIENT, 7001)
    with fresh.client.socket(socket.SOCK_DGRAM) as outside:
        outside.bind(outside_server)
        with (
            steady(fresh.client, published) as incoming,
            steady(container, outside_server) as outgoing,
        ):
            assert outside.recvfrom(1)[1][0] == "10.10.9.11"  # not masqueraded, so it cannot reply
            fresh.give()
            fresh.settle()
            assert answer(incoming, published).startswith("web")
            outgoing.sendto(b"x", outside_server)
            assert outside.recvfrom(1)[1][0] == "10.88.0.1"
