"""Netlink as bytes: messages, attributes, and frequent requests of ``ip`` and ``bridge``."""

import enum
import re
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.net.plan.constants import PROTOCOL
from swarmlet.runtime.checkpoints import paced

# --- netlink ------------------------------------------------------------------------------------

#: struct nlmsghdr: length, kind, flags, sequence, port of who asked.
HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_KIND: Final = 0x3FFF
_NESTED: Final = 0x8000

#: What follows an attribute, by its length: the next one begins at a multiple of 4 bytes.
_PADDING: Final = (b"", bytes(3), bytes(2), bytes(1))


class NetlinkMessage(NamedTuple):
    """A message: its kind, who asked for what it tells (a process, 0 is the kernel), its body."""

    kind: int
    port_id: int
    body: bytes


def parse_messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    """The messages of a datagram; what is cut off is left out."""
    offset = 0
    while offset + HEADER.size <= len(datagram):
        length, kind, _, _, port_id = HEADER.unpack_from(datagram, offset)
        if length < HEADER.size:
            return
        yield NetlinkMessage(kind, port_id, datagram[offset + HEADER.size : offset + length])
        offset += _align(length)


def parse_attributes(body: bytes) -> Iterator[tuple[int, bytes]]:
    """The attributes of a message's body (behind its fixed part), or of a nested attribute."""
    offset = 0
    while offset + _ATTRIBUTE.size <= len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, offset)
        if length < _ATTRIBUTE.size:
            return
        yield kind & _KIND, body[offset + _ATTRIBUTE.size : offset + length]
        offset += _align(length)


def encode_attribute(kind: int, value: bytes, *, nested: bool = False) -> bytes:
    """One attribute as bytes."""
    length = _ATTRIBUTE.size + len(value)
    head = _ATTRIBUTE.pack(length, kind | _NESTED if nested else kind)
    return head + value + _PADDING[length & 3]


def _align(length: int) -> int:
    return (length + 3) & ~3


# --- routes -------------------------------------------------------------------------------------
# Routes to tasks as netlink messages, the same that the program ``ip`` sends.
#
# A program costs milliseconds before it does anything, and then two calls of the kernel a route.

# linux/netlink.h, linux/rtnetlink.h
_NEW_ROUTE: Final = 24
_DELETE_ROUTE: Final = 25
_GET_ROUTE: Final = 26
_REQUEST: Final = 1
_REPLACE: Final = 0x100
_CREATE: Final = 0x400
_DESTINATION: Final = 1
_DEVICE: Final = 4
_GATEWAY: Final = 5
_SOURCE: Final = 7
_METRICS: Final = 8
_MTU: Final = 2

#: struct rtmsg: IPv4, 32 bits of a destination, the main table, ours; a host behind a gateway that
#: needs no route itself, or whatever there is.
_ROUTE: Final = struct.Struct("=8BI")
_NEW: Final = _ROUTE.pack(2, 32, 0, 0, 254, PROTOCOL, 0, 1, 4)
_OLD: Final = _ROUTE.pack(2, 32, 0, 0, 254, PROTOCOL, 255, 0, 0)

_ANY: Final = _ROUTE.pack(2, 32, 0, 0, 0, 0, 0, 0, 0)

# linux/neighbour.h
_NEW_NEIGHBOUR: Final = 28
#: struct ndmsg: family, device, state, flags.
_NEIGHBOUR: Final = struct.Struct("=B3xIHBx")
_INET: Final = 2
_BRIDGE: Final = 7
_STALE: Final = 0x04
_STATIC: Final = 0x42
_MASTER: Final = 4
_LLADDR: Final = 2

# linux/if_link.h
_NEW_LINK: Final = 16
#: struct ifinfomsg, with the device alone.
_LINK: Final = struct.Struct("=4xI8x")
#: IFLA_LINKINFO, IFLA_INFO_SLAVE_DATA, IFLA_BRPORT_MODE.
_HAIRPIN: Final = encode_attribute(18, encode_attribute(5, encode_attribute(4, b"\1")))

