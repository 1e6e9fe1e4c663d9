"""Reads from the kernel how much memory and how many processes are left, and who holds them.

The files are in the kernel's memory, and are read without a thread: a node that has run out of
processes cannot start one.
"""

import os
import signal
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from swarmlet.agent.core.counters import cgroup_paths
from swarmlet.agent.tasks.serving import is_in_container
from swarmlet.engine.core.convert import Container
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.cgroups import CONTROLLERS, Cgroup, is_within, read_kernel_file
from swarmlet.node.pressure.core.rule import SupplyLevel
from swarmlet.runtime.system_calls import pidfd_open, pidfd_send_signal


class KernelGauges:
    """The limits that a node's tasks share: the host's, and those of the cgroups above them."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._proc = root / "proc"
        self._cgroups = root / "sys/fs/cgroup"
        #: The cgroups of the running containers, by ID and process.
        self._of_containers: dict[tuple[str, int], dict[Supply, Cgroup]] = {}
        self._above = {supply: set[Cgroup]() for supply in CONTROLLERS}

    @property
    def sees_containers(self) -> bool:
        return bool(self._of_containers)

    def find_cgroups(self, containers: Iterable[Container]) -> bool:
        """Learn the cgroups of the running containers. Returns whether any container is new."""
        known = self._of_containers
        self._of_containers = {}
        for container in containers:
            key = container.id, container.pid
            groups = known[key] if key in known else self._cgroups_of(container)
            if groups is not None:
                self._of_containers[key] = groups
        new = self._of_containers.keys() - known.keys()
        for key in new:
            for supply, group in self._of_containers[key].items():
                if group.parent not in self._above[supply]:
                    self._above[supply].update(group.ancestors)
        return bool(new)

    def parents(self, supply: Supply) -> Counter[Cgroup]:
        """The cgroups into which the engine has put the containers, and how many each has."""
        all_groups = self._of_containers.values()
        return Counter(groups[supply].parent for groups in all_groups if supply in groups)

    def shared_with_daemon(self, group: Cgroup, supply: Supply) -> list[Cgroup]:
        """Those of a cgroup and its ancestors that hold this process, also in one below them."""
        controller = "" if group.unified else CONTROLLERS[supply]
        for line in read_kernel_file(f"{self._proc}/self/cgroup").splitlines():
            _, controllers, path = line.split(":", 2)
            if controller in controllers.split(","):
                return [each for each in (group, *group.ancestors) if is_within(path, each.path)]
        return []

    def machine_size(self, supply: Supply) -> int:
        """The host's memory without swap, or the most processes that it can have."""
        if supply is Supply.MEMORY:
            return self._memory_figures("MemTotal:")[0]
        names = ("pid_max", "threads-max")
        return min(int(read_kernel_file(f"{self._proc}/sys/kernel/{name}")) for name in names)

    def levels(self) -> list[SupplyLevel]:
        """Raises OSError if the host's own figures cannot be read."""
        return [*self._memory_levels(), *self._process_levels()]

    def held(self, container: Container, supply: Supply, place: str = "") -> int | None:
        """What a container holds; None if it has ended, or its cgroup cannot be seen.

        It is None too if the container is outside the cgroup ``place``, whose limit it cannot fill.
        """
        group = (self._cgroups_of(container) or {}).get(supply)
        if group is None or not is_within(group.path, place or "/"):
            return None
        try:
            return group.in_use(supply) + (group.swap_in_use() if supply is Supply.MEMORY else 0)
        except OSError:
            return None

    def program(self, container: Container) -> str:
        """The name of a container's first process; "" if it has ended."""
        try:
            return read_kernel_file(f"{self._proc}/{container.pid}/comm").strip()
        except OSError:
            return ""

    def kill(self, container: Container) -> bool:
        """Kill a container's first process, which ends the others. False if it cannot be reached.

        The engine would need memory and processes for that, and seconds that the node lacks.
        """
        try:
            process = pidfd_open(container.pid)
        except OSError:
            return False
        try:
            # The number may be from another namespace, or have been reused.
            if not is_in_container(container.pid, container.id):
                return False
            pidfd_send_signal(process, signal.SIGKILL)
        except OSError:
            return False
        finally:
            os.close(process)
        return True

    def _cgroups_of(self, container: Container) -> dict[Supply, Cgroup] | None:
        """None if the container's process has ended, or is not known yet."""
        try:
            listed = read_kernel_file(f"{self._proc}/{container.pid}/cgroup")
        except OSError:
            return None
        paths = cgroup_paths(listed, container.id)
        groups = {}
        for supply, controller in CONTROLLERS.items():
            if controller in paths:
                path = paths[controller]
                groups[supply] = Cgroup(f"{self._cgroups}/{controller}", path, unified=False)
            elif "" in paths:
                groups[supply] = Cgroup(str(self._cgroups), paths[""], unified=True)
        return groups

    def _memory_figures(self, *keys: str) -> list[int]:
        words = read_kernel_file(f"{self._proc}/meminfo").split()
        return [int(words[words.index(key) + 1]) * 1024 for key in keys]

    def _memory_levels(self) -> Iterator[SupplyLevel]:
        """Free swap counts as room, since the kernel kills nothing while there is some."""
        total, available, swap, free_swap = self._memory_figures(
            "MemTotal:", "MemAvailable:", "SwapTotal:", "SwapFree:"
        )
        free = available + free_swap + self._zfs_cache()
        yield SupplyLevel(Supply.MEMORY, "", total + swap, free)
        for group in self._above[Supply.MEMORY]:
            limit = group.limit(Supply.MEMORY)
            if limit and limit < total:
                with suppress(OSError):
                    swap_room = group.swap_room(free_swap)
                    free = max(0, limit - group.in_use(Supply.MEMORY)) + swap_room
                    size = limit + group.swap_in_use() + swap_room
                    yield SupplyLevel(Supply.MEMORY, group.path, size, free)

    def _zfs_cache(self) -> int:
        """The cache that ZFS would give up. The kernel does not count it as available."""
        try:
            table = read_kernel_file(f"{self._proc}/spl/kstat/zfs/arcstats")
        except OSError:
            return 0
        figures = {row[0]: row[-1] for row in map(str.split, table.splitlines()) if row}
        return max(0, int(figures.get("size", 0)) - int(figures.get("c_min", 0)))

    def _process_levels(self) -> Iterator[SupplyLevel]:
        """Each thread counts as a process, and so does one that has ended and is not reaped."""
        most = self.machine_size(Supply.PROCESSES)
        existing = int(read_kernel_file(f"{self._proc}/loadavg").split()[3].partition("/")[2])
        yield SupplyLevel(Supply.PROCESSES, "", most, max(0, most - existing))
        for group in self._above[Supply.PROCESSES]:
            if limit := group.limit(Supply.PROCESSES):
                with suppress(OSError):
                    free = max(0, limit - group.in_use(Supply.PROCESSES))
                    yield SupplyLevel(Supply.PROCESSES, group.path, limit, free)
