"""Connections to services: nodes forward them by their real plans, and count them."""

from collections import Counter
from pathlib import Path
from typing import NamedTuple

import trio
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.net.plan.services import ServicePlans, plan_services
from swarmlet.net.plan.topology import Topology
from swarmlet.net.plan.traffic import PacketCounts

from tests.sim.cluster.engine import Kernel
from tests.sim.cluster.machine import PROCESS


class Connection(NamedTuple):
    """An open client connection to the task at ``address``, which runs in ``container``."""

    address: str
    container: dict
    pid: int
    since: float

    @property
    def is_open(self) -> bool:
        return self.container["State"]["Pid"] == self.pid


class MeteringKernel(Kernel):
    """A fake forwarder that holds clients of sleeping services, and counts connections."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.machine = PROCESS.get().machine
        self.plans = ServicePlans()
        self.opened, self.failed = Counter(), Counter()
        self.on_applied = self.on_held = lambda *_: None

    def set_tables(self, tables) -> None:
        super().set_tables(tables)
        topology = Topology(
            tables.me, tables.data_port, tables.peers.values(), tables.networks.values(), None
        )
        self.plans = plan_services(topology, tables, ServicePlans())
        self.on_applied(self.plans.whole, len(tables.peers))

    async def counters(self) -> dict[str, PacketCounts]:
        await trio.lowlevel.checkpoint()
        metered = self.plans.whole.metered.values()
        return {
            a: PacketCounts(self.opened[a], self.failed[a]) for s in metered for a in s.addresses
        }

    async def connections(self, addresses) -> dict[str, ConnectionCounts]:
        await trio.lowlevel.checkpoint()
        kept = self.machine.world.automation.kept_connection
        is_here = kept and kept.is_open and kept.address in addresses
        return {kept.address: ConnectionCounts(open=1)} if is_here else {}

    async def watch_held_packets(self, notify, on_listening) -> None:
        self.on_held = notify
        on_listening()
        await trio.sleep_forever()


def _kernels(world) -> list[MeteringKernel]:
    memberships = filter(None, (machine.membership for machine in world.machines.values()))
    return [membership.agent.forwarder for membership in memberships]


def connect(world, port: int) -> Connection | None:
    """Connect to a published port of a random node; returns None if no task accepts."""
    kernels = [kernel for kernel in _kernels(world) if kernel.tables]
    if not kernels:
        return None
    entry = world.rng.choice(kernels)
    frontends = entry.plans.whole.frontends
    backends = frontends.balanced.get(f"tcp . {port}")
    if not backends:
        for service in entry.tables.services.values():
            if service.id in frontends.held and service.ports[0].published == port:
                entry.on_held(service.id, "192.0.2.1")
        return None
    (address,) = world.rng.choices([b.address for b in backends], [b.weight for b in backends])
    task = next(
        t for t in entry.tables.tasks.values() if address in {a.address for a in t.attachments}
    )
    for kernel in kernels:
        for container in kernel.machine.engine.running():
            if container["Name"] == f"/{task.name}":
                kernel.opened[address] += 1
                if container["Image"].startswith("serves"):
                    return Connection(
                        address, container, container["State"]["Pid"], trio.current_time()
                    )
                kernel.failed[address] += 1
    return None
