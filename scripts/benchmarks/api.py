"""Benchmarks of the HTTP API: lists, concurrent writes and service updates."""

import time
from base64 import b64encode
from statistics import median
from typing import Final

from scripts.benchmarks import swarm
from scripts.benchmarks.calls import Calls
from scripts.benchmarks.figures import Figure, at_least, at_most
from scripts.benchmarks.lab import MANAGERS, Json, Lab, at_once, say, spec, until
from swarmlet.client.api import Client, encode_filters

SERVICES: Final = 50
READS: Final = 300
ROUNDS: Final = 10

#: Clients that create secrets at the same time, and how many each.
WRITERS: Final = 16
SECRETS: Final = 50

REPLICAS: Final = 10


def reads(lab: Lab, trials: int) -> list[Figure]:
    """List 50 services, a connection a call: on the leader, on a follower, and on Docker Swarm."""
    leader = lab.settle()
    follower = next(host for host in MANAGERS if host != leader)
    with swarm.up() as peer:
        for _ in range(SERVICES):
            lab.create(leader, 0)
            Client(peer).post("/services/create", spec(lab.name(), 0))
        kinds = {
            "leader": _calls(lab, leader),
            "follower": _calls(lab, follower),
            "Docker Swarm's leader": Calls(peer),
        }
        took: dict[str, list[float]] = {kind: [] for kind in kinds}
        for _ in range(ROUNDS * trials):  # in turns: a shared machine's speed changes
            for kind, calls in kinds.items():
                for _ in range(READS // ROUNDS):
                    called = time.perf_counter()
                    calls.get("/services")
                    took[kind].append((time.perf_counter() - called) * 1e3)
    lab.clear(leader)
    targets = {kind: None if "Swarm" in kind else at_most(3.0) for kind in kinds}
    figures = [
        Figure(f"list of {SERVICES} services, {kind}", "ms", tuple(times), targets[kind])
        for kind, times in took.items()
    ]
    ratio = median(took["leader"]) / median(took["Docker Swarm's leader"])
    return [*figures, Figure("list: leader : Docker Swarm's leader", "x", (ratio,), at_most(1))]


def writes(lab: Lab, trials: int) -> list[Figure]:
    """Measure how many secrets per second concurrent clients create."""
    leader = lab.settle()
    rates: list[float] = []
    swarm_rates: list[float] = []
    with swarm.up() as peer:
        for trial in range(trials):
            rates.append(_write(_calls(lab, leader), trial))
            swarm_rates.append(_write(Calls(peer), trial))
            say(f"   {rates[-1]:,.0f} secrets a second; Docker Swarm {swarm_rates[-1]:,.0f}")
            for secret in lab.client(leader).get("/secrets"):
                lab.client(leader).delete(f"/secrets/{secret['ID']}")
    name = f"secrets created by {WRITERS} clients"
    return [
        Figure(name, "/s", tuple(rates), at_least(1_000)),
        Figure(f"{name}, Docker Swarm", "/s", tuple(swarm_rates)),
    ]


def _calls(lab: Lab, host: str) -> Calls:
    return Calls(lab.playground.layout.host(host).socket)


def _write(calls: Calls, trial: int) -> float:
    """Create secrets; returns how many a second."""

    def write(writer: int) -> None:
        for number in range(SECRETS):
            name = f"bench-{trial}-{writer}-{number}"
            calls.post("/secrets/create", {"Name": name, "Data": b64encode(name.encode()).decode()})

    began = time.monotonic()
    at_once(write, WRITERS)
    return WRITERS * SECRETS / (time.monotonic() - began)


def updates(lab: Lab, trials: int) -> list[Figure]:
    """Time a rolling update of ten replicas, until only new tasks run."""
    leader = lab.settle()
    figures = []
    for order, target in (("stop-first", 12.0), ("start-first", 8.0)):
        took = []
        for _ in range(trials):
            service = lab.create_running(leader, REPLICAS)
            began = time.monotonic()
            _update(lab, leader, service, order)
            until(lambda s=service: _replaced(lab, leader, s), "all tasks are new")  # type: ignore[misc]
            took.append(time.monotonic() - began)
            say(f"   {order}: {took[-1]:.2f} s")
            lab.remove(leader, service)
        name = f"update of {REPLICAS} replicas, one at a time, {order}"
        figures.append(Figure(name, "s", tuple(took), at_most(target)))
    return figures


def _update(lab: Lab, leader: str, service: str, order: str) -> None:
    current = lab.client(leader).get(f"/services/{service}")
    spec = current["Spec"]
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["VERSION=2"]
    spec["UpdateConfig"] = {"Parallelism": 1, "Order": order}
    version = {"version": str(current["Version"]["Index"])}
    lab.client(leader).post(f"/services/{service}/update", spec, version)


def _replaced(lab: Lab, leader: str, service: str) -> bool:
    tasks = lab.client(leader).get("/tasks", encode_filters(service=[service]))
    running = [task for task in tasks if task["Status"]["State"] == "running"]
    return len(running) == REPLICAS and all(_is_new(task) for task in running)


def _is_new(task: Json) -> bool:
    return task["Spec"]["ContainerSpec"].get("Env") == ["VERSION=2"]
