"""Which lines for ``ip`` need no ``ip``; that the kernel makes the same of them is in netns."""

import struct

import pytest
from swarmlet.net.plan.netlink import (
    encode_attribute,
    encode_routes,
    parse_attributes,
    parse_messages,
)

NEW, DELETE = 24, 25
WAY = "via 100.64.0.2 dev swl0 onlink src 100.64.0.1 proto 94"
SMALL = WAY.replace(" proto", " mtu 1350 proto")


def test_each_line_is_a_message():
    """That names the same things."""
    lines = [f"route replace 10.1.0.{n}/32 {way}" for n, way in ((9, WAY), (7, SMALL))]
    lines += ["route del 10.1.0.8/32 proto 94"]
    said = encode_routes(lines, {"swl0": 7}.__getitem__)
    assert said is not None
    new, small, old = parse_messages(said)
    assert (new.kind, small.kind, old.kind) == (NEW, NEW, DELETE)
    assert dict(parse_attributes(small.body[12:]))[8] == encode_attribute(
        2, struct.pack("=I", 1350)
    )
    assert dict(parse_attributes(new.body[12:])) == {
        1: bytes([10, 1, 0, 9]),
        4: b"\7\0\0\0",
        5: bytes([100, 64, 0, 2]),
        7: bytes([100, 64, 0, 1]),
    }
    assert old.body[12:] == encode_attribute(1, bytes([10, 1, 0, 8]))


@pytest.mark.parametrize(
    "line",
    [
        "link set swl0 up",
        "route replace default table 7002 via 100.64.0.2 dev swl0 onlink proto 94",
        "route replace 100.64.0.2/32 dev swl0 src 100.64.0.1 proto 94",
        "route del default table 7002 proto 94",
        "route replace unreachable 100.64.32.0/19  proto 94",
    ],
)
def test_what_is_no_way_to_a_task_is_left_to_ip(line):
    """All of it: some lines need what others make."""
    assert encode_routes([f"route replace 10.1.0.9/32 {WAY}", line], lambda _: 7) is None
