#!/usr/bin/env -S sh -c 'exec "$(dirname "$0")/../../.venv/bin/python" "$0" "$@"'
"""Measure programming a node's forwarding: 100 services of 10 tasks, and one changed task.

The last case is one task that changes in a service of 50,000 on 500 nodes.
In a network namespace of its own: ``unshare --net python scripts/benchmarks/plan.py`` (as root).
Times are the processor's, of this process and of the programs that it runs, in milliseconds.
"""

import argparse
import json
import resource
import statistics
import subprocess
import tempfile
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkPolicy,
    NetworkRecord,
    PeerRecord,
    PublishedPort,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.network_policies.labels import PolicyPeer, PolicyRule
from swarmlet.net.forwarder import Forwarder

SERVICES: Final = 100
REPLICAS: Final = 10
NODES: Final = 10
LARGE_REPLICAS: Final = 50_000
LARGE_NODES: Final = 500


def cluster(services: int, replicas: int, nodes: int) -> ForwardingTables:
    """Build the tables of one network whose services have a virtual address and a port each."""
    return ForwardingTables(
        me=1,
        peers={
            f"n{n}": PeerRecord(id=f"n{n}", number=n, addr=str(IPv4Address("192.0.2.0") + n))
            for n in range(1, nodes + 1)
        },
        networks={
            "net": NetworkRecord(id="net", name="net", subnet="10.9.0.0/16", gateway="10.9.0.1")
        },
        services={
            f"s{s}": ServiceRecord(
                id=f"s{s}",
                name=f"service-{s}",
                attachments=(Attachment("net", f"10.9.200.{s + 1}"),),
                ports=(PublishedPort("tcp", 20_000 + s, 80),),
            )
            for s in range(services)
        },
        tasks={
            f"s{s}t{t}": TaskRecord(
                id=f"s{s}t{t}",
                service_id=f"s{s}",
                name=f"service-{s}.{t}",
                node=1 + (s + t) % nodes,
                attachments=(Attachment("net", str(IPv4Address(f"10.9.{s + 1}.1") + t)),),
                serving=True,
            )
            for s in range(services)
            for t in range(replicas)
        },
    )


def without_one(tables: ForwardingTables, name: str) -> ForwardingTables:
    """Return the tables with one task no longer serving."""
    gone = replace(tables.tasks[name], serving=False)
    return replace(tables, tasks=tables.tasks | {name: gone})


def with_policies(tables: ForwardingTables) -> ForwardingTables:
    """Return the tables with a policy for each service: one client and one destination."""
    services = list(tables.services.values())

    def rules(index: int) -> tuple[PolicyRule, ...]:
        return (
            PolicyRule(PolicyPeer.SERVICE, services[index % len(services)].name, "tcp", 80, 80),
        )

    return replace(
        tables,
        services={
            s.id: replace(s, policy=NetworkPolicy(sources=rules(i - 1), destinations=rules(i + 1)))
            for i, s in enumerate(services)
        },
    )


async def cost(forwarder: Forwarder, tables: ForwardingTables) -> float:
    """Return the processor time in ms that applying the tables to the kernel takes."""
    used = _cpu()
    forwarder.set_tables(tables)
    await forwarder.wait_applied()
    return (_cpu() - used) * 1e3


def _cpu() -> float:
    whom = (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
    return sum(sum(resource.getrusage(who)[:2]) for who in whom)


async def measure(trials: int) -> dict[str, list[float]]:
    """Measure applying the tables from scratch, then changing one backend at a time."""
    tables = cluster(SERVICES, REPLICAS, NODES)
    times: dict[str, list[float]] = {"whole": [], "one": [], "policies": [], "large": []}
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as folder:
        forwarder = Forwarder(Path(folder))
        async with trio.open_nursery() as nursery:
            await nursery.start(forwarder.run)
            for _ in range(trials):
                await cost(forwarder, replace(tables, services={}, tasks={}))
                times["whole"].append(await cost(forwarder, tables))
                for number in range(10):
                    for changed in (without_one(tables, f"s{number}t0"), tables):
                        times["one"].append(await cost(forwarder, changed))
            tables = with_policies(tables)
            await cost(forwarder, tables)
            await forwarder.repair()
            for number in range(10 * trials):
                others = {k: v for k, v in tables.tasks.items() if k != f"s{number % SERVICES}t0"}
                for changed in (replace(tables, tasks=others), tables):
                    times["policies"].append(await cost(forwarder, changed))
            tables = cluster(1, LARGE_REPLICAS, LARGE_NODES)
            await cost(forwarder, tables)
            await forwarder.repair()  # or the comparison that follows a start would be counted
            for number in range(2 * trials):
                for changed in (without_one(tables, f"s0t{number}"), tables):
                    times["large"].append(await cost(forwarder, changed))
            await forwarder.clear()
            nursery.cancel_scope.cancel()
    return times


def main() -> None:
    """Print all values of each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=5)
    parser.add_argument("--json", action="store_true", help="for programs")
    options = parser.parse_args()
    lines = "link set lo up\nlink add eth0 type bridge\naddr add 192.0.2.1/24 dev eth0\n"
    subprocess.run(["ip", "-batch", "-"], input=f"{lines}link set eth0 up\n", text=True, check=True)
    times = trio.run(measure, options.trials)
    if options.json:
        print(json.dumps(times))
        return
    for name, values in times.items():
        print(f"{name}: median {statistics.median(values):.1f} ms, of {len(values)}")


if __name__ == "__main__":
    main()
