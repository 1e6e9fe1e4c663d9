"""Encodes and parses netlink messages and attributes, and the frequent requests about links."""

import enum
import functools
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.net.plan.constants import PROTOCOL
from swarmlet.net.plan.links import (
    EnableHairpin,
    LinkCommand,
    NextHop,
    PinMac,
    RouteCommand,
    SetNeighbour,
)
from swarmlet.runtime.checkpoints import paced

# linux/netlink.h
NETFILTER: Final = 12
ERROR: Final = 2
DONE: Final = 3
CREATE: Final = 0x400
_REQUEST: Final = 1

#: The kernel's longest datagram.
MAX_DATAGRAM: Final = 65_536

#: struct nlmsghdr: length, kind, flags, sequence number, sender's port id.
HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_KIND: Final = 0x3FFF
_NESTED: Final = 0x8000

#: The padding after an attribute, by its length modulo 4.
_PADDING: Final = (b"", bytes(3), bytes(2), bytes(1))


class NetlinkMessage(NamedTuple):
    """A netlink message. ``port_id`` is the process that caused it, or 0 for the kernel."""

    kind: int
    port_id: int
    body: bytes

    @property
    def errno(self) -> int:
        """The error number in a message of kind ERROR; 0 for an acknowledgement."""
        return -int.from_bytes(self.body[:4], sys.byteorder, signed=True)


def parse_messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    """Parse the netlink messages of a datagram, up to a truncated header."""
    offset = 0
    while offset + HEADER.size <= len(datagram):
        length, kind, _, _, port_id = HEADER.unpack_from(datagram, offset)
        if length < HEADER.size:
            return
        yield NetlinkMessage(kind, port_id, datagram[offset + HEADER.size : offset + length])
        offset += _align(length)


def parse_attributes(body: bytes) -> Iterator[tuple[int, bytes]]:
    """Parse the attributes after a message's fixed header, or those in a nested attribute."""
    offset = 0
    while offset + _ATTRIBUTE.size <= len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, offset)
        if length < _ATTRIBUTE.size:
            return
        yield kind & _KIND, body[offset + _ATTRIBUTE.size : offset + length]
        offset += _align(length)


def encode_attribute(kind: int, value: bytes, *, nested: bool = False) -> bytes:
    length = _ATTRIBUTE.size + len(value)
    head = _ATTRIBUTE.pack(length, kind | _NESTED if nested else kind)
    return head + value + _PADDING[length & 3]


def encode_string(kind: int, text: str) -> bytes:
    """Encode an attribute that is a C string."""
    return encode_attribute(kind, text.encode() + b"\0")


def encode_request(kind: int, flags: int, body: bytes, sequence: int = 0) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, _REQUEST | flags, sequence, 0) + body


def pack_address(address: str) -> bytes:
    return bytes(map(int, address.split(".")))


