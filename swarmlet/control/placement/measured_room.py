"""Whether the tasks of a lost node fit on the others, by the memory that nodes have measured.

Most services reserve nothing. Without this, their replacements would fill the next node, and take
its healthy replicas with them.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.control.nodeset import NodeInfo
from swarmlet.model.objects import Node
from swarmlet.model.pressure import MemoryUse


class MeasuredRoom:
    """The room on nodes for the tasks of the ``lost`` ones."""

    def __init__(self, lost: Iterable[Node]) -> None:
        self._lost_sizes = Counter[str]()
        for use in filter(None, map(memory_use, lost)):
            self._lost_sizes |= Counter(use.task_sizes)

    def task_size(self, service_id: str) -> int:
        """What a task of a service used on the lost nodes; 0 if that is not known."""
        return self._lost_sizes[service_id]

    def fits(self, service_id: str, load: NodeInfo) -> bool:
        """Whether one more task of a service fits on a node. What was not measured fits."""
        use = memory_use(load.node)
        size = self.task_size(service_id)
        if use is None or not size:
            return True
        # A replacement that has only just started will grow to the size of its predecessor.
        taken = sum(
            count * max(use.task_sizes.get(other, 0), self.task_size(other))
            for other, count in load.services.items()
        )
        return taken + size <= use.room


class Leftover(NamedTuple):
    """The tasks of a service that would find no room, and the memory that they use together."""

    service_id: str
    tasks: int
    size: int


def leftovers(lost: NodeInfo, targets: dict[str, list[NodeInfo]]) -> list[Leftover]:
    """What would not fit if a node were lost. ``targets`` has the nodes for each service to move.

    The targets get the tasks that fit, so they must be copies.
    """
    room = MeasuredRoom([lost.node])
    found = []
    for service_id in sorted(targets, key=lambda ident: (-room.task_size(ident), ident)):
        waiting = lost.services[service_id]
        for load in targets[service_id]:
            while waiting and room.fits(service_id, load):
                load.services[service_id] = load.services.get(service_id, 0) + 1
                waiting -= 1
        if waiting:
            found.append(Leftover(service_id, waiting, waiting * room.task_size(service_id)))
    return found


def memory_use(node: Node) -> MemoryUse | None:
    return node.description.memory_use if node.description else None
