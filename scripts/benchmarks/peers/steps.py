"""The measurements of the comparison. The same code measures every system.

A step yields after each trial, so that the other systems can take theirs.
"""

import itertools
import os
import re
import statistics
import subprocess
import time
import timeit
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from scripts.benchmarks import image, memory, net
from scripts.benchmarks.calls import Calls
from scripts.benchmarks.lab import (
    COMMAND,
    HOSTS,
    IMAGE,
    MANAGERS,
    PATIENCE,
    WORKERS,
    Lab,
    TooLate,
    at_once,
    first_success,
    until,
)
from scripts.benchmarks.peers.deploy import deploy, page
from scripts.benchmarks.peers.hosts import LABEL, Hosts
from scripts.benchmarks.peers.nomad import Nomad
from scripts.benchmarks.peers.over_ssh import over_ssh
from scripts.benchmarks.peers.systems import DockerSwarm, Swarmlet, SwarmletOnPodman, System
from scripts.benchmarks.peers.table import ENGINES, SWARM, SWARMLET, Sample
from swarmlet.errors import FailedPrecondition, SwarmletError

WRITERS: Final = 16
WRITES_EACH: Final = 40
SERVICES: Final = 50
READS: Final = 100
FEW: Final = 10
MANY: Final = 50

#: Seconds for the work of the previous measurement to end.
PAUSE: Final = 1.0
SETTLE_SECONDS: Final = 8.0

#: Long enough for the work that idle nodes do once a minute.
IDLE_SECONDS: Final = 60.0

#: Seconds between two requests of the client that notices a lost replica.
ASK_EVERY: Final = 0.02

ROUTE: Final = "bench.test"
PORT: Final = 8070

#: The samples of each trial.
Trials = Iterator[list[Sample]]

_names = (f"bench{number}" for number in itertools.count(1))


class CannotRunHere(SwarmletError):
    """This machine's kernel lacks what a peer needs for a step. That is no failure of the run."""


def writes(system: System, trials: int) -> Trials:
    """Measure the writes a second of concurrent clients at the leader."""
    leader = system.wait_healthy()

    def write(prefix: str, writer: int) -> None:
        for number in range(WRITES_EACH):
            system.write(leader, f"{prefix}-{writer}-{number}")

    for _ in range(trials):
        began = time.monotonic()
        at_once(partial(write, next(_names)), WRITERS)
        yield [Sample(system.name, "writes", WRITERS * WRITES_EACH / (time.monotonic() - began))]


def command(system: System, trials: int) -> Trials:
    """Time the whole process that lists ten services. The first run only fills the caches."""
    leader = system.wait_healthy()
    environ = {"PATH": os.environ["PATH"], "HOME": str(system.hosts.playground.layout.run_dir)}
    argv = system.list_command(leader)
    with _empty_services(system, leader, FEW) as names:
        for trial in range(trials + 1):
            began = time.monotonic()
            listed = subprocess.check_output(argv, env=environ, stderr=subprocess.STDOUT, text=True)
            took = time.monotonic() - began
            if not all(name in listed for name in names):
                raise FailedPrecondition(f"{' '.join(argv)} does not list all services")
            yield [Sample(system.name, "command", took * 1e3)] if trial else []


def lists(system: System, trials: int) -> Trials:
    """Time the list of 50 services at the leader and at a follower."""
    leader = system.wait_healthy()
    follower = next(host for host in MANAGERS if host != leader)
    with _empty_services(system, leader, SERVICES):
        for _ in range(trials):
            samples = []
            for role, host in (("leader", leader), ("follower", follower)):
                api = system.api(host)
                if len(api.get(system.list_path)) != SERVICES:
                    raise FailedPrecondition(f"the {role} does not list {SERVICES} services")
                times = timeit.repeat(
                    partial(api.send, "GET", system.list_path), number=1, repeat=READS
                )
                samples.append(Sample(system.name, f"list-{role}", statistics.median(times) * 1e3))
            yield samples


@contextmanager
def _empty_services(system: System, leader: str, count: int) -> Iterator[list[str]]:
    names = list(itertools.islice(_names, count))
    for name in names:
        system.create(leader, name, 0)
    time.sleep(PAUSE)
    yield names
    for name in names:
        system.remove(leader, name)


@contextmanager
def _service(system: System, replicas: int) -> Iterator[tuple[str, float]]:
    """Run a service; yields its name, and the seconds until all its containers ran."""
    leader, name = system.wait_healthy(), next(_names)
    time.sleep(PAUSE)
    began = time.monotonic()
    system.create(leader, name, replicas)
    yield name, system.hosts.wait_running(replicas, lambda c: c.label == f"{name}-1") - began
    _remove(system, name)


def _remove(system: System, name: str) -> None:
    system.remove(system.wait_healthy(), name)
    system.hosts.wait_empty()


