"""A day with a deployment each minute, which must leave memory and disk level.

``python -m tests.sim.cluster.day [HOURS]`` runs one, and prints what it measures.
"""

import gc
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import trio
import trio._core._run
from swarmlet.consensus.interface import RaftSettings
from swarmlet.model.logs.settings import RETENTION

from tests.sim.cluster.edges import simulated_edges
from tests.sim.cluster.pipeline import Pipeline
from tests.sim.cluster.world import World


class Usage(NamedTuple):
    """What all nodes use together. ``blocks`` are Python's allocations, of about 100 bytes."""

    blocks: int
    disk_bytes: int
    files: int
    containers: int
    tasks: int


#: How far the minimum of each amount may rise from the middle third of a run to the last.
TOLERANCE = Usage(blocks=3_000, disk_bytes=65_536, files=3, containers=3, tasks=3)


class Day(World):
    """Two managers and a worker without faults. Each tenth deployment is broken and taken back."""

    def __init__(self, root: Path, deployments: int, *, period: float = 60.0) -> None:
        super().__init__(12, root, seconds=deployments * period, nodes=3)
        self._promotions = 1
        self.raft_settings = RaftSettings()
        #: Logs of ended tasks would fill up for a week.
        self.log_retention = "1h"
        self.deployments, self.period = deployments, period
        self.samples: list[Usage] = []
        self.on_sample: Callable[[Usage], object] = lambda _: None

    async def _run(self) -> None:
        async with trio.open_nursery() as self.nursery:
            for machine in self.machines.values():
                self.nursery.start_soon(machine.supervise)
            await self._form_cluster()
            await self._work()
            self.stop()

    async def _work(self) -> None:
        swarm = (await self.call("GET", "/swarm")).body
        spec = swarm["Spec"] | {"Labels": {RETENTION.name: self.log_retention}}
        answer = await self.call("POST", f"/swarm/update?version={swarm['Version']['Index']}", spec)
        self.checks.require(answer.ok, 8, f"the retention is not set: {answer}")
        pipeline, began = Pipeline(self), trio.current_time()
        for version in range(self.deployments):
            is_broken = version % 10 == 9
            self.counts["sent"] += await pipeline.deploy(version, is_broken=is_broken, detach=True)
            await trio.sleep_until(began + (version + 1) * self.period)
            self.samples.append(self._measure())
            self.on_sample(self.samples[-1])
        # A broken version may fail before it is sent.
        is_busy = self.counts["sent"] >= 0.75 * self.deployments
        self.checks.require(is_busy, 8, f"only {self.counts['sent']} deployments were sent")

    def _measure(self) -> Usage:
        """Drop the simulation's own records, then measure."""
        machines = self.machines.values()
        self.story.clear()
        self.checks._starts.clear()
        for machine in machines:
            machine.engine.calls.clear()
        gc.collect()
        files = [file for machine in machines for file in machine.disk.image().items()]
        # The ring of peaks fills for two days. Its own tests show that it stops there.
        sizes = [len(data) for name, data in files if data and not name.startswith("peaks/")]
        return Usage(
            blocks=sys.getallocatedblocks() - 3 * len(self.samples),  # a tuple and two numbers each
            disk_bytes=sum(sizes),
            files=len(sizes),
            containers=sum(len(machine.engine.containers) for machine in machines),
            tasks=trio.lowlevel.current_statistics().tasks_living,
        )

    def simulate(self) -> None:
        trio._core._run._r.seed(self.seed)
        # So that each collection is quick. Undoing it would also thaw what pytest has frozen.
        gc.collect()
        gc.freeze()
        with simulated_edges(self):
            trio.run(self.run, clock=self.clock)


def floors(samples: Sequence[Usage]) -> list[Usage]:
    """The minima in each third. Caches fill in the first, and logs grow between snapshots."""
    third = len(samples) // 3
    parts = (samples[:third], samples[third:-third], samples[-third:])
    return [Usage(*map(min, zip(*part, strict=True))) for part in parts]


def growth(samples: Sequence[Usage]) -> dict[str, int]:
    """The amounts that rose by more than the tolerance, each with its rise."""
    _, middle, last = floors(samples)
    rows = zip(Usage._fields, middle, last, TOLERANCE, strict=True)
    return {name: after - before for name, before, after, most in rows if after - before > most}


def main(hours: float) -> bool:
    """Run and report; returns whether the run has failed."""

    def show(line: str) -> None:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()

    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as root:
        day = Day(Path(root), round(hours * 60))
        day.on_sample = lambda usage: len(day.samples) % 10 or show(f"{len(day.samples)} {usage}")
        day.simulate()
    if day.checks.failure:
        show(str(day.checks.failure))
        return True
    for name, usage in zip(("first", "middle", "last"), floors(day.samples), strict=True):
        show(f"minima of the {name} third: {usage}")
    show(f"{day.counts['sent']} whole deployments; growth: {growth(day.samples) or 'none'}")
    return bool(growth(day.samples))


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]) if sys.argv[1:] else 24))
