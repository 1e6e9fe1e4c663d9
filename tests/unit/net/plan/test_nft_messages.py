"""What changes of our tables are in netlink; that the kernel makes the same of it is in netns."""

import pytest
from swarmlet.net.plan.netlink import HEADER, encode_attribute, parse_attributes, parse_messages
from swarmlet.net.plan.nft_messages import LONG, encode_transaction

NEW_RULE, DELETE_RULE, NEW_ELEMENTS = 6, 8, 12
BEGIN, END = 16, 17


def kinds(said: bytes) -> list[int]:
    """Of a transaction's messages, without the number of nftables."""
    return [message.kind & 0xFF for message in parse_messages(said)]


def test_a_script_is_one_transaction():
    """Its lines in their order, between a begin and an end."""
    said = encode_transaction(
        "flush chain ip swarmlet v_s_n\n"
        'add rule ip swarmlet v_s_n dnat to 10.1.0.9 comment "0123456789ab"\n'
        "add element ip swarmlet live { 10.1.0.9 }\n"
    )
    assert said is not None
    assert kinds(said) == [BEGIN, DELETE_RULE, NEW_RULE, NEW_ELEMENTS, END]


def test_many_elements_are_several_messages():
    """An attribute's length has 16 bits."""
    listed = ", ".join(f"10.1.0.{n % 250}" for n in range(1001))
    said = encode_transaction(f"add element ip swarmlet live {{ {listed} }}\n")
    assert said is not None
    assert kinds(said) == [BEGIN, NEW_ELEMENTS, NEW_ELEMENTS, END]


def test_elements_are_as_the_kernel_compares_them():
    """Each part of several at a multiple of four bytes; a device's name in all its bytes."""
    said = encode_transaction('add element ip swarmlet sources { "sl-a" . 10.1.0.9 }\n')
    assert said is not None
    _, change, _ = parse_messages(said)
    elements = dict(parse_attributes(change.body[4:]))[3]
    value = b"sl-a" + bytes(12) + bytes([10, 1, 0, 9])
    key = encode_attribute(1, encode_attribute(1, value), nested=True)
    assert elements == encode_attribute(1, key, nested=True)
    assert len(said) == 3 * HEADER.size + 3 * 4 + len(change.body) - 4


@pytest.mark.parametrize(
    "line",
    [
        "add table ip swarmlet",
        'add rule ip swarmlet forward ct state new drop comment "0123456789ab"',
        "add element ip swarmlet overlay { 10.1.0.0/16 }",
        "add element ip swarmlet entries { 0a:58:64:40:00:02 : 0x20000 }",
        "add element ip swarmlet live { 10.1.0.300 }",
        f"add element ip swarmlet live {{ {', '.join(['10.1.0.9'] * LONG)} }}",
    ],
)
def test_what_is_not_usual_is_left_to_libnftables(line):
    """All of it, whatever else there is: it is one transaction."""
    assert encode_transaction(f"flush chain ip swarmlet v_s_n\n{line}\n") is None
