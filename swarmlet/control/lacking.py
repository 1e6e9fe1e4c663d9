"""What of a task's wishes no node has, by name: for somebody who asks why it has no place.

Docker's words only count the nodes that refuse a task (:func:`.filters.explain`).
"""

from collections.abc import Iterator
from typing import Final

from swarmlet.control.constraints import node_matches
from swarmlet.control.filters import FilterReason, TaskRequirements
from swarmlet.control.health import Steps
from swarmlet.control.nodeset import NodeInfo, load_of
from swarmlet.model.generic import count_by_kind
from swarmlet.model.objects import Task
from swarmlet.model.sizes import format_bytes
from swarmlet.model.specs import Resources
from swarmlet.state.store import StoreView

_MEMORY: Final = "memory"
_PROCESSORS: Final = "processors"


def unmet_requirements(view: StoreView, task: Task) -> Steps[tuple[str, ...]]:
    """In a line each; nothing where the count of nodes says all."""
    needs = TaskRequirements.from_task(task)
    if not any(node.schedulable for node in view.nodes()):
        return ("no node takes new tasks: see swarmlet node ls",)
    nodes = [view.node(task.node_id)] if task.node_id else view.nodes()
    loads = [NodeInfo(node) for node in nodes if node is not None and node.schedulable]
    fit = [load for load in loads if node_matches(needs.constraints, load.node)]
    if not fit:
        return tuple(_unmet(needs.constraints, loads))
    if needs.reservations == Resources():
        return ()
    for index, load in enumerate(fit):
        fit[index] = load_of(view, load.node)
        yield
    if all(needs.failed_filter(load) is FilterReason.RESOURCES for load in fit):
        return tuple(_missing_resources(needs.reservations, fit))
    return ()


def _unmet(constraints: tuple[str, ...], loads: list[NodeInfo]) -> Iterator[str]:
    """Constraints that no node meets; if each is met by some, how many meet each."""
    match_counts = {
        constraint: sum(node_matches((constraint,), load.node) for load in loads)
        for constraint in constraints
    }
    if not all(match_counts.values()):
        yield from (
            f"no node meets {constraint}" for constraint, count in match_counts.items() if not count
        )
        return
    for constraint, count in match_counts.items():
        yield f"{count} of {len(loads)} nodes meet {constraint}, and none meets all constraints"


def _missing_resources(reservations: Resources, loads: list[NodeInfo]) -> Iterator[str]:
    """Resources of which no node has enough; if each is to be had, that they are not together."""
    required = {kind: quantity for kind, quantity in _amounts(reservations).items() if quantity}
    free = {load.node.hostname: _free(load) for load in loads}
    any_shortage = False
    for kind, quantity in required.items():
        max_free, host = max((rest.get(kind, 0), host) for host, rest in free.items())
        if quantity > max_free:
            any_shortage = True
            largest = _quantity(kind, max_free).removesuffix(f" {kind}").removesuffix(" of")
            yield f"it reserves {_quantity(kind, quantity)}; at most {largest} is free, on {host}"
    if not any_shortage:
        summary = " and ".join(_quantity(kind, quantity) for kind, quantity in required.items())
        yield f"no node has {summary} free together"


def _free(load: NodeInfo) -> dict[str, float]:
    """What is left of a node's resources."""
    owned = _amounts(load.node.description.resources) if load.node.description else {}
    reserved = {_MEMORY: load.memory, _PROCESSORS: load.cpus / 1e9, **load.generic}
    return {kind: max(0, quantity - reserved.get(kind, 0)) for kind, quantity in owned.items()}


def _amounts(resources: Resources) -> dict[str, float]:
    generic = count_by_kind(resources.generic_resources)
    return {_MEMORY: resources.memory_bytes, _PROCESSORS: resources.nano_cpus / 1e9, **generic}


def _quantity(kind: str, quantity: float) -> str:
    return (
        f"{format_bytes(quantity)} of memory"
        if kind == _MEMORY
        else f"{round(quantity, 2):g} {kind}"
    )
