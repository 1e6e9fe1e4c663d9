"""The hosts that one system runs on, and what their engines and kernels report."""

import http.client
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from scripts.benchmarks.calls import Calls
from scripts.benchmarks.lab import HOSTS, MANAGERS, PATIENCE, WORKERS, TooLate, until
from swarmlet.playground import cgroups, machine
from swarmlet.playground.playground import Playground, PlaygroundOptions

#: The container label that names a benchmark's service and its version.
LABEL: Final = "bench"

#: Names of the processes that every system needs for its containers.
ENGINE_PROGRAMS: Final = ("dockerd", "containerd", "podman")
SHIM_PROGRAMS: Final = ("containerd-shim", "conmon", "docker-proxy")


class Container(NamedTuple):
    """A running container: its host and the value of its :data:`LABEL`."""

    host: str
    label: str


class Hosts:
    """Three managers and two workers with engines, and without a default route."""

    def __init__(self, playground: Playground) -> None:
        self.playground = playground
        self._running: dict[str, Container] = {}
        self._changed = threading.Condition()

    @classmethod
    @contextmanager
    def up(cls, suffix: str, engine: str) -> Iterator["Hosts"]:
        """Run the hosts for the length of a ``with`` block."""
        with Playground.up(
            f"bench-{os.getpid()}-{suffix}",
            managers=len(MANAGERS),
            workers=len(WORKERS),
            options=PlaygroundOptions(init=False, daemon=None, engine=engine),
        ) as playground:
            hosts = cls(playground)
            for host in HOSTS:
                hosts._adopt(host)
            yield hosts

    def _adopt(self, host: str) -> None:
        # No system can then reach an update server or a cloud's metadata address.
        netns = self.playground.layout.host(host).netns
        machine.run(["ip", "-n", netns, "route", "del", "default"])
        events = self._open_events(host)
        threading.Thread(target=self._follow, args=(host, events), daemon=True).start()

    def boot(self, host: str) -> None:
        """Start a host whose power was cut."""
        with self._changed:
            self._running = {key: c for key, c in self._running.items() if c.host != host}
        self.playground.start(host)
        self._adopt(host)

    def address(self, host: str) -> str:
        """Return a host's IPv4 address."""
        return next(known.address for known in self.playground.record.hosts if known.name == host)

    def engine(self, host: str) -> Calls:
        """Return a client of a host's Docker Engine."""
        return Calls(self.playground.layout.host(host).engine_socket)

    # -- containers, by the engines' events: polling would slow the engines down -----------------

    def _open_events(self, host: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("engine")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.connect(str(self.playground.layout.host(host).engine_socket))
            connection.request("GET", "/events")
            return connection.getresponse()

    def _follow(self, host: str, events: http.client.HTTPResponse) -> None:
        with closing(events), suppress(OSError, http.client.HTTPException):  # the power is cut
            for event in map(json.loads, events):
                if event["Type"] != "container" or event["Action"] not in {"start", "die"}:
                    continue
                actor = event["Actor"]
                with self._changed:
                    if event["Action"] == "start":
                        label = actor["Attributes"].get(LABEL, "")
                        self._running[actor["ID"]] = Container(host, label)
                    else:
                        self._running.pop(actor["ID"], None)
                    self._changed.notify_all()

    def running(self) -> list[Container]:
        """Return the running containers of all hosts."""
        with self._changed:
            return list(self._running.values())

    def wait_running(self, count: int, matches: Callable[[Container], bool]) -> float:
        """Wait until ``count`` matching containers run; returns the monotonic time."""

        def present() -> int:
            return sum(map(matches, self._running.values()))

        with self._changed:
            if not self._changed.wait_for(lambda: present() >= count, PATIENCE):
                raise TooLate(f"only {present()} of {count} containers run after {PATIENCE:g} s")
        return time.monotonic()

    def wait_empty(self) -> None:
        """Wait until no engine has a container, not even a stopped one."""
        until(lambda: not self.running(), "all containers have stopped")
        until(
            lambda: not any(self.engine(host).get("/containers/json?all=1") for host in HOSTS),
            "all containers are removed",
            poll=0.2,
        )

    # -- processes -------------------------------------------------------------------------------

    def processes(self, host: str) -> dict[int, str]:
        """Return the names of a host's processes outside containers, by their ids."""
        names, outside = {}, Path("/proc/self/ns/pid").readlink()
        for pid in cgroups.list_pids(self.playground.layout.host(host).cgroup):
            with suppress(OSError):  # the process has ended
                if Path(f"/proc/{pid}/ns/pid").readlink() == outside:
                    names[pid] = Path(f"/proc/{pid}/comm").read_text().strip()
        return names

    def own_processes(self, host: str) -> list[int]:
        """Return the ids of the cluster manager's processes on a host."""
        others = ENGINE_PROGRAMS + SHIM_PROGRAMS
        return [pid for pid, name in self.processes(host).items() if name not in others]

    def processor_seconds(self) -> tuple[float, float]:
        """Return the processor time of the system's own processes, and that of the engines."""
        own = engines = 0.0
        for host in HOSTS:
            for pid, name in self.processes(host).items():
                if name in ENGINE_PROGRAMS:
                    engines += _processor_seconds(pid)
                elif name not in SHIM_PROGRAMS:
                    own += _processor_seconds(pid)
        return own, engines


def _processor_seconds(pid: int) -> float:
    """A process's processor time, with that of its ended children; 0 if it has ended."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return 0.0
