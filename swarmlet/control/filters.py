"""Which nodes may run a task, and in Docker's words why the others may not.

A pipeline in swarmkit's order (manager/scheduler/pipeline.go): a node is counted under the first
filter that it fails, so the counts of an explanation add up to the number of nodes.
"""

import enum
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from swarmlet.control.nodeset import NodeInfo, host_ports
from swarmlet.control.policies import NO_AFFINITIES, Affinities
from swarmlet.model.constraints import node_matches, normalize_architecture
from swarmlet.model.objects import Node, Task
from swarmlet.model.specs import Platform, Resources, TaskSpec


class FilterReason(enum.IntEnum):
    """Why a node was refused, in the order of the pipeline."""

    NOT_READY = 0
    RESOURCES = 1
    PLUGIN = 2
    CONSTRAINT = 3
    PLATFORM = 4
    HOST_PORT = 5
    MAX_REPLICAS = 6
    ENCRYPTION = 7
    AFFINITY = 8
    ANTI_AFFINITY = 9


_NO_NODE: Final = "no suitable node"

#: Docker's words. Those with {} end in "1 node" or "N nodes".
_WORDS: Final = {
    FilterReason.NOT_READY: "{} not available for new tasks",
    FilterReason.RESOURCES: "insufficient resources on {}",
    FilterReason.PLUGIN: "missing plugin on {}",
    FilterReason.CONSTRAINT: "scheduling constraints not satisfied on {}",
    FilterReason.PLATFORM: "unsupported platform on {}",
    FilterReason.HOST_PORT: "host-mode port already in use on {}",
    FilterReason.MAX_REPLICAS: "max replicas per node limit exceed",
    FilterReason.ENCRYPTION: "encrypted networks are not possible on {}",
    FilterReason.AFFINITY: "affinity with {required} not satisfied on {}",
    FilterReason.ANTI_AFFINITY: "anti-affinity with {forbidden} not satisfied on {}",
}


class TaskRequirements(msgspec.Struct, frozen=True):
    """What a task asks of its node; the same for all tasks of one service and version."""

    service_id: str
    reservations: Resources
    plugins: tuple[tuple[str, str], ...]
    constraints: tuple[str, ...]
    platforms: tuple[Platform, ...]
    ports: tuple[tuple[str, int], ...]
    max_replicas: int
    encrypted: bool = False
    affinities: Affinities = NO_AFFINITIES

    @classmethod
    def from_task(
        cls, task: Task, *, encrypted: bool = False, affinities: Affinities = NO_AFFINITIES
    ) -> "TaskRequirements":
        """What this task asks; ``encrypted``: one of its networks is."""
        placement = task.spec.effective_placement
        return cls(
            service_id=task.service_id,
            reservations=task.spec.reservations,
            plugins=_plugins(task.spec),
            constraints=placement.constraints,
            platforms=placement.platforms,
            ports=host_ports(task.ports),
            max_replicas=placement.max_replicas,
            encrypted=encrypted,
            affinities=affinities,
        )

    def failed_filter(self, load: NodeInfo) -> FilterReason | None:
        """The first filter that the node fails; None when it may take one more of these tasks."""
        node = load.node
        if not node.schedulable:
            return FilterReason.NOT_READY
        if not load.has_capacity(self.reservations):
            return FilterReason.RESOURCES
        reason = self.mismatch(node)
        return self.failed_colocation_filter(load) if reason is None else reason

    def mismatch(self, node: Node) -> FilterReason | None:
        """What the node is not, however empty it is."""
        if self.plugins and not _has_plugins(self.plugins, node):
            return FilterReason.PLUGIN
        if self.constraints and not node_matches(self.constraints, node):
            return FilterReason.CONSTRAINT
        if self.platforms and not matches_platform(self.platforms, node):
            return FilterReason.PLATFORM
        if self.encrypted and not _can_encrypt(node):
            return FilterReason.ENCRYPTION
        return None

    def failed_capacity_filter(self, load: NodeInfo) -> FilterReason | None:
        """Like :meth:`failed_filter`, for what placing a task changes: the rest was checked."""
        if not load.has_capacity(self.reservations):
            return FilterReason.RESOURCES
        return self.failed_colocation_filter(load)

    def failed_colocation_filter(self, load: NodeInfo) -> FilterReason | None:
        """Whether tasks on the node leave no place for another one, resources aside."""
        if self.ports and any(port in load.ports for port in self.ports):
            return FilterReason.HOST_PORT
        if self.max_replicas and load.services.get(self.service_id, 0) >= self.max_replicas:
            return FilterReason.MAX_REPLICAS
        return None if self.affinities is NO_AFFINITIES else self.failed_affinity_filter(load)

    def failed_affinity_filter(self, load: NodeInfo) -> FilterReason | None:
        """Whether the node lacks a service that the task needs, or has one that it excludes."""
        if any(other not in load.services for other in self.affinities.required):
            return FilterReason.AFFINITY
        if any(other in load.services for other in self.affinities.forbidden):
            return FilterReason.ANTI_AFFINITY
        return None


