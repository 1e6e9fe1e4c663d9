"""The usual changes of our nft tables as netlink messages, the same that libnftables sends: pure.

libnftables lists all chains and sets of the host before each change, whatever that is about. These
few forms of text mean what they mean without that.
"""

import re
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from swarmlet.net.plan.netlink import HEADER, encode_attribute
from swarmlet.runtime.checkpoints import checkpoint

# linux/netlink.h, linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h
_REQUEST: Final = 1
_CREATE: Final = 0x400
_APPEND: Final = 0x800
_BATCH_BEGIN: Final = 16
_BATCH_END: Final = 17
_NFTABLES: Final = 10
_NEW_CHAIN: Final = 3
_DELETE_CHAIN: Final = 5
_NEW_RULE: Final = 6
_DELETE_RULE: Final = 8
_NEW_SET: Final = 9
_NEW_ELEMENTS: Final = 12
_DELETE_ELEMENTS: Final = 14
_FAMILIES: Final = {"ip": 2, "bridge": 7}
_GOTO: Final = encode_attribute(1, struct.pack("!i", -4))

#: An anonymous map from ranges: anonymous, constant, interval, map.
_RANGES: Final = 0x0F

#: The kernel puts a number in its place.
_ANY_MAP: Final = b"__map%d\0"

#: libnftables' own numbers for what a map holds, by which it lists it.
_INTEGER: Final = 4
_ADDRESS: Final = 7
_ADDRESS_AND_PORT: Final = _ADDRESS << 6 | 13
_VERDICT: Final = 0xFFFF_FF00

#: Characters of a script that libnftables reads about as fast as it looks at a host before that.
LONG: Final = 16_384

#: Elements of one message: an attribute has less than 64 KiB.
_ELEMENTS_PER_MESSAGE: Final = 1000

_PROTOCOLS: Final = {"tcp": b"\6", "udp": b"\21", "sctp": b"\204"}

_RULE: Final = re.compile(
    r"(?:ct mark set ct mark or (?P<mark>0x[0-9a-f]+)"
    r"|(?:meta l4proto (?P<protocol>[a-z]+) )?dnat (?:ip )?to "
    r"(?:(?P<address>[0-9.]+)(?::(?P<port>[0-9]+))?"
    r"|(?:numgen random mod (?P<among>[0-9]+)"
    r"|jhash ip saddr mod (?P<slots>[0-9]+) seed (?P<seed>0x[0-9a-f]+)) map { (?P<map>[^}]+) })"
    r"|numgen random mod (?P<pools>[0-9]+) vmap { (?P<vmap>[^}]+) })"
    r' comment "(?P<comment>[0-9a-f]+)"'
)
_RANGE: Final = re.compile(r"([0-9]+)(?:-([0-9]+))? : ([0-9.]+(?: \. [0-9]+)?|goto \w+)(?:, |$)")


class _UnsupportedStatement(ValueError):
    """Something that only libnftables understands."""


class _Table(NamedTuple):
    """Where a message belongs."""

    family: str
    name: str

    def message(self, kind: int, flags: int, *attrs: bytes) -> bytes:
        body = struct.pack("!BBH", _FAMILIES[self.family], 0, 0) + _text(1, self.name)
        return _message(_NFTABLES << 8 | kind, flags, body + b"".join(attrs))

    def elements(
        self, kind: int, flags: int, set_attrs: bytes, encoded: Iterable[bytes]
    ) -> Iterator[bytes]:
        """Messages about elements of a set, which the attributes ``set_attrs`` name."""
        rest = iter(encoded)
        while chunk := b"".join(islice(rest, _ELEMENTS_PER_MESSAGE)):
            yield self.message(kind, flags, set_attrs, encode_attribute(3, chunk, nested=True))
            checkpoint()


def encode_transaction(script: str) -> bytes | None:
    """Everything that a script says, to be done or refused as one.

    None if some of it is not usual, or if it is so long that libnftables reads it faster. That is
    not so with the pools of a large service: libnftables would list all their maps first.
    """
    if len(script) > LONG and " vmap { " not in script:
        return None
    try:
        payload = b"".join(
            message
            for number, line in enumerate(script.splitlines(), start=1)
            for message in _command(number, line)
        )
    except (ValueError, KeyError, TypeError, struct.error):
        return None
    edge = struct.pack("!BBH", 0, 0, _NFTABLES)
    return _message(_BATCH_BEGIN, 0, edge) + payload + _message(_BATCH_END, 0, edge)