def pack_mac(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def _align(length: int) -> int:
    return (length + 3) & ~3


# --- routes and bridge ports --------------------------------------------------------------------
# The same messages that ``ip`` and ``bridge`` send, which take milliseconds to start.

# linux/netlink.h, linux/rtnetlink.h
_NEW_ROUTE: Final = 24
_DELETE_ROUTE: Final = 25
_GET_ROUTE: Final = 26
_REPLACE: Final = 0x100
_DUMP: Final = 0x300
_DESTINATION: Final = 1
_DEVICE: Final = 4
_GATEWAY: Final = 5
_SOURCE: Final = 7
_METRICS: Final = 8
_MULTIPATH: Final = 9
_MTU: Final = 2

#: struct rtmsg for our /32 routes in the main table: to add an onlink route, and to delete any.
_ROUTE: Final = struct.Struct("=8BI")
_NEW: Final = _ROUTE.pack(2, 32, 0, 0, 254, PROTOCOL, 0, 1, 4)
_OLD: Final = _ROUTE.pack(2, 32, 0, 0, 254, PROTOCOL, 255, 0, 0)

_ANY: Final = _ROUTE.pack(2, 32, 0, 0, 0, 0, 0, 0, 0)

#: The offset of the protocol in struct rtmsg.
_ROUTE_PROTOCOL: Final = 5
#: struct rtnexthop, of which only the length is read. Its attributes follow.
_NEXT_HOP: Final = struct.Struct("=H6x")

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

#: The offset of the route's type in struct rtmsg.
_TYPE: Final = 7


class RouteType(enum.Enum):
    """Whether an address belongs to this host, to another host, or to neither (a broadcast)."""

    LOCAL = enum.auto()
    ELSEWHERE = enum.auto()
    OTHER = enum.auto()


def encode_link_commands(
    commands: Sequence[LinkCommand], index_of: Callable[[str], int]
) -> bytes | None:
    """A message for each command, numbered from 0; None if any command needs ``ip`` or ``bridge``.

    ``index_of`` returns the interface index of a device.
    """
    encode_next_hop = functools.cache(functools.partial(_encode_next_hop, index_of))
    requests: list[bytes] = []
    for number, command in enumerate(paced(commands)):
        kind, flags = _NEW_NEIGHBOUR, CREATE | _REPLACE
        if isinstance(command, RouteCommand) and isinstance(command.destination, str):
            body = _address(_DESTINATION, command.destination)
            if command.next_hop is None:
                kind, flags, body = _DELETE_ROUTE, 0, _OLD + body
            elif command.next_hop.onlink:
                kind, body = _NEW_ROUTE, _NEW + body + encode_next_hop(command.next_hop)
            else:
                return None
        elif isinstance(command, EnableHairpin):
            kind, flags, body = _NEW_LINK, 0, _LINK.pack(index_of(command.port)) + _HAIRPIN
        elif isinstance(command, SetNeighbour):
            body = _NEIGHBOUR.pack(_INET, index_of(command.bridge), _STALE, 0)
            body += _address(_DESTINATION, command.address) + _mac(command.mac)
        elif isinstance(command, PinMac):
            body = _NEIGHBOUR.pack(_BRIDGE, index_of(command.port), _STATIC, _MASTER)
            body += _mac(command.mac)
        else:
            return None
        requests.append(encode_request(kind, flags, body, number))
    return b"".join(requests)


def _encode_next_hop(index_of: Callable[[str], int], hop: NextHop) -> bytes:
    mtu = encode_attribute(_MTU, struct.pack("=I", hop.mtu))
    return (
        _address(_GATEWAY, hop.gateway)
        + encode_attribute(_DEVICE, struct.pack("=I", index_of(hop.device)))
        + _address(_SOURCE, hop.source)
        + (encode_attribute(_METRICS, mtu, nested=True) if hop.mtu else b"")
    )


def encode_route_query(address: str) -> bytes:
    return encode_request(_GET_ROUTE, 0, _ANY + _address(_DESTINATION, address))


def parse_route_type(answer: bytes) -> RouteType:
    kinds = (
        message.body[_TYPE] for message in parse_messages(answer) if message.kind == _NEW_ROUTE
    )
    return {1: RouteType.ELSEWHERE, 2: RouteType.LOCAL}.get(next(kinds, 0), RouteType.OTHER)


def encode_route_dump() -> bytes:
    """Encode a request for the IPv4 routes of all tables."""
    return encode_request(_GET_ROUTE, _DUMP, _ROUTE.pack(2, 0, 0, 0, 0, 0, 0, 0, 0))


def parse_foreign_gateways(route: bytes) -> Iterator[str]:
    """Parse the gateways in the body of a route's message, unless swarmlet has made the route."""
    if route[_ROUTE_PROTOCOL] == PROTOCOL:
        return
    attributes = dict(parse_attributes(route[_ROUTE.size :]))
    hops = [attributes]
    paths = attributes.get(_MULTIPATH, b"")
    while paths:
        [length] = _NEXT_HOP.unpack_from(paths)
        hops.append(dict(parse_attributes(paths[_NEXT_HOP.size : length])))
        paths = paths[_align(length) :]
    for hop in hops:
        if gateway := hop.get(_GATEWAY):
            yield ".".join(map(str, gateway))


def _mac(mac: str) -> bytes:
    return encode_attribute(_LLADDR, pack_mac(mac))


def _address(kind: int, address: str) -> bytes:
    return encode_attribute(kind, pack_address(address))
