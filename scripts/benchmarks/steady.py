"""Benchmarks of an idle autoscaler, and of Raft, the scheduler and forwarding in isolation."""

import ctypes
import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from scripts.benchmarks.baseline import baselines
from scripts.benchmarks.figures import Figure, at_least, ratio
from scripts.benchmarks.lab import Lab
from swarmlet.model.autoscaling import CPU, MAX, MEMORY

AUTOSCALED = 20
SETTLE_SECONDS = 8.0
IDLE_SECONDS = 20.0

_HERE = Path(__file__).resolve().parent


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


def _idle_percent(pid: int | None) -> float:
    before = cpu_seconds(pid)
    time.sleep(IDLE_SECONDS)
    return 100 * (cpu_seconds(pid) - before) / IDLE_SECONDS


def cpu_seconds(pid: int | None) -> float:
    """Processor time of a process so far. /proc has it only in steps of 10 ms."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(ctypes.c_int(pid), ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def children_seconds() -> float:
    """Processor time of all child processes that have ended so far."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def raft(trials: int) -> list[Figure]:
    """Measure Raft's replicated writes per second: three processes, TLS, fsync."""
    rounds = [_run("raft.py", "--only", "writes")["writes"] for _ in range(trials)]
    rates: dict[int, list[float]] = {256: [], 16: []}
    for writers, values in rates.items():
        for measured in rounds:
            row = measured[f"writers_{writers}"]
            values.extend([row["range"][0], row["writes_per_s"], row["range"][1]])
    return [
        *(Figure(f"replicated writes, {n} writers", "/s", tuple(rates[n])) for n in rates),
        ratio("replicated writes, 256 : 16 writers", rates[256], rates[16], at_least(2)),
    ]


def scheduler(trials: int) -> list[Figure]:
    """Measure the scheduler's time for a decision, in memory."""
    return [
        Figure(
            f"scheduler, {row['nodes']} nodes x {row['tasks']} tasks, {row['template']}",
            "µs",
            tuple(1e6 / row[rate] for rate in ("worst", "median", "best")),
            baselines(50),
        )
        for row in _run("scheduler.py", "--repeat", str(trials))
    ]


def forwarding(trials: int) -> list[Figure]:
    """Processor time of one node's forwarding, in a network namespace of its own."""
    alone = ("unshare", "--net")
    times = _run("plan.py", "--trials", str(trials), within=alone)
    return [
        Figure(
            "100 services x 10 backends from scratch", "ms", tuple(times["whole"]), baselines(100)
        ),
        Figure("one backend of 1000 changes", "ms", tuple(times["one"]), baselines(5)),
        Figure(
            "one task of 1000 comes or goes, 100 policies",
            "ms",
            tuple(times["policies"]),
            baselines(5),
        ),
        Figure("one backend of a service of 50,000 changes", "ms", tuple(times["large"])),
    ]


def _run(script: str, *options: str, within: tuple[str, ...] = ()) -> Any:
    command = [*within, sys.executable, str(_HERE / script), "--json", *options]
    done = subprocess.run(command, check=True, stdout=subprocess.PIPE)
    return json.loads(done.stdout)
