"""The IPv4 subnets that a machine relies on: its routes, addresses, gateways and resolvers.

Networks and nodes avoid them. They are read without a subprocess. The kernel has a route for each
node and task that this node forwards to; those routes are skipped unparsed.
"""

import fcntl
import functools
import ipaddress
import re
import socket
import struct
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final

from swarmlet.model.networks import LAN_LENGTH, NODE_ADDRESSES, is_address
from swarmlet.net.kernel.rtnetlink import foreign_gateways
from swarmlet.net.plan.constants import BRIDGE_PREFIX, DEVICE, OUR_DEVICES

_ROUTES: Final = Path("/proc/net/route")
_ADDRESSES: Final = Path("/proc/net/fib_trie")

#: With systemd-resolved, the first file names only a stub on loopback.
_RESOLVER_FILES: Final = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
_RESOLVER: Final = re.compile(r"^nameserver[ \t]+(\S+)", re.MULTILINE)

#: In a FIB trie: a routing table other than the main and the local one, and a route's length.
_OTHER_TABLE: Final = re.compile(r"Id -?\d+:\n((?: .*\n)*)")
_ROUTE_LENGTH: Final = re.compile(r"/(\d+) \w+ UNICAST")

#: Exists while the machine is a node, or after an unclean leave. Unlike /sys, /proc shows this
#: process's own network namespace.
_NODE_DEVICE: Final = Path(f"/proc/sys/net/ipv4/conf/{DEVICE}")

#: Name prefixes of swarmlet's own interfaces, whose routes are ignored.
_OWN_PREFIXES: Final = (BRIDGE_PREFIX, *sorted(OUR_DEVICES))

#: Matches a route, except for swarmlet's host routes to a node or a task.
_SUBNET_ROUTE: Final = re.compile(
    rf"\n(?!(?:{'|'.join(sorted(OUR_DEVICES))})\t(?:\w+\t){{6}}FFFFFFFF\t)(.+)"
)

#: The ioctl that gets an interface's address (netdevice(7)).
_SIOCGIFADDR: Final = 0x8915

#: A route with a shorter prefix acts as a default route, like the two /1 routes of a VPN. It is
#: normal for an overlay to lie inside of one.
_WIDEST: Final = 8

#: Limits for a router with a full table, which keep the node description small.
_LINES: Final = 4096
_MAX_SUBNETS: Final = 1000

_NODES: Final = ipaddress.IPv4Network(NODE_ADDRESSES)
_LOOPBACK: Final = ipaddress.IPv4Network("127.0.0.0/8")
_TAILNET: Final = ipaddress.IPv4Network("100.64.0.0/10")


def own_subnets() -> tuple[str, ...]:
    """The IPv4 subnets that this machine uses; empty if /proc cannot be read."""
    before = _overlay_addresses()
    routes = _read(_ROUTES)
    trie = _read(_ADDRESSES)
    if not (routes and trie):
        return ()
    return parse_subnets(
        routes,
        trie,
        resolv_conf="\n".join(map(_read, _RESOLVER_FILES)),
        gateways=_gateways(),
        # A bridge that is being added or removed briefly has an address but no route.
        overlay_addresses=before | _overlay_addresses(),
    )


def _gateways() -> set[str]:
    """All gateways. /proc has only those of the main table, and only the first of each route."""
    try:
        with closing(foreign_gateways()) as gateways:
            return set(islice(gateways, _LINES))
    except OSError:
        return set()


def _overlay_addresses() -> set[ipaddress.IPv4Address]:
    """The addresses of swarmlet's own interfaces: bridges, VXLAN devices and tunnels."""
    addresses = set[ipaddress.IPv4Address]()
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        bridges = (path.name for path in _NODE_DEVICE.parent.glob(f"{BRIDGE_PREFIX}*"))
        for name in (*bridges, *OUR_DEVICES):
            with suppress(OSError):
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("16s24x", name.encode()))
                addresses.add(ipaddress.IPv4Address(answer[20:24]))
    return addresses


def own_addresses() -> frozenset[str]:
    """The IPv4 addresses of this machine; empty if /proc cannot be read."""
    return frozenset(_local_addresses(_read(_ADDRESSES)))


def outer_interface() -> str:
    """The interface of this machine's widest route, usually the default route; "" for none."""
    lines = _SUBNET_ROUTE.findall(_read(_ROUTES))
    routes = [line.split() for line in lines if not line.startswith((*_OWN_PREFIXES, "docker"))]
    return str(min(routes, key=lambda fields: int(fields[7], 16).bit_count(), default=[""])[0])


def addresses_in_vtep_range() -> tuple[str, ...]:
    """Host addresses in 100.64.0.0/18, which the overlay needs; empty once the overlay is up."""
    return () if _NODE_DEVICE.exists() else parse_vtep_addresses(_read(_ADDRESSES))


def _read(path: Path) -> str:
    try:
        return path.read_text("ascii", errors="replace")
    except OSError:
        return ""


