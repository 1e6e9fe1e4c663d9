"""IP address management: the address pool of each network, updated by writes to the tables.

An address belongs to a service (its virtual address), to a task from its placement until it has
ended, or to a plain container while it is attached. A released address is quarantined, and
addresses are allocated in a ring, so the next one has been free for about the longest time. Only a
container that requests a specific address gets it during quarantine, or from outside the pool. Time
is that of the log's entries.
"""

import ipaddress
from bisect import bisect_right, insort
from collections import Counter, OrderedDict
from collections.abc import Collection
from functools import lru_cache
from itertools import chain, filterfalse
from typing import Final

import msgspec

from swarmlet.model.networks import CROWDED_SUBNETS, DEFAULT_POOLS, NODE_POOL
from swarmlet.runtime.clock import SECOND, Instant

#: The quarantine of a released address, so that nothing still maps it to its last owner: resolvers
#: cache an answer for at most 5 s, and a node that gets no updates for this long is down.
REST: Final = 10 * SECOND

#: The usual prefix length of a site or a cloud network. A host has routes to only a part of it.
_SITE_LENGTH: Final = 16


class PoolSnapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pool in a snapshot: its cursor, and its quarantined addresses with their release times."""

    network_id: str
    cursor: int
    resting: tuple[tuple[int, Instant], ...]


class AddressPool:
    """The addresses of one network. Callers use strings; the pool stores offsets in the subnet."""

    def __init__(self, subnet: str, pool: str, reserved: tuple[str, ...]) -> None:
        network = ipaddress.IPv4Network(subnet)
        part = ipaddress.IPv4Network(pool or subnet)
        self._base = int(network.network_address)
        self._first = max(int(part.network_address) - self._base, 1)
        self._last = min(int(part.broadcast_address) - self._base, network.num_addresses - 2)
        self._hosts = network.num_addresses - 2
        self._reserved = {int(ipaddress.IPv4Address(a)) - self._base for a in reserved if a}
        self._owners: dict[int, str] = {}
        # in the order of their release
        self._quarantined: OrderedDict[int, Instant] = OrderedDict()
        #: The release times of the ring's quarantined addresses, sorted: clocks may step back.
        self._release_times: list[Instant] = []
        self._cursor = self._first
        reserved_here = sum(self._first <= offset <= self._last for offset in self._reserved)
        #: The number of addresses in the ring without an owner, quarantined ones included.
        self.unowned = self._last - self._first + 1 - reserved_here

    @property
    def holders(self) -> Collection[str]:
        """The owners of the allocated addresses, once for each address."""
        return self._owners.values()

    def free(self, now: Instant) -> int:
        """The number of addresses that can be allocated now. Does not change the pool."""
        times = self._release_times
        return self.unowned - (bisect_right(times, now) - bisect_right(times, now - REST))

    def allocate(self, owner: str, now: Instant) -> str:
        """Allocate the next free address to ``owner``; return "" if there is none."""
        self._expire_quarantine(now)
        ring = chain(range(self._cursor, self._last + 1), range(self._first, self._cursor))
        for offset in filterfalse(self._owners.__contains__, ring):
            if offset not in self._quarantined and offset not in self._reserved:
                self._owners[offset] = owner
                self.unowned -= 1
                self._cursor = offset + 1
                return self._address_at(offset)
        return ""

    def allocate_out_of_turn(self, owner: str, now: Instant) -> str:
        """Allocate any address whose quarantine is over, regardless of release order; or ""."""
        for offset, since in self._quarantined.items():
            if self._in_ring(offset) and not _is_quarantined(since, now):
                self.reserve(owner, address := self._address_at(offset))
                return address
        return ""

    def has(self, address: str) -> bool:
        """Whether an address is in the subnet and is not reserved, as the gateway is."""
        offset = self._offset_of(address)
        return 1 <= offset <= self._hosts and offset not in self._reserved

    def owner(self, address: str) -> str:
        return self._owners.get(self._offset_of(address), "")

    def reserve(self, owner: str, address: str) -> None:
        offset = self._offset_of(address)
        since = self._quarantined.pop(offset, None)
        if offset not in self._owners and self._in_ring(offset):
            self.unowned -= 1
            if since is not None:
                self._release_times.remove(since)
        self._owners[offset] = owner

    def release(self, owner: str, address: str, now: Instant) -> None:
        """Release an address into quarantine, unless it has another owner."""
        offset = self._offset_of(address)
        if self._owners.get(offset) == owner:
            del self._owners[offset]
            self._quarantined[offset] = now
            if self._in_ring(offset):
                self.unowned += 1
                insort(self._release_times, now)

    def snapshot(self, network_id: str) -> PoolSnapshot:
        """The cursor and the quarantined addresses, for :meth:`restore`."""
        return PoolSnapshot(network_id, self._cursor, tuple(self._quarantined.items()))

    def restore(self, saved: PoolSnapshot) -> None:
        """Restore the cursor and the quarantine; the owners come from the stored objects."""
        self._cursor = saved.cursor
        self._quarantined = OrderedDict(saved.resting)
        self._release_times = sorted(
            released_at for offset, released_at in saved.resting if self._in_ring(offset)
        )

    def _in_ring(self, offset: int) -> bool:
        return self._first <= offset <= self._last and offset not in self._reserved

    def _expire_quarantine(self, now: Instant) -> None:
        expired: list[Instant] = []
        while self._quarantined and not _is_quarantined(
            next(iter(self._quarantined.values())), now
        ):
            offset, since = self._quarantined.popitem(last=False)
            if self._in_ring(offset):
                expired.append(since)
        for since, count in Counter(expired).items():
            end = bisect_right(self._release_times, since)
            del self._release_times[end - count : end]

    def _offset_of(self, address: str) -> int:
        return int(ipaddress.IPv4Address(address)) - self._base

    def _address_at(self, offset: int) -> str:
        return str(ipaddress.IPv4Address(self._base + offset))


def _is_quarantined(since: Instant, now: Instant) -> bool:
    """Whether an address is still quarantined. A release time in the future is a clock error."""
    return since <= now < since + REST


def first_free_subnet(pools: tuple[str, ...], size: int, used_subnets: list[str]) -> str:
    """The first subnet of ``size`` bits in the pools that overlaps no used subnet, or ""."""
    others = sorted(map(_address_range, used_subnets))
    step = 1 << (32 - size)
    for start, end in map(_address_range, pools):
        candidate = start
        for other_start, other_end in others:
            if other_start < candidate + step and candidate < other_end:
                candidate = -(-other_end // step) * step
        if candidate + step <= end:
            return str(ipaddress.IPv4Network((candidate, size)))
    return ""


@lru_cache(maxsize=1 << 14)
def _address_range(subnet: str) -> tuple[int, int]:
    """The first address of a subnet, and the first one after it."""
    network = ipaddress.IPv4Network(subnet)
    return int(network.network_address), int(network.broadcast_address) + 1


def subnets_to_avoid(
    pools: tuple[str, ...], size: int, foreign: Collection[str], used_subnets: Collection[str] = ()
) -> tuple[str, ...]:
    """The hosts' subnets (``foreign``) that a new network must not overlap.

    If avoiding all of them leaves no free subnet, a route that covers half of a pool or more is
    left out like a default route: a network inside it has the more specific route, and hides only
    its own addresses. ``used_subnets`` are the subnets of other networks.
    """
    if first_free_subnet(pools, size, [*used_subnets, *foreign, NODE_POOL]):
        return tuple(foreign)
    return tuple(
        subnet for subnet in foreign if not any(covers_half(subnet, pool) for pool in pools)
    )


def with_safety_margin(
    pools: tuple[str, ...], size: int, avoided: Collection[str], used_subnets: Collection[str] = ()
) -> tuple[str, ...]:
    """Widen ``avoided`` by subnets that hosts may reach by default route, if the pools have room.

    These are the /16 around each avoided subnet, and the commonly used part of the default pool.
    """
    sites = sorted(set(map(_enclosing_site, avoided)))
    crowded = CROWDED_SUBNETS if pools == DEFAULT_POOLS else ()
    for wider in ((*sites, *crowded), (*avoided, *crowded), tuple(sites)):
        if first_free_subnet(pools, size, [*used_subnets, *wider, NODE_POOL]):
            return wider
    return tuple(avoided)


@lru_cache(maxsize=1 << 14)
def _enclosing_site(subnet: str) -> str:
    network = ipaddress.IPv4Network(subnet)
    return str(network.supernet(new_prefix=min(network.prefixlen, _SITE_LENGTH)))


def covers_half(subnet: str, pool: str) -> bool:
    wide = ipaddress.IPv4Network(subnet)
    narrow = ipaddress.IPv4Network(pool)
    return wide.overlaps(narrow) and wide.prefixlen <= narrow.prefixlen + 1
