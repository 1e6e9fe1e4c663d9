"""The measurements of the comparison. The same code measures every system."""

import itertools
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from scripts.benchmarks import net
from scripts.benchmarks.lab import (
    COMMAND,
    HOSTS,
    IMAGE,
    MANAGERS,
    WORKERS,
    Lab,
    at_once,
    first_success,
)
from scripts.benchmarks.peers.hosts import LABEL, Hosts
from scripts.benchmarks.peers.systems import System
from scripts.benchmarks.peers.table import ENGINES, SWARMLET, Sample
from swarmlet.errors import FailedPrecondition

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

_names = (f"bench{number}" for number in itertools.count(1))


def writes(system: System, trials: int) -> Iterator[Sample]:
    """Measure the writes a second of concurrent clients at the leader."""
    leader = system.wait_healthy()

    def write(prefix: str, writer: int) -> None:
        for number in range(WRITES_EACH):
            system.write(leader, f"{prefix}-{writer}-{number}")

    for _ in range(trials):
        began = time.monotonic()
        at_once(partial(write, next(_names)), WRITERS)
        yield Sample(system.name, "writes", WRITERS * WRITES_EACH / (time.monotonic() - began))


def command(system: System, trials: int) -> Iterator[Sample]:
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
            if trial > 0:
                yield Sample(system.name, "command", took * 1e3)


def lists(system: System, trials: int) -> Iterator[Sample]:
    """Time the list of 50 services at the leader and at a follower."""
    leader = system.wait_healthy()
    follower = next(host for host in MANAGERS if host != leader)
    with _empty_services(system, leader, SERVICES):
        for _ in range(trials):
            for role, host in (("leader", leader), ("follower", follower)):
                api = system.api(host)
                if len(api.get(system.list_path)) != SERVICES:
                    raise FailedPrecondition(f"the {role} does not list {SERVICES} services")
                for _ in range(READS):
                    began = time.perf_counter()
                    api.send("GET", system.list_path)
                    yield Sample(system.name, f"list-{role}", (time.perf_counter() - began) * 1e3)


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
    system.remove(system.wait_healthy(), name)
    system.hosts.wait_empty()


def start(count: int, system: System, trials: int) -> Iterator[Sample]:
    """Time the start of a service. In swarmlet's turn, time the bare engines after each trial."""
    for _ in range(trials):
        with _service(system, count) as (_, took):
            yield Sample(system.name, f"start-{count}", took)
        if system.name == SWARMLET:
            yield Sample(ENGINES, f"start-{count}", _start_directly(system.hosts, count))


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


def idle(system: System, trials: int) -> Iterator[Sample]:
    """Measure memory and processor of all nodes while 50 tasks run, without and with engines."""
    with _service(system, MANY) as (_, took):
        yield Sample(system.name, f"start-{MANY}", took)
        time.sleep(SETTLE_SECONDS)
        for _ in range(trials):
            before, began = system.hosts.usage(), time.monotonic()
            time.sleep(IDLE_SECONDS)
            (own, engines), seconds = system.hosts.usage(), time.monotonic() - began
            own_load = 100 * (own.seconds - before[0].seconds) / seconds
            engine_load = 100 * (engines.seconds - before[1].seconds) / seconds
            if own.megabytes:  # Docker Swarm has no process beside the engine
                yield Sample(system.name, "memory", own.megabytes)
                yield Sample(system.name, "processor", own_load)
            yield Sample(system.name, "memory-all", own.megabytes + engines.megabytes)
            yield Sample(system.name, "processor-all", own_load + engine_load)


def update(system: System, trials: int) -> Iterator[Sample]:
    """Time the replacement of ten containers, one at a time."""
    for _ in range(trials):
        with _service(system, FEW) as (name, _):
            leader = system.wait_healthy()
            time.sleep(PAUSE)
            began = time.monotonic()
            system.update(leader, name, FEW)
            done = system.hosts.wait_running(FEW, lambda c, new=f"{name}-2": c.label == new)
            yield Sample(system.name, "update", done - began)


def lost_worker(system: System, trials: int) -> Iterator[Sample]:
    """Time from cutting a worker's cable until the other hosts run all ten containers."""
    for _ in range(trials):
        with _service(system, FEW):
            time.sleep(PAUSE)
            lost = max(WORKERS, key=[c.host for c in system.hosts.running()].count)
            began = time.monotonic()
            system.hosts.playground.cut(lost)
            done = system.hosts.wait_running(FEW, lambda c, lost=lost: c.host != lost)
            system.hosts.playground.heal(lost)
            yield Sample(system.name, "lost-worker", done - began)


def lost_leader(system: System, trials: int) -> Iterator[Sample]:
    """Time from cutting the leader's cable until another manager accepts a write."""
    for _ in range(trials):
        system.wait_healthy()
        time.sleep(PAUSE)
        leader, prefix = system.wait_healthy(), next(_names)
        began = time.monotonic()
        system.hosts.playground.cut(leader)
        done, _ = first_success(
            lambda host, attempt, prefix=prefix: system.write(host, f"{prefix}-{attempt}"),
            [host for host in MANAGERS if host != leader],
        )
        system.hosts.playground.heal(leader)
        yield Sample(system.name, "lost-leader", done - began)


def ports(system: System, trials: int) -> Iterator[Sample]:
    """Measure requests a second through swarmlet's published port and through Docker's own."""
    near, far = map(system.hosts.address, (net.NEAR, net.FAR))
    urls = [
        (ENGINES, "port-local", f"http://{near}:{net.PLAIN_PORT}/"),
        (SWARMLET, "port-local", f"http://{near}:{net.MESH_PORT}/"),
        (SWARMLET, "port-remote", f"http://{far}:{net.MESH_PORT}/"),
    ]
    with net.servers(Lab(system.hosts.playground)):
        for trial in range(trials):
            for name, quantity, url in urls[:: -1 if trial % 2 else 1]:
                yield Sample(name, quantity, net.wrk_rate(net.wrk_command(url)))


class Step(NamedTuple):
    """A measurement and its default number of trials."""

    measure: Callable[[System, int], Iterator[Sample]]
    trials: int


#: In the order of a turn. Faults come last, and memory is read before the writes add to it.
STEPS: Final = {
    f"start-{FEW}": Step(partial(start, FEW), 5),
    "idle": Step(idle, 1),
    f"start-{MANY}": Step(partial(start, MANY), 3),
    "command": Step(command, 15),
    "list": Step(lists, 3),
    "update": Step(update, 1),
    "ports": Step(ports, 10),
    "writes": Step(writes, 9),
    "lost-worker": Step(lost_worker, 1),
    "lost-leader": Step(lost_leader, 7),
}
