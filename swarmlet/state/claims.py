"""Who holds which of a node's generic resources: decided where a placement is written.

So no two tasks can get the same one, whatever two leaders thought at a time. A task holds its own
until it has ended.
"""

from typing import Final

from swarmlet.model.generic import ResourceInventory
from swarmlet.model.objects import Node, Task
from swarmlet.model.specs import GenericResource
from swarmlet.state.store import StoreView

#: The scheduler's words, for the one node that it chose on older knowledge.
NONE_LEFT: Final = "no suitable node (insufficient resources on 1 node)"


def node_inventory(node: Node | None) -> ResourceInventory:
    """All that a node has."""
    description = node.description if node else None
    return ResourceInventory(description.resources.generic_resources if description else ())


def claim_resources(
    store: StoreView, task: Task, node_id: str
) -> tuple[GenericResource, ...] | None:
    """What a task gets of a node; None when too little of it is free."""
    requests = task.spec.reservations.generic_resources
    if task.generic_resources or not requests:
        return task.generic_resources
    free = node_inventory(store.node(node_id))
    for other in store.tasks_on_node(node_id):
        if not other.status.state.ended:
            free.claim(other.generic_resources)
    return free.choose(requests)
