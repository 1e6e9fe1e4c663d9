"""Encodes the frequent nft commands as netlink messages, the same that libnftables would send.

libnftables lists all chains and sets of the host before each change, which costs more than a small
change itself.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, islice
from typing import Any, Final

from swarmlet.net.plan.constants import PROTOCOL_NUMBERS, STICKY_SEED
from swarmlet.net.plan.netlink import (
    CREATE,
    encode_attribute,
    encode_request,
    encode_string,
    pack_address,
    pack_mac,
)
from swarmlet.net.plan.nft_names import kernel_name
from swarmlet.net.plan.ruleset import (
    AddRule,
    ChainCommand,
    Choice,
    Dnat,
    Drop,
    ElementCommand,
    Goto,
    GotoPool,
    MarkConnection,
    NftCommand,
    NftTable,
    NftType,
    SetCommand,
    rule_digest,
)
from swarmlet.runtime.checkpoints import checkpoint

# linux/netlink.h, linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h
_APPEND: Final = 0x800
_BATCH_BEGIN: Final = 16
_BATCH_END: Final = 17
_NFTABLES: Final = 10
_NEW_RULE: Final = 6
_NEW_SET: Final = 9
_FAMILIES: Final = {"ip": 2, "bridge": 7, "ip6": 10}
_GOTO: Final = encode_attribute(1, struct.pack("!i", -4))
_DROP: Final = encode_attribute(1, struct.pack("!i", 0))

#: For each verb: the kind of message, its flags, and the attribute that names the chain.
_CHAIN_MESSAGES: Final = {"add": (3, CREATE, 3), "delete": (5, 0, 3), "flush": (8, 0, 2)}
_ELEMENT_MESSAGES: Final = {"add": (12, CREATE), "delete": (14, 0)}

#: The flags of a rule's own map: anonymous, constant, interval, map.
_RULE_MAP_FLAGS: Final = 0x0F

#: The name of a rule's own map. The kernel fills in the number.
_RULE_MAP: Final = b"__map%d\0"

#: libnftables' numbers for the types in a map. It needs them to list the map.
_INTEGER: Final = 4
_ADDRESS: Final = 7
_ADDRESS_AND_PORT: Final = _ADDRESS << 6 | 13
_VERDICT: Final = 0xFFFF_FF00

#: An attribute must be shorter than 64 KiB.
_ELEMENTS_PER_MESSAGE: Final = 1000

#: Commands and elements that take a few milliseconds to encode.
_MANY_ENTRIES: Final = 1000

_PACKERS: Final[dict[NftType, Callable[[Any], bytes]]] = {
    NftType.ADDRESS: pack_address,
    NftType.INTERFACE: lambda name: struct.pack("16s", name.encode()),
    NftType.MAC: pack_mac,
    NftType.PROTOCOL: lambda name: bytes([PROTOCOL_NUMBERS[name]]),
    NftType.PORT: struct.Struct("!H").pack,
}


def encode_transaction(commands: Sequence[NftCommand]) -> bytes | None:
    """Encode commands as one transaction; None if any of them needs libnftables."""
    if not all(map(_is_encodable, commands)):
        return None
    body = struct.pack("!BBH", 0, 0, _NFTABLES)
    begin, end = (encode_request(kind, 0, body) for kind in (_BATCH_BEGIN, _BATCH_END))
    try:
        return b"".join((begin, *_messages(commands), end))
    except struct.error:  # libnftables reports which number is out of range
        return None


def encode_name(kind: int, name: str) -> bytes:
    """The attribute that names one of our chains or sets."""
    return encode_string(kind, kernel_name(name))


def is_long(commands: Sequence[NftCommand]) -> bool:
    """Whether encoding these commands may take too long for one step of the event loop."""
    return len(commands) + sum(map(_entries, commands)) > _MANY_ENTRIES


def _entries(command: NftCommand) -> int:
    if isinstance(command, ElementCommand):
        return len(command.elements.items)
    rule = command.rule if isinstance(command, AddRule) else None
    choice = rule.backend if isinstance(rule, Dnat) else None
    return len(choice.targets) if isinstance(choice, Choice) else 0


def _messages(commands: Iterable[NftCommand]) -> Iterator[bytes]:
    for number, command in enumerate(commands, start=1):
        checkpoint()
        if isinstance(command, ChainCommand):
            kind, flags, name = _CHAIN_MESSAGES[command.verb]
            yield _message(command.table, kind, flags, encode_name(name, command.chain))
        elif isinstance(command, AddRule):
            yield from _rule(command, number)
        elif isinstance(command, ElementCommand):
            set_name = encode_name(2, command.name)
            yield from _element_messages(command.table, command.verb, set_name, _elements(command))


def _is_encodable(command: NftCommand) -> bool:
    """False for a rule in text, for a whole set, and for a map to anything but chains."""
    if isinstance(command, SetCommand):
        return False
    if isinstance(command, ElementCommand) and command.elements.value_type:
        return all(isinstance(value, Goto) for value in command.elements.items.values())
    return not (isinstance(command, AddRule) and isinstance(command.rule, str))


def _message(table: NftTable, kind: int, flags: int, *attrs: bytes) -> bytes:
    body = struct.pack("!BBH", _FAMILIES[table.family], 0, 0) + encode_string(1, table.name)
    return encode_request(_NFTABLES << 8 | kind, flags, body + b"".join(attrs))


@lru_cache(maxsize=4096)
def _number(kind: int, value: int) -> bytes:
    return encode_attribute(kind, struct.pack("!I", value))


# --- elements of sets ---------------------------------------------------------------------------


def _element_messages(
    table: NftTable, verb: str, set_attrs: bytes, elements: Iterable[bytes]
) -> Iterator[bytes]:
    rest = iter(elements)
    while chunk := b"".join(islice(rest, _ELEMENTS_PER_MESSAGE)):
        listed = encode_attribute(3, chunk, nested=True)
        yield _message(table, *_ELEMENT_MESSAGES[verb], set_attrs, listed)
        checkpoint()


def _elements(command: ElementCommand) -> Iterator[bytes]:
    types = command.elements.key_types
    for key, value in command.elements.items.items():
        element = _data(1, _PACKERS[types[0]](key) if len(types) == 1 else _concat(types, key))
        if isinstance(value, Goto) and command.verb == "add":
            element += _goto(value.chain)
        yield encode_attribute(1, element, nested=True)


def _concat(types: Iterable[NftType], parts: Iterable[object]) -> bytes:
    """Pack a value of several parts. Each part is padded to a multiple of four bytes."""
    packed = (_PACKERS[kind](part) for kind, part in zip(types, parts, strict=True))
    return b"".join(part + bytes(-len(part) % 4) for part in packed)


def _data(kind: int, value: bytes) -> bytes:
    return encode_attribute(kind, encode_attribute(1, value), nested=True)


@lru_cache(maxsize=4096)
def _goto(chain: str) -> bytes:
    verdict = encode_attribute(2, _GOTO + encode_name(2, chain), nested=True)
    return encode_attribute(2, verdict, nested=True)


# --- rules --------------------------------------------------------------------------------------


def _rule(command: AddRule, map_id: int) -> Iterator[bytes]:
    """The messages for a rule's own map, if it has one, and for the rule.

    Expressions pass values in registers. Register 1 has 16 bytes; register 9 is its bytes 4 to 7.
    """
    table, rule = command.table, command.rule
    assert not isinstance(rule, str)
    if isinstance(rule, MarkConnection):
        expressions = _mark_connection(rule.bits)
    elif isinstance(rule, Drop):
        verdict = encode_attribute(2, _DROP, nested=True)
        expressions = _expression("immediate", (1, 0), (2, verdict))
    elif isinstance(rule, GotoPool):
        values = (_goto(chain) for chain in rule.chains.targets)
        yield from _rule_map(table, map_id, rule.chains, values, (_VERDICT, 0))
        expressions = _choose(rule.chains, map_id, register=0)
    elif isinstance(rule.backend, Choice):
        values = (_backend(address, rule.port) for address in rule.backend.targets)
        value_type = (_ADDRESS_AND_PORT, 8) if rule.port else (_ADDRESS, 4)
        yield from _rule_map(table, map_id, rule.backend, values, value_type)
        expressions = _match_protocol(rule) + _choose(rule.backend, map_id, register=1)
        expressions += _expression("nat", (1, 1), (2, 2), (3, 1), *([(5, 9)] if rule.port else []))
    else:
        expressions = _match_protocol(rule) + _redirect(rule.backend, rule.port)
    listed = encode_attribute(4, expressions, nested=True)
    comment = encode_attribute(7, b"\0\15%b\0" % rule_digest(rule).encode())  # type 0, 13 bytes
    chain = encode_name(2, command.chain)
    yield _message(table, _NEW_RULE, CREATE | _APPEND, chain, listed, comment)


def _mark_connection(bits: int) -> bytes:
    # The kernel takes marks in host byte order.
    mask, xor = (encode_attribute(1, struct.pack("=I", n)) for n in (~bits & 0xFFFF_FFFF, bits))
    return (
        _expression("ct", (2, 3), (1, 1))
        + _expression("bitwise", (1, 1), (2, 1), (6, 0), (3, 4), (4, mask), (5, xor))
        + _expression("ct", (2, 3), (4, 1))
    )


def _match_protocol(rule: Dnat) -> bytes:
    if not rule.protocol:
        return b""
    number = encode_attribute(1, _PACKERS[NftType.PROTOCOL](rule.protocol))
    return _expression("meta", (2, 16), (1, 1)) + _expression("cmp", (1, 1), (2, 0), (3, number))


def _redirect(address: str, port: int) -> bytes:
    load = _expression("immediate", (1, 1), (2, encode_attribute(1, pack_address(address))))
    if not port:
        return load + _expression("nat", (1, 1), (2, 2), (3, 1))
    load += _expression("immediate", (1, 2), (2, encode_attribute(1, struct.pack("!H", port))))
    return load + _expression("nat", (1, 1), (2, 2), (3, 1), (5, 2), (7, 2))


def _choose(choice: Choice, map_id: int, *, register: int) -> bytes:
    """Encode nft expressions that pick a backend or chain, at random or by client address."""
    total = sum(choice.weights)
    if choice.sticky:
        number = _expression("payload", (1, 2), (2, 1), (3, 12), (4, 4)) + _expression(
            "hash", (1, 2), (2, 1), (3, 4), (4, total), (5, STICKY_SEED), (6, 0), (7, 0)
        )
    else:
        number = _expression("numgen", (1, 1), (2, total), (3, 1), (4, 0))
    return (
        number
        + _expression("byteorder", (1, 1), (2, 1), (3, 1), (4, 4), (5, 4))
        + _expression("lookup", (2, 1), (3, register), (1, _RULE_MAP), (4, map_id))
    )


@lru_cache(maxsize=4096)
def _expression(name: str, *attrs: tuple[int, int | bytes]) -> bytes:
    """Encode one expression of a rule. Attributes are numbers, nested, or the map's name."""
    body = b"".join(
        _number(kind, value)
        if isinstance(value, int)
        else encode_attribute(kind, value, nested=value is not _RULE_MAP)
        for kind, value in attrs
    )
    data = encode_attribute(2, body, nested=True)
    return encode_attribute(1, encode_string(1, name) + data, nested=True)


