"""How well a node suits one more task of a service. The scheduler and the rebalancer share it."""

from typing import Final, NamedTuple

from swarmlet.control.nodeset import NodeInfo
from swarmlet.control.placement.preferences import NO_AFFINITIES, Affinities
from swarmlet.model.constraints import node_matches
from swarmlet.model.objects import Node, Task
from swarmlet.model.placement import PlacementPolicy

#: By measured use, a node is full from this share of its processors or its memory on.
FULL: Final = 0.8

#: ``pack`` adds processors and memory up. A typical server has 4 GB for each processor.
_BYTES_PER_NANO_CPU: Final = 4


class NodeRank(NamedTuple):
    """The sort key of a node for a task: lower is better, and earlier fields weigh more."""

    #: The share in use, if the task would make the node full.
    overload: float
    affinity: tuple[int, int]
    #: The first preference that the node meets.
    preference: int
    #: ``spread``: tasks of the same service.
    replicas: int
    #: ``spread``: how full the node is. ``pack``: how empty, then how small, then how young.
    load: tuple[float, ...]


def rank_node(
    load: NodeInfo, task: Task, policy: PlacementPolicy, affinities: Affinities
) -> NodeRank:
    """Rank a node for a task that is not yet part of the node's load."""
    share = load.utilization(task) if policy.measured else 0.0
    return NodeRank(
        share if share > FULL else 0.0,
        (0, 0) if affinities is NO_AFFINITIES else affinities.cost(task.service_id, load.services),
        preference_rank(policy, load.node),
        0 if policy.pack else load.services.get(task.service_id, 0),
        pack_order(load) if policy.pack else (round(share, 1), load.tasks),
    )


def preference_rank(policy: PlacementPolicy, node: Node | None) -> int:
    """The index of a policy's first ``prefer`` rule that a node meets."""
    for index, rule in enumerate(policy.prefer):
        if node is not None and node_matches((rule,), node):
            return index
    return len(policy.prefer)


def pack_order(load: NodeInfo) -> tuple[int, ...]:
    """The order in which ``pack`` fills nodes; it is the same for all services."""
    used = (load.cpus + load.excess_cpus) * _BYTES_PER_NANO_CPU + load.memory + load.excess_memory
    size = load.capacity.nano_cpus * _BYTES_PER_NANO_CPU + load.capacity.memory_bytes
    return -used, -load.tasks, -size, load.node.number


def spread_levels(task: Task) -> list[str]:
    """The node attributes that a task's spread preferences name, in their order."""
    preferences = task.spec.effective_placement.preferences
    return [item.spread.spread_descriptor for item in preferences if item.spread is not None]