def _command(number: int, line: str) -> Iterator[bytes]:
    checkpoint()
    verb, noun, family, table, name, *tail = line.split(" ", 5)
    target, rest = _Table(family, table), "".join(tail)
    match verb, noun:
        case "add", "chain":
            yield target.message(_NEW_CHAIN, _CREATE, _text(3, name))
        case "delete", "chain":
            yield target.message(_DELETE_CHAIN, 0, _text(3, name))
        case "flush", "chain":
            yield target.message(_DELETE_RULE, 0, _text(2, name))
        case "add", "rule":
            yield from _rule(target, name, rest, number)
        case "add", "element":
            elements = (_element(*element.split(" : ")) for element in _split_elements(rest))
            yield from target.elements(_NEW_ELEMENTS, _CREATE, _text(2, name), elements)
        case "delete", "element":
            elements = (_element(element.partition(" : ")[0]) for element in _split_elements(rest))
            yield from target.elements(_DELETE_ELEMENTS, 0, _text(2, name), elements)
        case _:
            raise _UnsupportedStatement(verb, noun)


# --- elements of sets ---------------------------------------------------------------------------


def _split_elements(braced: str) -> list[str]:
    return braced.removeprefix("{ ").removesuffix(" }").split(", ")


def _element(key: str, target: str = "") -> bytes:
    """An element of a set, or of a map to chains."""
    value = _value(key)
    if not target:
        return _heads(len(value)) + value
    payload = encode_attribute(1, encode_attribute(1, value), nested=True) + _verdict(target)
    return encode_attribute(1, payload, nested=True)


def _verdict(target: str) -> bytes:
    word, _, chain = target.partition(" ")
    if word != "goto":
        raise _UnsupportedStatement(target)
    verdict = encode_attribute(2, _GOTO + _text(2, chain), nested=True)
    return encode_attribute(2, verdict, nested=True)


@lru_cache
def _heads(length: int) -> bytes:
    """What comes before the key in an element that is only a key: it ends where the key does."""
    if length % 4:
        raise _UnsupportedStatement(length)
    value = encode_attribute(1, bytes(length))
    return encode_attribute(1, encode_attribute(1, value, nested=True), nested=True)[:-length]


def _value(text: str) -> bytes:
    parts = text.split(" . ")
    if len(parts) == 1:
        return _pack_scalar(text)
    # Each part of several begins at a multiple of four bytes.
    return b"".join(packed + bytes(-len(packed) % 4) for packed in map(_pack_scalar, parts))


def _pack_scalar(text: str) -> bytes:
    """An interface's name, a protocol, a port, or an address of hardware or IPv4."""
    if text[0] == '"':
        return struct.pack("16s", text.strip('"').encode())
    if text in _PROTOCOLS:
        return _PROTOCOLS[text]
    if text.isdecimal():
        return struct.pack("!H", int(text))
    if len(text) == 17 and text.count(":") == 5:
        return bytes.fromhex(text.replace(":", ""))
    return struct.pack("4B", *map(int, text.split(".")))


# --- rules --------------------------------------------------------------------------------------


def _rule(table: _Table, chain: str, text: str, number: int) -> Iterator[bytes]:
    """A rule, and before it the map that is its own; ``number`` is the map's in this transaction.

    Values are in registers: the first one, of 16 bytes, has number 1, and its second four bytes 9.
    """
    match = _RULE.fullmatch(text)
    if match is None:
        raise _UnsupportedStatement(text)
    steps: tuple[bytes, ...]
    if mark := match["mark"]:
        steps = _set_ct_mark(int(mark, 16))
    elif modulus := match["pools"]:
        yield from _ranges(table, number, _RANGE.findall(match["vmap"]), holds=(_VERDICT, 0))
        steps = (*_choice(modulus, None, None), *_lookup(number, register=0))
    else:
        steps = _match_protocol(match["protocol"]) if match["protocol"] else ()
        if address := match["address"]:
            steps += _redirect(address, match["port"])
        else:
            ranges = _RANGE.findall(match["map"])
            has_ports = " . " in ranges[0][2]
            holds = (_ADDRESS_AND_PORT, 8) if has_ports else (_ADDRESS, 4)
            yield from _ranges(table, number, ranges, holds=holds)
            steps += _choice(match["among"], match["slots"], match["seed"])
            steps += (
                *_lookup(number, register=1),
                _step("nat", (1, 1), (2, 2), (3, 1), *(((5, 9),) if has_ports else ())),
            )
    yield table.message(
        _NEW_RULE,
        _CREATE | _APPEND,
        _text(2, chain),
        encode_attribute(4, b"".join(steps), nested=True),
        # A comment, as libnftables keeps it: its kind, its length, itself.
        encode_attribute(
            7, bytes([0, len(match["comment"]) + 1]) + match["comment"].encode() + b"\0"
        ),
    )


