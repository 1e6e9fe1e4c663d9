"""Generic resources such as GPUs: counting them, and assigning a node's free ones to tasks.

An engine declares them with ``--node-generic-resource``, by name (``gpu=UUID1``) or as a count
(``ssd=4``). A task requests a number of one kind, or a single resource by its name.
"""

import functools
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from swarmlet.model.specs import DiscreteResource, GenericResource, NamedResource

#: Prefix of the environment variables that list a container's resources (swarmkit's EnvFormat).
_PREFIX: Final = "DOCKER_RESOURCE_"


@functools.lru_cache(maxsize=1024)
def count_by_kind(resources: tuple[GenericResource, ...]) -> Mapping[str, int]:
    """The number of resources of each kind, without zeros. A named resource counts as one.

    Cached, because all tasks of a service request the same, and many nodes have the same.
    """
    totals: Counter[str] = Counter()
    for resource in resources:
        if resource.discrete_resource_spec is not None:
            totals[resource.discrete_resource_spec.kind] += resource.discrete_resource_spec.value
        if resource.named_resource_spec is not None:
            totals[resource.named_resource_spec.kind] += 1
    return +totals


class ResourceInventory:
    def __init__(self, owned: Iterable[GenericResource]) -> None:
        self._names: dict[str, dict[str, None]] = {}
        self._counts: Counter[str] = Counter()
        for resource in owned:
            if (named_spec := resource.named_resource_spec) is not None:
                self._names.setdefault(named_spec.kind, {})[named_spec.value] = None
            if (discrete_spec := resource.discrete_resource_spec) is not None:
                self._counts[discrete_spec.kind] += discrete_spec.value

    def claim(self, claimed: Iterable[GenericResource]) -> bool:
        """Remove a task's resources from the inventory. Returns whether all were available.

        Some may be missing, because an engine can restart with other resources.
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
        """Choose free resources for these requests, first names first; None if too few are free."""
        requested_names = named_resources(requests)
        if any(name.value not in self._names.get(name.kind, {}) for name in requested_names):
            return None
        # In the order of the requests: every manager must choose the same, in the same order.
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
    """The named resources among these. Two tasks never hold the same one at a time."""
    return frozenset(
        resource.named_resource_spec
        for resource in resources
        if resource.named_resource_spec is not None
    )


def resource_env(resources: Iterable[GenericResource]) -> list[str]:
    """Environment variables for a task's resources: ``DOCKER_RESOURCE_GPU=UUID1,UUID2``."""
    values: dict[str, list[str]] = {}
    for resource in resources:
        if (named_spec := resource.named_resource_spec) is not None:
            values.setdefault(named_spec.kind, []).append(named_spec.value)
        if (discrete_spec := resource.discrete_resource_spec) is not None:
            values.setdefault(discrete_spec.kind, []).append(str(discrete_spec.value))
    return [
        f"{_PREFIX}{kind.upper()}={','.join(kind_values)}" for kind, kind_values in values.items()
    ]
