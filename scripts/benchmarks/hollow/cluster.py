"""A cluster of three real managers and many hollow nodes, with measurements of its leader.

The network namespaces have no names and no link to the machine. They end with their processes, so
several clusters can run at once.
"""

import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from scripts.benchmarks.hollow.remote import ChildProcess
from scripts.benchmarks.lab import MANAGERS, say, until
from scripts.benchmarks.steady import cpu_seconds
from swarmlet.client.api import Client, encode_filters
from swarmlet.playground import machine

#: Seconds for one step of a scenario.
TIMEOUT: Final = 300.0

_NODE_SUBNET: Final = "10.77.32.0/19"

#: Nodes that share a process read far slower than real ones, and the leader's kernel drops a peer
#: whose window stays closed for 3 s. So their buffers hold the first messages of a session.
_SWITCH: Final = f"""
echo 4096 1048576 6291456 > /proc/sys/net/ipv4/tcp_rmem
ip link set lo up
ip link add br0 address 02:00:00:00:00:10 type bridge
ip addr add 10.77.0.10/24 dev br0
ip link set br0 up
ip route add local {_NODE_SUBNET} dev lo
exec "$@"
"""

#: Arguments: the host's name, its address, a process in the switch's namespace, and the command.
_HOST: Final = """
hostname "$1"
mount --make-rshared /
mkdir -p /run/wireguard
mount -t tmpfs tmpfs /run/wireguard
ip link set lo up
ip link add eth0 type veth peer name "$1" netns "$3"
nsenter --target "$3" --net ip link set "$1" master br0 up
ip addr add "$2/24" dev eth0
ip link set eth0 up
ip route add default via 10.77.0.10
shift 3
exec "$@"
"""


class ClusterSize(msgspec.Struct, frozen=True, order=True):
    """The number of hollow nodes, and their total number of tasks."""

    nodes: int
    tasks: int

    def __str__(self) -> str:
        return f"{self.nodes}x{self.tasks}"


class LeaderUsage(msgspec.Struct):
    """The leader's cost of one measured step, in seconds, and the nodes' message ``counters``."""

    wall: float = 0.0
    cpu: float = 0.0
    stall: float = 0.0
    counters: Counter[str] = msgspec.field(default_factory=Counter)