def parse_vtep_addresses(trie: str) -> tuple[str, ...]:
    """Parse ``/proc/net/fib_trie`` for local addresses in 100.64.0.0/18, the overlay's range."""
    addresses = set(map(ipaddress.IPv4Address, _local_addresses(trie)))
    return tuple(str(address) for address in sorted(addresses) if address in _NODES)


def parse_subnets(
    routes: str,
    trie: str,
    *,
    resolv_conf: str = "",
    gateways: Collection[str] = (),
    overlay_addresses: Collection[ipaddress.IPv4Address] = (),
) -> tuple[str, ...]:
    """Parse the machine's subnets from ``/proc/net/route``, ``/proc/net/fib_trie`` and resolv.conf.

    ``overlay_addresses`` belong to swarmlet's own interfaces, and are left out.
    """
    lines = tuple(match[1] for match in islice(_SUBNET_ROUTE.finditer(routes), _LINES))
    resolvers = filter(is_address, _RESOLVER.findall(resolv_conf))
    return _used_subnets(
        lines,
        tuple(islice(_routes_of_other_tables(trie), _LINES)),
        frozenset((*_local_addresses(trie), *resolvers, *gateways)),
        frozenset(overlay_addresses),
    )


def _routes_of_other_tables(trie: str) -> Iterator[str]:
    """Yield the destinations outside the main routing table, where many VPNs keep their routes.

    swarmlet's own tables have only default routes, which are left out.
    """
    for table in _OTHER_TABLE.findall(trie):
        for leaf in table.split("|-- ")[1:]:
            address = leaf.partition("\n")[0]
            for length in _ROUTE_LENGTH.findall(leaf):
                if int(length) >= _WIDEST:
                    yield f"{address}/{length}"


@functools.lru_cache(maxsize=1)
def _used_subnets(
    routes: tuple[str, ...],
    other_routes: tuple[str, ...],
    addresses: frozenset[str],
    overlay_addresses: frozenset[ipaddress.IPv4Address],
) -> tuple[str, ...]:
    # What belongs to the overlays is left out. Otherwise a network's own subnet would count as the
    # host's, and be refused when the network is created again.
    overlays = [ipaddress.IPv4Network(address) for address in overlay_addresses]
    used: list[ipaddress.IPv4Network] = []
    for interface, destination, gateway in _parse_routes(routes):
        if interface.startswith(_OWN_PREFIXES):
            overlays.append(destination)
            continue
        if destination.prefixlen >= _WIDEST:  # a default route would rule out every subnet
            used.append(destination)
        if int(gateway):  # an overlay with the gateway's address would cut the host off
            used.append(ipaddress.IPv4Network(gateway))
    for destination in map(ipaddress.IPv4Network, other_routes):
        # Tailscale has a route for each peer. They would crowd out the subnets that matter.
        if destination.overlaps(_NODES) or not destination.subnet_of(_TAILNET):
            used.append(destination)
    for address in map(ipaddress.IPv4Network, addresses):
        if not any(address.subnet_of(overlay) for overlay in overlays):
            used.append(address)
    foreign = [network for network in used if not network.overlaps(_LOOPBACK)]

    # A wide subnet may be a summary route, inside which managers may still place an overlay. So it
    # must not swallow the addresses and LANs in it, which they always have to avoid.
    narrow = [network for network in foreign if network.prefixlen >= LAN_LENGTH]
    wide = [network for network in foreign if network.prefixlen < LAN_LENGTH]
    merged = [*ipaddress.collapse_addresses(narrow), *ipaddress.collapse_addresses(wide)]
    return tuple(str(network) for network in merged[:_MAX_SUBNETS])


def _parse_routes(
    lines: Iterable[str],
) -> Iterator[tuple[str, ipaddress.IPv4Network, ipaddress.IPv4Address]]:
    """Parse lines of ``/proc/net/route`` into interface, destination and gateway."""
    for line in lines:
        fields = line.split()
        if len(fields) < 8 or fields[0] in {"lo", "*"}:
            continue
        mask = _parse_address(fields[7])
        network = ipaddress.IPv4Network((int(_parse_address(fields[1])), int(mask).bit_count()))
        yield fields[0], network, _parse_address(fields[2])


def _parse_address(text: str) -> ipaddress.IPv4Address:
    """Parse an address of ``/proc/net/route``: hexadecimal, in the host's byte order."""
    return ipaddress.IPv4Address(int(text, 16).to_bytes(4, sys.byteorder))


def _local_addresses(trie: str) -> Iterator[str]:
    """Yield the addresses in a FIB trie: lines ``|-- 10.0.0.2`` before ``/32 host LOCAL``."""
    for before in trie.split("/32 host LOCAL\n")[:-1]:
        _, leaf, rest = before.rpartition("|-- ")
        if leaf:  # otherwise a second interface has the same address
            yield rest.partition("\n")[0]
