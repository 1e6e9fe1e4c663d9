"""Reads counters from the kernel's files: a host's, and those of containers by their processes.

An engine would answer the same in milliseconds a container. This takes a fifth of one, most of it
in the kernel, and blocks: it is for a thread.
"""

import functools
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.agent import counters
from swarmlet.agent.counters import CgroupFiles, UsageCounters
from swarmlet.clock import SECOND, Seconds

#: Nanoseconds of a tick, in which /proc/stat counts.
_TICK: Final = SECOND // os.sysconf("SC_CLK_TCK")

#: What network cards are called, where nothing else tells them from what is made of software.
_CARDS: Final = ("en", "eth", "wl", "ib")

#: Bytes that are read at once: the kernel gives a page of most of its files.
_PIECE: Final = 16_384


class ContainerProcess(NamedTuple):
    """A container by its first process."""

    container_id: str
    pid: int


class KernelCounters:
    """``root`` is where /proc and /sys are."""

    def __init__(
        self, root: Path = Path("/"), *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._proc = f"{root}/proc"
        self._sys = f"{root}/sys"
        self._clock = clock
        self._cgroups_by_process: dict[ContainerProcess, CgroupFiles] = {}

    def read(
        self, processes: Mapping[str, ContainerProcess]
    ) -> tuple[UsageCounters, dict[str, UsageCounters]]:
        """The host's, and the containers' by whatever names them; of some there may be none."""
        cached = self._cgroups_by_process  # two threads may read at once
        self._cgroups_by_process = {
            process: cached[process] for process in processes.values() if process in cached
        }
        host_namespace = self._namespace("self")
        samples = {
            name: self._container(process, host_namespace) for name, process in processes.items()
        }
        return self._host(), {
            name: sample for name, sample in samples.items() if sample is not None
        }

    def _container(self, process: ContainerProcess, host_namespace: int) -> UsageCounters | None:
        """None: it has ended, or its control group is not to be seen from here."""
        try:
            group = self._place(process)
            if group is None:
                return None
            timestamp, cpu = Seconds(self._clock()), self._group(group.cpu)
            memory, parts = self._group(group.memory), self._group(group.memory_parts)
            # One in its host's network has no traffic of its own.
            shared = self._namespace(process.pid) == host_namespace
            devices = (
                {} if shared else counters.parse_network_io(self._read_proc(process.pid, "net/dev"))
            )
        except OSError:
            return None
        received, sent = counters.sum_io(devices.values())
        read, written = self._blocks(group)
        return UsageCounters(
            at=timestamp,
            cpu=counters.parse_cpu_time(cpu, unified=group.unified),
            memory=max(0, int(memory) - counters.parse_page_cache(parts, unified=group.unified)),
            received=received,
            sent=sent,
            read=read,
            written=written,
        )

    def _place(self, process: ContainerProcess) -> CgroupFiles | None:
        """A container stays in its group."""
        group = self._cgroups_by_process.get(process)
        if group is None:
            group = counters.parse_cgroup(
                self._read_proc(process.pid, "cgroup"), process.container_id
            )
            if group is not None:
                self._cgroups_by_process[process] = group
        return group

    def _blocks(self, group: CgroupFiles) -> tuple[int, int]:
        """Not every host counts them by group."""
        try:
            return counters.parse_block_io(self._group(group.blocks), unified=group.unified)
        except OSError:
            return 0, 0

    def _host(self) -> UsageCounters:
        timestamp, processors = Seconds(self._clock()), _text(f"{self._proc}/stat")
        received, sent = self._sum(
            "class/net", counters.parse_network_io(self._read_proc("self", "net/dev"))
        )
        read, written = self._sum("block", counters.parse_disk_io(_text(f"{self._proc}/diskstats")))
        return UsageCounters(
            at=timestamp,
            cpu=counters.parse_host_cpu_time(processors, _TICK),
            memory=counters.parse_host_memory(_text(f"{self._proc}/meminfo")),
            received=received,
            sent=sent,
            read=read,
            written=written,
        )

    def _sum(self, kind: str, devices: Mapping[str, tuple[int, int]]) -> tuple[int, int]:
        """Of real devices: what is made of them (bridges, tunnels, volumes) counts the same again.

        A host that is a container has none, but a network card all the same.
        """
        real = [name for name in devices if _is_real(f"{self._sys}/{kind}/{name}")]
        cards = real or [name for name in devices if name.startswith(_CARDS)]
        return counters.sum_io(devices[name] for name in cards)

    def _namespace(self, pid: int | str) -> int:
        return os.stat(f"{self._proc}/{pid}/ns/net").st_ino  # noqa: PTH116 - as _text

    def _read_proc(self, pid: int | str, name: str) -> str:
        return _text(f"{self._proc}/{pid}/{name}")

    def _group(self, name: str) -> str:
        return _text(f"{self._sys}/fs/cgroup/{name}")


@functools.lru_cache(maxsize=4096)
def _is_real(device: str) -> bool:
    """Whether it is hardware, or a hypervisor's idea of it. That never changes."""
    return Path(device, "device").exists()


def _text(path: str) -> str:
    """A file of the kernel's; Path.read_text takes four times as long. Raises OSError."""
    file = os.open(path, os.O_RDONLY)
    try:
        parts = iter(lambda: os.read(file, _PIECE), b"")
        return b"".join(parts).decode("ascii", "replace")
    finally:
        os.close(file)