def explain(reasons: Iterable[FilterReason], affinities: Affinities = NO_AFFINITIES) -> str:
    """Why no node was found, given why each one was refused; the commonest reason first."""
    counts = sorted(Counter(reasons).items(), key=lambda item: (-item[1], item[0]))
    return _explanation(
        [(reason, "1 node" if count == 1 else f"{count} nodes") for reason, count in counts],
        affinities,
    )


def explain_briefly(reasons: Iterable[FilterReason], affinities: Affinities = NO_AFFINITIES) -> str:
    """Like :func:`explain`, in words that stay the same while nodes come and go.

    It has no counts, and names unavailable nodes only if there are no others.
    """
    kinds = set(reasons)
    shown = sorted(kinds - {FilterReason.NOT_READY} or kinds)
    return _explanation([(reason, "nodes") for reason in shown], affinities).replace(
        " on nodes", ""
    )


def is_explanation(text: str) -> bool:
    """Whether a task's error says that the filters refused it, and nothing else."""
    return text == _NO_NODE or (text.startswith(_NO_NODE) and text.endswith(")"))


def _explanation(reasons: list[tuple[FilterReason, str]], affinities: Affinities) -> str:
    names = {
        "required": " and ".join(sorted(affinities.required.values())),
        "forbidden": " and ".join(sorted(affinities.forbidden.values())),
    }
    parts = [_WORDS[reason].format(nodes, **names) for reason, nodes in reasons]
    return f"{_NO_NODE} ({'; '.join(parts)})" if parts else _NO_NODE


def matches_platform(platforms: tuple[Platform, ...], node: Node) -> bool:
    """Whether a node is one of these platforms; an empty field matches any, no platform all."""
    if not platforms:
        return True
    if node.description is None:
        return False
    node_platform = node.description.platform
    return any(
        (not platform.os or platform.os.casefold() == node_platform.os.casefold())
        and (
            not platform.architecture
            or normalize_architecture(platform.architecture)
            == normalize_architecture(node_platform.architecture)
        )
        for platform in platforms
    )


def is_eligible(spec: TaskSpec, node: Node) -> bool:
    """Whether a task may stay where it is: what a node *is*, not how full it is."""
    return node_matches(spec.effective_placement.constraints, node) and matches_platform(
        spec.effective_placement.platforms, node
    )


def _can_encrypt(node: Node) -> bool:
    tunnel = node.description.tunnel if node.description else None
    return tunnel is not None and tunnel.usable


def _plugins(spec: TaskSpec) -> tuple[tuple[str, str], ...]:
    """Plugins that a task needs. The engine's built-in drivers are on every node."""
    required = {
        ("Volume", mount.volume_options.driver_config.name)
        for mount in spec.container.mounts
        if mount.volume_options and mount.volume_options.driver_config
    }
    if spec.log_driver:
        required.add(("Log", spec.log_driver.name))
    return tuple(sorted(need for need in required if need[1] not in {"", "local", "none"}))


def _has_plugins(required: tuple[tuple[str, str], ...], node: Node) -> bool:
    """A node that reports no plugin of a type is not judged by it (older engines do not)."""
    plugins = node.description.plugins if node.description else ()
    reported_types = {plugin.type for plugin in plugins}
    present = {(plugin.type, plugin.name.removesuffix(":latest")) for plugin in plugins}
    return all(
        kind not in reported_types or (kind, name.removesuffix(":latest")) in present
        for kind, name in required
    )
