"""The memory, disk, inodes and processes of a machine, and how much of them its containers use."""

from collections import defaultdict

import trio
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure import gauges, task_files
from swarmlet.node.pressure.core.rule import Holding, SupplyLevel

from tests.sim.cluster.machine import PROCESS


class Supplies:
    """A supply is without end until a test gives it a size."""

    def __init__(self, engine) -> None:
        self._engine = engine
        self.sizes: dict[Supply, int] = {}
        #: What programs other than tasks use.
        self.outside = defaultdict[Supply, int](int)
        #: By supply and service: what a container holds after some seconds of running.
        self.appetites: dict[tuple[Supply, str], object] = {}
        self._started_at: dict[str, float] = {}
        self._held: dict[tuple[Supply, str], int] = {}

    def held(self, supply: Supply, container_id: str) -> int:
        container = self._engine.containers.get(container_id)
        if container is None:
            return 0
        if not container["State"]["Running"]:
            return self._held.get((supply, container_id), 0) if supply.is_on_disk else 0
        service = container["Config"]["Labels"].get("com.docker.swarm.service.name")
        age = trio.current_time() - self._started_at.setdefault(container_id, trio.current_time())
        appetite = self.appetites.get((supply, service), lambda _: 0)
        self._held[supply, container_id] = min(int(appetite(age)), self.sizes.get(supply, 0))
        return self._held[supply, container_id]

    def levels(self, *, on_disk: bool) -> list[SupplyLevel]:
        levels = []
        for supply, size in self.sizes.items():
            if supply.is_on_disk == on_disk:
                used = sum(self.held(supply, ident) for ident in self._engine.containers)
                free = max(0, size - used - self.outside[supply])
                levels.append(SupplyLevel(supply, "/data" if on_disk else "", size, free))
        return levels


def of(machine) -> Supplies:
    if not hasattr(machine.engine, "supplies"):
        machine.engine.supplies = Supplies(machine.engine)
    return machine.engine.supplies


def _here() -> Supplies:
    return of(PROCESS.get().machine)


def _held(_gauges, container, supply, _place="") -> int:
    return _here().held(supply, container.id)


def _kill(_gauges, container) -> bool:
    PROCESS.get().machine.engine.end(container.id, 137)
    return True


def _measure_tasks(level, tasks, _now) -> list[Holding]:
    """A task with data writes to its volume, and any other one to its container."""
    holdings = []
    for task in tasks:
        amount = _here().held(level.supply, task.details["Id"])
        lasting = amount if task.rank or task.keeps_files else 0
        holding = Holding(task.task_id, amount, rank=task.rank, lasting=lasting)
        holdings.append(holding._replace(writes_data=bool(task.rank)))
    return holdings


REPLACEMENTS = [
    (gauges.KernelGauges, "find_cgroups", lambda _, containers: False),
    (gauges.KernelGauges, "machine_size", lambda _, supply: _here().sizes.get(supply, 0)),
    (gauges.KernelGauges, "levels", lambda _: _here().levels(on_disk=False)),
    (gauges.KernelGauges, "held", _held),
    (gauges.KernelGauges, "program", lambda _, container: ""),
    (gauges.KernelGauges, "kill", _kill),
    (task_files, "disk_levels", lambda _info: _here().levels(on_disk=True)),
    (task_files, "measure_tasks", _measure_tasks),
]
