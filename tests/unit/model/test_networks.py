"""What counts as an address."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.model.networks import is_address


@given(st.one_of(st.ip_addresses(v=4).map(str), st.from_regex(r"\d{1,4}(\.\d{1,4}){2,4}\n?")))
def test_addresses_are_those_of_the_standard_library(text):
    """Without what it costs there: each task's address is looked at."""
    try:
        ipaddress.IPv4Address(text)
    except ValueError:
        assert not is_address(text)
    else:
        assert is_address(text)


@pytest.mark.parametrize(
    "text", ["", "10.1.0", "10.01.0.1", "10.1.0.256", "10.1.0.1\n", "\u0661.1.1.1"]
)
def test_what_is_no_address_gets_into_no_command(text):
    assert not is_address(text)
