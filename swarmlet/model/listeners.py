"""Listening ports of hosts, and their conflicts with published ports. Pure.

A published port of the cluster is open at every address of every node, and takes precedence over
any program that listens there. IPv6 clients are the exception: the relay cannot open a port that is
taken.
"""

import ipaddress
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.paths import name_first
from swarmlet.model.publish_addresses import (
    ANY_IPV4,
    ANY_IPV6,
    EVERYWHERE,
    PublishAddresses,
    ports_by_addresses,
)

#: The port of ssh. With socket activation, a program other than sshd listens on it.
_SSH_PORT: Final = 22
_SSH_SERVERS: Final = frozenset({"sshd", "dropbear"})

#: Maximum number of nodes that a message lists.
_MAX_NAMES: Final = 3


class Listener(msgspec.Struct, frozen=True, omit_defaults=True, rename="pascal"):
    """A program that listens on a port of its host, at one address or at all ("").

    An ``ipv6`` socket at all addresses may accept IPv4 connections too.
    """

    protocol: str
    port: int
    program: str
    address: str = ""
    ipv6: bool = False

    @property
    def is_ssh(self) -> bool:
        """Whether this is an SSH server that other machines can reach."""
        ssh = self.port == _SSH_PORT or self.program in _SSH_SERVERS
        return ssh and self.protocol == "tcp" and not self.address.startswith("127.")


class HostListeners(NamedTuple):
    """A node's name, its advertised address, and the programs that listen on it."""

    name: str
    addr: str
    listeners: Collection[Listener]


class PortConflict(NamedTuple):
    """A published port on which a program of these nodes listens. ``is_ssh``: an SSH server."""

    protocol: str
    port: int
    program: str
    nodes: tuple[str, ...]
    is_ssh: bool
    #: The one address at which it is published; "" for all.
    address: str = ""
    #: Whether the program loses IPv4 clients to the service, and whether it keeps IPv6 clients.
    loses_ipv4: bool = True
    keeps_ipv6: bool = False

    @property
    def node_list(self) -> str:
        """The nodes as text for a message, such as ``nodes a, b, c and 2 more``."""
        node_names = name_first(self.nodes, _MAX_NAMES)
        return f"node {node_names}" if len(self.nodes) == 1 else f"nodes {node_names}"

    def __str__(self) -> str:
        where = f"at {self.address}" if self.address else "there"
        effects: list[str] = []
        if self.loses_ipv4:
            effects.append(f"clients that connect to it {where} reach the service instead")
        if self.keeps_ipv6:
            effects.append(
                "IPv6 clients do not reach the service there while that program has the port"
            )
        return (
            f"port {self.port}/{self.protocol} is in use by {self.program} on {self.node_list}: "
            + ", but ".join(effects)
        )


def find_conflicts(
    ports: Collection[tuple[str, int]],
    hosts: Collection[HostListeners],
    *,
    addresses: PublishAddresses = EVERYWHERE,
) -> list[PortConflict]:
    """The listeners on nodes that conflict with publishing these (protocol, number) ports.

    A port published at one address takes only that address from a program, so it is no SSH lockout.
    An address that no node advertises (127.0.0.1, a second interface) may exist on any node.
    """
    address = "" if addresses.ipv4 == ANY_IPV4 else addresses.ipv4
    is_known = any(host.addr == address for host in hosts)
    nodes: defaultdict[tuple[str, int, str], set[str]] = defaultdict(set)
    ssh = set[tuple[str, int]]()
    losers, keepers = set[tuple[str, int, str]](), set[tuple[str, int, str]]()
    for host in hosts:
        # A wildcard listener conflicts only if its host may have this address.
        taken = {address, ""} if host.addr == address or not is_known else {address}
        for listener in host.listeners:
            if (listener.protocol, listener.port) not in ports:
                continue
            key = (listener.protocol, listener.port, listener.program)
            if listener.ipv6 and _overlap(listener.address or ANY_IPV6, addresses.ipv6):
                keepers.add(key)
                nodes[key].add(host.name)
            has_ipv4 = bool(addresses.ipv4) and ":" not in listener.address
            if has_ipv4 and (not address or listener.address in taken):
                losers.add(key)
                nodes[key].add(host.name)
                if listener.is_ssh and not address:
                    ssh.add(key[:2])
    return [
        PortConflict(
            *key, tuple(sorted(names)), key[:2] in ssh, address, key in losers, key in keepers
        )
        for key, names in sorted(nodes.items())
    ]


def service_conflicts(
    labels: Mapping[str, str], ports: Collection[tuple[str, int]], hosts: Collection[HostListeners]
) -> list[PortConflict]:
    """The conflicts of a service's ports, each at the addresses that the labels give it."""
    return [
        conflict
        for addresses, group in sorted(ports_by_addresses(labels, ports).items())
        for conflict in find_conflicts(group, hosts, addresses=addresses)
    ]


def _overlap(listening: str, published: str) -> bool:
    return bool(published) and (listening == published or ANY_IPV6 in {listening, published})


# --- the kernel's tables ------------------------------------------------------------------------

#: Socket states in /proc/net: listening for TCP, unconnected for UDP.
OPEN_STATES: Final = {"tcp": "0A", "udp": "07"}


class ListeningSocket(NamedTuple):
    """A listening socket of a host or a container. An empty ``address`` means all addresses."""

    protocol: str
    address: str
    port: int
    inode: str
    ipv6: bool = False


def parse_sockets(
    table: str, protocol: str, *, or_connected: bool = False
) -> Iterator[ListeningSocket]:
    """Parse the listening sockets from ``/proc/net/tcp``, ``udp`` or their IPv6 versions."""
    for line in table.splitlines()[1:]:
        fields = line.split()
        address, _, port = fields[1].partition(":")
        if or_connected or fields[3] == OPEN_STATES[protocol]:
            host = _address(address)
            is_ipv6 = len(address) > 8 and "." not in host
            yield ListeningSocket(protocol, host, int(port, 16), fields[9], is_ipv6)


def _address(text: str) -> str:
    """Parse a hexadecimal address of /proc/net: 4-byte words in the host's byte order."""
    words = (int(text[offset : offset + 8], 16) for offset in range(0, len(text), 8))
    raw = b"".join(word.to_bytes(4, sys.byteorder) for word in words)
    if not any(raw):
        return ""
    if len(raw) == 4:
        return str(ipaddress.IPv4Address(raw))
    address = ipaddress.IPv6Address(raw)
    return str(address.ipv4_mapped or address)