def _rule_map(
    table: NftTable, map_id: int, choice: Choice, values: Iterable[bytes], kind: tuple[int, int]
) -> Iterator[bytes]:
    """The messages for a map from ranges to ``values``. ``kind`` is their type and length."""
    name = encode_attribute(2, _RULE_MAP)
    # libnftables' own record of the byte orders, which it needs to list the map.
    user_data = struct.pack("=BBIBBIBBI", 0, 4, 1, 1, 4, 2 if kind[0] == _ADDRESS else 0, 6, 4, 0)
    types = map(_number, (3, 4, 5, 6, 7, 10), (_RULE_MAP_FLAGS, _INTEGER, 4, *kind, map_id))
    size = encode_attribute(9, _number(1, 2 * len(choice.targets)), nested=True)
    yield _message(table, _NEW_SET, CREATE, name, *types, size, encode_attribute(13, user_data))
    *starts, end = map(_range_start, accumulate(choice.weights, initial=0))
    elements = [*map(bytes.__add__, starts, values), _number(3, 1) + end]
    encoded = (encode_attribute(1, element, nested=True) for element in elements)
    yield from _element_messages(table, "add", name + _number(4, map_id), encoded)


@lru_cache(maxsize=4096)
def _range_start(number: int) -> bytes:
    return _data(1, struct.pack("!I", number))


@lru_cache(maxsize=4096)
def _backend(address: str, port: int) -> bytes:
    return _data(2, pack_address(address) + (struct.pack("!H2x", port) if port else b""))
