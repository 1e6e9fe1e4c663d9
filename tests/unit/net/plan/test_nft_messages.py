"""Encoding of nft commands as netlink messages. tests/netns checks them against a kernel."""

import pytest
from swarmlet.net.plan.netlink import HEADER, encode_attribute, parse_attributes, parse_messages
from swarmlet.net.plan.nft_messages import encode_transaction
from swarmlet.net.plan.ruleset import (
    IP_TABLE,
    AddRule,
    ChainCommand,
    Dnat,
    ElementCommand,
    NftSet,
    NftType,
)

NEW_RULE, DELETE_RULE, NEW_ELEMENTS = 6, 8, 12
BEGIN, END = 16, 17

FLUSH = ChainCommand("flush", IP_TABLE, "v_s_n")


def kinds(batch: bytes) -> list[int]:
    """The kinds of a transaction's messages, without the subsystem's number."""
    return [message.kind & 0xFF for message in parse_messages(batch)]


def add(types: tuple[NftType, ...], *keys: object) -> ElementCommand:
    return ElementCommand("add", IP_TABLE, "live", NftSet(types, dict.fromkeys(keys, "")))


def test_commands_become_one_transaction_in_their_order():
    rule = AddRule(IP_TABLE, "v_s_n", Dnat("10.1.0.9"))
    batch = encode_transaction([FLUSH, rule, add((NftType.ADDRESS,), "10.1.0.9")])
    assert kinds(batch) == [BEGIN, DELETE_RULE, NEW_RULE, NEW_ELEMENTS, END]


def test_many_set_elements_are_split_over_several_messages():
    """An attribute's length has 16 bits."""
    addresses = (f"10.1.{n // 250}.{n % 250}" for n in range(1001))
    batch = encode_transaction([add((NftType.ADDRESS,), *addresses)])
    assert kinds(batch) == [BEGIN, NEW_ELEMENTS, NEW_ELEMENTS, END]


def test_an_interface_name_in_a_set_key_is_padded_to_16_bytes():
    batch = encode_transaction([add((NftType.INTERFACE, NftType.ADDRESS), ("sl-a", "10.1.0.9"))])
    _, change, _ = parse_messages(batch)
    elements = dict(parse_attributes(change.body[4:]))[3]
    value = b"sl-a" + bytes(12) + bytes([10, 1, 0, 9])
    key = encode_attribute(1, encode_attribute(1, value), nested=True)
    assert elements == encode_attribute(1, key, nested=True)
    assert len(batch) == 3 * HEADER.size + 3 * 4 + len(change.body) - 4


DROPS = NftSet((NftType.INTERFACE,), {"swl0": "drop"}, NftType.VERDICT)


@pytest.mark.parametrize(
    "command",
    [
        AddRule(IP_TABLE, "forward", "ct state new drop"),
        ElementCommand("add", IP_TABLE, "doors", DROPS),
        ElementCommand("delete", IP_TABLE, "doors", DROPS),
    ],
    ids=str,
)
def test_a_transaction_with_a_command_that_we_cannot_encode_is_left_to_libnftables(command):
    assert encode_transaction([FLUSH, command]) is None
