"""Splits a large service's backends into shards: the kernel picks a shard, then a backend in it.

An nft rule can only be replaced whole. With one rule for all backends, each change of a task would
rewrite all of them.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.model.forwarding import ServiceRecord
from swarmlet.net.plan.balancing import WeightedBackend, random_choice, split_traffic
from swarmlet.net.plan.frontends import Backends, Frontends, TaskAddresses, build_frontends
from swarmlet.net.plan.ruleset import GotoPool, NftChain, balancing_rules, key_text
from swarmlet.net.plan.topology import Topology

#: The task limit for a service without shards, and for the average shard.
SHARD_SIZE: Final = 256

#: A change also replaces the rule that draws a pool, so beyond this number shards grow instead.
MAX_SHARDS: Final = 256


class Pool(NamedTuple):
    """A shard's backends for one virtual address or port, either canary or stable, and their rule.

    ``target`` has the name of their chain in place of an address, and the sum of their weights.
    """

    frontend: str
    target: WeightedBackend
    backends: Backends
    rules: NftChain


def shard_count(service: ServiceRecord | None, tasks: int) -> int:
    """The number of shards of a service: a power of two, so that it seldom changes, or 0.

    A sticky service has no shards: its rule is short anyway, and each slot depends on all backends.
    """
    if tasks <= SHARD_SIZE or (service is not None and service.sticky):
        return 0
    return min(1 << ((tasks - 1) // SHARD_SIZE).bit_length(), MAX_SHARDS)


def build_pools(
    topology: Topology, service: ServiceRecord | None, tasks: Collection[TaskAddresses], shard: int
) -> Iterator[Pool]:
    """Group the tasks of one shard by virtual address or port, and into canary and stable."""
    if service is None:
        return
    unsplit = replace(service, canary_share=100)
    # Otherwise a shard that has only stalled nodes would take their tasks for the last ones.
    tasks = [pair for pair in tasks if pair[0].node in topology.ready]
    for canary, suffix in ((False, f"s{shard}"), (True, f"c{shard}")):
        members = [pair for pair in tasks if pair[0].serving and (not pair[0].weight) == canary]
        frontends = build_frontends(topology, unsplit, members)
        for frontend, name in _chain_names(frontends).items():
            if backends := frontends.balanced[frontend]:
                weight = sum(backend.weight for backend in backends)
                target = WeightedBackend(f"{name}_{suffix}", weight, canary)
                yield Pool(frontend, target, backends, frontends.chains[name])


def join_pools(
    topology: Topology, service: ServiceRecord | None, pools: Sequence[Pool]
) -> Frontends:
    """Build the rules that spread a large service's connections over its pools of backends."""
    empty = build_frontends(topology, service, ())
    if service is None:
        return empty
    by_frontend: dict[str, dict[str, Pool]] = {frontend: {} for frontend in empty.balanced}
    for pool in pools:
        by_frontend[pool.frontend][pool.target.address] = pool
    balanced, chains = dict(empty.balanced), dict(empty.chains)
    for frontend, name in _chain_names(empty).items():
        own = by_frontend[frontend]
        if targets := split_traffic(tuple(p.target for p in own.values()), service.canary_share):
            used = [own[target.address] for target in targets]
            balanced[frontend] = tuple(chain.from_iterable(pool.backends for pool in used))
            chains[name] = NftChain(balancing_rules(GotoPool(random_choice(targets))))
            chains |= {pool.target.address: pool.rules for pool in used}
    held = {} if all(balanced.values()) else empty.held
    return replace(empty, balanced=balanced, chains=chains, held=held)


def _chain_names(frontends: Frontends) -> dict[str, str]:
    maps = (frontends.vips, frontends.ports, frontends.ports_at)
    return {key_text(key): goto.chain for verdicts in maps for key, goto in verdicts.items()}
