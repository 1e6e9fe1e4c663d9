"""Hosts get their subnets, and groups that cannot be subnets are refused."""

from ipaddress import IPv4Network, IPv6Address

import pytest
from swarmlet.errors import InvalidInput
from swarmlet.playground import topology
from swarmlet.playground.topology import Subnet


def test_each_group_gets_a_free_network_and_each_nat_an_outer_address():
    used = [IPv4Network("10.99.1.0/24")]
    assert topology.plan_subnets(IPv4Network("10.99.0.0/24"), used, [["w1"]], [["w2"], ["w3"]]) == (
        Subnet(1, "10.99.2.0/24", ("w1",)),
        Subnet(2, "10.99.3.0/24", ("w2",), "10.99.0.202"),
        Subnet(3, "10.99.4.0/24", ("w3",), "10.99.0.203"),
    )


@pytest.mark.parametrize(
    ("subnets", "nat", "message"),
    [
        ([["w9"]], [], "--subnet names 'w9', which is not a host"),
        ([], [["w1", ""]], "--nat names '', which is not a host"),
        ([["w1"]], [["w1"]], "--nat names w1 again"),
    ],
)
def test_unknown_and_repeated_hosts_are_refused(subnets, nat, message):
    with pytest.raises(InvalidInput, match=message):
        topology.check_groups(["m1", "w1"], subnets, nat)


@pytest.mark.parametrize("address", ["10.99.0.1", "10.199.3.254"])
def test_ipv6_addresses_are_spelled_as_the_kernel_prints_them(address):
    spelled = topology.ipv6_address(address)
    assert spelled == str(IPv6Address(spelled))
