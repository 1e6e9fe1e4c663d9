"""What a manager answers about taking a node out of service: ``/swarmlet/nodes/{id}/…``.

The daemon encodes these structs, and the commands decode them.
"""

import msgspec


class _Report(msgspec.Struct, frozen=True, rename="pascal"):
    pass


class DrainBudgets(_Report, frozen=True):
    """The disruption budgets and one-off containers that would delay a drain, with warnings."""

    waiting: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    #: How many of ``waiting`` are one-offs, which no list of tasks has.
    one_offs: int = 0


class NodeVisitors(_Report, frozen=True):
    """The web sites that will be, or may be, unreachable for visitors while a node is off.

    Each line says why.
    """

    interrupted: tuple[str, ...] = ()
    doubted: tuple[str, ...] = ()
    #: The seconds that load balancers still get to notice the node's drain, or its return.
    notice_left: float = 0.0

    def lines(self) -> list[str]:
        certain = [f"interrupts {text}" for text in self.interrupted]
        return certain + [f"may interrupt {text}" for text in self.doubted]

    def drain_warnings(self, node: str) -> list[str]:
        start = f"a drained node still serves routes, but switching {node} off"
        return [f"{start} {line}" for line in self.lines()]


class ImageLoss(_Report, frozen=True):
    """A warning that a node holds pushed images which no other node has."""

    message: str


class ImageCopies(_Report, frozen=True):
    """How far other nodes have copied the images of a drained node."""

    #: The copies are not complete: ask again.
    pending: bool = False
    #: Why copying failed.
    problem: str = ""
    #: It failed although an active node could have taken the images.
    failed: bool = False
