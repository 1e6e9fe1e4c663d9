"""Keeps a project on the node of a service that watches containers through the engine's socket.

A socket shows the containers of one node. Services that mount one volume run on one node and move
together, so all get an empty one.
"""

from typing import Final

from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS, normalize_path
from swarmlet.model.volumes.labels import is_opted_out
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.mount_items import mounts_of
from swarmlet.stack.compose.nodes import NodeValue, map_entries, node_at, with_key, with_label
from swarmlet.stack.compose.settings import written_labels
from swarmlet.stack.compose.volume_policy import is_global
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping

_VOLUME: Final = "socket-peers"
PEERS_TARGET: Final = "/run/swarmlet-socket-peers"
_MOUNT: Final[NodeValue] = {
    "type": "volume",
    "source": _VOLUME,
    "target": PEERS_TARGET,
    "read_only": True,  # or no update could be start-first
    "volume": {"nocopy": True},
}

_CONSTRAINTS: Final = ("deploy", "placement", "constraints")


def gather_at_socket(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    services = node_at(root, "services").fields
    watchers = {name: service for name, service in services.items() if _mounts_socket(service)}
    if not watchers:
        _warn_of_other_proxy(root, rewriting)
        return root
    root = _with_compose_labels(root, rewriting.facts.stack)

    # A global service has the socket of every node.
    watchers = {name: service for name, service in watchers.items() if _can_follow(service)}
    if not watchers or len(services) == 1:
        return root
    # Whichever service starts first chooses the node for all, so each needs these constraints.
    constraints = sorted({rule for service in watchers.values() for rule in _constraints(service)})
    names = " and ".join(watchers)

    def beside_watchers(name: str, service: YamlNode) -> YamlNode:
        if not _can_follow(service) or _is_sidecar(service):
            return service
        if not set(_constraints(service)).issubset(constraints):
            placement = rewriting.reader(name, service).child("deploy").child("placement")
            placement.warn("constraints", f"{names} will not see {name} on another node")
            return service
        if constraints:
            service = with_key(service, _CONSTRAINTS, constraints)
        if any(mount.target == PEERS_TARGET for mount in mounts_of(service)):
            return service
        return with_key(service, ["volumes"], [*node_at(service, "volumes").items, _MOUNT])

    if not _was_gathered(rewriting):
        rewriting.decisions.append(
            f"the services stay together on one node, which {names} can see by the engine's socket"
        )
    root = map_entries(root, "services", beside_watchers)
    return with_key(root, ["volumes", _VOLUME], {})


def _mounts_socket(service: YamlNode) -> bool:
    binds = (mount for mount in mounts_of(service) if mount.type == "bind")
    return any(normalize_path(mount.source) in DOCKER_SOCKETS for mount in binds)


def _constraints(service: YamlNode) -> list[str]:
    return [rule.text for rule in node_at(service, *_CONSTRAINTS).items]


def _can_follow(service: YamlNode) -> bool:
    """Whether volumes can tie a service to their node: it is not global, and has not opted out."""
    return not (is_global(service) or is_opted_out(written_labels(service)))


def _is_sidecar(service: YamlNode) -> bool:
    return node_at(service, "network_mode").text.startswith("service:")


def _was_gathered(rewriting: Rewriting) -> bool:
    containers = (spec.task_template.container for spec in rewriting.facts.deployed.values())
    return any(
        mount.target == PEERS_TARGET for container in containers for mount in container.mounts
    )


def _with_compose_labels(root: YamlNode, stack: str) -> YamlNode:
    """Add the labels by which proxies group replicas, and log shippers name their sources."""
    # No project of Compose has a dot in its name, so its ``down`` never takes these containers.
    project = f"{stack}.swarmlet"

    def labelled(name: str, service: YamlNode) -> YamlNode:
        service = with_label(service, ["labels"], "com.docker.compose.project", project)
        return with_label(service, ["labels"], "com.docker.compose.service", name)

    return map_entries(root, "services", labelled)


def _warn_of_other_proxy(root: YamlNode, rewriting: Rewriting) -> None:
    """Warn of services with labels for a Traefik that is not part of this file."""
    for name, service in node_at(root, "services").fields.items():
        labels = pairs_to_mapping(node_at(service, "labels")).fields
        is_routed = any(key.startswith("traefik.") and ".routers." in key for key in labels)
        if is_routed and not _constraints(service):
            rewriting.reader(name, service).warn(
                "labels",
                "the Traefik of another stack sees only the containers of its own node; "
                "give both services the same node.hostname below deploy.placement.constraints",
            )
