"""Detects other programs' changes to the kernel, and schedules comparisons with the plan.

It has one netlink socket for nftables and one for links and routes. Each message names the process
or thread that caused it, so our own changes are ignored. A message, or an overflow of the socket,
only triggers a comparison.
"""

import ctypes
import enum
import errno
import functools
import math
import operator
import socket
import struct
import sys
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from swarmlet.net.kernel.rtnetlink import SO_RCVBUFFORCE
from swarmlet.net.plan.constants import (
    BRIDGE_PREFIX,
    ENGINE_CHAIN,
    ENGINE_TABLE,
    FIRST_RULE,
    FORWARD_CHAIN,
    INPUT_CHAIN,
    ISOLATION_CHAIN,
    OUR_DEVICES,
    PROTOCOL,
    RULE_PRIORITIES,
    TABLE,
    TAILSCALE_CHAIN,
)
from swarmlet.net.plan.netlink import (
    HEADER,
    MAX_DATAGRAM,
    NETFILTER,
    encode_string,
    parse_attributes,
    parse_messages,
)

# linux/netlink.h, linux/rtnetlink.h, linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h
_SO_ATTACH_FILTER: Final = 26
_GROUP_NFTABLES: Final = 7
#: RTNLGRP_LINK, NEIGH, IPV4_IFADDR, IPV4_ROUTE, IPV4_RULE, IPV4_NETCONF.
_ROUTE_GROUPS: Final = (1, 3, 5, 7, 8, 24)
_GROUP_IPV6_ADDRESSES: Final = 9
#: NFNL_SUBSYS_NFTABLES, NFT_MSG_NEWGEN.
_NEW_GENERATION: Final = 10 << 8 | 15
_NFTA_GEN_PROC_PID: Final = 2
_RTM_LINK: Final = (16, 17)
_RTM_ADDR: Final = (20, 21)
_RTM_ROUTE: Final = (24, 25)
_RTM_NEIGH: Final = (28, 29)
_RTM_RULE: Final = (32, 33)
_RTM_NETCONF: Final = 80
_NETCONFA_IFINDEX: Final = 1
_NETCONF_ALL: Final = -1
_FRA_PRIORITY: Final = 6
_IFLA_IFNAME: Final = 3
_IFLA_MASTER: Final = 10
_IFF_UP: Final = 1

# linux/filter.h: load a word, jump if equal, return the length to accept.
_LOAD: Final = 0x20
_IF_EQUAL: Final = 0x15
_RETURN: Final = 0x06

#: The receive buffer in bytes: enough for our own changes with 5,000 tasks.
_BUFFER: Final = 8 << 20

#: Datagrams to read before other tasks may run.
_READ_BATCH: Final = 256

#: The table is the first attribute of every message about nftables.
_OUR_TABLE: Final = encode_string(1, TABLE)
#: Byte patterns of iptables changes that affect us: these chains, and our bridges in table raw.
_IPTABLES: Final = (
    *(
        (encode_string(1, "filter"), chain.encode() + b"\0")
        for chain in (FORWARD_CHAIN, ENGINE_CHAIN, ISOLATION_CHAIN, INPUT_CHAIN, TAILSCALE_CHAIN)
    ),
    (encode_string(1, "raw"), BRIDGE_PREFIX.encode()),
    # In place of iptables, an engine may have a table. This chain comes and goes with it.
    (encode_string(1, ENGINE_TABLE), b"filter-FORWARD\0"),
)


class KernelChange(enum.Flag):
    NONE = 0
    RULES = enum.auto()
    LINKS = enum.auto()
    #: The part of the links that each container changes: a port, and the carrier of its bridge.
    PORTS = enum.auto()


async def watch_rules(
    notify: Callable[[KernelChange], None], *, is_own_pid: Callable[[int], bool]
) -> None:
    """Report foreign changes to our nft tables, and to the iptables chains that have our rules."""
    decoder = RuleChangeDecoder(is_own_pid)
    with _subscribe(NETFILTER, _GROUP_NFTABLES) as sock:
        while True:
            for datagram in await read_datagrams(sock):
                notify(
                    decoder.read(datagram) if datagram else KernelChange.RULES | KernelChange.LINKS
                )