def _lookup(number: int, *, register: int) -> tuple[bytes, ...]:
    """Look the chosen number up in a rule's own map. Register 0 takes a verdict."""
    return (
        _step("byteorder", (1, 1), (2, 1), (3, 1), (4, 4), (5, 4)),
        _step("lookup", (2, 1), (3, register), (1, _ANY_MAP), (4, number)),
    )


def _set_ct_mark(mark: int) -> tuple[bytes, ...]:
    """Of the connection; the kernel takes marks in the processor's order."""
    keep, put = (
        encode_attribute(1, struct.pack("=I", bits)) for bits in (~mark & 0xFFFF_FFFF, mark)
    )
    return (
        _step("ct", (2, 3), (1, 1)),
        _step("bitwise", (1, 1), (2, 1), (6, 0), (3, 4), (4, keep), (5, put)),
        _step("ct", (2, 3), (4, 1)),
    )


@lru_cache(maxsize=8)
def _match_protocol(protocol: str) -> tuple[bytes, ...]:
    number = encode_attribute(1, _PROTOCOLS[protocol])
    return _step("meta", (2, 16), (1, 1)), _step("cmp", (1, 1), (2, 0), (3, number))


def _redirect(address: str, port: str | None) -> tuple[bytes, ...]:
    """To one place."""
    load = _step("immediate", (1, 1), (2, encode_attribute(1, _pack_scalar(address))))
    if port is None:
        return load, _step("nat", (1, 1), (2, 2), (3, 1))
    return (
        load,
        _step("immediate", (1, 2), (2, encode_attribute(1, _pack_scalar(port)))),
        _step("nat", (1, 1), (2, 2), (3, 1), (5, 2), (7, 2)),
    )


def _choice(modulus: str | None, slots: str | None, seed: str | None) -> tuple[bytes, ...]:
    """A number: random, or by the client's address."""
    if modulus:
        return (_step("numgen", (1, 1), (2, int(modulus)), (3, 1), (4, 0)),)
    return (
        _step("payload", (1, 2), (2, 1), (3, 12), (4, 4)),
        _step(
            "hash",
            (1, 2),
            (2, 1),
            (3, 4),
            (4, int(slots or "")),
            (5, int(seed or "", 16)),
            (6, 0),
            (7, 0),
        ),
    )


@lru_cache(maxsize=4096)
def _step(name: str, *attrs: tuple[int, int | bytes]) -> bytes:
    """One expression of a rule, with its attributes: numbers, names, or nested ones."""
    body = b"".join(
        encode_attribute(kind, struct.pack("!I", value))
        if isinstance(value, int)
        else encode_attribute(kind, value, nested=value is not _ANY_MAP)
        for kind, value in attrs
    )
    return encode_attribute(1, _text(1, name) + encode_attribute(2, body, nested=True), nested=True)


def _ranges(
    table: _Table, number: int, ranges: list[tuple[str, str, str]], *, holds: tuple[int, int]
) -> Iterator[bytes]:
    """The map of a rule: numbers from 0 on, without a gap, to what it ``holds`` (type, length)."""
    # How libnftables shall list it: its own notes of byte orders.
    notes = struct.pack("=BBIBBIBBI", 0, 4, 1, 1, 4, 2 if holds[0] == _ADDRESS else 0, 6, 4, 0)
    ident = _number(4, number)
    yield table.message(
        _NEW_SET,
        _CREATE,
        encode_attribute(2, _ANY_MAP),
        *map(_number, (3, 4, 5, 6, 7, 10), (_RANGES, _INTEGER, 4, *holds, number)),
        encode_attribute(9, _number(1, 2 * len(ranges)), nested=True),
        encode_attribute(13, notes),
    )
    end = int(ranges[-1][1] or ranges[-1][0]) + 1
    elements = [
        encode_attribute(1, _range_key(int(first)) + _range_target(target), nested=True)
        for first, _, target in ranges
    ]
    elements.append(encode_attribute(1, _number(3, 1) + _range_key(end), nested=True))
    yield from table.elements(
        _NEW_ELEMENTS, _CREATE, encode_attribute(2, _ANY_MAP) + ident, elements
    )


@lru_cache(maxsize=4096)
def _range_key(first: int) -> bytes:
    return encode_attribute(1, _number(1, first), nested=True)


@lru_cache(maxsize=4096)
def _range_target(target: str) -> bytes:
    if target.startswith("goto "):
        return _verdict(target)
    return encode_attribute(2, encode_attribute(1, _value(target)), nested=True)


# --- netlink ------------------------------------------------------------------------------------


@lru_cache(maxsize=4096)
def _number(kind: int, value: int) -> bytes:
    return encode_attribute(kind, struct.pack("!I", value))


def _text(kind: int, value: str) -> bytes:
    return encode_attribute(kind, value.encode() + b"\0")


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body
