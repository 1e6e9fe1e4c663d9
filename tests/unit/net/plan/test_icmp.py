"""Encoding and parsing of ICMP echo packets."""

import struct

from hypothesis import given
from hypothesis import strategies as st
from swarmlet.net.plan import icmp


@given(st.integers(0, 0xFFFF), st.integers(0, 0xFFFF), st.integers(28, 9000))
def test_an_echo_request_has_the_given_size_and_a_valid_checksum(ident, number, size):
    packet = icmp.echo_request(ident, number, size=size)
    assert len(packet) + icmp.IP_HEADER == size
    assert icmp.HEADER.unpack_from(packet)[3:] == (ident, number)
    padded = packet + b"\0" * (len(packet) % 2)
    total = sum(struct.unpack(f"!{len(padded) // 2}H", padded))
    assert (total & 0xFFFF) + (total >> 16) == 0xFFFF


def test_parsing_distinguishes_replies_requests_and_other_messages():
    request = bytes([0x45]) + bytes(19) + icmp.echo_request(7, 3, size=1450)
    assert icmp.parse_echo(request) == icmp.Echo(False, 7, 3, 1450)
    reply = request[:20] + b"\0" + request[21:]
    assert icmp.parse_echo(reply) == icmp.Echo(True, 7, 3, 1450)
    unreachable = request[:20] + b"\3" + request[21:]
    assert icmp.parse_echo(unreachable) is None


@given(st.binary(max_size=64))
def test_parsing_random_bytes_never_raises(packet):
    icmp.parse_echo(packet)
