"""Steps of scenarios that look at nodes, or restart their daemons."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.sim.cluster.laptop.blocking import wait

FORCE_NEW_CLUSTER = ("init", "--force-new-cluster", "--yes")
LEAVE_BY_FORCE = ("leave", "--force", "--yes")


def refusal(cluster, *words, **options) -> str:
    """Run a command that must fail, and return its stderr."""
    result = cluster.run(*words, **options)
    assert result.status != 0, result
    return result.err


def ask(cluster, name: str, method: str, path: str, body=None):
    """Send a request past the checks of our commands, as Docker's client does."""
    return wait(cluster.machines[name].call, method, path, body)


def info(cluster, name: str) -> dict:
    """What a daemon says about its own membership."""
    return ask(cluster, name, "GET", "/info").body["Swarm"]


def is_stale(cluster, name: str) -> bool:
    return ask(cluster, name, "GET", "/services").is_stale


def listed_nodes(cluster, on: str = "") -> dict[str, dict]:
    """The nodes by hostname. Of a machine that has joined twice, the one that is not down."""
    nodes = ask(cluster, on, "GET", "/nodes").body if on else cluster.get("/nodes")
    nodes.sort(key=lambda node: node["Status"]["State"] != "down")
    return {node["Description"].get("Hostname"): node for node in nodes}


def managers(cluster, on: str = "") -> set[str]:
    return {name for name, node in listed_nodes(cluster, on).items() if node.get("ManagerStatus")}


def times_logged(cluster, name: str, event: str) -> int:
    return sum(f" {name} {event} " in line for line in cluster.world.story)


def wait_down(cluster, name: str) -> None:
    node_id = listed_nodes(cluster)[name]["ID"]
    cluster.until(lambda: node_id in cluster.world.view.down_nodes())


def wait_removed(cluster, name: str) -> None:
    """Wait until a node reports its removal, and has no container left."""
    cluster.until(lambda: info(cluster, name)["LocalNodeState"] == "error")
    assert "removed" in info(cluster, name)["Error"]
    cluster.until(lambda: not cluster.machines[name].engine.containers)


def wait_ready(cluster, *names: str) -> None:
    """Wait until these nodes, or all, are ready and connected, and act in their roles."""
    world = cluster.world
    machines = [cluster.machines[name] for name in names or cluster.machines]

    def is_connected(machine) -> bool:
        leader = world.leader()
        if not leader or machine.node_id not in leader.manager.leader.dispatcher.sessions:
            return False
        return bool(machine.manager) == (machine.node_id in world.voters())

    def is_ready(machine) -> bool:
        node = cluster.get(f"/nodes/{machine.node_id}")
        reachability = (node.get("ManagerStatus") or {}).get("Reachability", "reachable")
        return node["Status"]["State"] == "ready" and reachability == "reachable"

    cluster.until(lambda: all(map(is_connected, machines)) and all(map(is_ready, machines)))


def wait_new_leader(cluster, former: str) -> str:
    cluster.until(lambda: cluster.world.leader() not in {None, cluster.machines[former]})
    return cluster.world.leader().name


def join_token(cluster, role: str = "worker", on: str = "n1") -> str:
    return cluster.ok("join-token", "-q", role, on=on).out.strip()


def join(cluster, name: str, role: str = "worker", via: str = "n1") -> None:
    token = join_token(cluster, role, on=via)
    cluster.ok("join", "--token", token, cluster.machines[via].address, on=name)


def power_off(cluster, *names: str) -> None:
    for name in names:
        cluster.machines[name].power_off()


def boot(cluster, *names: str) -> None:
    """Start machines or their stopped daemons, and wait until these answer."""
    for name in names:
        cluster.machines[name].power_on()
    cluster.until(lambda: all(cluster.machines[name].is_up for name in names))


def crash(cluster, name: str) -> None:
    """Kill a daemon, and wait until the next one answers."""
    cluster.machines[name].kill()
    boot(cluster, name)


@contextmanager
def daemon_stopped(cluster, name: str, *, kill: bool = False) -> Iterator[Path]:
    """Keep a daemon stopped while its containers run on, and give its state directory."""
    machine = cluster.machines[name]
    if kill:
        machine.kill()
    wait(machine.stop_daemon)
    yield machine.disk.root
    machine.disk.restore(machine.disk.image())  # what the test has written is synced
    boot(cluster, name)
