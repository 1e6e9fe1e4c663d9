"""Reads the counters and the log of the rules in :mod:`swarmlet.net.plan.traffic`, by netlink."""

import socket
import struct
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio

from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import GET_ELEMENT, conntrack_socket, dump, request
from swarmlet.net.kernel.monitor import read_datagrams
from swarmlet.net.plan.constants import CONNECTION_LOG_GROUP, LOG_GROUP, TABLE
from swarmlet.net.plan.netlink import (
    encode_attribute,
    encode_string,
    parse_attributes,
    parse_messages,
)
from swarmlet.net.plan.nft_messages import encode_name
from swarmlet.net.plan.traffic import PacketCounts

# linux/netfilter/nf_tables.h: paths of nested attributes.
_ELEMENTS: Final = 3
_KEY: Final = (1, 1)
_PACKETS: Final = (7, 2, 2)

# linux/netfilter/nfnetlink_log.h
_LOG_CONFIG: Final = 4 << 8 | 1
_BIND: Final = encode_attribute(1, b"\1")
_COPY_IP_HEADER: Final = encode_attribute(2, struct.pack("!IBx", 20, 2))
_PAYLOAD: Final = 9
_PREFIX: Final = 10

#: The addresses in an IP header.
_SOURCE: Final = slice(12, 16)
_DESTINATION: Final = slice(16, 20)


async def read_counters(commands: CommandRunner) -> dict[str, PacketCounts]:
    """The connection and packet counters by task address. Raises ForwardingFailed."""
    # Under the limiter of changes: a set that changes during its dump may lose elements.
    return await trio.to_thread.run_sync(_read_counters, limiter=commands.limiter)


def _read_counters() -> dict[str, PacketCounts]:
    with conntrack_socket() as sock:
        try:
            sets = [dict(_packets(sock, name)) for name in PacketCounts._fields]
        except FileNotFoundError:  # the sets go with the last metered task
            return {}
    return {address: PacketCounts(*(s.get(address, 0) for s in sets)) for address in sets[0]}


def _packets(sock: socket.socket, name: str) -> Iterator[tuple[str, int]]:
    subject = encode_string(1, TABLE) + encode_name(2, name)
    for body in dump(sock, GET_ELEMENT, subject):
        for _, element in parse_attributes(_nested(body, _ELEMENTS)):
            packets = int.from_bytes(_nested(element, *_PACKETS), "big")
            yield socket.inet_ntoa(_nested(element, *_KEY)), packets


def _nested(value: bytes, *path: int) -> bytes:
    for kind in path:
        value = dict(parse_attributes(value)).get(kind, b"")
    return value


async def watch_held_packets(
    notify: Callable[[str, str], Awaitable[None]], on_listening: Callable[[], None]
) -> None:
    """Report the service and client of each logged packet. Raises ForwardingFailed."""

    async def on_packet(prefix: str, header: bytes) -> None:
        await notify(prefix, socket.inet_ntoa(header[_SOURCE]))

    await _watch_log(LOG_GROUP, on_packet, on_listening)


async def watch_new_connections(notify: Callable[[str], None]) -> None:
    """Report the task's address of each logged connection. Raises ForwardingFailed."""

    async def on_packet(_prefix: str, header: bytes) -> None:
        notify(socket.inet_ntoa(header[_DESTINATION]))

    await _watch_log(CONNECTION_LOG_GROUP, on_packet, lambda: None)


async def _watch_log(
    group: int, on_packet: Callable[[str, bytes], Awaitable[None]], on_listening: Callable[[], None]
) -> None:
    """Report the rule's prefix and the IP header of each packet of a log group."""
    with conntrack_socket(f"netfilter log group {group}") as sock:
        request(sock, _LOG_CONFIG, _BIND + _COPY_IP_HEADER, resource=group)
        sock.settimeout(0)
        on_listening()
        while True:
            for message in parse_messages(b"".join(await read_datagrams(sock))):
                attributes = dict(parse_attributes(message.body[4:]))
                prefix = attributes.get(_PREFIX, b"").rstrip(b"\0").decode(errors="replace")
                header = attributes.get(_PAYLOAD, b"")
                if len(header) >= _DESTINATION.stop:
                    await on_packet(prefix, header)