async def watch_links(
    notify: Callable[[KernelChange], None],
    *,
    is_own_pid: Callable[[int], bool],
    port: int,
    indexes: "Callable[[], InterfaceIndexes]",
) -> None:
    """Report foreign changes to our links, addresses, routes and bridge ports, and to the underlay.

    The kernel announces only a few sysctls (``forwarding``, ``rp_filter``, ``proxy_arp``), and
    without the process. Changes by our netlink ``port`` are filtered out in the kernel.
    """
    decoder = LinkChangeDecoder(is_own_pid, indexes)
    with _subscribe(socket.NETLINK_ROUTE, *_ROUTE_GROUPS) as sock:
        _ignore(sock, port)
        while True:
            for datagram in await read_datagrams(sock):
                notify(decoder.read(datagram) if datagram else KernelChange.LINKS)


async def watch_ipv6_addresses(
    notify: Callable[[], None], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Call ``notify`` whenever this machine gains or loses an IPv6 address."""
    with _subscribe(socket.NETLINK_ROUTE, _GROUP_IPV6_ADDRESSES) as sock:
        task_status.started()
        while True:
            await read_datagrams(sock)
            notify()


def _subscribe(protocol: int, *groups: int) -> socket.socket:
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, _BUFFER)
    sock.bind((0, sum(1 << (group - 1) for group in groups)))
    return sock


def _ignore(sock: socket.socket, port: int) -> None:
    """Attach a socket filter that drops the messages caused by a netlink port."""
    # Filters read in network byte order, but the header is in host byte order.
    port_id = socket.htonl(port)
    steps = b"".join(
        struct.pack("=HBBI", *step)
        for step in (
            (_LOAD, 0, 0, HEADER.size - 4),
            (_IF_EQUAL, 0, 1, port_id),
            (_RETURN, 0, 0, 0),
            (_RETURN, 0, 0, 0xFFFF_FFFF),
        )
    )
    buffer = ctypes.create_string_buffer(steps, len(steps))
    program = struct.pack("@HP", len(steps) // 8, ctypes.addressof(buffer))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)


async def read_datagrams(sock: socket.socket) -> list[bytes]:
    """Wait for a batch of netlink datagrams. An empty datagram stands for an overflow."""
    await trio.lowlevel.wait_readable(sock)
    datagrams: list[bytes] = []
    while len(datagrams) < _READ_BATCH:
        try:
            datagrams.append(sock.recv(MAX_DATAGRAM))
        except BlockingIOError:
            break
        except OSError as exc:
            if exc.errno != errno.ENOBUFS:
                raise
            datagrams.append(b"")
    return datagrams


class RuleChangeDecoder:
    """Decodes nftables events. The last datagram of a transaction names its process."""

    def __init__(self, is_own_pid: Callable[[int], bool]) -> None:
        self._is_own_pid = is_own_pid
        self._pending: list[bytes] = []

    def read(self, datagram: bytes) -> KernelChange:
        """The foreign changes of the transaction that this datagram ends, if it ends one."""
        first = next(parse_messages(datagram), None)
        if first is None or first.kind != _NEW_GENERATION:
            self._pending.append(datagram)
            return KernelChange.NONE
        pid = dict(parse_attributes(first.body[4:])).get(_NFTA_GEN_PROC_PID, b"")
        pending, self._pending = self._pending, []
        if self._is_own_pid(int.from_bytes(pid, "big")):
            return KernelChange.NONE
        return functools.reduce(operator.or_, map(_classify, pending), KernelChange.NONE)


def _classify(datagram: bytes) -> KernelChange:
    """Classify a datagram by searching it for names: parsing thousands of messages is slow."""
    changes = KernelChange.RULES if _OUR_TABLE in datagram else KernelChange.NONE
    iptables = any(table in datagram and change in datagram for table, change in _IPTABLES)
    return changes | KernelChange.LINKS if iptables else changes


class InterfaceIndexes(NamedTuple):
    """The interface indexes of our devices, our bridges, and the underlay (0 if unknown)."""

    devices: frozenset[int] = frozenset()
    bridges: frozenset[int] = frozenset()
    underlay: int = 0


class LinkChangeDecoder:
    def __init__(
        self, is_own_pid: Callable[[int], bool], indexes: Callable[[], InterfaceIndexes]
    ) -> None:
        self._is_own_pid = is_own_pid
        self._indexes = indexes

    def read(self, datagram: bytes) -> KernelChange:
        """The foreign changes in a datagram that affect our links."""
        changes = KernelChange.NONE
        for kind, pid, body in parse_messages(datagram):
            if self._is_own_pid(pid):
                continue
            if kind in _RTM_LINK:
                changes |= _classify_link(body, self._indexes())
            elif self._is_relevant(kind, body):
                changes |= KernelChange.LINKS
        return changes

    def _is_relevant(self, kind: int, body: bytes) -> bool:
        indexes, index = self._indexes(), int.from_bytes(body[4:8], sys.byteorder)
        relevant = False
        if kind in _RTM_ROUTE:
            relevant = body[5] == PROTOCOL
        elif kind in _RTM_RULE:
            pref = dict(parse_attributes(body[12:])).get(_FRA_PRIORITY, b"")
            relevant = int.from_bytes(pref, sys.byteorder) < FIRST_RULE + RULE_PRIORITIES
        elif kind == _RTM_NETCONF:
            raw_index = dict(parse_attributes(body[4:])).get(_NETCONFA_IFINDEX, b"")
            ifindex = int.from_bytes(raw_index, sys.byteorder, signed=True)
            relevant = ifindex in {_NETCONF_ALL, *indexes.devices, *indexes.bridges}
        elif kind in _RTM_ADDR:
            relevant = index in {*indexes.devices, indexes.underlay}
        elif kind in _RTM_NEIGH:
            # Neighbours of bridges come and go by themselves.
            relevant = index in indexes.devices
        return relevant


def _classify_link(body: bytes, indexes: InterfaceIndexes) -> KernelChange:
    index, flags = struct.unpack_from("=4xII", body)  # struct ifinfomsg
    if index in indexes.bridges and flags & _IFF_UP:
        return KernelChange.PORTS
    name = _link_attribute(body, _IFLA_IFNAME).rstrip(b"\0").decode(errors="replace")
    # The underlay counts because its MTU may have changed.
    if index == indexes.underlay or name in OUR_DEVICES or name.startswith(BRIDGE_PREFIX):
        return KernelChange.LINKS
    if not indexes.bridges:
        return KernelChange.NONE
    master = int.from_bytes(_link_attribute(body, _IFLA_MASTER), sys.byteorder)
    return KernelChange.PORTS if master in indexes.bridges else KernelChange.NONE


def _link_attribute(body: bytes, wanted: int) -> bytes:
    """One attribute of a link; empty if it lacks that. The dozens after it are not parsed."""
    return next((value for kind, value in parse_attributes(body[16:]) if kind == wanted), b"")


# --- when to resync -----------------------------------------------------------------------------

#: Seconds between full comparisons of the host with the plan.
FULL_RESYNC_INTERVAL: Final = 60.0

#: Seconds from a foreign change to the comparison, so that one comparison covers a burst.
SETTLE_TIME: Final = 0.1

#: The minimum seconds between comparisons, to limit CPU use while many containers come and go.
MIN_RESYNC_INTERVAL: Final = 1.0

_ALL: Final = KernelChange.RULES | KernelChange.LINKS


class ResyncSchedule:
    """Schedules drift checks of the kernel's links and rules. The first is due at once."""

    def __init__(self) -> None:
        self._pending = _ALL
        self._check_at = -math.inf
        self._last_resync_at = -math.inf
        self._reconcile_at = -math.inf

    @property
    def next_resync(self) -> float:
        return self._check_at if self._pending else self._reconcile_at

    def invalidate_all(self) -> None:
        self._pending, self._check_at = _ALL, -math.inf

    def invalidate(self, changes: KernelChange, now: float) -> bool:
        """Record a foreign change; return whether that scheduled a new comparison."""
        if not changes:
            return False
        self._pending |= changes
        if not math.isinf(self._check_at):
            return False
        self._check_at = max(now + SETTLE_TIME, self._last_resync_at + MIN_RESYNC_INTERVAL)
        return True

    def due(self, now: float, *, full: bool) -> KernelChange:
        """The parts to compare now. ``full`` forces all of them."""
        if full or now >= self._reconcile_at:
            return _ALL
        return self._pending if now >= self._check_at else KernelChange.NONE

    def begin_resync(self, now: float, due: KernelChange = _ALL) -> None:
        if KernelChange.RULES in due:  # a comparison of rules includes the links
            self._reconcile_at = now + FULL_RESYNC_INTERVAL
        self._pending = KernelChange.NONE
        self._last_resync_at, self._check_at = now, math.inf
