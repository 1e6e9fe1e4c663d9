"""The benchmark scenarios for a cluster of hollow nodes, and their figures."""

import itertools
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from typing import Final

import msgspec
from scripts.benchmarks.baseline import baselines
from scripts.benchmarks.figures import Figure, Target, at_most
from scripts.benchmarks.hollow.cluster import TIMEOUT, ClusterSize, HollowCluster, LeaderUsage
from scripts.benchmarks.hollow.stacks import stacks
from scripts.benchmarks.lab import MANAGERS, spec
from swarmlet.model import defaults
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import SECOND

IDLE_SECONDS: Final = 15.0
CLIENTS: Final = 200
SERVICE: Final = "web"

MEDIUM: Final = ClusterSize(500, 10_000)
LARGE: Final = ClusterSize(1000, 50_000)


def join(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """All nodes join."""
    with cluster.measure("join") as usage:
        cluster.join(size.nodes)
        cluster.settle()
    yield _figure("leader per node", 1000 * usage.cpu / size.nodes, "ms", baselines(15))
    surplus = len(cluster.api.get("/nodes")) - size.nodes - len(MANAGERS)
    yield _figure("surplus entries", surplus, "nodes", at_most(0))
    yield _stall(usage)


def start(
    cluster: HollowCluster, size: ClusterSize, *, overlay: bool = False, publish: bool = False
) -> Iterator[Figure]:
    """One service starts all tasks."""
    service = _service(SERVICE, size.tasks, _network(cluster, 0) if overlay else "")
    if publish:
        service["EndpointSpec"] = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    with cluster.measure("start") as usage:
        cluster.api.post("/services/create", service)
        cluster.wait_for("running", size.tasks)
    yield _figure("rate", size.tasks / usage.wall, "tasks/s")
    yield from _task_costs(usage, size.tasks, 3 if overlay or publish else 1.2)


def idle(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """The cluster is idle."""
    with cluster.measure("idle", stalls=False) as usage:
        time.sleep(IDLE_SECONDS)
    yield _figure("leader's processor", 100 * usage.cpu / usage.wall, "%", baselines(5))
    yield _figure(
        "leader's memory", cluster.memory(), "MB", at_most(200) if size <= MEDIUM else None
    )


def lists(cluster: HollowCluster, _size: ClusterSize) -> Iterator[Figure]:
    """A client lists tasks, nodes and services."""
    before = cluster.memory()
    with cluster.measure("list") as usage:
        paths = ("/tasks", "/nodes", "/services?status=true")
        length = sum(len(chunk) for path in paths for chunk in cluster.api.stream(path))
        peak = cluster.memory(peak=True)
    yield _figure("answers", length / 2**20, "MB")
    yield _figure("leader's memory on top", max(0, peak - before), "MB", at_most(10))
    yield _figure("leader's processor", usage.cpu, "s")
    yield _stall(usage)
    yield _lost_sessions(usage)


def clients(cluster: HollowCluster, _size: ClusterSize) -> Iterator[Figure]:
    """Many clients send the same request at the same moment, for several kinds of requests."""
    paths = ("/info", "/nodes", "/services?status=true", "/swarmlet/rebalance", "/swarmlet/board")
    with cluster.measure("clients") as usage:
        statuses = [status for path in paths for status in _burst(cluster, path)]
        cluster.settle()
    yield _figure("failed", len(statuses) - statuses.count(HTTPStatus.OK), "requests", at_most(0))
    yield _stall(usage)
    yield _lost_sessions(usage)


def _burst(cluster: HollowCluster, path: str) -> list[int]:
    """Connect all clients, send their requests, and hang up when each has its status."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(CLIENTS)]
        for client in sockets:
            client.connect(str(cluster.api.path))
            client.settimeout(TIMEOUT)
        for client in sockets:
            client.sendall(f"GET {path} HTTP/1.1\r\nHost: bench\r\n\r\n".encode())
        return [int(client.recv(len("HTTP/1.1 200"))[-3:] or 0) for client in sockets]


def update(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """A rolling update replaces all tasks, 2 % at a time."""

    def completed() -> bool:
        status = cluster.api.get(f"/services/{SERVICE}").get("UpdateStatus") or {}
        return status.get("State") == "completed"

    template = cluster.api.get(f"/services/{SERVICE}")["Spec"]["TaskTemplate"]
    template["ContainerSpec"]["Env"] = ["VERSION=2"]
    config = {"Parallelism": max(10, size.tasks // 50), "Monitor": SECOND // 1000}
    with cluster.measure("update") as usage:
        _change(cluster, f"/services/{SERVICE}", TaskTemplate=template, UpdateConfig=config)
        cluster.wait(completed, "the update completes", poll=0.25)
    yield _figure("duration", usage.wall, "s")
    yield from _task_costs(usage, size.tasks, 1.5)


def heartbeat(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """The heartbeat becomes five times as long, and then short again."""
    period = defaults.heartbeat_period(ClusterSpec(), size.nodes + len(MANAGERS)) / SECOND
    before = len(cluster.declared("disconnected"))
    with cluster.measure("heartbeat") as usage:
        for factor, periods in ((5, 1.5), (1, 6)):
            _change(cluster, "/swarm", Dispatcher={"HeartbeatPeriod": factor * defaults.HEARTBEAT})
            time.sleep(periods * period)
    suspected = len(cluster.declared("disconnected")) - before
    yield _figure("wrongly suspected", suspected, "nodes", at_most(0))
    yield _stall(usage)
    yield _lost_sessions(usage)


def rotation(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """The cluster gets a new CA, and all nodes new certificates."""
    before = len(cluster.declared("disconnected"))
    with cluster.measure("rotation") as usage:
        _change(cluster, "/swarm", CAConfig={"ForceRotate": 1})
        cluster.wait_for("renewals", 2 * size.nodes)  # signed by the new CA, then trusting it
    suspected = len(cluster.declared("disconnected")) - before
    yield _figure("duration", usage.wall, "s")
    yield _figure("leader per node", 1000 * usage.cpu / size.nodes, "ms")
    yield _figure("wrongly suspected", suspected, "nodes", at_most(0))
    yield _stall(usage)
    yield _lost_sessions(usage)


def failover(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """The leader's daemon is killed."""
    return _lose_leader(cluster, size, at_most(1.5 if size <= MEDIUM else 2), power_off=False)


def power_loss(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """The leader's host loses power, so agents detect it only by a timeout."""
    return _lose_leader(cluster, size, at_most(2), power_off=True)


def _lose_leader(
    cluster: HollowCluster, size: ClusterSize, write_target: Target, *, power_off: bool
) -> Iterator[Figure]:
    specs = (spec(f"write{number}", 0) for number in itertools.count())
    before = cluster.declared("down")
    with cluster.measure("failover") as usage:
        victim, killed_at = cluster.leader, time.monotonic()
        cluster.kill_leader(power_off=power_off)
        cluster.wait(
            lambda: cluster.api.post("/services/create", next(specs)), "a write", poll=0.02
        )
        written = time.monotonic() - killed_at
        cluster.find_leader()
        cluster.wait_for("connected", size.nodes)
        back = time.monotonic() - killed_at
        cluster.settle()
    cluster.wait(
        lambda: cluster.declared("down").count(victim) > before.count(victim),
        f"{victim} is declared down",
    )
    wrong = len(cluster.declared("down")) - len(before) - 1
    yield _figure("write accepted", written, "s", write_target)
    yield _figure("all agents back", back, "s")
    yield _figure("wrongly declared down", wrong, "nodes", at_most(0))
    yield _figure("leader per node", 1000 * usage.cpu / size.nodes, "ms")
    yield _stall(usage)


def backup(cluster: HollowCluster, _size: ClusterSize) -> Iterator[Figure]:
    """A client takes a backup."""
    with cluster.measure("backup") as usage:
        length = sum(map(len, cluster.api.stream("/swarmlet/backup")))
    yield _figure("answer", length / 2**20, "MB")
    yield _stall(usage)


def garbage(cluster: HollowCluster, _size: ClusterSize) -> Iterator[Figure]:
    """The leader runs five full garbage collections, half a second apart."""
    pauses = []
    for _ in range(5):
        time.sleep(0.5)
        pauses.append(1000 * cluster.collect_garbage())
    yield Figure("pause", "ms", tuple(pauses), at_most(500))  # a longer one may start an election


def node_loss(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """A tenth of the nodes is lost, and their tasks start elsewhere."""
    with cluster.measure("node-loss") as usage:
        cluster.kill_nodes(size.nodes // 10)
        cluster.wait_for("running", size.tasks)
    yield _figure("duration", usage.wall, "s")
    yield _stall(usage)
    yield _lost_sessions(usage)


def remove(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """The service is scaled down by a fifth, and then removed."""
    replicas = size.tasks * 4 // 5
    with cluster.measure("remove") as usage:
        _change(cluster, f"/services/{SERVICE}", Mode={"Replicated": {"Replicas": replicas}})
        cluster.wait_for("running", replicas)
        cluster.api.delete(f"/services/{SERVICE}")
        cluster.wait_for("running", 0)
        cluster.settle()
    yield from _task_costs(usage, size.tasks, 1.2)


def services(cluster: HollowCluster, size: ClusterSize, *, networks: int) -> Iterator[Figure]:
    """Services of five tasks each start, spread over overlay networks."""
    names = [_network(cluster, number) for number in range(networks)]
    count = max(1, size.tasks // 5)
    cluster.settle()
    with cluster.measure(f"networks-{networks}") as usage:
        for number in range(count):
            cluster.api.post(
                "/services/create", _service(f"s{number}", 5, names[number % networks])
            )
        cluster.wait_for("running", 5 * count)
        cluster.settle()
    yield from _task_costs(usage, 5 * count, 3)


def placement(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """A service in an overlay network grows: its last tenth should cost what its first did."""
    tenth = max(1, size.tasks // 10)
    cluster.api.post("/services/create", _service(SERVICE, 0, _network(cluster, 0)))
    usages = []
    for replicas in (tenth, size.tasks - tenth, size.tasks):
        with cluster.measure(f"placement-{replicas}") as usage:
            _change(cluster, f"/services/{SERVICE}", Mode={"Replicated": {"Replicas": replicas}})
            cluster.wait_for("running", replicas)
            cluster.settle()
        usages.append(usage)
    first, _, last = usages
    yield _figure(
        "last tenth ÷ first tenth", last.cpu / max(first.cpu, 0.01), "times", at_most(1.5)
    )
    yield from _task_costs(last, tenth, 3)


def pending(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """All nodes get labels while unschedulable tasks are pending; that should cost no more."""

    def label_nodes(name: str) -> LeaderUsage:
        with cluster.measure(name) as usage:
            for node in cluster.api.get("/nodes"):
                _change(cluster, f"/nodes/{node['ID']}", Labels={"rack": name})
            cluster.settle()
        return usage

    alone = label_nodes("labels")
    service = _service(SERVICE, size.tasks, "")
    service["TaskTemplate"]["Placement"] = {"Constraints": ["node.labels.disk==ssd"]}
    cluster.api.post("/services/create", service)

    def explained() -> bool:
        tasks = cluster.api.get("/tasks")
        return sum("Err" in task["Status"] for task in tasks) == size.tasks

    cluster.wait(explained, "all tasks say why they wait", poll=2.0)
    cluster.settle()
    beside = label_nodes("pending")
    yield _figure("with ÷ without them", beside.cpu / max(alone.cpu, 0.01), "times", at_most(1.5))
    yield _stall(beside)


def large_specs(cluster: HollowCluster, size: ClusterSize) -> Iterator[Figure]:
    """Services with 900 KB of variables or labels, and a config of 1 MB, come and go."""
    pairs = {f"k{number:06}": f"v{number:05}" for number in range(60_000)}
    env, labels = _service("env", size.tasks, ""), _service("labels", size.tasks, "")
    env["TaskTemplate"]["ContainerSpec"]["Env"] = [f"{k}={v}" for k, v in pairs.items()]
    labels["Labels"] = pairs
    with cluster.measure("large-specs") as usage:
        cluster.api.post("/configs/create", {"Name": "large", "Data": "eHh4" * 333_333})
        for service in (env, labels):
            path = f"/services/{service['Name']}"
            cluster.api.post("/services/create", service)
            cluster.wait_for("running", size.tasks)
            for read in ("/configs", "/services", "/tasks", path, f"/swarmlet{path}/history"):
                sum(map(len, cluster.api.stream(read)))
            cluster.api.delete(path)
            cluster.wait_for("running", 0)
        cluster.settle()
    yield _stall(usage)
    yield _lost_sessions(usage)


class HollowScenario(msgspec.Struct, frozen=True):
    """A scenario, and the sizes at which a full run measures it.

    Scenarios of one ``group`` and size share a cluster. ``started``: :func:`start` comes first.
    ``joined``: :func:`join` comes before that.
    """

    name: str
    measure: Callable[[HollowCluster, ClusterSize], Iterator[Figure]]
    sizes: tuple[ClusterSize, ...]
    group: str = "shared"
    started: bool = True
    joined: bool = True


_SERVICES: Final = (ClusterSize(100, 5000),)
_STACKS: Final = (ClusterSize(5, 100), ClusterSize(50, 1000))

JOIN: Final = HollowScenario("join", join, (LARGE,), started=False)
START: Final = HollowScenario("start", start, (MEDIUM,))
SCENARIOS: Final = (
    JOIN,
    START,
    HollowScenario("idle", idle, (MEDIUM,)),
    HollowScenario("list", lists, (LARGE,)),
    HollowScenario("clients", clients, (LARGE,)),
    HollowScenario("backup", backup, (LARGE,)),
    HollowScenario("garbage", garbage, (LARGE,)),
    HollowScenario("heartbeat", heartbeat, (MEDIUM,)),
    HollowScenario("update", update, (MEDIUM,)),
    HollowScenario("failover", failover, (MEDIUM, LARGE)),
    HollowScenario("node-loss", node_loss, (LARGE,)),
    HollowScenario("remove", remove, (LARGE,)),
    HollowScenario("rotation", rotation, (MEDIUM,), "rotation", started=False),
    HollowScenario("power-loss", power_loss, (MEDIUM,), "power-loss"),
    HollowScenario(
        "networks-1", partial(services, networks=1), _SERVICES, "networks-1", started=False
    ),
    HollowScenario(
        "networks-50", partial(services, networks=50), _SERVICES, "networks-50", started=False
    ),
    HollowScenario("placement", placement, (ClusterSize(100, 10_000),), "placement", started=False),
    HollowScenario("pending", pending, (ClusterSize(200, 20_000),), "pending", started=False),
    HollowScenario("large-specs", large_specs, (ClusterSize(10, 200),), "specs", started=False),
    HollowScenario("stacks", stacks, _STACKS, "stacks", started=False, joined=False),
)


def _figure(name: str, value: float, unit: str, target: Target | None = None) -> Figure:
    return Figure(name, unit, (value,), target)


def _stall(usage: LeaderUsage) -> Figure:
    return _figure("longest stall", 1000 * usage.stall, "ms", baselines(50))


def _lost_sessions(usage: LeaderUsage) -> Figure:
    return _figure("lost", usage.counters["sessions"], "sessions", at_most(0))


def _task_costs(usage: LeaderUsage, tasks: int, target: float) -> Iterator[Figure]:
    yield _figure("leader per task", 1000 * usage.cpu / tasks, "ms", baselines(target))
    yield _stall(usage)
    yield _lost_sessions(usage)


def _network(cluster: HollowCluster, number: int) -> str:
    name, ipam = f"net{number}", {"Config": [{"Subnet": f"10.{100 + number}.0.0/16"}]}
    cluster.api.post("/networks/create", {"Name": name, "Driver": "overlay", "IPAM": ipam})
    return name


def _service(name: str, replicas: int, network: str) -> Json:
    service = spec(name, replicas)
    service["TaskTemplate"]["Networks"] = [{"Target": network}] if network else []
    return service


def _change(cluster: HollowCluster, path: str, **fields: Json) -> None:
    """Replace fields in the spec of an object."""
    current = cluster.api.get(path)
    version = {"version": str(current["Version"]["Index"])}
    cluster.api.post(f"{path}/update", current["Spec"] | fields, version)
