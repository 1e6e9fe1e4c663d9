"""The scenario of a cluster in daily use: many stacks with routes and volumes that are backed up.

Each stack has five services, ten tasks, two volumes and two routes.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Final
from unittest import mock
from urllib.parse import unquote

import msgspec
from scripts.benchmarks.figures import Figure
from scripts.benchmarks.hollow.cluster import TIMEOUT, ClusterSize, HollowCluster
from scripts.benchmarks.hollow.relay import CountingRelay
from scripts.benchmarks.hollow.remote import ROOT
from scripts.benchmarks.lab import say, until
from scripts.benchmarks.steady import children_seconds, cpu_seconds
from swarmlet.cli import main as command_line
from swarmlet.client.api import Client, encode_filters
from swarmlet.control.cluster_backups.timing import SETTLE
from swarmlet.errors import FailedPrecondition, NoQuorum
from swarmlet.features.problems.survey import SURVEY_EVERY
from swarmlet.model.api.services import START, StartQuery
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import SECOND

TASKS_OF_STACK: Final = 10
VOLUMES_OF_STACK: Final = 2

#: Seconds for which a lasting cost is measured. The leader surveys the nodes once in this time.
WATCH_SECONDS: Final = SURVEY_EVERY + 5

#: A dashboard's start lasts this many seconds beyond its first view, until all data has arrived.
START_SECONDS: Final = 10.0

#: Nothing listens there, so each question to the registry fails at once.
_IMAGE: Final = f"127.0.0.1:9/app:1@sha256:{'1' * 64}"

#: On a busy machine, a command that prepares the cluster may meet an election.
_ATTEMPTS: Final = 5

_PARALLEL_STARTS: Final = 25

#: Seconds for a step of the setup. The leader runs restic once for the backup of each volume.
_SETUP_TIMEOUT: Final = 1800.0

_WEB_PORT: Final = 9378
_WEB_VIEWS: Final = {"services": "/services", "volumes": "/volumes"}


def compose_file(name: str, version: int) -> Json:
    """A stack whose ``version`` is in the environment of its three services without data."""

    def stateless(replicas: int, **extensions: Json) -> Json:
        deploy = {"replicas": replicas, "x-swarmlet": extensions}
        return {"image": _IMAGE, "environment": {"VERSION": str(version)}, "deploy": deploy}

    services = {
        "web": stateless(3, http={"hosts": [f"{name}.localhost"], "port": 8080}),
        "api": stateless(3, http={"hosts": [f"api.{name}.localhost"], "port": 8080}),
        "worker": stateless(2),
        "db": {"image": _IMAGE, "volumes": ["db:/data"]},
        "files": {"image": _IMAGE, "volumes": ["files:/data"]},
    }
    return {"name": name, "services": services, "volumes": {"db": {}, "files": {}}}


class Cost(msgspec.Struct):
    """What a step has cost. Times are processor seconds; ``received`` is the client's bytes."""

    seconds: float = 0.0
    leader: float = 0.0
    client: float = 0.0
    requests: int = 0
    received: int = 0
    node_calls: int = 0


class User:
    """Runs commands against the leader, and measures what they cost beyond an idle leader."""

    def __init__(self, cluster: HollowCluster, relay: CountingRelay, socket: Path) -> None:
        self._cluster = cluster
        self._relay = relay
        self._home = cluster.folder / "home"
        self._home.mkdir()
        self.environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(self._home),
            "PYTHONPATH": str(ROOT),
            "SWARMLET_HOST": f"unix://{socket}",
            "DOCKER_HOST": f"unix://{cluster.api.path}.engine",
        }
        #: The share of a core that the leader takes without any client.
        self.idle_share = 0.0

    def write_stack(self, name: str, version: int) -> str:
        """Write a stack's Compose file, and return its path."""
        path = self._home / name / "compose.yml"
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(compose_file(name, version)))
        return str(path)

    def prepare(self, *words: str) -> None:
        """Run a command in this process, which saves its start. Raises FailedPrecondition."""
        for _ in range(_ATTEMPTS):
            output = StringIO()
            environ = mock.patch.dict(os.environ, self.environ, clear=True)
            with environ, redirect_stdout(output), redirect_stderr(output):
                status = command_line.run(words)
            if status != NoQuorum.exit_status:
                break
            self._cluster.find_leader()
        _require_success(words, status, output.getvalue())

    def run(self, name: str, *words: str) -> Cost:
        """Measure a command in a process of its own. Raises FailedPrecondition."""
        with self.measure(name) as cost:
            before = children_seconds()
            done = subprocess.run(
                [sys.executable, "-m", "swarmlet", *words],
                env=self.environ,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=TIMEOUT,
                check=False,
            )
            cost.client = children_seconds() - before
            _require_success(words, done.returncode, done.stdout + done.stderr)
        return cost

    @contextmanager
    def measure(self, name: str) -> Iterator[Cost]:
        """Measure what a ``with`` block costs. The result is filled in when the block ends."""
        cost = Cost()
        self._relay.reset()
        with self._cluster.measure(name, stalls=False) as usage:
            yield cost
        cost.seconds = usage.wall
        # On a busy machine a step takes longer, and more heartbeats fall into it.
        cost.leader = max(0.0, usage.cpu - self.idle_share * usage.wall)
        cost.requests = len(self._relay.requests)
        cost.received += self._relay.received
        cost.node_calls = sum(n for kind, n in usage.counters.items() if kind.startswith("calls"))
        requests = Counter(map(unquote, self._relay.requests))
        self._cluster.keep(f"{name}.requests", (f"{n} {line}" for line, n in requests.items()))


