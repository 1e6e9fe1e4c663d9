"""Samples the hosts' memory, file descriptors and disk use, to detect leaks."""

import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tests.e2e.chaos.disks import FILLER
from tests.e2e.cluster import Cluster
from tests.e2e.crowd import Crowd

#: Seconds between two samples.
INTERVAL: Final = 3.0

#: Seconds for a process to fill its caches, and seconds of samples that a trend needs.
WARM_UP: Final = 120.0
LONG_ENOUGH: Final = 600.0

PROGRAMS: Final = ("daemon", "swarmlet.net.resolver")


class Resource(NamedTuple):
    """A measured resource: its unit, its upper limit, and how far its minimum may rise."""

    unit: str
    ceiling: float
    rise: float


MEMORY: Final = Resource("MB of memory", ceiling=250, rise=12)
DESCRIPTORS: Final = Resource("descriptors", ceiling=400, rise=10)
#: A manager may keep a log of 16 MB beyond a snapshot.
DISK: Final = Resource("MB of disk", ceiling=96, rise=16)


class Sample(NamedTuple):
    at: float
    amount: float


def floors(samples: Sequence[Sample]) -> list[float]:
    """Return the minimum in each third of the samples after warm-up; [] if there are too few.

    Load and faults make peaks, and a log grows until the next snapshot. A leak lifts the floor.
    """
    warm = [sample for sample in samples if sample.at >= samples[0].at + WARM_UP]
    if not warm or warm[-1].at - warm[0].at < LONG_ENOUGH:
        return []
    third = len(warm) // 3
    parts = (warm[:third], warm[third:-third], warm[-third:])
    return [min(sample.amount for sample in part) for part in parts]


def is_leak(samples: Sequence[Sample], resource: Resource) -> bool:
    """Whether usage exceeded the ceiling, or its minimum rose steadily and too far."""
    if max(sample.amount for sample in samples) > resource.ceiling:
        return True
    if not (levels := floors(samples)):
        return False
    first, middle, last = levels
    return last - first > resource.rise and min(middle - first, last - middle) > resource.rise / 4


def measure(pid: int) -> dict[Resource, float]:
    """Return a process's memory and descriptor count. Raises OSError or LookupError if gone."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    status = dict(line.split(":", 1) for line in lines)
    descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return {MEMORY: int(status["VmRSS"].split()[0]) / 1024, DESCRIPTORS: descriptors}


def megabytes_in(folder: Path) -> float:
    """The size of the files below a folder, apart from the full-disk fault's filler file."""
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in set(names) - {FILLER}:
            with suppress(FileNotFoundError):
                blocks += Path(parent, name).lstat().st_blocks
    return blocks * 512 / 2**20


class Trends(Crowd):
    """Samples each daemon and resolver for as long as it lives, and each host's state directory."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._cluster = cluster
        self._series: dict[tuple[str, Resource], list[Sample]] = {}
        self._threads = [threading.Thread(target=self._run)]

    def leaks(self) -> list[str]:
        """Describe each series of samples that looks like a leak."""
        series = dict(self._series).items()
        return [_describe(*key, samples) for key, samples in series if is_leak(samples, key[1])]

    def summary(self) -> list[str]:
        """Describe each resource's highest series, and all that are long enough for a trend."""
        series = dict(self._series)
        by_peak = sorted(series, key=lambda key: max(sample.amount for sample in series[key]))
        highest = {resource: (owner, resource) for owner, resource in by_peak}.values()
        shown = [key for key in sorted(series) if key in highest or floors(series[key])]
        return [_describe(*key, series[key]) for key in shown]

    def _run(self) -> None:
        while not self._stop.wait(INTERVAL):
            for host in self._cluster.hosts:
                self._sample(host)

    def _sample(self, host: str) -> None:
        now, disk = time.monotonic(), self._cluster.playground.layout.host(host).state_dir
        self._add(host, DISK, Sample(now, megabytes_in(disk)))
        for program in PROGRAMS:
            for pid in self._cluster.processes(host, program):
                with suppress(OSError, LookupError):
                    for resource, amount in measure(pid).items():
                        self._add(f"{host} {program} {pid}", resource, Sample(now, amount))

    def _add(self, owner: str, resource: Resource, sample: Sample) -> None:
        self._series[owner, resource] = [*self._series.get((owner, resource), ()), sample]


def _describe(owner: str, resource: Resource, samples: Sequence[Sample]) -> str:
    peak, seconds = max(sample.amount for sample in samples), samples[-1].at - samples[0].at
    trend = ", ".join(f"{level:.1f}" for level in floors(samples)) or "not known yet"
    return f"{owner}: at most {peak:.1f} {resource.unit} in {seconds:.0f} s, floors {trend}"
