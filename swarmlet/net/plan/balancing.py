"""Which backend a new connection gets: weighted and sticky load balancing."""

import functools
import hashlib
import math
import struct
from array import array
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from swarmlet.net.plan.ruleset import Choice, Dnat
from swarmlet.runtime.checkpoints import checkpoint, paced

#: Slot counts for sticky balancing. A backend's share is exact to about half a slot. Changing the
#: count moves most clients to another backend, so there are only two counts.
SLOTS: Final = 251
MANY_SLOTS: Final = 2039
FEW_BACKENDS: Final = 50

#: The size of a /24 block of addresses.
_BLOCK: Final = 256

#: The largest weight for one percent of the traffic: the kernel draws 32-bit numbers.
_PERCENT: Final = 10_000_000

#: The number of backends in each cache of rules, about 150 bytes each.
CACHED_BACKENDS: Final = 1 << 15


class WeightedBackend(NamedTuple):
    address: str
    weight: int
    canary: bool = False


def dnat_rule(
    backends: tuple[WeightedBackend, ...], *, sticky: bool, protocol: str = "", port: int = 0
) -> Dnat:
    """The rule that sends a connection to one of ``backends``. Cached, with its text."""
    return _rule_cache(len(backends).bit_length())(backends, protocol, port, sticky=sticky)


@functools.cache
def _rule_cache(size_class: int) -> Callable[..., Dnat]:
    """An LRU cache of DNAT rules for services of similar size; the larger, the fewer entries."""
    entries = min(max(CACHED_BACKENDS >> size_class, 4), 4096)
    return functools.lru_cache(maxsize=entries)(_dnat_rule)


def _dnat_rule(
    backends: tuple[WeightedBackend, ...], protocol: str, port: int, *, sticky: bool
) -> Dnat:
    if len(backends) == 1:
        return Dnat(backends[0].address, protocol, port)
    return Dnat(_sticky_choice(backends) if sticky else random_choice(backends), protocol, port)


def random_choice(backends: Sequence[WeightedBackend]) -> Choice:
    """A random choice among backends, with their weights reduced to the smallest integers."""
    addresses, weights, _ = zip(*backends, strict=True)
    divisor = math.gcd(*weights)
    return Choice(addresses, weights if divisor == 1 else tuple(w // divisor for w in weights))


@functools.lru_cache(maxsize=2)  # all ports of a service have the same backends
def _sticky_choice(backends: tuple[WeightedBackend, ...]) -> Choice:
    runs = ((address, len(list(run))) for address, run in groupby(sticky_slots(backends)))
    addresses, lengths = zip(*runs, strict=True)
    return Choice(addresses, lengths, sticky=True)


def split_traffic(backends: tuple[WeightedBackend, ...], share: int) -> tuple[WeightedBackend, ...]:
    """Reweight backends so that the canaries together get ``share`` percent, and never more.

    If there are no canaries, stable tasks get all traffic. The reverse does not hold.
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
    """The backend address for each slot (hash bucket of client addresses) of a sticky service.

    Canaries take the first slots, so their clients stay with them as their share grows.
    """
    canaries = [b for b in backends if b.canary]
    if len(canaries) in {0, len(backends)}:
        return rendezvous(backends)
    slots = rendezvous([b for b in backends if not b.canary])
    taken = len(slots) * sum(b.weight for b in canaries) // sum(b.weight for b in backends)
    return rendezvous(canaries, len(slots))[:taken] + slots[taken:]


def rendezvous(backends: Sequence[WeightedBackend], count: int = 0) -> list[str]:
    """Assign slots by weighted rendezvous hashing: if a backend leaves, only its slots move."""
    count = count or (SLOTS if len(backends) <= FEW_BACKENDS else MANY_SLOTS)
    if len(backends) <= _BLOCK:
        return _winners(backends, count)[1]
    # Winners are cached for each /24 block, so a change recomputes only one block.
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
    """Rendezvous hashing: for each hash bucket, the lowest score and the backend that has it."""
    best, slots = [math.inf] * count, [""] * count
    for address, weight, _ in backends:
        checkpoint()
        for slot, draw in enumerate(_slot_scores(address, count)):
            score = draw / weight
            if score < best[slot]:
                best[slot], slots[slot] = score, address
    return array("d", best), slots


#: Enough for a /16 network and as many changed blocks; 50 kB each.
_cached_winners: Final = functools.lru_cache(maxsize=512)(_winners)


@functools.lru_cache(maxsize=4096)
def _slot_scores(address: str, count: int) -> Sequence[float]:
    """A backend's rendezvous-hashing score for each hash bucket, exponentially distributed."""
    digest = hashlib.shake_128(f"{address}/{count}".encode()).digest(4 * count)
    draws = struct.unpack(f"!{count}I", digest)
    return array("d", [-math.log((draw + 0.5) / 2**32) for draw in draws])  # smaller than a tuple
