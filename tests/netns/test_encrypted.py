"""Encrypted networks: no plaintext on the wire, and no traffic at all if encryption fails."""

import contextlib
import random
import shutil
import socket
import threading
import time
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.networks.peer_health import probe_peers, tunnel_of
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import Attachment, ForwardingTables, PublishedPort
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.tunnels import TunnelKeys, lane_ports
from swarmlet.net.plan.constants import ENCRYPTED_VNI, VNI

from tests.netns.conftest import MIXED, MODES, bridge_nf
from tests.netns.rig import Lan, connect, eventually, exchange, lan_of, tcp, udp
from tests.netns.sniffer import Sniffer
from tests.netns.test_firewalls import UFW
from tests.netns.test_isolation import vxlan

pytestmark = [
    pytest.mark.skipif(
        shutil.which("wg") is None or shutil.which("wireguard-go") is None,
        reason="needs Debian's wireguard-tools and wireguard-go",
    ),
]

CLIENT = "10.88.0.100"
MANY = 24


def encrypted_lan(mode):
    """Three hosts; an encrypted network and a plain one, each on two hosts; both are published."""
    for lan in lan_of(3):
        bridge_nf(lan, mode)
        lan.network("hidden", 12, encrypted=True)
        lan.network("open", 9)
        lan.service(
            "secret",
            Attachment("hidden", "10.10.12.200"),
            ports=(PublishedPort("tcp", 8090, 80), PublishedPort("udp", 8090, 80)),
        )
        lan.service(
            "plain", Attachment("open", "10.10.9.200"), ports=(PublishedPort("tcp", 8091, 80),)
        )
        lan.exchange_keys()
        for n in (1, 2):
            lan.task(f"secret{n}", n, Attachment("hidden", f"10.10.12.1{n}"))
            lan.task(f"plain{n}", n, Attachment("open", f"10.10.9.1{n}"))
        lan.give()
        lan.settle()
        yield lan


@pytest.fixture(params=MODES)
def lan(request):
    """A LAN for a single test, which may break it."""
    yield from encrypted_lan(request.param)


@pytest.fixture(scope="module", params=MODES)
def shared(request):
    """A LAN that is shared by the tests that change nothing."""
    yield from encrypted_lan(request.param)


@pytest.fixture
def wire(lan):
    """A sniffer for the traffic between the hosts."""
    sniffer = Sniffer(lan.switch, {host.address for host in lan.hosts.values()})
    yield sniffer
    sniffer.close()


def test_no_plaintext_of_an_encrypted_network_is_on_the_wire(lan, wire):
    """Between tasks, by virtual address, by published ports, and from nodes."""
    client_space = lan.containers["secret1"].space
    for ask in (tcp, udp):
        assert ask(client_space, "10.10.12.12", 80) == "secret2 10.10.12.11"
        assert {ask(client_space, "10.10.12.200", 80).split()[0] for _ in range(MANY)} == {
            "secret1",
            "secret2",
        }
        for entry in lan.hosts.values():
            answers = {ask(lan.client, entry.address, 8090) for _ in range(MANY)}
            assert answers == {f"secret1 {CLIENT}", f"secret2 {CLIENT}"}
    for address, port in (("127.0.0.1", 8090), ("10.10.12.200", 80), ("10.10.12.12", 80)):
        assert tcp(lan.hosts[1].space, address, port).startswith("secret")
    # A client in an unencrypted network: the hop to the encrypted task is still encrypted.
    answers = {tcp(lan.containers["plain1"].space, "10.88.0.1", 8090) for _ in range(MANY)}
    assert {answer.split()[0] for answer in answers} == {"secret1", "secret2"}
    assert tcp(lan.containers["plain1"].space, "10.10.9.12", 80) == "plain2 10.10.9.11"
    eventually(lambda: wire.saw(b"plain2 10.10.9.11"))
    assert not wire.saw(b"secret")
    assert not wire.saw(ENCRYPTED_VNI.to_bytes(3) + b"\0\x0a\x58\x64\x40")
    assert wire.to_port(lane_ports(DEFAULT_DATA_PORT)[0]) > MANY


