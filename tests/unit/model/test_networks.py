"""The check for IPv4 addresses."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.model.networks import is_address


@given(st.one_of(st.ip_addresses(v=4).map(str), st.from_regex(r"\d{1,4}(\.\d{1,4}){2,4}\n?")))
def test_is_address_agrees_with_the_ipaddress_module(text):
    """A regular expression replaces the module for speed: each task's address is checked."""
    try:
        ipaddress.IPv4Address(text)
    except ValueError:
        assert not is_address(text)
    else:
        assert is_address(text)


@pytest.mark.parametrize(
    "text", ["", "10.1.0", "10.01.0.1", "10.1.0.256", "10.1.0.1\n", "\u0661.1.1.1"]
)
def test_malformed_ipv4_addresses_are_rejected(text):
    assert not is_address(text)
