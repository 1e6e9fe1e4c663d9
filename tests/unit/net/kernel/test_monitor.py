"""Decoding of the kernel's netlink events."""

import struct
import sys

import pytest
from swarmlet.net.kernel.monitor import (
    InterfaceIndexes,
    KernelChange,
    LinkChangeDecoder,
    RuleChangeDecoder,
)
from swarmlet.net.plan.netlink import HEADER, encode_attribute, parse_attributes, parse_messages

OURS, OTHERS = 100, 200
NFT = 10 << 8


def message(kind: int, body: bytes, port_id: int = 0) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, 0, 0, port_id) + body


def nft(kind: int, *parts: bytes) -> bytes:
    return message(NFT | kind, bytes(4) + b"".join(parts))


def text(kind: int, value: str) -> bytes:
    return encode_attribute(kind, value.encode() + b"\0")


def generation(pid: int) -> bytes:
    return nft(15, encode_attribute(1, bytes(4)), encode_attribute(2, pid.to_bytes(4, "big")))


@pytest.mark.parametrize(
    ("change", "pid", "expected"),
    [
        (nft(7, text(1, "swarmlet"), text(2, "forward")), OTHERS, KernelChange.RULES),
        (nft(7, text(1, "swarmlet"), text(2, "forward")), OURS, KernelChange.NONE),
        (nft(7, text(1, "docker"), text(2, "forward")), OTHERS, KernelChange.NONE),
        (
            nft(4, text(1, "filter"), encode_attribute(2, bytes(8)), text(3, "DOCKER-USER")),
            OTHERS,
            KernelChange.LINKS,
        ),
        (nft(6, text(1, "filter"), text(2, "INPUT")), OTHERS, KernelChange.LINKS),
        (nft(7, text(1, "filter"), text(2, "DOCKER")), OTHERS, KernelChange.NONE),
        (
            nft(6, text(1, "raw"), text(2, "PREROUTING"), text(4, "sl-red")),
            OTHERS,
            KernelChange.LINKS,
        ),
        (
            nft(6, text(1, "raw"), text(2, "PREROUTING"), text(4, "docker0")),
            OTHERS,
            KernelChange.NONE,
        ),
    ],
)
def test_only_foreign_changes_to_our_tables_and_chains_are_reported(change, pid, expected):
    decoder = RuleChangeDecoder(lambda port_id: port_id == OURS)
    assert decoder.read(change) == KernelChange.NONE  # the process is named at the end
    assert decoder.read(generation(pid)) == expected
    assert decoder.read(generation(OTHERS)) == KernelChange.NONE


def test_a_transaction_may_span_several_datagrams():
    decoder = RuleChangeDecoder(lambda port_id: port_id == OURS)
    assert (
        decoder.read(nft(7, text(1, "docker")) + nft(7, text(1, "swarmlet"))) == KernelChange.NONE
    )
    assert decoder.read(nft(7, text(1, "docker"))) == KernelChange.NONE
    assert decoder.read(generation(OTHERS)) == KernelChange.RULES


def link(name: str, master: int = 0, index: int = 99) -> bytes:
    parts = [text(3, name)]
    parts += [encode_attribute(10, master.to_bytes(4, sys.byteorder))] if master else []
    return struct.pack("=BBHiII", 0, 0, 1, index, 0, 0) + b"".join(parts)


def address(index: int) -> bytes:
    return struct.pack("=BBBBI", 2, 32, 0, 0, index)


def neighbour(index: int) -> bytes:
    return struct.pack("=BBHI", 2, 0, 0, index) + bytes(4)


def setting(index: int) -> bytes:
    """A netconf event for an interface, for all (-1), or for the default (-2)."""
    number = index.to_bytes(4, sys.byteorder, signed=True)
    return bytes(4) + encode_attribute(1, number) + encode_attribute(3, bytes(4))


@pytest.mark.parametrize(
    ("kind", "body", "concerns"),
    [
        (16, link("swl0"), True),
        (16, link("swlw1"), True),
        (17, link("sl-red"), True),
        (16, link("veth1", master=8), True),
        (16, link("veth1", master=9), False),
        (16, link("eth0"), False),
        (16, link("eth0", index=5), True),
        (20, address(5), True),
        (20, address(6), False),
        (21, address(7), True),
        (25, bytes(5) + b"\x5e" + bytes(6), True),
        (25, bytes(5) + b"\x02" + bytes(6), False),
        (29, neighbour(7), True),
        (29, neighbour(8), False),
        (80, setting(7), True),
        (80, setting(8), True),
        (80, setting(9), False),
        (80, setting(-1), True),
        (80, setting(-2), False),
        (33, bytes(12) + encode_attribute(6, (6993).to_bytes(4, sys.byteorder)), True),
        (33, bytes(12) + encode_attribute(6, (2002).to_bytes(4, sys.byteorder)), True),
        (33, bytes(12) + encode_attribute(6, (32765).to_bytes(4, sys.byteorder)), False),
    ],
)
def test_only_foreign_changes_to_our_links_and_bridge_ports_are_reported(kind, body, concerns):
    indexes = InterfaceIndexes(frozenset({7}), frozenset({8}), 5)
    decoder = LinkChangeDecoder(lambda port_id: port_id == OURS, lambda: indexes)
    assert bool(decoder.read(message(kind, body, OTHERS))) is concerns
    assert not decoder.read(message(kind, body, OURS))


def test_a_container_start_is_reported_as_a_change_of_ports_only():
    decoder = LinkChangeDecoder(
        lambda _: False, lambda: InterfaceIndexes(bridges=frozenset({8}), underlay=5)
    )
    down = link("sl-red", index=8)
    up = down[:8] + struct.pack("=I", 1) + down[12:]
    assert decoder.read(message(16, link("veth1", master=8))) == KernelChange.PORTS
    assert decoder.read(message(16, up)) == KernelChange.PORTS
    assert decoder.read(message(16, down)) == KernelChange.LINKS


def test_attributes_round_trip_and_truncated_messages_are_skipped():
    body = (
        encode_attribute(1, b"abc")
        + encode_attribute(2, b"", nested=True)
        + encode_attribute(3, b"wxyz")
    )
    assert list(parse_attributes(body)) == [(1, b"abc"), (2, b""), (3, b"wxyz")]
    both = message(5, body) + message(6, b"")
    assert [m.kind for m in parse_messages(both)] == [5, 6]
    assert list(parse_messages(both[:-9])) == list(parse_messages(message(5, body)))
    assert list(parse_attributes(b"\0\0\0\0")) == []