def test_a_connection_from_an_encrypted_to_a_remote_plain_task_is_masqueraded(shared):
    """Replies to the task's own address would have to return unencrypted."""
    client_space = shared.containers["secret1"].space
    answers = {tcp(client_space, "10.88.0.1", 8091) for _ in range(MANY)}
    assert answers == {"plain1 10.10.12.11", "plain2 100.64.0.1"}


def test_large_transfers_pass_through_an_encrypted_network(shared):
    with connect(shared.containers["secret1"].space, ("10.10.12.12", 80)) as sock:
        sock.sendall(b"x" * 100_000)
        assert sock.recv(1024).startswith(b"secret2")
    outside = shared.serve(shared.client, "outside", 7009)
    assert tcp(shared.containers["secret1"].space, CLIENT, 7009) == "outside 10.88.0.1"
    outside.close()


def test_no_host_has_drift_skipped_records_or_failures(shared):
    for host in shared.hosts.values():
        assert host.order("differences") == [], host.log()
        assert host.order("problems") == []
        assert host.order("statistics")["failures"] == 0, host.log()


def test_tasks_of_a_node_without_a_key_get_no_traffic_and_the_node_is_reported(lan, wire):
    lan.tables.peers["n2"] = replace(lan.tables.peers["n2"], tunnel=None)
    lan.give()
    client_space = lan.containers["secret1"].space
    assert {tcp(client_space, "10.10.12.200", 80) for _ in range(MANY)} == {"secret1 10.10.12.1"}
    for entry in (1, 3):
        server = lan.containers["secret2"].server
        server.clients.clear()
        with contextlib.suppress(OSError):
            for _ in range(MANY):
                tcp(lan.client, f"10.88.0.{entry}", 8090)
        assert not server.clients
    with pytest.raises(ConnectionRefusedError):
        tcp(client_space, "10.10.12.12", 80)
    assert lan.hosts[1].order("problems") == [
        "node n2 has no tunnel key: this node cannot reach its tasks in encrypted networks"
    ]
    assert not wire.saw(b"secret")


#: Damage that other programs may do to a node.
DAMAGE = (
    "ip link del swl1",
    "ip link del swlw0",
    "ip route flush table 12001",
    "ip route del 10.10.12.11/32",
    "ip route del 100.64.32.1/32",
    "ip rule del pref 6991 table 12001",
    "bridge fdb del 0a:58:64:40:00:01 dev swl1",
    "nft flush ruleset",
)


def test_damage_to_tunnels_or_rules_leaks_no_plaintext_and_is_repaired(lan, wire):
    host = lan.hosts[2]
    client_space = lan.containers["secret2"].space
    stop = threading.Event()

    def talk() -> None:
        with (
            client_space.socket(socket.SOCK_DGRAM) as first,
            lan.client.socket(socket.SOCK_DGRAM) as second,
        ):
            for sock, to in ((first, ("10.10.12.11", 80)), (second, ("10.88.0.2", 8090))):
                sock.setblocking(False)
                sock.connect(to)
            while not stop.wait(0.001):
                for sock in (first, second):
                    with contextlib.suppress(OSError):
                        sock.send(b"secret-question")

    talker = threading.Thread(target=talk)
    talker.start()
    try:
        for command in DAMAGE:
            host.space.run(*command.split())
            eventually(lambda: not host.order("differences"))
            assert tcp(client_space, "10.10.12.11", 80) == "secret1 10.10.12.12", command
            assert not wire.saw(b"secret"), command
    finally:
        stop.set()
        talker.join()


