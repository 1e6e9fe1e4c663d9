"""An unidentified bridge port may use its own addresses, but not those of identified ports."""

import socket

import pytest
from swarmlet.model.forwarding import Attachment
from swarmlet.net.plan.constants import bridge_name

from tests.netns.rig import connect, eventually, tcp, udp
from tests.netns.test_isolation import datagram, send, send_frame

ETH_P_IP = 0x0800


@pytest.fixture
def three(fresh):
    """Three containers on the first host: one identified, and two unidentified."""
    for n in (5, 6, 7):
        fresh.task(f"web{n}", 1, Attachment("red", f"10.10.9.1{n}"))
    fresh.give()
    known, first, other = (fresh.containers[f"web{n}"] for n in (5, 6, 7))
    fresh.hosts[1].identify([known])
    return known, first, other


def test_an_unidentified_container_cannot_use_the_addresses_of_an_identified_one(fresh, three):
    known, new, _ = three
    server = fresh.containers["web2"].server
    assert udp(new.space, "10.10.9.12", 80) == "web2 10.10.9.16"
    new.space.ip("addr add 10.10.9.15/32 dev eth0")
    send(new.space, "10.10.9.15", ("10.10.9.12", 80))
    new.space.ip("addr del 10.10.9.15/32 dev eth0")
    bridge = bridge_name("red")
    gateway = fresh.hosts[1].space.mac_of(bridge)
    as_other = datagram(source="10.10.9.15", to="10.10.9.12")
    as_itself = datagram(source="10.10.9.16", to="10.10.9.12")
    for mac, tags, packet in (
        (new.places[bridge].mac, "81000000", as_other),
        (known.places[bridge].mac, "", as_itself),
    ):
        head = bytes.fromhex((gateway + mac).replace(":", "") + tags + "0800")
        send_frame(new.space, head + packet)
    assert udp(new.space, "10.10.9.12", 80) == "web2 10.10.9.16"
    assert "10.10.9.15" not in server.clients
    assert tcp(fresh.hosts[1].space, "10.10.9.15", 80) == "web5 10.10.9.1"


def test_identifying_a_port_does_not_reload_the_rules(fresh, three):
    """A reload would hide that the kernel refused the netlink messages for the port's sets."""
    host = fresh.hosts[1]
    listing = ("nft", "-a", "list", "table", "bridge", "swarmlet")
    table_handle = host.space.run(*listing).splitlines()[0]
    host.identify(list(three))
    assert host.space.run(*listing).splitlines()[0] == table_handle
    assert host.order("differences") == []


def test_an_identified_container_regains_an_address_that_another_one_had_taken(fresh, three):
    _, thief, victim = three
    host, bridge = fresh.hosts[1], bridge_name("red")
    mac = victim.places[bridge].mac
    thief.space.ip(
        "addr flush dev eth0",
        "link set eth0 down",
        f"link set eth0 address {mac}",
        "addr add 10.10.9.17/24 dev eth0",
        "link set eth0 up",
        "route add default via 10.10.9.1",
    )
    assert udp(thief.space, "10.10.9.12", 80) == "web2 10.10.9.17"
    host.identify([thief, victim, three[0]])
    eventually(lambda: tcp(host.space, "10.10.9.17", 80) == "web7 10.10.9.1")
    with pytest.raises(TimeoutError):
        connect(thief.space, ("10.10.9.12", 80), patience=0.5)
    assert tcp(host.space, "10.10.9.17", 80) == "web7 10.10.9.1"
    eventually(lambda: host.order("differences") == [])


def test_frames_for_a_silent_container_are_not_flooded_to_other_ports(fresh, three):
    """A bridge expires a learned address after five minutes, and then floods."""
    known, other, _ = three
    host, bridge = fresh.hosts[1], bridge_name("red")
    known.space.ip("link set eth0 arp off")
    host.space.run("bridge", "link", "set", "dev", known.ports[0], "learning", "off")
    host.space.run("ip", "link", "set", bridge, "type", "bridge", "fdb_flush")
    capture = other.space.inside(
        lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_IP))
    )
    with capture:
        capture.bind(("eth0", ETH_P_IP))
        capture.settimeout(5)
        assert other.space.run("ip", "link", "set", "eth0", "promisc", "on") == ""
        with host.space.socket(socket.SOCK_DGRAM) as sock:
            sock.sendto(b"secret", ("10.10.9.15", 9))
            sock.sendto(b"hello", ("10.10.9.16", 9))
        frames = [b""]
        while b"hello" not in frames[-1]:
            frames.append(capture.recv(2048))
        assert not any(b"secret" in frame for frame in frames)
