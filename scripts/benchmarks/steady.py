"""Benchmarks of idle daemons, and of Raft, the scheduler and forwarding in isolation."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from scripts.benchmarks import swarm
from scripts.benchmarks.figures import Figure, at_least, at_most
from scripts.benchmarks.lab import WORKERS, Lab, say, spec, until
from swarmlet.client.api import Client
from swarmlet.model.scaling import CPU, MAX, MEMORY

TASKS = 100
AUTOSCALED = 20
SETTLE_SECONDS = 8.0
IDLE_SECONDS = 20.0

_HERE = Path(__file__).resolve().parent


def idle(lab: Lab, trials: int) -> list[Figure]:
    """Resident memory and processor time of daemons while 100 tasks run and nothing happens."""
    leader = lab.settle()
    service = lab.create_running(leader, TASKS)
    time.sleep(SETTLE_SECONDS)
    figures = []
    for host, kind in ((leader, "leader"), (WORKERS[0], "worker")):
        pid = lab.playground.host(host).daemon_pid
        memory, load = [], []
        for _ in range(trials):
            load.append(_idle_percent(pid))
            memory.append(_resident_mb(pid))
            say(f"   {kind}: {memory[-1]:.1f} MB, {load[-1]:.2f} % of a core")
        figures += [
            Figure(f"idle {kind}, {TASKS} tasks: resident", "MB", tuple(memory), at_most(80)),
            Figure(f"idle {kind}, {TASKS} tasks: processor", "%", tuple(load), at_most(0.75)),
        ]
    lab.remove(leader, service)
    return [*figures, _idle_swarm(trials)]


def autoscaler(lab: Lab, trials: int) -> list[Figure]:
    """Processor time of the leader for the same steady services, with and without autoscaling."""
    leader = lab.settle()
    client, pid = lab.client(leader), lab.playground.host(leader).daemon_pid
    services = [lab.create_running(leader, 1) for _ in range(AUTOSCALED)]
    targets = {MAX.name: "5", CPU.name: "0.5", MEMORY.name: "1G"}
    load: dict[str, list[float]] = {"fixed": [], "autoscaled": []}
    for kind, labels in [("fixed", {}), ("autoscaled", targets)] * trials:
        for ident in services:
            service = client.get(f"/services/{ident}")
            version = {"version": str(service["Version"]["Index"])}
            client.post(f"/services/{ident}/update", service["Spec"] | {"Labels": labels}, version)
        time.sleep(SETTLE_SECONDS)
        load[kind].append(_idle_percent(pid))
    lab.remove(leader, *services)
    return [
        Figure(f"idle leader, {AUTOSCALED} {kind} services: processor", "%", tuple(values))
        for kind, values in load.items()
    ]


def _idle_swarm(trials: int) -> Figure:
    """Measure the idle processor use of a Docker Swarm leader, for comparison."""
    with swarm.up(len(WORKERS)) as socket:
        client = Client(socket)
        client.post("/services/create", spec("idle", TASKS))
        until(
            lambda: sum(t["Status"]["State"] == "running" for t in client.get("/tasks")) == TASKS,
            "the tasks of Docker Swarm run",
            poll=1.0,
        )
        time.sleep(SETTLE_SECONDS)
        pid = int(socket.with_name("docker.pid").read_text())
        load = tuple(_idle_percent(pid) for _ in range(trials))
    return Figure(f"idle leader of Docker Swarm, {TASKS} tasks: processor", "%", load)


def _idle_percent(pid: int | None) -> float:
    before = cpu_seconds(pid)
    time.sleep(IDLE_SECONDS)
    return 100 * (cpu_seconds(pid) - before) / IDLE_SECONDS


def cpu_seconds(pid: int | None) -> float:
    """Processor time of a process so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _resident_mb(pid: int | None) -> float:
    match = re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(match[1]) / 1024 if match else 0.0


def raft(trials: int) -> list[Figure]:
    """Measure Raft's replicated writes per second: three processes, TLS, fsync."""
    rounds = [_run("raft.py", "--only", "writes")["writes"] for _ in range(trials)]
    figures = []
    for writers, target in ((256, 4_000), (16, 1_000)):
        rates: list[float] = []
        for measured in rounds:
            row = measured[f"writers_{writers}"]
            rates += [row["range"][0], row["writes_per_s"], row["range"][1]]
        name = f"replicated writes, {writers} writers"
        figures.append(Figure(name, "/s", tuple(rates), at_least(target)))
    return figures


def scheduler(trials: int) -> list[Figure]:
    """Measure the scheduler's decisions per second, in memory."""
    return [
        Figure(
            f"scheduler, {row['nodes']} nodes x {row['tasks']} tasks, {row['template']}",
            "/s",
            (row["worst"], row["median"], row["best"]),
            at_least(20_000),
        )
        for row in _run("scheduler.py", "--repeat", str(trials))
    ]


def forwarding(trials: int) -> list[Figure]:
    """Processor time of one node's forwarding, in a network namespace of its own."""
    alone = ("unshare", "--net")
    times = _run("plan.py", "--trials", str(trials), within=alone)
    return [
        Figure(
            "100 services x 10 backends from scratch", "ms", tuple(times["whole"]), at_most(100)
        ),
        Figure("one backend of 1000 changes", "ms", tuple(times["one"]), at_most(5)),
        Figure("one backend of a service of 50,000 changes", "ms", tuple(times["large"])),
    ]


def _run(script: str, *options: str, within: tuple[str, ...] = ()) -> Any:
    command = [*within, sys.executable, str(_HERE / script), "--json", *options]
    done = subprocess.run(command, check=True, stdout=subprocess.PIPE)
    return json.loads(done.stdout)
