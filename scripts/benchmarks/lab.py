"""The playground that benchmarks run on, and helpers that wait for events in it."""

import itertools
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

from swarmlet.client.api import Client, DaemonUnreachable, RemoteError, encode_filters
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import Json
from swarmlet.playground import api_calls
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.playground.progress import ConsoleStepReporter

#: Polling interval in seconds, and so the resolution of measured times.
POLL: Final = 0.02

#: Seconds between write attempts to one host, until one is accepted.
WRITE_EVERY: Final = 0.1

#: Timeout in seconds after which a measurement has failed.
PATIENCE: Final = 120.0

IMAGE: Final = "busybox:lab"
COMMAND: Final = ("sleep", "100000")

MANAGERS: Final = ("m1", "m2", "m3")
WORKERS: Final = ("w1", "w2")
HOSTS: Final = (*MANAGERS, *WORKERS)

T = TypeVar("T")


class TooLate(SwarmletError):
    """A wait timed out."""


def say(text: str) -> None:
    """Print a progress message to stderr."""
    print(text, file=sys.stderr, flush=True)


def until(
    probe: Callable[[], T | None], what: str, *, poll: float = POLL, patience: float = PATIENCE
) -> T:
    """Poll until the result is truthy, and return it. API errors are retried."""
    deadline = time.monotonic() + patience
    reason = ""
    while time.monotonic() < deadline:
        try:
            if seen := probe():
                return seen
        except (RemoteError, DaemonUnreachable) as exc:
            reason = f": {exc.message}"
        time.sleep(poll)
    raise TooLate(f"not within {patience:g} s: {what}{reason}")


class Lab:
    """A playground of three managers and two workers."""

    def __init__(self, playground: Playground) -> None:
        self.playground = playground
        self._numbers = itertools.count(1)

    @classmethod
    @contextmanager
    def up(cls, *, init: bool = True) -> Iterator["Lab"]:
        """Run a playground, named after this process, for the length of a ``with`` block."""
        playground = Playground.create(
            f"bench-{os.getpid()}",
            managers=len(MANAGERS),
            workers=len(WORKERS),
            options=PlaygroundOptions(init=init),
            progress=ConsoleStepReporter(),
        )
        try:
            yield cls(playground)
        finally:
            playground.down()

    # -- looking ---------------------------------------------------------------------------------

    def client(self, host: str) -> Client:
        """Return an API client for a host's daemon."""
        return Client(self.playground.layout.host(host).socket, timeout=10.0)

    def engine(self, host: str) -> Client:
        """Return an API client for a host's Docker Engine."""
        return Client(self.playground.layout.host(host).engine_socket)

    def leader(self) -> str:
        """The name of the leader's host."""
        return until(self._leader, "a leader")

    def _leader(self) -> str | None:
        for host in MANAGERS:
            with suppress(RemoteError, DaemonUnreachable):
                for node in self.client(host).get("/nodes"):
                    if (node.get("ManagerStatus") or {}).get("Leader"):
                        return str(node["Description"]["Hostname"])
        return None

    def settle(self) -> str:
        """Wait until every host is a ready node, then a little longer; return the leader."""
        leader = self.leader()
        api_calls.wait_ready(self.client(leader), set(HOSTS))
        time.sleep(1.0)
        return self.leader()

    def node_ids(self, host: str) -> dict[str, str]:
        """The id of each host's node."""
        nodes = self.client(host).get("/nodes")
        return {node["Description"]["Hostname"]: node["ID"] for node in nodes}

    # -- services --------------------------------------------------------------------------------

    def name(self) -> str:
        """Return a new, unused service name."""
        return f"bench{next(self._numbers)}"

    def create(self, host: str, replicas: int, *, delay: float | None = None) -> str:
        """Create a service whose tasks run ``sleep``; returns its id."""
        created = self.client(host).post("/services/create", spec(self.name(), replicas, delay))
        return str(created["ID"])

    def create_running(self, host: str, replicas: int, *, delay: float | None = None) -> str:
        """Create a service and wait for all its tasks."""
        service = self.create(host, replicas, delay=delay)
        self.wait_running(host, service, replicas)
        return service

    def wait_running(
        self, host: str, service: str, count: int, ok: Callable[[Json], bool] = bool
    ) -> list[Json]:
        """Wait for ``count`` running tasks that satisfy ``ok``, and return them."""

        def probe() -> list[Json] | None:
            wanted = encode_filters(service=[service], **{"desired-state": ["running"]})
            tasks = self.client(host).get("/tasks", wanted)
            running = [t for t in tasks if t["Status"]["State"] == "running" and ok(t)]
            return running if len(running) == count else None

        return until(probe, f"{count} tasks of {service} run")

    def wait_count(self, host: str, service: str, count: int) -> None:
        """Wait for ``count`` running tasks, by the service's status: cheaper than listing tasks."""
        query = encode_filters(id=[service]) | {"status": "true"}

        def probe() -> bool:
            (listed,) = self.client(host).get("/services", query)
            missing: int = count - listed["ServiceStatus"]["RunningTasks"]
            # Polling takes processor time from the engines, so poll fast only near the end.
            time.sleep(POLL * max(0, min(missing, 10) - 2))
            return missing == 0

        until(probe, f"{count} tasks of {service} run")

    def remove(self, host: str, *services: str) -> None:
        """Remove services, and wait until no engine has a container."""
        for service in services:
            self.client(host).delete(f"/services/{service}")
        until(lambda: self.containers() == 0, "all containers are gone", poll=0.1)

    def containers(self) -> int:
        """Count the containers on all engines, including stopped ones."""
        return sum(len(self.engine(host).get("/containers/json", {"all": "1"})) for host in HOSTS)

    # -- writes ----------------------------------------------------------------------------------

    def first_write(self, hosts: Sequence[str]) -> tuple[float, str]:
        """Send writes to the hosts until one is accepted; returns the time and the host."""
        return first_success(lambda host, _: self.create(host, 0), hosts, join=True)

    def clear(self, host: str) -> None:
        """Remove all services."""
        listed = self.client(host).get("/services")
        self.remove(host, *(service["ID"] for service in listed))


