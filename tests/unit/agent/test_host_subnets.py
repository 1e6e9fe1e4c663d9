"""Which subnets a machine uses itself."""

import ipaddress
import sys

import pytest
from swarmlet.agent.host_subnets import parse_subnets, parse_vtep_addresses
from swarmlet.model.networks import NODE_ADDRESSES, NodeAddressKind, node_address

ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t0100420A\t0003\t0\t0\t0\t00000000\t0\t0\t0
tun0\t00000080\t0100420A\t0003\t0\t0\t0\t00000080\t0\t0\t0
eth0\t0000420A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
sl-abc\t0001000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
swl0\t00004064\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
lo\t0000007F\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0
*\t0002000A\t00000000\t0201\t0\t0\t0\t00FFFFFF\t0\t0\t0
"""

TRIE = """\
Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 10.66.0.2
        /32 host LOCAL
     |-- 10.0.1.1
        /32 host LOCAL
     |-- 10.9.9.9
        /32 host LOCAL
     |-- 10.66.0.255
        /32 link BROADCAST
     |-- 127.0.0.1
        /32 host LOCAL
     |-- 100.64.0.1
        /32 host LOCAL
"""


@pytest.mark.skipif(sys.byteorder != "little", reason="the recording is of such a machine")
def test_host_subnets_include_routes_and_addresses_but_not_overlays():
    """Loopback, the default route and a VPN's routes to the whole Internet are left out too."""
    assert parse_subnets(ROUTES, TRIE) == ("10.9.9.9/32", "10.66.0.0/24", "172.17.0.0/16")


@pytest.mark.skipif(sys.byteorder != "little", reason="the recording is of such a machine")
def test_a_wide_route_does_not_hide_the_subnets_inside_it():
    """The machine's own addresses, its networks and its gateways are still listed."""
    wide = "eth1\t0000000A\t0300090A\t0003\t0\t0\t0\t000000FF\t0\t0\t0\n"
    subnets = ("10.9.0.3/32", "10.9.9.9/32", "10.66.0.0/24", "10.0.0.0/8", "172.17.0.0/16")
    assert parse_subnets(ROUTES + wide, TRIE) == subnets


@pytest.mark.skipif(sys.byteorder != "little", reason="the recording is of such a machine")
def test_the_address_of_an_overlay_bridge_without_a_route_is_no_host_subnet():
    """This happens briefly while a bridge is added or removed."""
    subnets = parse_subnets(ROUTES, TRIE, overlay_addresses={ipaddress.IPv4Address("10.9.9.9")})
    assert subnets == ("10.66.0.0/24", "172.17.0.0/16")


@pytest.mark.skipif(sys.byteorder != "little", reason="the recording is of such a machine")
def test_routes_to_many_tasks_do_not_hide_the_subnets_that_follow_them():
    head, rest = ROUTES.split("\n", 1)
    tasks = "".join(
        f"swl0\t{task:04X}140A\t6C014064\t0007\t0\t0\t0\tFFFFFFFF\t0\t0\t0\n"
        for task in range(5000)
    )
    assert parse_subnets(f"{head}\n{tasks}{rest}", TRIE) == parse_subnets(ROUTES, TRIE)


def test_an_address_of_two_interfaces_is_read_once():
    line = "        /32 host LOCAL\n"
    assert parse_subnets(ROUTES, TRIE.replace(line, 2 * line)) == parse_subnets(ROUTES, TRIE)


def test_a_host_address_in_the_overlays_node_range_is_detected():
    """A provider or a VPN may assign such an address. Addresses beyond the range do not count."""
    trie = TRIE.replace("100.64.0.1", "100.64.64.1").replace("10.9.9.9", "100.64.63.255")
    assert parse_vtep_addresses(trie) == (node_address(4095, max(NodeAddressKind)),)
    assert parse_vtep_addresses(TRIE.replace("100.64.0.1", "100.101.102.103")) == ()
    last = ipaddress.IPv4Address(node_address(4095, max(NodeAddressKind)))
    assert last == ipaddress.IPv4Network(NODE_ADDRESSES)[-1]


def test_a_machine_without_routes_has_no_subnets():
    assert parse_subnets("Iface\tDestination\n", "Main:\n") == ()


@pytest.mark.skipif(sys.byteorder != "little", reason="the recording is of such a machine")
def test_a_gateway_is_listed_even_if_the_node_has_taken_its_address():
    default = "pub0\t00000000\t01004064\t0003\t0\t0\t0\t00000000\t0\t0\t0\n"
    assert "100.64.0.1/32" in parse_subnets(ROUTES + default, TRIE)


def test_resolvers_on_other_machines_are_listed():
    text = "nameserver 127.0.0.53\n#nameserver 10.1.1.1\nnameserver ::1\nnameserver 10.76.0.2\n"
    assert parse_subnets("Iface\n", "Main:\n", resolv_conf=text) == ("10.76.0.2/32",)


def test_the_routes_in_the_table_of_a_vpn_are_listed():
    trie = """\
Id 52:
  +-- 0.0.0.0/1 2 0 2
     |-- 0.0.0.0
        /0 universe UNICAST
     +-- 10.0.0.0/9 2 0 2
        |-- 10.3.0.0
           /24 universe THROW
        |-- 10.76.0.0
           /24 link UNICAST
           /16 link UNICAST
     |-- 100.64.0.20
        /32 link UNICAST
     |-- 100.101.0.20
        /32 link UNICAST
Main:
  |-- 100.64.0.17
     /32 link UNICAST
"""
    assert parse_subnets("Iface\n", trie) == ("10.76.0.0/24", "100.64.0.20/32", "10.76.0.0/16")
