"""Refuses a copy that would not fit, by the memory that its originals are measured to use.

Most services reserve nothing, so the scheduler would start their copies on a node that is full.
"""

from collections import Counter
from collections.abc import Mapping

from swarmlet.control.placement.measured_room import memory_use
from swarmlet.control.stacks.rehearsals.data import may_run, obstacle
from swarmlet.control.stacks.rehearsals.members import Original
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Node
from swarmlet.model.quantities import format_bytes
from swarmlet.state.store import StoreView


def require_memory(
    view: StoreView, originals: Mapping[str, Original], pinned: Mapping[str, str]
) -> None:
    """Raise FailedPrecondition unless all copies fit. ``pinned`` has the node of some services."""
    sizes = Counter[str]()
    for use in filter(None, map(memory_use, view.nodes())):
        sizes |= Counter(use.task_sizes)
    nodes = sorted((node for node in view.nodes() if not obstacle(node)), key=lambda node: node.id)
    free = {node.id: _free_memory(view, node) for node in nodes}
    # Those without a choice first, or the others could take their room.
    for name in sorted(originals, key=lambda name: (name not in pinned, name)):
        original = originals[name]
        size = sizes[original.present.id] if original.present else 0
        suitable = [n for n in nodes if pinned.get(name, n.id) == n.id and may_run(original, n)]
        for _ in range(original.spec.replicas if size and suitable else 0):
            roomiest = max(suitable, key=lambda node: free[node.id])
            if free[roomiest.id] < size:
                raise FailedPrecondition(
                    f"there is no room for the copy of {name}: a task of it uses "
                    f"{format_bytes(size)} of memory, and node {roomiest.display_name} would "
                    f"have {format_bytes(max(0, free[roomiest.id]))} to spare",
                    advice="name fewer services to rehearse, or add memory",
                )
            free[roomiest.id] -= size


def _free_memory(view: StoreView, node: Node) -> float:
    """What a node can spare; without a limit if it has measured nothing."""
    use = memory_use(node)
    if use is None:
        return float("inf")
    tasks = (task for task in view.tasks_on_node(node.id) if task.is_up)
    return use.room - sum(use.task_sizes.get(task.service_id, 0) for task in tasks)
