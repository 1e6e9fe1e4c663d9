"""Encoding of routes as netlink messages. tests/netns checks them against a kernel."""

import struct

import pytest
from msgspec.structs import replace
from swarmlet.net.plan.links import Destination, NextHop, RouteCommand
from swarmlet.net.plan.netlink import (
    encode_attribute,
    encode_link_commands,
    parse_attributes,
    parse_messages,
)

NEW, DELETE = 24, 25
HOP = NextHop("swl0", gateway="100.64.0.2", source="100.64.0.1", onlink=True)


def test_each_route_to_a_task_becomes_one_message():
    commands = [
        RouteCommand("10.1.0.9", HOP),
        RouteCommand("10.1.0.7", replace(HOP, mtu=1350)),
        RouteCommand("10.1.0.8"),
    ]
    batch = encode_link_commands(commands, {"swl0": 7}.__getitem__)
    assert batch is not None
    new, small, old = parse_messages(batch)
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
    "command",
    [
        "link set swl0 up",
        RouteCommand(Destination("default", "7002"), replace(HOP, source="")),
        RouteCommand("100.64.0.2", NextHop("swl0", source="100.64.0.1")),
        RouteCommand(Destination("default", "7002")),
        RouteCommand(Destination("100.64.32.0/19", kind="unreachable"), NextHop()),
    ],
    ids=str,
)
def test_a_batch_is_left_to_the_ip_program_if_one_command_cannot_be_encoded(command):
    """A command may depend on an earlier one, so a batch is not split."""
    assert encode_link_commands([RouteCommand("10.1.0.9", HOP), command], lambda _: 7) is None