def stacks(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """Stacks with routes and backed-up volumes run, and a user looks at them and changes them."""
    with user_of(cluster) as user:
        deploy(cluster, user, size)
        time.sleep(2 * SETTLE / SECOND)  # the leader compares the state with its backup once
        with user.measure("idle") as idle:
            time.sleep(WATCH_SECONDS)
        yield from _lasting("idle", idle)
        yield Figure("idle: leader's memory", "MB", (cluster.memory(),))
        user.idle_share = idle.leader / idle.seconds
        yield from _once("status", user.run("status", "status"))
        yield from _top(user)
        yield from _web(cluster, user)
        yield from changes(cluster, user)
        yield from _idle_with_receiver(cluster, user)
        require_health(cluster, user)


@contextmanager
def user_of(cluster: HollowCluster) -> Iterator[User]:
    """A user of the leader, for the length of a ``with`` block."""
    relay = CountingRelay(lambda: str(cluster.api.path))
    socket = cluster.folder / "relay"
    with relay.listen(socket):
        yield User(cluster, relay, socket)


def deploy(cluster: HollowCluster, user: User, size: ClusterSize) -> None:
    """Deploy the stacks, join the nodes, and make the first backup of everything."""
    # A busy machine must not make a node look lost, which would replace its tasks.
    user.prepare("update", "--suspect-after=30s", "--down-after=60s")
    user.prepare("update", "--image-mirror=false")  # no registry has the image
    user.prepare("update", "--http-nodes=node.role==worker")  # no proxy reloads for each stack
    names = [f"app{number}" for number in range(max(1, size.tasks // TASKS_OF_STACK))]
    with cluster.measure("deploy"):
        # Before the nodes join, since each new stack calls all nodes several times.
        for name in names:
            user.prepare("compose", "-f", user.write_stack(name, 1), "up", "--no-start")
    with cluster.measure("start"):
        cluster.join(size.nodes, features=True)
        user.prepare("update", "--http-nodes=")
        _start_services(cluster)
        _wait_for(cluster, "running", len(names) * TASKS_OF_STACK)
    with cluster.measure("first-backups"):
        user.prepare("backup", "enable", "--detach", str(cluster.folder / "backups"))
        _wait_for(cluster, "backups", len(names) * VOLUMES_OF_STACK)
    require_health(cluster, user)


def _wait_for(cluster: HollowCluster, counter: str, least: int) -> None:
    what = f"the hollow nodes count {least} {counter}"
    until(lambda: cluster.counters()[counter] >= least, what, poll=1, patience=_SETUP_TIMEOUT)


def _start_services(cluster: HollowCluster) -> None:
    """Start all services, many at once, so that their volumes share the searches on all nodes."""
    idents = [service["ID"] for service in cluster.api.get("/services")]

    def start(ident: str) -> None:
        target = START.target(StartQuery(), id=ident)
        with closing(Client(cluster.api.path)) as client:
            cluster.wait(lambda: client.post(target) or True, f"{ident} is started")

    with ThreadPoolExecutor(_PARALLEL_STARTS) as pool:
        list(pool.map(start, idents))


def require_health(cluster: HollowCluster, user: User) -> None:
    """Raise FailedPrecondition if the cluster has a problem, or its leader retries calls."""
    user.prepare("status")
    user.prepare("route", "ls")
    if unanswered := cluster.counters()["unanswered"]:
        raise FailedPrecondition(f"hollow nodes could not answer {unanswered} calls")
    for event, count in cluster.warnings().items():
        say(f"   the leader has logged {event} {count} times")


def changes(cluster: HollowCluster, user: User) -> Iterator[Figure]:
    """Measure an ``up`` of a new, a changed and an unchanged stack, and a drain."""
    for name, version in (("up-new", 1), ("up-changed", 2), ("up-unchanged", 2)):
        path = user.write_stack("shop", version)
        yield from _once(name, user.run(name, "compose", "-f", path, "up", "-d"))
    node = cluster.api.get("/tasks", encode_filters(service=["app0_db"]))[0]["NodeID"]
    yield from _once("drain", user.run("drain", "node", "drain", "--wait", node))


def _top(user: User) -> Iterator[Figure]:
    from tests.fakes.terminal import seat  # noqa: PLC0415 - it needs the tests' packages

    def watch(seconds: float) -> float:
        """Read the screen for some time; returns the processor time of the dashboard so far."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            terminal.look(0.5)
        return cpu_seconds(terminal.process.pid)

    with ExitStack() as stack:
        with user.measure("top-start") as start:
            terminal = stack.enter_context(seat("top", **user.environ))
            terminal.sees("app0", "quit")
            start.client = watch(START_SECONDS)
        yield from _once("top, start", start)
        with user.measure("top") as watching:
            watching.client = watch(WATCH_SECONDS) - start.client
        yield from _lasting("top, open", watching)


def _web(cluster: HollowCluster, user: User) -> Iterator[Figure]:
    user.prepare("update", f"--web-addr=:{_WEB_PORT}")
    code = cluster.api.post("/swarmlet/web-sessions/create", {})["Code"]
    tab = cluster.start_browser()
    tab.call("log_in", f"{cluster.leader_host}:{_WEB_PORT}", code)
    with user.measure("web-start") as start:
        start.received = tab.call("show", "/") + tab.call("watch", START_SECONDS)
    yield from _once("web, start", start)
    for view, path in _WEB_VIEWS.items():
        tab.call("show", path)
        with user.measure(f"web-{view}") as watching:
            watching.received = tab.call("watch", WATCH_SECONDS)
        yield from _lasting(f"web, {view}, open", watching)
    tab.kill()
    user.prepare("update", "--web-addr=off")  # the page's stream would outlast its tab
    time.sleep(2 * SETTLE / SECOND)


def _idle_with_receiver(cluster: HollowCluster, user: User) -> Iterator[Figure]:
    """With a receiver of notifications, the leader looks for problems all the time."""
    user.prepare("notify", "add", "--form=json", "http://127.0.0.1:9/")  # it gets no message
    time.sleep(2 * SETTLE / SECOND)
    cluster.settle()
    user.idle_share = 0.0
    with user.measure("idle-receiver") as idle:
        time.sleep(WATCH_SECONDS)
    yield from _lasting("idle with a receiver", idle)


def _once(step: str, cost: Cost) -> Iterator[Figure]:
    yield Figure(f"{step}: leader", "ms", (1000 * cost.leader,))
    if cost.client:
        yield Figure(f"{step}: command", "ms", (1000 * cost.client,))
        yield Figure(f"{step}: requests", "", (cost.requests,))
    yield Figure(f"{step}: received", "kB", (cost.received / 1000,))
    yield Figure(f"{step}: calls to nodes", "", (cost.node_calls,))


def _lasting(step: str, cost: Cost) -> Iterator[Figure]:
    yield Figure(f"{step}: leader", "%", (100 * cost.leader / cost.seconds,))
    if cost.client:
        yield Figure(f"{step}: command", "%", (100 * cost.client / cost.seconds,))
    if cost.received:
        yield Figure(f"{step}: received", "kB/s", (cost.received / 1000 / cost.seconds,))
    yield Figure(f"{step}: calls to nodes", "a minute", (60 * cost.node_calls / cost.seconds,))


def _require_success(words: tuple[str, ...], status: int, output: str) -> None:
    if status:
        raise FailedPrecondition(f"swarmlet {' '.join(words)} has failed:\n{output}")
