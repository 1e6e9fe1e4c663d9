"""Random API operations of the chaos test: updates, scaling, drains, networks and roles."""

import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from swarmlet.client.api import Client, DaemonUnreachable, RemoteError
from swarmlet.model.json_types import Json

from tests.e2e.chaos.monkey import Broken, Fault, Refused, call_api
from tests.e2e.cluster import FOREVER, IMAGE, Cluster

#: Timeout of an API request in seconds.
ANSWER: Final = 6.0

#: Services that may be updated, those that may be scaled, and the range of their replicas.
UPDATED: Final = ("web", "sticky", "echo", "names")
SCALED: Final = UPDATED[:-1]
REPLICAS: Final = (2, 5)

#: The number of temporary services, each with its own network, that are created and removed.
GUESTS: Final = 4


def update(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Update a service with a new load-balancing weight, start-first or stop-first."""
    name, order = rng.choice(UPDATED), rng.choice(("start-first", "stop-first"))
    weight, turn = rng.randrange(1, 4), rng.randrange(1_000_000)

    def edit(spec: Json) -> None:
        container = spec["TaskTemplate"]["ContainerSpec"]
        container["Labels"] = {"swarmlet.lb.weight": str(weight)}
        container["Env"] = [f"TURN={turn}"]
        order_of = {"Order": order, "Parallelism": rng.choice((1, 2))}
        spec["UpdateConfig"] = (spec.get("UpdateConfig") or {}) | order_of

    change(manager_client(cluster, host), f"/services/{name}", edit)
    return Broken(f"{name}, {order}, weight {weight}")


def scale(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Give a service another number of replicas."""
    name, replicas = rng.choice(SCALED), rng.randint(*REPLICAS)

    def edit(spec: Json) -> None:
        spec["Mode"]["Replicated"]["Replicas"] = replicas

    change(manager_client(cluster, host), f"/services/{name}", edit)
    return Broken(f"{name} to {replicas}")


def release(cluster, host, rng):
    """Update a service, and turn canary steps on or off for this and later updates."""
    name, steps = rng.choice(("web", "echo")), rng.choice(("20%:5s,100%", "100%:5s", ""))

    def edit(spec):
        _set_labels(spec, "swarmlet.update.", {"steps": steps} if steps else {})
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = [f"TURN={rng.randrange(1_000_000)}"]

    change(manager_client(cluster, host), f"/services/{name}", edit)
    return Broken(f"{name}, {steps or 'no steps'}")


def autoscale(cluster, host, rng):
    """Autoscale a service by its connection rate until the fault is healed."""
    name = rng.choice(("web", "sticky"))
    policy = {"min": REPLICAS[0], "max": REPLICAS[1], "rate": rng.choice((1, 1000))}
    policy |= {"interval": "2s", "down-window": "4s", "hold": "5s"}

    def use(labels):
        edit = partial(_set_labels, prefix="swarmlet.scale.", labels=labels)
        change(manager_client(cluster, host), f"/services/{name}", edit)

    return _with_undo(partial(use, policy), partial(use, {}))


def _set_labels(spec, prefix, labels):
    others = {k: v for k, v in (spec.get("Labels") or {}).items() if not k.startswith(prefix)}
    spec["Labels"] = others | {prefix + key: str(value) for key, value in labels.items()}


def rebalance(cluster, host, _rng):
    """Move tasks back to nodes that were away."""
    plan = {}
    client = manager_client(cluster, host)
    call_api(lambda: plan.update(client.post("/swarmlet/rebalance", {"Services": SCALED})))
    return Broken(f"{len(plan['Moves'])} moves")


def schedule(cluster, host, _rng):
    """Create a scheduled job; on removal, check that no due time had two runs."""
    name = f"job-{host}"
    spec = {
        "Name": name,
        "Labels": {"swarmlet.schedule": "@every 10s", "swarmlet.schedule.missed": "catch-up"},
        "Mode": {"ReplicatedJob": {}},
        "TaskTemplate": {"ContainerSpec": {"Image": IMAGE, "Args": ["true"]}},
    }

    def create():
        manager_client(cluster, host).post("/services/create", spec)

    def remove():
        client = manager_client(cluster, host)
        with suppress(RemoteError):  # it may not have been created
            due = [run["DueAt"] for run in client.get(f"/swarmlet/jobs/{name}")["Runs"]]
            assert len(due) == len(set(due)), due
        try:
            client.delete(f"/services/{name}")
        except RemoteError as exc:
            if exc.status != 404:
                raise

    return _with_undo(partial(call_api, create), partial(call_api, remove))


def drain(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Move all tasks away from a node."""
    via = rng.choice(cluster.managers)

    def be(availability: str) -> None:
        _change_node(manager_client(cluster, via), host, {"Availability": availability})

    return _with_undo(partial(be, "drain"), partial(be, "active"))


def demote(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Make a manager a worker, or a worker a manager."""
    via = rng.choice(cluster.managers)

    def be(role: str) -> None:
        _change_node(manager_client(cluster, via), host, {"Role": role})

    was, other = ("manager", "worker") if host in cluster.managers else ("worker", "manager")
    return _with_undo(partial(be, other), partial(be, was))


def swap_roles(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Promote a worker and, without a pause, demote a manager. One of the two is ``host``."""
    workers = [name for name in cluster.hosts if name not in cluster.managers]
    worker = host if host in workers else rng.choice(workers)
    manager = rng.choice(cluster.managers) if host in workers else host

    def swap(promoted: str, demoted: str) -> None:
        client = manager_client(cluster)
        _change_node(client, promoted, {"Role": "manager"})
        _change_node(client, demoted, {"Role": "worker"})

    swapped = _with_undo(partial(swap, worker, manager), partial(swap, manager, worker))
    return swapped._replace(what=f"{worker} for {manager} {swapped.what}".strip())


def leave(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Make a worker leave. Healing joins it again and removes its former node."""
    via = rng.choice(cluster.managers)
    token: list[str] = []
    call_api(
        lambda: token.append(manager_client(cluster, via).get("/swarm")["JoinTokens"]["Worker"])
    )
    client = cluster.client(host)
    node = str(client.get("/info")["Swarm"]["NodeID"])
    note = ""
    try:
        client.post("/swarm/leave", query={"force": "1"})
    except (RemoteError, DaemonUnreachable) as exc:
        note = f"perhaps not: {exc.message}"
    else:
        _left_nothing(cluster, host)

    def join() -> None:
        if client.get("/info")["Swarm"]["LocalNodeState"] != "active":
            body = {"AdvertiseAddr": cluster.address(host), "JoinToken": token[0]}
            remotes = [f"{cluster.address(m)}:2377" for m in cluster.managers]
            client.post("/swarm/join", {**body, "RemoteAddrs": remotes})
        at = manager_client(cluster, via)
        known = {listed["ID"] for listed in at.get("/nodes")}
        if node in known and client.get("/info")["Swarm"]["NodeID"] != node:
            # Another fault may have promoted it meanwhile.
            change(at, f"/nodes/{node}", lambda spec: spec.update(Role="worker"))
            at.delete(f"/nodes/{node}", {"force": "1"})

    return Broken(note, partial(call_api, join), asks=True)


def _left_nothing(cluster: Cluster, host: str) -> None:
    """Assert that a host that left has no swarmlet device, rules, routes or resolver."""
    for words in (("ip", "link", "show", "swl0"), ("nft", "list", "table", "ip", "swarmlet")):
        done = cluster.playground.run(host, *words, check=False)
        assert done.returncode != 0, f"{host} left and still has {done.stdout}"
    left = cluster.playground.run(host, "ip", "route", "show", "proto", "94").stdout
    assert not left, f"{host} left and still has {left}"
    assert not cluster.processes(host, "swarmlet.net.resolver"), f"{host} left, its resolver stays"


def guest(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Create a temporary network and service, or remove existing ones, without waiting."""
    client = manager_client(cluster, host)
    number = rng.randrange(GUESTS)
    name = f"guest-{number}"

    def toggle() -> str:
        if any(s["Spec"]["Name"] == name for s in client.get("/services")):
            client.delete(f"/services/{name}")
            return f"service {name} goes"
        if any(n["Name"] == name for n in client.get("/networks")):
            client.delete(f"/networks/{name}")
            return f"network {name} goes"
        body = {"Name": name, "Driver": "overlay", "Internal": rng.random() < 0.5}
        client.post("/networks/create", body)
        client.post("/services/create", _guest(name, 9100 + number))
        return f"network and service {name} come"

    notes: list[str] = []
    call_api(lambda: notes.append(toggle()))
    return Broken(notes[0])


def _guest(name: str, port: int) -> Json:
    return {
        "Name": name,
        "TaskTemplate": {
            "ContainerSpec": {"Image": IMAGE, "Args": list(FOREVER)},
            "RestartPolicy": {"Delay": 100_000_000},
            "Networks": [{"Target": name}],
        },
        "Mode": {"Replicated": {"Replicas": 2}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": port, "Protocol": "tcp"}]},
    }


def _with_undo(act: Callable[[], None], undo: Callable[[], None]) -> Broken:
    """Run an API operation. Its undo is kept even after an error, as it may have applied."""
    note = ""
    try:
        act()
    except Refused as exc:
        note = f"perhaps not: {exc}"
    return Broken(note, undo, asks=True)


def manager_client(cluster: Cluster, *first: str, without: str = "") -> Client:
    """Return a client of a manager that has a leader, preferring ``first``. Raises Refused."""
    for host in dict.fromkeys([*first, *cluster.hosts]):
        client = cluster.client(host, timeout=ANSWER)
        with suppress(RemoteError, DaemonUnreachable, Refused):
            if host != without and confirmed(client, "/swarm"):
                return client
    raise Refused("no manager has a leader")


def confirmed(client: Client, path: str) -> Json:
    """GET from a manager. Raises Refused if the response is marked as stale."""

    def refuse(reason: str) -> None:
        raise Refused(reason)

    return Client(client.path, timeout=client.timeout, on_stale=refuse).get(path)


def _change_node(client: Client, host: str, fields: Json) -> None:
    """Update fields in the spec of a host's current node."""
    listed: list[Json] = []
    call_api(lambda: listed.extend(client.get("/nodes")))
    nodes = [n for n in listed if n["Description"].get("Hostname") == host]
    if not nodes:
        raise Refused(f"no node is known as {host}")
    node = min(nodes, key=lambda n: n["Status"]["State"] == "down")
    change(client, f"/nodes/{node['ID']}", lambda spec: spec.update(fields))


def change(client: Client, path: str, edit: Callable[[Json], None]) -> None:
    """Edit the spec of an object. Raises Refused."""

    def write() -> None:
        current = client.get(path)
        edit(current["Spec"])
        kind = path.split("/")[1]
        version = {"version": str(current["Version"]["Index"])}
        client.post(f"/{kind}/{current['ID']}/update", current["Spec"], version)

    call_api(write)


WISHES: Final[dict[str, Fault]] = {
    "update": update,
    "scale": scale,
    "drain": drain,
    "demote": demote,
    "swap-roles": swap_roles,
    "leave": leave,
    "guest": guest,
}

#: Their effects need more time than a short run has.
SLOW_WISHES: Final[dict[str, Fault]] = {
    "release": release,
    "autoscale": autoscale,
    "rebalance": rebalance,
    "schedule": schedule,
}