def start(count: int, system: System, trials: int) -> Trials:
    """Time the start of a service. After each of swarmlet's trials, time the bare engines."""
    for _ in range(trials):
        with _service(system, count) as (_, took):
            samples = [Sample(system.name, f"start-{count}", took)]
        if system.name == SWARMLET:
            samples.append(Sample(ENGINES, f"start-{count}", _start_directly(system.hosts, count)))
        yield samples


def _start_directly(hosts: Hosts, count: int) -> float:
    """Time the creation and start of containers, with all requests sent to the engines at once."""
    name = next(_names)
    body = {"Image": IMAGE, "Cmd": COMMAND, "Labels": {LABEL: name}}
    engines = [hosts.engine(HOSTS[number % len(HOSTS)]) for number in range(count)]

    def run(number: int) -> None:
        engines[number].send("POST", f"/containers/create?name={name}-{number}", body)
        engines[number].send("POST", f"/containers/{name}-{number}/start")

    time.sleep(PAUSE)
    began = time.monotonic()
    at_once(run, count)
    took = hosts.wait_running(count, lambda container: container.label == name) - began
    at_once(lambda n: engines[n].send("DELETE", f"/containers/{name}-{n}?force=1"), count)
    hosts.wait_empty()
    return took


def idle(system: System, trials: int) -> Trials:
    """Measure the processor time of nodes with 50 tasks, of all systems in the same minute."""
    with _service(system, MANY):
        yield []
        time.sleep(SETTLE_SECONDS)
        yield []
        for _ in range(trials):
            before, began = system.hosts.processor_seconds(), time.monotonic()
            yield []
            time.sleep(max(0, began + IDLE_SECONDS - time.monotonic()))
            after, seconds = system.hosts.processor_seconds(), time.monotonic() - began
            own, engines = (100 * (b - a) / seconds for a, b in zip(before, after, strict=True))
            samples = [Sample(system.name, "processor-all", own + engines)]
            if system.name != SWARM:  # it has no process beside the engine
                samples.append(Sample(system.name, "processor", own))
            yield samples


def memory_in_use(system: System, trials: int) -> Trials:
    """Measure memory while 50 tasks run, with an overlay network and a route where they exist."""
    hosts, name, has_routes = system.hosts, next(_names), isinstance(system, Swarmlet)
    route = {"swarmlet.http.hosts": ROUTE, "swarmlet.http.port": "80"} if has_routes else {}
    system.create_servers(system.wait_healthy(), name, MANY, Labels=route)
    yield []
    for _ in range(trials):
        if has_routes:
            _use_names_and_route(hosts, name)
        time.sleep(SETTLE_SECONDS)
        nodes = [memory.megabytes(hosts.processes(host)) for host in HOSTS]
        if isinstance(system, SwarmletOnPodman):
            yield [Sample(SWARMLET, "node-podman", size) for size in nodes]
            continue
        samples = [Sample(system.name, "node", size) for size in nodes]
        if system.name != SWARM:  # it has no process beside the engine
            own = [hosts.own_processes(host) for host in HOSTS]
            samples += [
                Sample(system.name, "memory", sum(map(memory.megabytes, own))),
                Sample(system.name, "memory-shared", memory.megabytes(itertools.chain(*own))),
            ]
        yield samples
    _remove(system, name)


def _use_names_and_route(hosts: Hosts, service: str) -> None:
    """On each host, let a task call its service by name, and send requests through the route."""
    for host in HOSTS:
        fetch = partial(page, hosts.address(host), 443, ROUTE)
        for _ in range(FEW):
            until(lambda f=fetch: re.fullmatch(r"\w+\n", f()), f"{host} serves the route", poll=0.5)
        task = hosts.engine(host).get("/containers/json")[0]["Id"]
        hosts.playground.run(host, "docker", "exec", task, "wget", "-qO-", f"http://{service}/")


def update(system: System, trials: int) -> Trials:
    """Time the replacement of ten containers, one at a time."""
    for _ in range(trials):
        with _service(system, FEW) as (name, _):
            leader = system.wait_healthy()
            time.sleep(PAUSE)
            began = time.monotonic()
            system.update(leader, name, FEW)
            done = system.hosts.wait_running(FEW, lambda c, new=f"{name}-2": c.label == new)
        yield [Sample(system.name, "update", done - began)]


def lost_worker(system: System, trials: int) -> Trials:
    """Time from cutting a worker's cable until the other hosts run all ten containers."""
    for _ in range(trials):
        with _service(system, FEW):
            time.sleep(PAUSE)
            lost = max(WORKERS, key=[c.host for c in system.hosts.running()].count)
            began = time.monotonic()
            system.hosts.playground.cut(lost)
            done = system.hosts.wait_running(FEW, lambda c, lost=lost: c.host != lost)
            system.hosts.playground.heal(lost)
        yield [Sample(system.name, "lost-worker", done - began)]


