"""Parses the kernel's usage counters, and computes the usage between two samples. Pure.

There are two versions of control groups. On a host that mounts both, version 1 has the counters.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.dashboard import ResourceUsage
from swarmlet.model.json_types import JsonObject
from swarmlet.runtime.clock import Seconds

#: The names of the I/O byte counters in both cgroup versions and in engines' statistics.
_IO_FIELDS: Final = {
    "rbytes": "read",
    "Read": "read",
    "read": "read",
    "wbytes": "written",
    "Write": "written",
    "write": "written",
}

#: Bytes of a sector in /proc/diskstats, whatever the disk has.
SECTOR: Final = 512


class UsageCounters(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of cumulative usage counters; ``memory`` and ``page_cache`` are current values.

    ``at`` is a monotonic time; ``cpu`` is in nanoseconds, ``memory_kills`` in processes, the rest
    in bytes. ``memory_peak`` is the most since the start, with the page cache; 0 if unknown.
    """

    at: Seconds
    cpu: int = 0
    memory: int = 0
    received: int = 0
    sent: int = 0
    read: int = 0
    written: int = 0
    memory_kills: int = 0
    memory_peak: int = 0
    page_cache: int = 0
    #: The present number of processes and threads; 0 if they were not counted.
    processes: int = 0


def usage_between(before: UsageCounters | None, after: UsageCounters) -> ResourceUsage:
    """The usage per second between two samples. A counter that was reset gives 0."""
    if before is None or before.at >= after.at:
        return ResourceUsage(memory=after.memory, processes=after.processes)
    seconds = after.at - before.at

    def rate(old: int, new: int) -> int:
        return max(0, round((new - old) / seconds))

    return ResourceUsage(
        cpu=rate(before.cpu, after.cpu),
        memory=after.memory,
        received=rate(before.received, after.received),
        sent=rate(before.sent, after.sent),
        read=rate(before.read, after.read),
        written=rate(before.written, after.written),
        processes=after.processes,
    )


def most_memory_between(before: UsageCounters, after: UsageCounters) -> int:
    """The highest memory use between two samples, as far as the kernel's peak counter shows it."""
    if after.memory_peak <= before.memory_peak:
        return after.memory  # the peak is from an earlier time
    # The larger cache, or a task that only reads files would seem to need their size.
    page_cache = max(before.page_cache, after.page_cache)
    return max(after.memory, after.memory_peak - page_cache)


# --- control groups -----------------------------------------------------------------------------


class CgroupFiles(NamedTuple):
    """Files of a control group, below /sys/fs/cgroup, and whether they are of version 2."""

    cpu: str
    memory: str
    memory_parts: str
    memory_events: str
    memory_peak: str
    blocks: str
    processes: str
    unified: bool


def parse_cgroup(text: str, container_id: str) -> CgroupFiles | None:
    """Find the files of a container's cgroup in /proc/PID/cgroup of one of its processes.

    Child groups that the container created are included. Returns None if the cgroup path does not
    contain the container's ID.
    """
    paths = cgroup_paths(text, container_id)
    if {"cpuacct", "memory", "blkio"} <= paths.keys():
        memory = f"memory{paths['memory']}/memory"
        return CgroupFiles(
            cpu=f"cpuacct{paths['cpuacct']}/cpuacct.usage",
            memory=f"{memory}.usage_in_bytes",
            memory_parts=f"{memory}.stat",
            memory_events=f"{memory}.oom_control",
            memory_peak=f"{memory}.max_usage_in_bytes",
            blocks=f"blkio{paths['blkio']}/blkio.throttle.io_service_bytes_recursive",
            processes=f"pids{paths.get('pids', paths['memory'])}/pids.current",
            unified=False,
        )
    if "" not in paths:
        return None
    folder = paths[""].lstrip("/")
    return CgroupFiles(
        cpu=f"{folder}/cpu.stat",
        memory=f"{folder}/memory.current",
        memory_parts=f"{folder}/memory.stat",
        memory_events=f"{folder}/memory.events",
        memory_peak=f"{folder}/memory.peak",
        blocks=f"{folder}/io.stat",
        processes=f"{folder}/pids.current",
        unified=True,
    )


def parse_freezer(text: str, container_id: str) -> str | None:
    """Like :func:`parse_cgroup`, for the file that freezes the container."""
    paths = cgroup_paths(text, container_id)
    if "freezer" in paths:
        return f"freezer{paths['freezer']}/freezer.state"
    return f"{paths[''].lstrip('/')}/cgroup.freeze" if "" in paths else None


