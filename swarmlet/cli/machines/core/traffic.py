"""Decides which connections the check of traffic tries, and what its temporary services are."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from swarmlet.cli.machines.core.plan import ClusterNode

#: The name of the temporary image, and the beginning of the names of the services.
NAME: Final = "swarmlet-traffic-check"

#: The label of the services, by which any run removes them.
LABEL: Final = f"org.{NAME}.temporary"

#: The port on which the temporary tasks listen.
TASK_PORT: Final = 8080

#: Above the ports that the cluster assigns, and above those that Linux gives to clients.
_PORTS: Final = range(61_001, 65_536)

#: The most tasks that a client connects to through one node; else the work grows with the square.
_TASKS_FOR_EACH_ENTRY: Final = 8


class ClientPath(NamedTuple):
    """A connection to test: a client connects to node ``entry``, for a task on ``target``."""

    entry: ClusterNode
    target: ClusterNode


def choose_paths(nodes: Sequence[ClusterNode], with_task: Collection[str]) -> list[ClientPath]:
    """Return the paths from each node to its own task, and to those of the nodes after it."""
    paths: list[ClientPath] = []
    for index, entry in enumerate(nodes):
        ring = [*nodes[index:], *nodes[:index]]
        targets = [node for node in ring if node.id in with_task and _has_path(entry, node)]
        paths += [ClientPath(entry, target) for target in targets[:_TASKS_FOR_EACH_ENTRY]]
    return paths


def _has_path(first: ClusterNode, second: ClusterNode) -> bool:
    """Whether two nodes can reach each other, which two workers behind NAT cannot.

    Doctor's checks warn of that.
    """
    return first == second or not (first.is_behind_nat and second.is_behind_nat)


def free_ports(taken: Collection[int]) -> list[int]:
    return [port for port in _PORTS if port not in taken]


def service_name(node_id: str) -> str:
    return f"{NAME}-{node_id}"


def service_spec(node_id: str, container: Mapping[str, Any], port: int) -> dict[str, Any]:
    """Return a service with one task on a node, and a port that is published on all nodes."""
    return {
        "Name": service_name(node_id),
        "Labels": {LABEL: ""},
        "TaskTemplate": {
            "ContainerSpec": container,
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [f"node.id=={node_id}"]},
            "LogDriver": {"Name": "none"},
        },
        "EndpointSpec": {"Ports": [{"TargetPort": TASK_PORT, "PublishedPort": port}]},
    }


def describe_failures(failures: Mapping[ClientPath, str]) -> str:
    """Say which paths have failed, and how: ``through a to a task on b (timed out)``."""
    targets: dict[tuple[str, str], list[str]] = {}
    for path, reason in failures.items():
        targets.setdefault((path.entry.hostname, reason), []).append(path.target.hostname)
    return "; ".join(
        f"through {entry} to a task on {', '.join(names)} ({reason})"
        for (entry, reason), names in targets.items()
    )