def lost_replica(system: System, trials: int) -> Trials:
    """Measure a client's longest gap when the node of one of three replicas loses power."""
    if system.name == SWARM and not Path("/proc/net/ip_vs").exists():
        raise CannotRunHere("its published ports need IPVS, which this kernel lacks")
    for _ in range(trials):
        leader, name = system.wait_healthy(), next(_names)
        ports = {"Ports": [{"PublishedPort": PORT, "TargetPort": 80}]}
        system.create_servers(leader, name, 3, EndpointSpec=ports)
        server = Calls((system.hosts.address(leader), PORT))
        _wait_for_replicas(server, 3)
        lost = max({c.host for c in system.hosts.running()} - {leader}, key=HOSTS.index)
        with ThreadPoolExecutor(1) as pool:
            recovery = pool.submit(_lose_replica, system.hosts, lost)
            gap = _longest_gap(server, recovery.done)
            recovery.result()
        system.hosts.boot(lost)
        _remove(system, name)
        yield [Sample(system.name, "gap", gap)]


def _ask(server: Calls) -> bytes:
    """The name of the replica that answers; b"" if none does."""
    try:
        return server.send("GET", "/").split()[-1]
    except OSError:
        return b""


def _wait_for_replicas(server: Calls, count: int) -> None:
    seen: set[bytes] = set()

    def have_all_answered() -> bool:
        seen.add(_ask(server))
        return len(seen - {b""}) >= count

    until(have_all_answered, f"{count} replicas answer")


def _lose_replica(hosts: Hosts, lost: str) -> None:
    time.sleep(PAUSE)
    hosts.playground.kill(lost)
    hosts.wait_running(3, lambda container: container.host != lost)
    time.sleep(PAUSE)


def _longest_gap(server: Calls, is_over: Callable[[], bool]) -> float:
    """The longest time between two answers, for a client that asks again and again."""
    longest, answered_at = 0.0, time.monotonic()
    while time.monotonic() < answered_at + PATIENCE:
        if _ask(server):
            now = time.monotonic()
            longest, answered_at = max(longest, now - answered_at), now
            if is_over():
                return longest
        time.sleep(ASK_EVERY)
    raise TooLate(f"no replica answered for {PATIENCE:g} s")


def lost_leader(system: System, trials: int) -> Trials:
    """Time from cutting the leader's cable until another manager accepts a write."""
    for _ in range(trials):
        time.sleep(PAUSE)
        leader, prefix = system.wait_healthy(), next(_names)
        began = time.monotonic()
        system.hosts.playground.cut(leader)
        done, _ = first_success(
            lambda host, attempt, prefix=prefix: system.write(host, f"{prefix}-{attempt}"),
            [host for host in MANAGERS if host != leader],
        )
        system.hosts.playground.heal(leader)
        system.wait_healthy()
        yield [Sample(system.name, "lost-leader", done - began)]


def ports(system: System, trials: int) -> Trials:
    """Measure requests a second through swarmlet's published port and through Docker's own."""
    image.require_programs()
    near, far = map(system.hosts.address, (net.NEAR, net.FAR))
    urls = [
        (ENGINES, "port-local", f"http://{near}:{net.PLAIN_PORT}/"),
        (SWARMLET, "port-local", f"http://{near}:{net.MESH_PORT}/"),
        (SWARMLET, "port-remote", f"http://{far}:{net.MESH_PORT}/"),
    ]
    with net.servers(Lab(system.hosts.playground)):
        for trial in range(trials):
            yield [
                Sample(name, quantity, net.wrk_rate(net.wrk_command(url)))
                for name, quantity, url in urls[:: -1 if trial % 2 else 1]
            ]


class Step(NamedTuple):
    """A measurement, its default number of trials, and the systems that take part."""

    measure: Callable[[System, int], Trials]
    trials: int
    systems: tuple[type[System], ...] = (Swarmlet, DockerSwarm, Nomad)


#: In the order of a run. Memory is read before other steps add to it, and faults come late.
#: The last step leaves its containers.
STEPS: Final = {
    "memory": Step(memory_in_use, 2, (Swarmlet, DockerSwarm, Nomad, SwarmletOnPodman)),
    "idle": Step(idle, 2),
    f"start-{FEW}": Step(partial(start, FEW), 5),
    f"start-{MANY}": Step(partial(start, MANY), 3),
    "command": Step(command, 15),
    "list": Step(lists, 5),
    "ssh": Step(over_ssh, 7, (Swarmlet, DockerSwarm)),
    "update": Step(update, 3),
    "ports": Step(ports, 10, (Swarmlet,)),
    "writes": Step(writes, 9),
    "lost-replica": Step(lost_replica, 5, (Swarmlet, DockerSwarm)),
    "lost-worker": Step(lost_worker, 3),
    "lost-leader": Step(lost_leader, 7),
    "deploy": Step(deploy, 3, (Swarmlet,)),
}