def spec(name: str, replicas: int, delay: float | None = None) -> Json:
    """Return the spec of a service whose tasks run ``sleep`` and are stopped by SIGKILL."""
    policy: Json = {"Condition": "any"}
    if delay is not None:
        policy["Delay"] = int(delay * 1e9)
    container = {"Image": IMAGE, "Command": list(COMMAND), "StopSignal": "SIGKILL"}
    return {
        "Name": name,
        "TaskTemplate": {"ContainerSpec": container, "RestartPolicy": policy},
        "Mode": {"Replicated": {"Replicas": replicas}},
    }


def first_success(
    write: Callable[[str, int], object], hosts: Sequence[str], *, join: bool = False
) -> tuple[float, str]:
    """Start ``write(host, attempt)`` again and again; returns the first success's time and host.

    With ``join``, wait for the end of the other attempts too.
    """
    accepted: queue.Queue[tuple[float, str]] = queue.Queue()

    def attempt(host: str, number: int) -> None:
        with suppress(RemoteError, DaemonUnreachable, OSError):
            write(host, number)
            accepted.put((time.monotonic(), host))

    threads: list[threading.Thread] = []
    deadline = time.monotonic() + PATIENCE
    for number, host in enumerate(itertools.cycle(hosts)):
        threads.append(threading.Thread(target=attempt, args=(host, number), daemon=True))
        threads[-1].start()
        with suppress(queue.Empty):
            first = accepted.get(timeout=WRITE_EVERY / len(hosts))
            break
        if time.monotonic() > deadline:
            raise TooLate(f"no write was accepted within {PATIENCE:g} s")
    for thread in threads if join else ():
        thread.join()
    return first


def at_once(act: Callable[[int], T], count: int) -> list[T]:
    """Call ``act(0)`` to ``act(count - 1)`` in parallel threads; returns the results."""
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(act, range(count)))