def test_a_node_that_lost_its_tunnels_and_its_daemon_leaks_no_plaintext(lan, wire):
    host = lan.hosts[2]
    client_space = lan.containers["secret2"].space
    replying = connect(lan.client, ("10.88.0.1", 8090))
    while exchange(replying) != f"secret2 {CLIENT}":
        replying.close()
        replying = connect(lan.client, ("10.88.0.1", 8090))
    host.kill()
    host.space.ip("route add default via 10.88.0.1 dev eth0")
    for device in ("swlw0", "swl1"):
        host.space.ip(f"link del {device}")
        with client_space.socket(socket.SOCK_DGRAM) as sock:
            for to in ("10.10.12.11", "10.10.12.200"):
                with contextlib.suppress(OSError):
                    sock.sendto(b"secret-question", (to, 80))
        with pytest.raises(TimeoutError):
            exchange(replying)
    replying.close()
    with lan.client.socket(socket.SOCK_DGRAM) as sock:
        for _ in range(MANY):
            sock.sendto(b"secret-question", ("10.88.0.2", 8090))
    assert tcp(lan.containers["plain2"].space, "10.10.9.11", 80) == "plain1 10.10.9.12"
    eventually(lambda: wire.saw(b"plain1 10.10.9.12"))
    assert not wire.saw(b"secret")


@pytest.mark.parametrize("number", [1, 2], ids=["the client's", "the server's"])
@pytest.mark.parametrize("lan", MIXED, indirect=True)
def test_a_dead_or_hung_wireguard_go_is_replaced_and_connections_continue(lan, number):
    host = lan.hosts[number]
    with connect(lan.containers["secret1"].space, ("10.10.12.12", 80)) as sock:
        sock.settimeout(20)
        assert exchange(sock) == "secret2 10.10.12.11"
        for signal in ("KILL", "STOP"):
            pid = wireguard_pid(lan, number)
            if not pid:
                pytest.skip("the kernel encrypts here")
            host.space.run("kill", f"-{signal}", str(pid))
            if signal == "STOP":
                # A hung process causes no event, so trigger a comparison.
                host.space.run("ip", "link", "set", "swl1", "mtu", "1300")
            eventually(lambda: wireguard_pid(lan, number) not in {0, pid})  # noqa: B023  # called at once
            assert exchange(sock) == "secret2 10.10.12.11"
            eventually(lambda: not host.order("differences"))


def wireguard_pid(lan: Lan, number: int) -> int:
    """The process of wireguard-go that serves a host, 0 if there is none."""
    inode = Path(lan.hosts[number].path).stat().st_ino
    for proc_dir in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = (proc_dir / "cmdline").read_bytes().split(b"\0")
            if b"wireguard-go" in words and (proc_dir / "ns/net").stat().st_ino == inode:
                return int(proc_dir.name)
    return 0


@pytest.mark.parametrize("lan", MIXED, indirect=True)
def test_tunnels_survive_a_crash_of_the_daemon_and_the_next_one_keeps_them(lan):
    host, pid = lan.hosts[1], wireguard_pid(lan, 1)
    with connect(lan.containers["secret1"].space, ("10.10.12.12", 80)) as sock:
        host.kill()
        assert exchange(sock) == "secret2 10.10.12.11"
        host.start()
        host.give(lan.tables)
        assert exchange(sock) == "secret2 10.10.12.11"
    assert wireguard_pid(lan, 1) == pid
    assert host.order("differences") == []


def test_packets_for_an_encrypted_network_are_accepted_only_from_tunnels(lan):
    server = lan.containers["secret1"].server
    lan.hosts[3].kill()  # it would not let such a packet out
    lan.hosts[3].space.run("nft", "flush", "ruleset")
    for vni in (VNI, ENCRYPTED_VNI):
        server.clients.clear()
        frame = vxlan(source="10.10.12.12", to="10.10.12.11", entry=1, vni=vni)
        with lan.hosts[3].space.socket(socket.SOCK_DGRAM) as sock:
            for _ in range(3):
                sock.sendto(frame, ("10.88.0.1", DEFAULT_DATA_PORT))
        assert udp(lan.containers["secret2"].space, "10.10.12.11", 80) == "secret1 10.10.12.12"
        assert len(server.clients) == 1
    # Where the tunnel leads, the same packet from the peer itself does arrive.
    with lan.hosts[2].space.socket(socket.SOCK_DGRAM) as sock:
        sock.sendto(
            vxlan(source="10.10.12.12", to="10.10.12.11", entry=1, vni=ENCRYPTED_VNI),
            ("100.64.32.1", DEFAULT_DATA_PORT),
        )
    eventually(lambda: len(server.clients) == 2)