#: Where a message has the route's type.
_TYPE: Final = 7

_LINE: Final = re.compile(
    rf"route (?:replace (?P<new>[0-9.]+)/32 (?P<way>.+)|del (?P<old>[0-9.]+)/32) proto {PROTOCOL}"
)
_NEXTHOP: Final = re.compile(r"via ([0-9.]+) dev (\S+) onlink src ([0-9.]+)(?: mtu (\d+))?")


class RouteType(enum.Enum):
    """What an address is to a host: its own, that of another one, or neither (a broadcast)."""

    LOCAL = enum.auto()
    ELSEWHERE = enum.auto()
    OTHER = enum.auto()


def encode_routes(lines: Sequence[str], index: Callable[[str], int]) -> bytes | None:
    """A message for each line, numbered from 0; None if some are not about the way to a task.

    ``index`` knows the numbers of devices.
    """
    requests: list[bytes] = []
    nexthops: dict[str, bytes] = {}
    for number, line in enumerate(paced(lines)):
        match = _LINE.fullmatch(line)
        if match is None:
            if (request := _port_request(line, number, index)) is None:
                return None
            requests.append(request)
            continue
        new, nexthop, old = match.groups()
        if old:
            requests.append(_message(_DELETE_ROUTE, 0, number, _OLD + _address(_DESTINATION, old)))
            continue
        if nexthop not in nexthops:
            nexthop_match = _NEXTHOP.fullmatch(nexthop)
            if nexthop_match is None:
                return None
            gateway, device, source, mtu = nexthop_match.groups()
            nexthops[nexthop] = (
                _address(_GATEWAY, gateway)
                + encode_attribute(_DEVICE, struct.pack("=I", index(device)))
                + _address(_SOURCE, source)
                + (_largest(int(mtu)) if mtu else b"")
            )
        body = _NEW + _address(_DESTINATION, new) + nexthops[nexthop]
        requests.append(_message(_NEW_ROUTE, _CREATE | _REPLACE, number, body))
    return b"".join(requests)


def _port_request(line: str, number: int, index: Callable[[str], int]) -> bytes | None:
    """The message for a line about the bridge port of a local task."""
    match line.split():
        case ["link", "set", port, "type", "bridge_slave", "hairpin", "on"]:
            return _message(_NEW_LINK, 0, number, _LINK.pack(index(port)) + _HAIRPIN)
        case ["neigh", "replace", address, "lladdr", mac, "dev", bridge, "nud", "stale"]:
            body = _NEIGHBOUR.pack(_INET, index(bridge), _STALE, 0)
            body += _address(_DESTINATION, address)
        case ["fdb", "replace", mac, "dev", port, "master", "static"]:
            body = _NEIGHBOUR.pack(_BRIDGE, index(port), _STATIC, _MASTER)
        case _:
            return None
    body += encode_attribute(_LLADDR, bytes.fromhex(mac.replace(":", "")))
    return _message(_NEW_NEIGHBOUR, _CREATE | _REPLACE, number, body)


def encode_route_query(address: str) -> bytes:
    """Ask which route packets to an address take."""
    return _message(_GET_ROUTE, 0, 0, _ANY + _address(_DESTINATION, address))


def parse_route_type(answer: bytes) -> RouteType:
    """What that address is."""
    kinds = (
        message.body[_TYPE] for message in parse_messages(answer) if message.kind == _NEW_ROUTE
    )
    return {1: RouteType.ELSEWHERE, 2: RouteType.LOCAL}.get(next(kinds, 0), RouteType.OTHER)


def _largest(mtu: int) -> bytes:
    return encode_attribute(_METRICS, encode_attribute(_MTU, struct.pack("=I", mtu)), nested=True)


def _address(kind: int, text: str) -> bytes:
    return encode_attribute(kind, bytes(map(int, text.split("."))))


def _message(kind: int, flags: int, number: int, body: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, _REQUEST | flags, number, 0) + body