def cgroup_paths(text: str, container_id: str) -> dict[str, str]:
    """A container's cgroup paths by controller; the key for cgroup version 2 is ""."""
    paths: dict[str, str] = {}
    for line in text.splitlines():
        _, controllers, path = line.split(":", 2)
        before, matched_id, after = path.partition(container_id)
        if matched_id:
            group_path = before + matched_id + after.partition("/")[0]
            paths |= dict.fromkeys(controllers.split(","), group_path)
    return paths


def parse_cpu_time(text: str, *, unified: bool) -> int:
    """Parse the CPU time in nanoseconds from cpu.stat or cpuacct.usage."""
    return parse_field(text, "usage_usec") * 1000 if unified else int(text or 0)


def parse_page_cache(text: str, *, unified: bool) -> int:
    """Parse the bytes of reclaimable page cache from memory.stat.

    The kernel counts them as used, but ``docker stats`` and swarmlet subtract them.
    """
    return parse_field(text, "inactive_file" if unified else "total_inactive_file")


def parse_field(text: str, name: str) -> int:
    """The number in the line ``name NUMBER`` of a text; 0 if there is no such line."""
    _, _, rest = f"\n{text}".partition(f"\n{name} ")
    return int(rest.partition("\n")[0] or 0)


def parse_block_io(text: str, *, unified: bool) -> tuple[int, int]:
    """Parse a cgroup's bytes read and written from io.stat or blkio.throttle.io_service_bytes."""
    sums = {"read": 0, "written": 0}
    for line in text.splitlines():
        _, *words = line.split()
        if unified:
            pairs = [word.partition("=")[::2] for word in words]
        else:  # "8:0 Read 123", and at the end "Total 123"
            pairs = [(words[0], words[1])] if len(words) == 2 else []
        for name, value in pairs:
            if name in _IO_FIELDS:
                sums[_IO_FIELDS[name]] += int(value)
    return sums["read"], sums["written"]


# --- the host -----------------------------------------------------------------------------------


def parse_network_io(text: str) -> dict[str, tuple[int, int]]:
    """Bytes received and sent by each device of a network namespace but loopback (net/dev)."""
    by_interface: dict[str, tuple[int, int]] = {}
    for line in text.splitlines()[2:]:
        name, _, numbers = line.partition(":")
        if name.strip() != "lo":
            values = numbers.split()
            by_interface[name.strip()] = (int(values[0]), int(values[8]))
    return by_interface


def sum_io(pairs: Iterable[tuple[int, int]]) -> tuple[int, int]:
    first = second = 0
    for left, right in pairs:
        first += left
        second += right
    return first, second


def parse_host_cpu_time(text: str, tick: int) -> int:
    """Parse a host's busy CPU time in nanoseconds from /proc/stat; ``tick`` is a tick's length.

    I/O wait is not busy time, and guest time is already part of user time.
    """
    user, nice, system, _, _, *interrupts = (int(n) for n in text.split("\n", 1)[0].split()[1:8])
    return (user + nice + system + sum(interrupts)) * tick


def parse_host_memory(text: str) -> int:
    """Parse the bytes of memory in use, total minus available, from /proc/meminfo."""
    words = text.split()
    total, available = (int(words[words.index(key) + 1]) for key in ("MemTotal:", "MemAvailable:"))
    return (total - available) * 1024


def parse_disk_io(text: str) -> dict[str, tuple[int, int]]:
    """Bytes read from and written to each disk, partition and the like (/proc/diskstats)."""
    lines = (line.split() for line in text.splitlines())
    return {line[2]: (int(line[5]) * SECTOR, int(line[9]) * SECTOR) for line in lines}


# --- the engine ---------------------------------------------------------------------------------


def parse_engine_stats(stats: JsonObject, timestamp: Seconds) -> UsageCounters:
    """Parse usage counters from the engine's response to ``/containers/ID/stats``."""
    memory = stats.get("memory_stats") or {}
    parts = memory.get("stats") or {}
    dropped = parts.get("total_inactive_file", parts.get("inactive_file", 0))
    networks = (stats.get("networks") or {}).values()
    received, sent = sum_io((network["rx_bytes"], network["tx_bytes"]) for network in networks)
    io_bytes: Counter[str] = Counter()
    for entry in (stats.get("blkio_stats") or {}).get("io_service_bytes_recursive") or ():
        io_bytes[_IO_FIELDS.get(entry["op"], "")] += entry["value"]
    return UsageCounters(
        at=timestamp,
        cpu=stats["cpu_stats"]["cpu_usage"]["total_usage"],
        memory=max(0, memory.get("usage", 0) - dropped),
        received=received,
        sent=sent,
        read=io_bytes["read"],
        written=io_bytes["written"],
        processes=(stats.get("pids_stats") or {}).get("current", 0),
    )
