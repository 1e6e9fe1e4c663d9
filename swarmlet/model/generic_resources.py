"""Generic resources, GPUs and the like: what a node has, what a task holds of it, what is free.

An engine is told of them by ``--node-generic-resource``: each by its name (``gpu=UUID1``), or by
how many there are (``ssd=4``). A task asks for a number of a kind in either case, or for one by its
name.
"""

import functools
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from swarmlet.model.specs import DiscreteResource, GenericResource, NamedResource

#: What a container finds its resources by, followed by their kind (swarmkit's EnvFormat).
_PREFIX: Final = "DOCKER_RESOURCE_"


@functools.lru_cache(maxsize=1024)
def count_by_kind(resources: tuple[GenericResource, ...]) -> Mapping[str, int]:
    """How many there are of each kind, none of them 0: a named one is one.

    Remembered: all tasks of a service ask for the same, and many nodes have the same.
    """
    totals: Counter[str] = Counter()
    for resource in resources:
        if resource.discrete_resource_spec is not None:
            totals[resource.discrete_resource_spec.kind] += resource.discrete_resource_spec.value
        if resource.named_resource_spec is not None:
            totals[resource.named_resource_spec.kind] += 1
    return +totals


class ResourceInventory:
    """What of a node's resources nobody holds."""

    def __init__(self, owned: Iterable[GenericResource]) -> None:
        self._names: dict[str, dict[str, None]] = {}
        self._counts: Counter[str] = Counter()
        for resource in owned:
            if (named_spec := resource.named_resource_spec) is not None:
                self._names.setdefault(named_spec.kind, {})[named_spec.value] = None
            if (discrete_spec := resource.discrete_resource_spec) is not None:
                self._counts[discrete_spec.kind] += discrete_spec.value

    def claim(self, claimed: Iterable[GenericResource]) -> bool:
        """Take away what a task holds. Returns whether all of it was there.

        It may not be: an engine can be started again with other resources.
        """
        complete = True
        for resource in claimed:
            if (named_spec := resource.named_resource_spec) is not None:
                names = self._names.get(named_spec.kind, {})
                complete &= named_spec.value in names
                names.pop(named_spec.value, None)
            if (discrete_spec := resource.discrete_resource_spec) is not None:
                self._counts[discrete_spec.kind] -= discrete_spec.value
                complete &= self._counts[discrete_spec.kind] >= 0
        return complete

    def choose(self, requests: tuple[GenericResource, ...]) -> tuple[GenericResource, ...] | None:
        """Free ones as they are asked for: these names, so many; None if there are too few.

        Of those that have names the first are chosen.
        """
        requested_names = named_resources(requests)
        if any(name.value not in self._names.get(name.kind, {}) for name in requested_names):
            return None
        # In the order of what was asked: every member must choose the same, in the same order.
        claimed = [
            request
            for request in dict.fromkeys(requests)
            if request.named_resource_spec is not None
        ]
        numbers = tuple(request for request in requests if request.named_resource_spec is None)
        for kind, count in count_by_kind(numbers).items():
            free = (NamedResource(kind=kind, value=name) for name in self._names.get(kind, ()))
            selected = list(islice((name for name in free if name not in requested_names), count))
            claimed += [GenericResource(named_resource_spec=name) for name in selected]
            rest = count - len(selected)
            if rest > self._counts[kind]:
                return None
            if rest:
                discrete_spec = DiscreteResource(kind=kind, value=rest)
                claimed.append(GenericResource(discrete_resource_spec=discrete_spec))
        return tuple(claimed)


def named_resources(resources: Iterable[GenericResource]) -> frozenset[NamedResource]:
    """The resources that have a name: two tasks never use one at a time."""
    return frozenset(
        resource.named_resource_spec
        for resource in resources
        if resource.named_resource_spec is not None
    )


def resource_env(resources: Iterable[GenericResource]) -> list[str]:
    """How a container learns what it has: ``DOCKER_RESOURCE_GPU=UUID1,UUID2``."""
    values: dict[str, list[str]] = {}
    for resource in resources:
        if (named_spec := resource.named_resource_spec) is not None:
            values.setdefault(named_spec.kind, []).append(named_spec.value)
        if (discrete_spec := resource.discrete_resource_spec) is not None:
            values.setdefault(discrete_spec.kind, []).append(str(discrete_spec.value))
    return [
        f"{_PREFIX}{kind.upper()}={','.join(kind_values)}" for kind, kind_values in values.items()
    ]
