"""What a node can run short of, how it reports that, and the setting that lets it end tasks."""

import enum
from typing import Final

import msgspec

from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.quantities import format_bytes, parse_bool
from swarmlet.model.specs import TaskSpec

END_TASKS: Final = Label(
    "swarmlet.pressure.end-tasks",
    parse_bool,
    "--end-runaway-tasks",
    "",
    "Nodes end a task that is about to use up their memory, disk or processes (default: on).",
    (Place.CLUSTER,),
    since="0.7",
)
GROUP: Final = LabelGroup((END_TASKS,))


class Supply(enum.StrEnum):
    """Something that all tasks of a node draw on. The values are stored, and shown to users."""

    MEMORY = "memory"
    DISK = "disk space"
    INODES = "inodes"
    PROCESSES = "processes"

    @property
    def is_on_disk(self) -> bool:
        """Whether a task leaves it in use when its processes end."""
        return self in {Supply.DISK, Supply.INODES}

    def format_amount(self, amount: int) -> str:
        if self in {Supply.MEMORY, Supply.DISK}:
            return format_bytes(amount)
        return f"{amount} {self}"

    def margin(self, size: int) -> float:
        """A node that has ``size`` in all is short when less than this is free."""
        share, largest = _MARGINS[self]
        return min(size * share, largest)


#: The margin is a share of the whole, up to an amount.
_MARGINS: Final = {
    Supply.MEMORY: (1 / 12, 1 << 30),
    Supply.PROCESSES: (1 / 8, 4_000),
    Supply.DISK: (1 / 20, 1 << 30),
    Supply.INODES: (1 / 10, 50_000),
}


class SupplyHolder(msgspec.Struct, frozen=True, kw_only=True):
    """A task, by a name such as ``db.1``, and how much of a supply it held."""

    task_id: str
    name: str
    service: str
    amount: int = 0


class Shortage(msgspec.Struct, frozen=True, kw_only=True):
    """A supply that a node is short of, or that has lately cost a task its processes.

    The figures are the present ones while it lasts, and otherwise those of the last harm.
    """

    supply: Supply
    #: The folder of a disk; "" for the other supplies.
    path: str = ""
    size: int
    free: int
    is_present: bool = False
    #: So little is left that tasks get no more.
    is_exhausted: bool = False
    #: The tasks that held most, the largest first, and what was held outside all tasks.
    holders: tuple[SupplyHolder, ...] = ()
    outside: int = 0
    #: The task whose growth explains it, if there is one.
    culprit: SupplyHolder | None = None
    #: The tasks that the node has ended, and those in which the kernel has killed a process.
    ended: tuple[SupplyHolder, ...] = ()
    killed: tuple[SupplyHolder, ...] = ()
    #: The ended tasks whose containers the node has deleted.
    cleared: tuple[SupplyHolder, ...] = ()


class MemoryUse(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A node's memory without its caches, roughly, as it was last measured."""

    #: What its tasks can use together before it is short.
    room: int
    #: What one task uses there, by the ID of its service. A task's sidecars count as part of it.
    task_sizes: dict[str, int] = {}


def mounts_data(spec: TaskSpec) -> bool:
    """Whether a task may write to a volume, or to a folder of its host."""
    return any(mount.type != "tmpfs" and not mount.read_only for mount in spec.container.mounts)
