"""Which backend a new connection gets: nft statements for weighted and for sticky balancing."""

import functools
import hashlib
import math
import struct
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.runtime.checkpoints import checkpoint, paced

#: Slots of sticky balancing. A backend's share is exact to about half a slot. Another size moves
#: most clients to another backend, so there are only two.
SLOTS: Final = 251
MANY_SLOTS: Final = 2039
FEW_BACKENDS: Final = 50

#: The same on all nodes: a client meets the same backend whichever node it comes in by.
SEED: Final = 0x5A5A

#: Addresses that differ only in their last byte.
_BLOCK: Final = 256

#: The most weight that stands for one percent: the kernel draws numbers of 32 bits.
_PERCENT: Final = 10_000_000

#: Backends in the cached statements of services of similar size, about 150 bytes each.
CACHED_BACKENDS: Final = 1 << 15


class WeightedBackend(NamedTuple):
    """A task's address and its share of new connections."""

    address: str
    weight: int
    canary: bool = False


def dnat_statement(backends: tuple[WeightedBackend, ...], *, sticky: bool, port: int = 0) -> str:
    """The nft statement that sends a connection to one of ``backends``; ``port`` 0 keeps its port.

    Cached: of many services only few change at a time.
    """
    return _statement_cache(len(backends).bit_length())(backends, sticky=sticky, port=port)


@functools.cache
def _statement_cache(size_class: int) -> Callable[..., str]:
    """The larger the services, the fewer entries: each step of an update adds one."""
    entries = min(max(CACHED_BACKENDS >> size_class, 4), 4096)
    return functools.lru_cache(maxsize=entries)(_dnat_statement)


def _dnat_statement(backends: tuple[WeightedBackend, ...], *, sticky: bool, port: int) -> str:
    if len(backends) == 1:
        return f"dnat to {backends[0].address}" + (f":{port}" if port else "")
    if sticky:
        slots = sticky_slots(backends)
        choice = f"jhash ip saddr mod {len(slots)} seed {SEED:#x}"
        ranges = slot_ranges(slots)
    else:
        backends = reduce_weights(backends)
        choice = f"numgen random mod {sum(b.weight for b in backends)}"
        ranges = weight_ranges(backends)
    suffix = f" . {port}" if port else ""
    family = "ip " if port else ""
    return f"dnat {family}to {choice} map {{ {_elements(ranges, suffix=suffix)} }}"


def goto_statement(chains: Sequence[WeightedBackend]) -> str:
    """The nft statement that goes to one of ``chains``, which have names in place of addresses."""
    chains = reduce_weights(chains)
    elements = _elements(weight_ranges(chains), prefix="goto ")
    return f"numgen random mod {sum(chain.weight for chain in chains)} vmap {{ {elements} }}"


def _elements(ranges: Iterable[tuple[int, int, str]], prefix: str = "", suffix: str = "") -> str:
    return ", ".join(
        f"{first if first == last else f'{first}-{last}'} : {prefix}{target}{suffix}"
        for first, last, target in ranges
    )


def reduce_weights(backends: Sequence[WeightedBackend]) -> tuple[WeightedBackend, ...]:
    """The same shares in the smallest whole numbers."""
    divisor = math.gcd(*(b.weight for b in backends))
    if divisor == 1:
        return tuple(backends)
    return tuple(WeightedBackend(b.address, b.weight // divisor) for b in backends)


def weight_ranges(backends: Sequence[WeightedBackend]) -> Iterator[tuple[int, int, str]]:
    """Ranges of numbers, as long as each backend's weight: first, last, address."""
    start = 0
    for backend in paced(backends):
        yield start, start + backend.weight - 1, backend.address
        start += backend.weight


def split_traffic(backends: tuple[WeightedBackend, ...], share: int) -> tuple[WeightedBackend, ...]:
    """Weigh backends so that the canaries together get ``share`` percent, and never more.

    Stable tasks stand in for missing canaries, but not the other way round.
    """
    canaries = tuple(b for b in backends if b.canary)
    stable = tuple(b for b in backends if not b.canary) if canaries else backends
    if canaries and share >= 100:
        return canaries
    if not canaries or not stable or share <= 0:
        return stable
    old, new = sum(b.weight for b in stable), sum(b.weight for b in canaries)
    unit = min(math.lcm(old, new), _PERCENT)
    weighted = (
        *(
            b._replace(weight=math.ceil(b.weight * (100 - share) * unit / old))
            for b in paced(stable)
        ),
        *(b._replace(weight=b.weight * share * unit // new) for b in paced(canaries)),
    )
    return tuple(b for b in weighted if b.weight)


def sticky_slots(backends: Sequence[WeightedBackend]) -> list[str]:
    """Which address each slot has.

    Canaries take the first slots, so a client of the new version stays with it as its share grows.
    """
    canaries = [b for b in backends if b.canary]
    if len(canaries) in {0, len(backends)}:
        return rendezvous(backends)
    slots = rendezvous([b for b in backends if not b.canary])
    taken = len(slots) * sum(b.weight for b in canaries) // sum(b.weight for b in backends)
    return rendezvous(canaries, len(slots))[:taken] + slots[taken:]


def rendezvous(backends: Sequence[WeightedBackend], count: int = 0) -> list[str]:
    """Which address each slot has, by weighted rendezvous hashing.

    When one of ten leaves, only its slots move.
    """
    count = count or (SLOTS if len(backends) <= FEW_BACKENDS else MANY_SLOTS)
    if len(backends) <= _BLOCK:
        return _winners(backends, count)[1]
    # The best of all is the best of the winners of blocks, and a change concerns only one block.
    blocks = defaultdict[str, list[WeightedBackend]](list)
    for backend in paced(backends):
        blocks[backend.address.rpartition(".")[0]].append(backend)
    best, slots = [math.inf] * count, [""] * count
    for block in blocks.values():
        checkpoint()
        scores, addresses = _cached_winners(tuple(block), count)
        for slot, score in enumerate(scores):
            if score < best[slot]:
                best[slot], slots[slot] = score, addresses[slot]
    return slots


def _winners(backends: Sequence[WeightedBackend], count: int) -> tuple[Sequence[float], list[str]]:
    """The best score for each slot, and whose it is."""
    best, slots = [math.inf] * count, [""] * count
    for address, weight, _ in backends:
        checkpoint()
        for slot, draw in enumerate(_slot_scores(address, count)):
            score = draw / weight
            if score < best[slot]:
                best[slot], slots[slot] = score, address
    return array("d", best), slots


#: For a network of 65,536 addresses, and as many blocks that changed; 50 kB each.
_cached_winners: Final = functools.lru_cache(maxsize=512)(_winners)


@functools.lru_cache(maxsize=4096)
def _slot_scores(address: str, count: int) -> Sequence[float]:
    """An exponentially distributed number for each slot: the smallest, divided by weight, wins."""
    digest = hashlib.shake_128(f"{address}/{count}".encode()).digest(4 * count)
    draws = struct.unpack(f"!{count}I", digest)
    return array("d", [-math.log((draw + 0.5) / 2**32) for draw in draws])  # a quarter of a tuple


def slot_ranges(slots: Sequence[str]) -> Iterator[tuple[int, int, str]]:
    """Neighbouring slots of the same address as one range: first, last, address."""
    first = 0
    for index in range(1, len(slots) + 1):
        if index == len(slots) or slots[index] != slots[first]:
            yield first, index - 1, slots[first]
            first = index
