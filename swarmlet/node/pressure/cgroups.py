"""Reads the cgroups of containers and those above them, in either version. All calls are quick."""

from typing import Final, NamedTuple

from swarmlet.agent.core.counters import parse_field
from swarmlet.model.pressure import Supply

CONTROLLERS: Final = {Supply.MEMORY: "memory", Supply.PROCESSES: "pids"}


class Cgroup(NamedTuple):
    """A cgroup: the mount of its hierarchy, its path there, and whether it is of version 2.

    The path is a text, as the kernel lists it. Comparing Paths would cost more than all the reads.
    """

    hierarchy: str
    path: str
    unified: bool

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]

    @property
    def parent(self) -> "Cgroup":
        """The root is its own parent."""
        return Cgroup(self.hierarchy, self.path.rpartition("/")[0] or "/", self.unified)

    @property
    def ancestors(self) -> list["Cgroup"]:
        parent = self.parent
        return [] if parent == self else [parent, *parent.ancestors]

    def file(self, name: str) -> str:
        return f"{self.hierarchy}{self.path}/{name}"

    def read(self, name: str) -> str:
        return read_kernel_file(self.file(name))

    def number(self, name: str) -> int | None:
        try:
            return int(self.read(name))
        except (OSError, ValueError):  # it lacks the controller, or says "max"
            return None

    def limit_name(self, supply: Supply) -> str:
        if supply is Supply.PROCESSES:
            return "pids.max"
        return "memory.max" if self.unified else "memory.limit_in_bytes"

    def limit(self, supply: Supply) -> int | None:
        return self.number(self.limit_name(supply))

    def in_use(self, supply: Supply) -> int:
        """Its processes, or its memory without the caches, which the kernel drops before it kills.

        Raises OSError.
        """
        if supply is Supply.PROCESSES:
            return int(self.read("pids.current"))
        parts = self.read("memory.stat")
        if not self.unified:  # its figure for the kernel's own memory includes caches
            return parse_field(parts, "total_rss") + parse_field(parts, "total_shmem")
        caches = ("active_file", "inactive_file", "slab_reclaimable")
        cached = sum(parse_field(parts, name) for name in caches)
        return max(0, int(self.read("memory.current")) - cached)

    def swap_in_use(self) -> int:
        if self.unified:
            return self.number("memory.swap.current") or 0
        return parse_field(self.read("memory.stat"), "total_swap")

    def swap_room(self, free_swap: int) -> int:
        if not free_swap or self.number("memory.swappiness") == 0:
            return 0
        if self.unified:
            limit = self.number("memory.swap.max")
        elif (both := self.number("memory.memsw.limit_in_bytes")) is not None:
            limit = both - int(self.read("memory.limit_in_bytes"))
        else:
            limit = None
        return free_swap if limit is None else max(0, min(free_swap, limit - self.swap_in_use()))


def is_within(path: str, outer: str) -> bool:
    """Whether the path of a cgroup is ``outer``, or lies below it."""
    return outer in {"/", path} or path.startswith(f"{outer}/")


def read_kernel_file(path: str) -> str:
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - a Path costs more than the read
        return file.read().decode("ascii", "replace")