class HollowCluster:
    """A cluster for the length of a ``with`` block: see :meth:`up`."""

    def __init__(self, stack: ExitStack, profiles: Path | None) -> None:
        self._stack = stack
        self._namespaces: list[int] = []
        self._profiles = profiles
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hollow-")))
        stack.callback(self._keep_logs)
        sockets = [f"{self.folder}/{name}.engine" for name in MANAGERS]
        switch = ["unshare", "--net", "sh", "-ec", _SWITCH, "sh"]
        self._switch = self._spawn("engines", *switch, *_python("engines"), *sockets)
        self._switch.call("ping")
        self._on_switch = ["nsenter", f"--target={self._switch.pid}", "--net"]
        self._nodes = self._spawn("nodes", *self._on_switch, *_python("nodes"), str(self.folder))
        stack.callback(self._end_detached)
        self._managers = {name: self._start_manager(name) for name in MANAGERS}
        self._clients = {name: Client(self.folder / name, timeout=60.0) for name in MANAGERS}
        for client in self._clients.values():
            stack.callback(client.close)
        self.leader = MANAGERS[0]

    @classmethod
    @contextmanager
    def up(cls, profiles: Path | None = None) -> Iterator["HollowCluster"]:
        """Form a cluster of the managers. ``profiles`` is a folder for profiles and logs."""
        if profiles is not None:
            profiles.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            cluster = cls(stack, profiles)
            cluster._form()
            yield cluster

    def _spawn(self, name: str, *argv: str) -> ChildProcess:
        child = ChildProcess(argv, self.folder / f"{name}.log")
        self._stack.callback(child.kill)
        return child

    def _start_manager(self, name: str) -> ChildProcess:
        path = self.folder / name
        return self._spawn(
            name,
            *("unshare", "--net", "--uts", "--mount", "--propagation=slave"),
            *("sh", "-ec", _HOST, "sh", name, _host(name), str(self._switch.pid)),
            *_python("manager"),
            f"--socket={path}",
            f"--state-dir={path}.state",
            f"--engine-socket={path}.engine",
            f"--config={path}.toml",
            "--log-format=json",
        )

    def _form(self) -> None:
        for name, client in self._clients.items():
            self._managers[name].call("stop")  # fails with its log if the process has ended
            until(lambda client=client: client.node_id() is not None, f"{name} answers")
            self._namespaces.append(
                os.open(f"/proc/{self._managers[name].pid}/ns/net", os.O_RDONLY)
            )
            request = {"AdvertiseAddr": _host(name), "Availability": "drain"}
            if name == self.leader:
                client.post("/swarm/init", request)
            else:
                remote = {"RemoteAddrs": [_addr(self.leader)], "JoinToken": self._token("Manager")}
                client.post("/swarm/join", request | remote)
        self.find_leader()

    def _end_detached(self) -> None:
        """End the processes that outlive a daemon, such as its proxy: all in its namespace."""
        for namespace in self._namespaces:
            for link in Path("/proc").glob("[0-9]*/ns/net"):
                with suppress(OSError):  # it has ended meanwhile
                    if os.path.samestat(link.stat(), os.fstat(namespace)):
                        os.kill(int(link.parts[2]), signal.SIGKILL)
            os.close(namespace)

    def _token(self, role: str) -> str:
        return str(self.api.get("/swarm")["JoinTokens"][role])

    def _keep_logs(self) -> None:
        if self._profiles is not None:
            for log in self.folder.glob("*.log"):
                shutil.copy(log, self._profiles)

    def keep(self, name: str, lines: Iterable[str]) -> None:
        """Write a file beside the profiles, if those are kept."""
        if self._profiles is not None:
            (self._profiles / name).write_text("".join(f"{line}\n" for line in lines))

    @property
    def leader_host(self) -> str:
        """The leader's IP address."""
        return _host(self.leader)

    @property
    def api(self) -> Client:
        """A client of the leader; after :meth:`kill_leader`, of any remaining manager."""
        return self._clients[self.leader]

    def find_leader(self) -> None:
        """Wait until a running manager leads."""

        def leader() -> str | None:
            for node in self.api.get("/nodes", encode_filters(role=["manager"])):
                status = node.get("ManagerStatus") or {}
                if status.get("Leader"):
                    return next((m for m in self._managers if _addr(m) == status["Addr"]), None)
            return None

        self.leader = until(leader, "a leader", poll=0.1)

    def kill_leader(self, *, power_off: bool = False) -> None:
        """Kill the leader's daemon. With ``power_off`` its host closes no connection either."""
        process = self._managers.pop(self.leader)
        self._stack.enter_context(Path(f"/proc/{process.pid}/ns/net").open())  # noqa: SIM115
        if power_off:
            machine.run([*self._on_switch, "ip", "link", "set", self.leader, "nomaster"])
        process.kill()
        self.leader = next(iter(self._managers))

    def join(self, count: int, *, features: bool = False) -> None:
        """Join hollow nodes and wait for their sessions. See :mod:`.features` for the flag."""
        managers = [_addr(name) for name in dict.fromkeys((self.leader, *MANAGERS))]
        self._nodes.call("join", count, _NODE_SUBNET, managers, self._token("Worker"), features)
        self.wait_for("connected", count)

    def start_browser(self) -> ChildProcess:
        """Start a :class:`.browser.Tab` that reaches the managers."""
        return self._spawn("browser", *self._on_switch, *_python("browser"))

    def kill_nodes(self, count: int) -> None:
        """End hollow nodes; their tasks no longer count as running."""
        self._nodes.call("kill", count)

    def collect_garbage(self) -> float:
        """Run a full garbage collection on the leader; returns its processor seconds."""
        return float(self._managers[self.leader].call("collect_garbage"))

    def counters(self) -> Counter[str]:
        """Return the hollow nodes' totals of messages, sessions and running tasks."""
        return Counter(self._nodes.call("counters", _addr(self.leader)))

    def wait_for(self, counter: str, value: int) -> None:
        """Wait until a counter of the nodes has a value."""

        def reached() -> bool:
            counters = self.counters()
            if not counters["connected"]:
                self.find_leader()
            return counters[counter] == value

        self.wait(reached, f"{value} are {counter}")

    def wait(self, condition: Callable[[], object], what: str, *, poll: float = 0.1) -> None:
        """Wait until a condition holds. Raises TooLate."""
        until(condition, what, poll=poll, patience=TIMEOUT)

    def settle(self) -> None:
        """Wait until the leader uses less than a fifth of a core, for ten seconds at most."""
        pid = self._managers[self.leader].pid
        for _ in range(20):
            before = cpu_seconds(pid)
            time.sleep(0.5)
            if cpu_seconds(pid) - before < 0.1:
                return

    def declared(self, state: str) -> list[str]:
        """Return a node's hostname for each time that a leader logged it in this state."""
        logs = ((self.folder / f"{name}.log").read_text() for name in MANAGERS)
        lines = (line for log in logs for line in log.split("\n")[:-1] if '"node-state"' in line)
        return [event["hostname"] for event in map(json.loads, lines) if event["state"] == state]

    def warnings(self) -> Counter[str]:
        """Count the leader's warnings and errors by the names of their events."""
        lines = (self.folder / f"{self.leader}.log").read_text().split("\n")[:-1]
        events = (json.loads(line) for line in lines if line.startswith("{"))
        return Counter(event["event"] for event in events if event["level"] in {"warning", "error"})

    def memory(self, *, peak: bool = False) -> float:
        """The leader's resident memory in MB: now, or at its peak in the last measurement."""
        status = Path(f"/proc/{self._managers[self.leader].pid}/status").read_text()
        return int(re.findall(rf"{'VmHWM' if peak else 'VmRSS'}:\s+(\d+)", status)[0]) / 1024

    @contextmanager
    def measure(self, name: str, *, stalls: bool = True) -> Iterator[LeaderUsage]:
        """Measure the manager that leads at the end of the block. The result is complete then."""
        self.find_leader()
        for process in self._managers.values():
            process.call("start", self._profiles is not None)
            if not stalls:
                process.call("detach")
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # resets the peak, see proc(5)
        usage, counters, before, start = (
            LeaderUsage(),
            self.counters(),
            self._cpu(),
            time.monotonic(),
        )
        try:
            yield usage
        finally:
            usage.wall = time.monotonic() - start
            cpu = {process: total - before[process] for process, total in self._cpu().items()}
            monitors = {host: process.call("stop") for host, process in self._managers.items()}
            monitor = monitors[self.leader]
            usage.cpu, usage.stall = cpu[self.leader], monitor["stall"]
            usage.counters = self.counters() - counters
            say(
                f"   {name}: {usage.wall:.1f} s; {self.leader} leads with {self.memory():.0f} MB, "
                f"stall {1000 * usage.stall:.0f} ms; processor seconds: "
                + ", ".join(f"{process} {seconds:.2f}" for process, seconds in cpu.items())
                + "".join(f"; {count:,} {kind}" for kind, count in usage.counters.items())
            )
            if self._profiles is not None:
                _write_profile(self._profiles / name, monitor["stacks"])
                _write_profile(self._profiles / f"{name}-stall", monitor["stall_stacks"])

    def _cpu(self) -> dict[str, float]:
        processes = self._managers | {"nodes": self._nodes}
        return {name: cpu_seconds(process.pid) for name, process in processes.items()}


def _python(module: str) -> list[str]:
    return [sys.executable, "-m", f"{__package__}.{module}"]


def _host(manager: str) -> str:
    return f"10.77.0.{MANAGERS.index(manager) + 1}"


def _addr(manager: str) -> str:
    return f"{_host(manager)}:2377"


def _write_profile(path: Path, stacks: Mapping[str, int]) -> None:
    """Write folded stacks for flame graphs, and the functions with the most samples."""
    path.with_suffix(".folded").write_text("".join(f"{s} {n}\n" for s, n in stacks.items()))
    cumulative, own = Counter[str](), Counter[str]()
    for stack, count in stacks.items():
        functions = stack.rpartition("unrolled_run (_core/_run.py);")[2].split(";")
        cumulative.update(dict.fromkeys(functions, count))
        own[functions[-1]] += count
    lines = [f"{own.total()} samples"]
    for title, counts in (
        ("self", own.most_common(20)),
        ("cumulative", cumulative.most_common(70)),
    ):
        lines += ["", title, *(f"{count / own.total():6.1%}  {name}" for name, count in counts)]
    path.with_suffix(".txt").write_text("\n".join(lines) + "\n")
