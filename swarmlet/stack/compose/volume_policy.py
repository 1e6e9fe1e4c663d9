"""Writes out the volume policy of each service, so that it holds whatever the cluster's default.

Under Compose, all that mount a volume see the same files. Here they do so only on one node.
"""

from typing import Final, NamedTuple

from swarmlet.model.dependencies import reachable
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.default_policy import most_replicas
from swarmlet.model.volumes.labels import POLICY, is_stable
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.mount_items import mounts_of, with_items
from swarmlet.stack.compose.nodes import map_entries, node_at, with_label
from swarmlet.stack.extensions import convert_extensions
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics
from swarmlet.stack.reader import FieldReader

_LABELS: Final = ("deploy", "labels")


class _NodeGroup(NamedTuple):
    """What services that share volumes have in common. ``anchors`` has mounts by their volume."""

    policy: str
    anchors: dict[str, YamlNode]


def is_global(service: YamlNode) -> bool:
    return node_at(service, "deploy", "mode").text.startswith("global")


def write_policies(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    services = node_at(root, "services").fields
    given = {name: _given_policy(service) for name, service in services.items()}
    volumes = {
        name: _local_volumes(service, root)
        for name, service in services.items()
        if given[name] != "none" and not is_global(service)
    }
    groups: dict[str, _NodeGroup] = {}
    for members in _sharing_groups(volumes):
        mounts = (mount for member in members for mount in mounts_of(services[member]))
        anchors = {mount.source: mount.node for mount in mounts if is_anchor(mount.source)}
        # Shared volumes have one policy, so ``move`` here could overrule a member's ``stay``.
        stays = any(given[m] == "stay" or any(map(is_anchor, volumes[m])) for m in members)
        stays = stays or any(_borrows(m, volumes[m], rewriting) for m in members)
        groups |= dict.fromkeys(members, _NodeGroup("stay" if stays else "move", anchors))

    def with_policy(name: str, service: YamlNode) -> YamlNode:
        own = volumes.get(name)
        # The cluster refuses a policy for a volume whose name changes with the task or the node.
        if not own or given[name] or not all(map(is_stable, own)):
            return service
        _say_if_replicas_gather(name, service, own, rewriting)
        service = _with_anchors(service, groups[name].anchors)
        return with_label(service, _LABELS, POLICY.name, groups[name].policy)

    return map_entries(root, "services", with_policy)


def _borrows(name: str, volumes: set[str], rewriting: Rewriting) -> bool:
    """Whether a service mounts a volume that is only granted to its stack, and must not move it."""
    deployed = rewriting.facts.deployed.get(name)
    if deployed and deployed.labels.get(POLICY.name) == "move":
        volumes = volumes - {mount.source for mount in deployed.task_template.container.mounts}
    return not volumes.isdisjoint(rewriting.facts.granted_volumes)


def _given_policy(service: YamlNode) -> str:
    deploy = FieldReader(node_at(service, "deploy"), "", Diagnostics())
    labels = deploy.pairs("labels") | convert_extensions(deploy).service
    return labels.get(POLICY.name, "")


def _local_volumes(service: YamlNode, root: YamlNode) -> set[str]:
    """The names or keys of a service's volumes that are plain folders of the engine."""
    names = set()
    for mount in mounts_of(service):
        declared = node_at(root, "volumes", mount.source)
        has_driver = node_at(declared, "driver").text not in ("", "local")
        is_plain = not has_driver and not node_at(declared, "driver_opts").fields
        if mount.type == "volume" and mount.source and is_plain:
            names.add(node_at(declared, "name").text or mount.source)
    return names


def _sharing_groups(volumes: dict[str, set[str]]) -> list[list[str]]:
    """Group the services that must run on one node, through any chain of shared volumes."""
    first_users: dict[str, str] = {}
    neighbours: dict[str, set[str]] = {name: set() for name in volumes}
    for name, own in volumes.items():
        for volume in own:
            first = first_users.setdefault(volume, name)
            neighbours[name].add(first)
            neighbours[first].add(name)
    first_members: dict[str, str] = {}
    groups: dict[str, list[str]] = {}
    for name in volumes:
        if name not in first_members:
            first_members |= dict.fromkeys(reachable([name], lambda each: neighbours[each]), name)
        groups.setdefault(first_members[name], []).append(name)
    return list(groups.values())


def _with_anchors(service: YamlNode, anchors: dict[str, YamlNode]) -> YamlNode:
    """Add to a service the anchor volumes of the services that must share its node.

    Without them it might start first on another node, and could never join the rest.
    """
    mounts = mounts_of(service)
    missing = sorted(anchors.keys() - {mount.source for mount in mounts})
    items = [*(mount.node for mount in mounts), *(anchors[key] for key in missing)]
    return with_items(service, "volumes", items)


def _say_if_replicas_gather(
    name: str, service: YamlNode, volumes: set[str], rewriting: Rewriting
) -> None:
    replicas = node_at(service, "deploy", "replicas").text or node_at(service, "scale").text
    deployed = rewriting.facts.deployed.get(name)
    if replicas in ("", "0", "1") or (deployed and most_replicas(deployed) > 1):
        return
    if any("Task.Slot" not in volume for volume in volumes):
        rewriting.decisions.append(
            f"all replicas of {name} run on one node, to share its files; to spread them, each "
            "node with its own, set volumes: {policy: none} in its x-swarmlet"
        )
