"""Reads from the kernel how much memory and how many processes are left, and who holds them.

The files are in the kernel's memory, and are read without a thread: a node that has run out of
processes cannot start one.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from swarmlet.agent.core.counters import cgroup_paths, parse_field
from swarmlet.agent.tasks.serving import is_in_container
from swarmlet.engine.core.convert import Container
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.core.rule import SupplyLevel

_CONTROLLERS: Final = {Supply.MEMORY: "memory", Supply.PROCESSES: "pids"}


class _Cgroup(NamedTuple):
    """A cgroup: the mount of its hierarchy, its path there, and whether it is of version 2."""

    hierarchy: str
    path: PurePosixPath
    unified: bool

    def read(self, name: str) -> str:
        return _read(f"{self.hierarchy}{self.path}/{name}")

    def limit(self, name: str) -> int | None:
        try:
            return int(self.read(name))
        except (OSError, ValueError):  # it lacks the controller, or says "max"
            return None


class KernelGauges:
    """The limits that a node's tasks share: the host's, and those of the cgroups above them."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._proc = root / "proc"
        self._cgroups = root / "sys/fs/cgroup"
        self._above: dict[Supply, list[_Cgroup]] = {}

    @property
    def knows_cgroups(self) -> bool:
        return bool(self._above)

    def find_cgroups(self, container: Container) -> None:
        """Learn from a running container where its engine puts containers."""
        for supply in _CONTROLLERS:
            if own := self._cgroup_of(container, supply):
                self._above[supply] = [own._replace(path=path) for path in own.path.parents]

    def levels(self) -> list[SupplyLevel]:
        """Raises OSError if the host's own figures cannot be read."""
        return [*self._memory_levels(), *self._process_levels()]

    def held(self, container: Container, supply: Supply) -> int | None:
        """What a container holds; None if it has ended, or its cgroup cannot be seen."""
        with suppress(OSError):
            if group := self._cgroup_of(container, supply):
                if supply is Supply.PROCESSES:
                    return int(group.read("pids.current"))
                return _memory_in_use(group) + _swap_in_use(group)
        return None

    def kill(self, container: Container) -> bool:
        """Kill a container's first process, which ends the others. False if it cannot be reached.

        The engine would need memory and processes for that, and seconds that the node lacks.
        """
        try:
            process = os.pidfd_open(container.pid)
        except OSError:
            return False
        try:
            # The number may be from another namespace, or have been reused.
            if not is_in_container(container.pid, container.id):
                return False
            signal.pidfd_send_signal(process, signal.SIGKILL)
        except OSError:
            return False
        finally:
            os.close(process)
        return True

    def _cgroup_of(self, container: Container, supply: Supply) -> _Cgroup | None:
        try:
            paths = cgroup_paths(_read(f"{self._proc}/{container.pid}/cgroup"), container.id)
        except OSError:
            return None
        controller = _CONTROLLERS[supply]
        if controller in paths:
            path = PurePosixPath(paths[controller])
            return _Cgroup(f"{self._cgroups}/{controller}", path, unified=False)
        if "" in paths:
            return _Cgroup(str(self._cgroups), PurePosixPath(paths[""]), unified=True)
        return None

    def _memory_levels(self) -> Iterator[SupplyLevel]:
        """Free swap counts as room, since the kernel kills nothing while there is some."""
        words = _read(f"{self._proc}/meminfo").split()
        total, available, swap, free_swap = (
            int(words[words.index(key) + 1]) * 1024
            for key in ("MemTotal:", "MemAvailable:", "SwapTotal:", "SwapFree:")
        )
        free = available + free_swap + self._zfs_cache()
        yield SupplyLevel(Supply.MEMORY, "", total + swap, free)
        for group in self._above.get(Supply.MEMORY, ()):
            limit = group.limit("memory.max" if group.unified else "memory.limit_in_bytes")
            if limit and limit < total:
                with suppress(OSError):
                    swap_room = _swap_room(group, free_swap)
                    free = max(0, limit - _memory_in_use(group)) + swap_room
                    size = limit + _swap_in_use(group) + swap_room
                    yield SupplyLevel(Supply.MEMORY, str(group.path), size, free)

    def _zfs_cache(self) -> int:
        """The cache that ZFS would give up. The kernel does not count it as available."""
        try:
            rows = map(str.split, _read(f"{self._proc}/spl/kstat/zfs/arcstats").splitlines())
        except OSError:
            return 0
        figures = {row[0]: row[-1] for row in rows if row}
        return max(0, int(figures.get("size", 0)) - int(figures.get("c_min", 0)))

    def _process_levels(self) -> Iterator[SupplyLevel]:
        """Each thread counts as a process, and so does one that has ended and is not reaped."""
        most = min(int(_read(f"{self._proc}/sys/kernel/{n}")) for n in ("pid_max", "threads-max"))
        existing = int(_read(f"{self._proc}/loadavg").split()[3].partition("/")[2])
        yield SupplyLevel(Supply.PROCESSES, "", most, max(0, most - existing))
        for group in self._above.get(Supply.PROCESSES, ()):
            if limit := group.limit("pids.max"):
                with suppress(OSError):
                    free = max(0, limit - int(group.read("pids.current")))
                    yield SupplyLevel(Supply.PROCESSES, str(group.path), limit, free)


def _memory_in_use(group: _Cgroup) -> int:
    """The memory of a cgroup without the caches, which the kernel drops before it kills."""
    parts = group.read("memory.stat")
    if not group.unified:  # its figure for the kernel's own memory includes caches
        return parse_field(parts, "total_rss") + parse_field(parts, "total_shmem")
    caches = ("active_file", "inactive_file", "slab_reclaimable")
    cached = sum(parse_field(parts, name) for name in caches)
    return max(0, int(group.read("memory.current")) - cached)


def _swap_in_use(group: _Cgroup) -> int:
    if group.unified:
        return group.limit("memory.swap.current") or 0
    return parse_field(group.read("memory.stat"), "total_swap")


def _swap_room(group: _Cgroup, free_swap: int) -> int:
    if not free_swap or group.limit("memory.swappiness") == 0:
        return 0
    if group.unified:
        limit = group.limit("memory.swap.max")
    elif (both := group.limit("memory.memsw.limit_in_bytes")) is not None:
        limit = both - int(group.read("memory.limit_in_bytes"))
    else:
        limit = None
    return free_swap if limit is None else max(0, min(free_swap, limit - _swap_in_use(group)))


def _read(path: str) -> str:
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - a Path costs more than the read
        return file.read().decode("ascii", "replace")
