"""The check for IPv4 addresses."""

import ipaddress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from swarmlet.model.networks import is_address

#: The last digit is an Arabic one, which a careless regular expression accepts.
NUMBERS = st.text("0123456789\u0663", min_size=1, max_size=4)


@given(st.ip_addresses(v=4).map(str) | st.lists(NUMBERS, min_size=3, max_size=5).map(".".join))
@example("1.2.3.4\n")
@example(" 1.2.3.4")
@example("1.2.3.\u0663")
@example("1.2.3.04")
@example("1.2.3.256")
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