def test_a_task_cannot_send_packets_into_a_tunnel(shared):
    """The peer would trust them as coming from the task's host."""
    server = shared.containers["secret1"].server
    server.clients.clear()
    frame = vxlan(source="10.10.12.12", to="10.10.12.11", entry=1, vni=ENCRYPTED_VNI)
    for name in ("plain2", "secret2"):
        with shared.containers[name].space.socket(socket.SOCK_DGRAM) as sock:
            sock.sendto(frame, ("100.64.32.1", DEFAULT_DATA_PORT))
    assert udp(shared.containers["secret2"].space, "10.10.12.11", 80) == "secret1 10.10.12.12"
    assert len(server.clients) == 1


def test_a_tunnel_gives_no_access_to_the_ports_of_its_host(shared):
    """Otherwise it would bypass the firewall of the underlay."""
    secret = shared.serve(shared.hosts[1].space, "host", 7010)
    for space in (shared.hosts[2].space, shared.containers["secret2"].space):
        with pytest.raises(OSError, match=r"timed out|unreachable|No route"):
            connect(space, ("100.64.32.1", 7010), patience=0.5)
    assert not secret.clients
    secret.close()


@pytest.mark.parametrize("lan", MIXED, indirect=True)
def test_keys_are_rotated_without_losing_a_packet(lan, wire):
    first, second = (lan.containers[name].space for name in ("secret1", "secret2"))
    stop, lost, sent = threading.Event(), [0], [0]

    def talk() -> None:
        with first.socket(socket.SOCK_DGRAM) as here, second.socket(socket.SOCK_DGRAM) as there:
            here.connect(("10.10.12.12", 80))
            there.connect(("10.10.12.11", 80))
            while not stop.is_set():
                for sock in (here, there):
                    sent[0] += 1
                    try:
                        exchange(sock)
                    except OSError:
                        lost[0] += 1
                time.sleep(0.001)

    talker = threading.Thread(target=talk)
    talker.start()
    try:
        old = lan.hosts[1].order("keys")
        for number in (1, 2, 1, 2):
            enough = sent[0] + 250
            rotate(lan, number)
            eventually(lambda: lost[0] > 0 or sent[0] > enough)  # noqa: B023  # called at once
        assert set(lan.hosts[1].order("keys")["lanes"]).isdisjoint({*old["lanes"]} - {""})
    finally:
        stop.set()
        talker.join()
    assert lost == [0]
    assert sent[0] > 1000
    assert not wire.saw(b"secret")
    test_no_host_has_drift_skipped_records_or_failures(lan)


def rotate(lan: Lan, number: int) -> None:
    """Rotate a node's key: create, announce, use, announce, delete the old one, announce."""
    host = lan.hosts[number]
    before = msgspec.convert(host.order("keys"), TunnelKeys)
    host.order("step", {})
    lan.exchange_keys()
    eventually(lambda: msgspec.convert(host.order("step", {}), TunnelKeys).lane != before.lane, 30)
    time.sleep(0.3)  # the peers learn of it later
    lan.exchange_keys()
    host.order("step", {})
    lan.exchange_keys()
    assert msgspec.convert(host.order("keys"), TunnelKeys).lanes[before.lane] == ""


@pytest.mark.parametrize("lan", MIXED, indirect=True)
def test_tunnel_devices_and_processes_are_removed_with_the_last_encrypted_task(lan):
    for name in ("secret1", "secret2"):
        del lan.tables.tasks[name]
    lan.give()
    for host in lan.hosts.values():
        links = host.space.run("ip", "link")
        assert "swlw" not in links
        assert "swl1:" not in links
        assert host.order("differences") == []
    eventually(lambda: wireguard_pid(lan, 1) == 0)
    assert tcp(lan.containers["plain1"].space, "10.10.9.12", 80) == "plain2 10.10.9.11"


def at_stage(lan: Lan, stage: Encryption) -> ForwardingTables:
    """The records of a cluster at this stage of encrypting all traffic."""
    peers = {
        key: replace(peer, network_version=1, encryption=stage)
        for key, peer in lan.tables.peers.items()
    }
    return replace(lan.tables, peers=peers)


