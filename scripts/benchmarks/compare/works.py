"""The kinds of work that are compared. Each function runs one trial on one cluster."""

import itertools
import json
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from scripts.benchmarks import lab
from scripts.benchmarks.compare import costs
from scripts.benchmarks.compare.cluster import Cluster
from swarmlet.model.json_types import Json

#: Services that run all the time, so that lists and idle daemons have some work.
STANDING_SERVICES: Final = ("updated", "second", "third")

#: The tasks of each service. Most of a run's time goes to starting and removing containers.
REPLICAS: Final = 2

#: Seconds in which the daemons commit the state that an engine shows for a container.
REPORTED_WITHIN: Final = 1.0

_numbers = itertools.count(1000)


def _new_name() -> str:
    return f"bench{next(_numbers)}"


def _spec(name: str, label: str) -> Json:
    service = lab.spec(name, REPLICAS)
    service["TaskTemplate"]["ContainerSpec"]["Labels"] = {label: ""}
    return service | {"UpdateConfig": {"Parallelism": 1, "Monitor": 100_000_000}}


def start_standing_services(cluster: Cluster) -> None:
    for name in STANDING_SERVICES:
        cluster.api.send("POST", "/services/create", _spec(name, "standing"))
    cluster.wait_running("standing", REPLICAS * len(STANDING_SERVICES))
    cluster.wait_quiet()


def write(cluster: Cluster, *, clients: int, each: int) -> None:
    def create_secrets(_client: int) -> None:
        for _ in range(each):
            cluster.api.send("POST", "/secrets/create", {"Name": _new_name(), "Data": "eA=="})

    with cluster.trial(units=clients * each):
        lab.at_once(create_secrets, clients)


def read(cluster: Cluster) -> None:
    paths = ["/services", "/tasks", "/nodes"] * 30
    with cluster.trial(units=len(paths)):
        for path in paths:
            cluster.api.send("GET", path)


def _deploy(cluster: Cluster, path: str, name: str, label: str) -> None:
    cluster.api.send("POST", path, _spec(name, label))
    cluster.wait_running(label, REPLICAS)
    time.sleep(REPORTED_WITHIN)


def start(cluster: Cluster) -> None:
    name = _new_name()
    with cluster.trial(units=REPLICAS):
        _deploy(cluster, "/services/create", name, label=name)
    cluster.api.send("DELETE", f"/services/{name}")
    cluster.wait_running(name, 0)
    cluster.wait_quiet()


def update(cluster: Cluster) -> None:
    name = STANDING_SERVICES[0]
    version = cluster.api.get(f"/services/{name}")["Version"]["Index"]
    with cluster.trial(units=REPLICAS):
        _deploy(cluster, f"/services/{name}/update?version={version}", name, label=_new_name())
    cluster.wait_quiet()


def command(*words: str) -> Callable[[Cluster], None]:
    def run(cluster: Cluster) -> None:
        with cluster.trial():
            cluster.command(*words)

    return run


def up(cluster: Cluster) -> None:
    service = {"image": lab.IMAGE, "command": lab.COMMAND, "stop_signal": "SIGKILL"}
    project = {"name": _new_name(), "services": {"web": service, "db": service}}
    (cluster.home / "compose.yml").write_text(json.dumps(project))
    with cluster.trial():
        cluster.command("compose", "up", "-d")
    cluster.command("compose", "down")
    cluster.wait_quiet()


class Work(NamedTuple):
    title: str
    run: Callable[[Cluster], None]
    figures: tuple[str, ...]


DAEMONS: Final = (costs.DAEMON_CALLS, costs.DAEMON_TIME)
_CHANGE: Final = (*DAEMONS, costs.COMMITS)
_COMMAND: Final = (costs.COMMAND_CALLS, costs.COMMAND_TIME, costs.MODULES, costs.REQUESTS)

#: In the order in which they run. A project's network changes what idling costs, so it is last.
WORKS: Final = {
    "command": Work("service ls", command("service", "ls"), _COMMAND),
    "status": Work("status", command("status"), (*_COMMAND, *DAEMONS)),
    "list": Work("a list", read, DAEMONS),
    "start": Work("a task's start", start, _CHANGE),
    "update": Work("a task's update", update, _CHANGE),
    "write": Work("a write of one client", partial(write, clients=1, each=50), _CHANGE),
    "writes": Work("a write of 16 clients", partial(write, clients=16, each=15), _CHANGE),
    "up": Work("compose up", up, (*_COMMAND, *_CHANGE)),
}
