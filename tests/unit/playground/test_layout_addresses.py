"""A playground's network overlaps nothing that the machine uses."""

from ipaddress import IPv4Address, IPv4Network

import pytest
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.playground import layout


def test_the_first_candidate_subnet_is_chosen_if_none_is_in_use():
    assert layout.choose_subnet([]) == IPv4Network("10.99.0.0/24")


def test_a_network_in_use_is_passed_over_even_if_it_is_only_partly_in_use():
    taken = [IPv4Network("10.99.0.0/24"), IPv4Network("10.99.1.128/25"), IPv4Network("10.99.2.7")]
    assert layout.choose_subnet(taken) == IPv4Network("10.99.3.0/24")


def test_a_full_subnet_pool_falls_back_to_the_next():
    assert layout.choose_subnet([IPv4Network("10.99.0.0/16")]) == IPv4Network("10.199.0.0/24")


def test_a_route_to_all_private_addresses_blocks_no_subnet():
    assert layout.choose_subnet([IPv4Network("10.0.0.0/8")]) == IPv4Network("10.99.0.0/24")


def test_the_error_for_no_free_subnet_advises_removing_a_playground():
    with pytest.raises(FailedPrecondition, match="no free network") as caught:
        layout.choose_subnet(layout.POOLS)
    assert "down" in caught.value.advice


def test_host_addresses_start_at_1_and_the_gateway_is_254():
    network = IPv4Network("10.99.3.0/24")
    assert layout.host_address(network, 0) == IPv4Address("10.99.3.1")
    assert layout.gateway(network) == IPv4Address("10.99.3.254")


def test_a_renumbered_host_gets_only_a_free_address():
    network = IPv4Network("10.99.3.0/24")
    taken = ["10.99.3.1", "10.99.3.2"]
    assert layout.replacement_address(network, taken) == "10.99.3.3"
    assert layout.replacement_address(network, taken, "10.99.3.77") == "10.99.3.77"
    for requested in ("10.99.3.2", "10.99.3.254", "10.99.3.255", "10.99.4.1", "m1"):
        with pytest.raises(InvalidInput, match=requested) as caught:
            layout.replacement_address(network, taken, requested)
        assert "10.99.3.3" in caught.value.advice
