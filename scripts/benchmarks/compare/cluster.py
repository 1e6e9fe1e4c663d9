"""A cluster that runs one version of swarmlet, and measures what its work costs."""

import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec.structs import replace
from scripts.benchmarks import memory
from scripts.benchmarks.calls import Calls
from scripts.benchmarks.compare import costs
from scripts.benchmarks.compare.costs import Cost
from scripts.benchmarks.lab import PATIENCE, at_once, until
from scripts.benchmarks.steady import cpu_seconds
from swarmlet.api.routes.system import METRICS_TTL
from swarmlet.errors import FailedPrecondition
from swarmlet.obs import metrics
from swarmlet.playground import api_calls, provision
from swarmlet.playground.playground import Playground
from swarmlet.playground.state import HostRecord

#: Without -P, the working directory would come before the version on the PYTHONPATH.
_PYTHON: Final = (sys.executable, "-P")
_COUNTED: Final = (*_PYTHON, str(Path(__file__).with_name("counted.py")))


class Cluster:
    """Some hosts of a playground, whose daemons and commands come from the folder ``source``."""

    def __init__(self, playground: Playground, hosts: Sequence[HostRecord], source: Path) -> None:
        self._playground = playground
        self._hosts = hosts
        self._source = source
        self._paths = [playground.layout.host(host.name) for host in hosts]
        self._leader = self._paths[0].socket
        self._pids: list[int] = []
        self._metrics_read_at = 0.0
        self._spent = Cost()
        #: The home and the working directory of commands.
        self.home = self._paths[0].data_dir / "home"
        #: Whether trials count calls. That slows Python down, so only the others measure time.
        self.counts_calls = False
        #: The cost of an idle second, by the value of ``counts_calls``.
        self.idle_second: dict[bool, Cost] = {}
        #: The cost of the latest trial, its seconds, and whether managers held an election in it.
        self.cost = Cost()
        self.seconds = 0.0
        self.had_election = False

    def start(self) -> None:
        """Start the daemons, and form the cluster."""
        self.home.mkdir()
        self._pids = at_once(self._start_daemon, len(self._hosts))
        api_calls.form_cluster(self._playground.layout, self._hosts)
        # A busy machine must not make a node look lost, which would replace its tasks.
        self.command("update", "--suspect-after=30s", "--down-after=60s")

    def _start_daemon(self, index: int) -> int:
        host = self._hosts[index]
        counts = self._counts_of(host.name)
        program = ("env", f"PYTHONPATH={self._source}", *_COUNTED, str(counts), "daemon")
        record = replace(self._playground.record, daemon=program)
        provision.start_daemon(self._playground.layout, record, host)
        return int(self._paths[index].daemon_pidfile.read_text())

    @property
    def api(self) -> Calls:
        """The API of the leader."""
        return Calls(self._leader)

    def megabytes(self) -> float:
        """The resident memory of the daemons, as if each had a machine of its own."""
        return sum(memory.megabytes([pid]) for pid in self._pids)

    def wait_running(self, label: str, count: int) -> None:
        """Wait for the containers with a label. Asking the daemons would add to their cost."""
        engines = [Calls(paths.engine_socket) for paths in self._paths]

        def is_reached() -> bool:
            running = [found for engine in engines for found in engine.get("/containers/json")]
            return sum(label in container["Labels"] for container in running) == count

        until(is_reached, f"{count} containers with the label {label} run", poll=0.2)

    def wait_quiet(self) -> None:
        """Wait until the cluster has committed nothing for a second."""

        def is_quiet() -> bool:
            before = self._leader_metrics()[metrics.RAFT_COMMIT.name]
            return self._leader_metrics()[metrics.RAFT_COMMIT.name] == before

        until(is_quiet, "the cluster commits nothing")

    def command(self, *words: str) -> None:
        """Run a command against the leader, and add its cost to that of the trial."""
        program = (*_PYTHON, "-m", "swarmlet")
        if self.counts_calls:
            program = (*_COUNTED, str(self._counts_of("command")))
        environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "PYTHONPATH": str(self._source),
            "SWARMLET_HOST": f"unix://{self._leader}",
            "DOCKER_HOST": f"unix://{self._paths[0].engine_socket}",
        }
        before = _children_seconds()
        done = subprocess.run(
            [*program, *words],
            env=environ,
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        if done.returncode:
            raise FailedPrecondition(
                f"swarmlet {' '.join(words)} of {self._source} failed:\n{done.stdout}{done.stderr}"
            )
        if self.counts_calls:
            self._spent.figures[costs.MODULES] += self._add_calls("command", costs.COMMAND_CALLS)
        else:
            self._spent.figures[costs.COMMAND_TIME] += 1000 * (_children_seconds() - before)

    @contextmanager
    def trial(self, *, units: int = 1) -> Iterator[None]:
        """Set ``cost`` to what each of the block's units of work costs, beyond idling."""
        self._spent = Cost()
        before = self._leader_metrics()
        with self._counting() if self.counts_calls else self._timing():
            began = time.monotonic()
            yield
            self.seconds = time.monotonic() - began
        grown = self._leader_metrics() - before
        self.had_election = bool(grown[metrics.RAFT_TERM.name])
        # On a busy machine the work takes longer, and more heartbeats fall into it.
        if idle := self.idle_second.get(self.counts_calls):
            self._spent.subtract(idle.times(self.seconds))
        self._spent.figures[costs.COMMITS] = grown[metrics.RAFT_COMMIT.name]
        # One request was that for the metrics.
        self._spent.figures[costs.REQUESTS] = grown[metrics.API_REQUESTS.name] - 1
        self.cost = self._spent.times(1 / units)

    @contextmanager
    def _timing(self) -> Iterator[None]:
        before = sum(map(cpu_seconds, self._pids))
        yield
        self._spent.figures[costs.DAEMON_TIME] = 1000 * (sum(map(cpu_seconds, self._pids)) - before)

    @contextmanager
    def _counting(self) -> Iterator[None]:
        for pid in self._pids:
            os.kill(pid, signal.SIGUSR1)
        yield
        for pid in self._pids:
            os.kill(pid, signal.SIGUSR2)
        for host in self._hosts:
            self._add_calls(host.name, costs.DAEMON_CALLS)

    def _counts_of(self, process: str) -> Path:
        return self.home / f"{process}.json"

    def _add_calls(self, process: str, figure: str) -> int:
        """Add the calls of a process to the trial's cost; returns the number of its modules."""
        file = self._counts_of(process)
        until(file.exists, f"{file} is written")
        counts = json.loads(file.read_text())
        file.unlink()
        self._spent.calls.update(counts["calls"])
        self._spent.figures[figure] += sum(counts["calls"].values())
        return counts["modules"]

    def _leader_metrics(self) -> Counter[str]:
        """Find the leader, and return its metrics."""

        def find() -> Counter[str] | None:
            for socket in (self._leader, *(paths.socket for paths in self._paths)):
                values = _read_metrics(socket)
                if values[metrics.RAFT_LEADS.name]:
                    self._leader = socket
                    return values
            return None

        # A daemon would repeat its last answer.
        time.sleep(max(0.0, self._metrics_read_at + METRICS_TTL - time.monotonic()))
        found = until(find, "a leader")
        self._metrics_read_at = time.monotonic()
        return found


def _read_metrics(socket: Path) -> Counter[str]:
    lines = Calls(socket).read("/swarmlet/metrics").decode().splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if line.startswith("swarmlet_"))
    return Counter({name: float(value) for name, value in samples})


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