@pytest.mark.parametrize("lan", MODES[:1], indirect=True)
def test_nodes_at_adjacent_stages_of_enabling_encryption_reach_each_other(lan):
    stages = {1: at_stage(lan, Encryption.SEND), 2: at_stage(lan, Encryption.RECEIVE)}
    for number, tables in stages.items():
        lan.hosts[number].give(tables)
    for number, other in ((1, 2), (2, 1)):
        tables = replace(stages[number], me=number)
        probe = partial(trio.run, probe_peers, tables, random.Random(1), [other])
        assert lan.hosts[number].space.inside(probe) == {other: True}


@pytest.mark.parametrize("lan", MODES[:1], indirect=True)
def test_probes_distinguish_a_dead_tunnel_from_the_working_plain_path(lan):
    tables = replace(at_stage(lan, Encryption.OFF), me=1)
    probe = partial(
        lan.hosts[1].space.inside, partial(trio.run, probe_peers, tables, random.Random(1))
    )
    eventually(lambda: probe() == {2: True, 3: True, tunnel_of(2): True})
    lan.hosts[2].kill()
    lan.hosts[2].space.ip("link del swlw0")
    assert probe() == {2: True, 3: True, tunnel_of(2): False}


def enter_stages(lan: Lan, *stages: Encryption) -> None:
    for stage in stages:
        for host in lan.hosts.values():
            host.give(at_stage(lan, stage))


def connection_to_plain2(client_space, entry: str) -> socket.socket:
    while not exchange(sock := connect(client_space, (entry, 8091))).startswith("plain2"):
        sock.close()
    return sock


@pytest.mark.parametrize("lan", MODES[:1], indirect=True)
def test_a_connection_from_an_encrypted_task_to_a_plain_port_survives_disabling_encryption(lan):
    enter_stages(lan, Encryption.RECEIVE, Encryption.SEND, Encryption.ON)
    with connection_to_plain2(lan.containers["secret1"].space, "10.88.0.1") as sock:
        enter_stages(lan, Encryption.SEND, Encryption.RECEIVE, Encryption.OFF)
        assert exchange(sock) == "plain2 100.64.0.1"


@pytest.mark.parametrize("lan", MODES[:1], indirect=True)
def test_with_all_traffic_encrypted_no_plaintext_leaves_when_the_device_is_down(lan):
    enter_stages(lan, Encryption.RECEIVE, Encryption.SEND, Encryption.ON)
    host = lan.hosts[3]  # it has no bridge that would take the packet
    ends = {"10.88.0.3", "10.88.0.1", "100.64.0.3", "10.10.9.12"}
    with (
        contextlib.closing(Sniffer(lan.switch, ends)) as wire,
        connection_to_plain2(host.space, "10.88.0.3") as sock,
    ):
        host.kill()
        host.space.ip("route add default via 10.88.0.1 dev eth0")
        host.space.ip("link set swl1 down")
        sock.sendall(b"private-request")
        with host.space.socket(socket.SOCK_DGRAM) as marker:
            marker.sendto(b"public-marker", ("10.88.0.1", 9))
        eventually(lambda: wire.saw(b"public-marker"))
        assert not wire.saw(b"private-request")


@pytest.mark.parametrize("lan", MODES[:1], indirect=True)
def test_ufw_needs_only_the_ports_of_the_tunnels(lan):
    """The VXLAN inside them has addresses that no operator would allow."""
    space = lan.hosts[2].space
    before = space.run("iptables", "-S", "INPUT")
    allow = "-A ufw-user-input -s 10.88.0.0/24 -p udp --dport 4793:4794 -j ACCEPT\nCOMMIT"
    space.run("iptables-restore", "-n", stdin=UFW.replace("COMMIT", allow))
    eventually(lambda: "swlw+" in space.run("iptables", "-S", "INPUT"))
    assert tcp(lan.containers["secret1"].space, "10.10.12.12", 80) == "secret2 10.10.12.11"
    space.run("iptables", "-P", "INPUT", "ACCEPT")
    space.run("iptables", "-D", "INPUT", "-j", "ufw-before-input")
    eventually(lambda: space.run("iptables", "-S", "INPUT") == before)
