"""The scheduler's node filters, and Docker's messages for the nodes that they reject.

A pipeline in swarmkit's order (manager/scheduler/pipeline.go): a node is counted under the first
filter that it fails, so the counts of an explanation add up to the number of nodes.
"""

import enum
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.control.access.confinement import is_manager, needs_workers
from swarmlet.control.nodeset import NodeInfo, host_ports
from swarmlet.control.placement.measured_room import MeasuredRoom
from swarmlet.control.placement.preferences import NO_AFFINITIES, Affinities
from swarmlet.model.access import viewer_socket
from swarmlet.model.constraints import node_matches, normalize_architecture
from swarmlet.model.hooks import hook_labels
from swarmlet.model.objects import Node, Task
from swarmlet.model.secret_files import has_archives
from swarmlet.model.serving import OPTIONAL, is_optional
from swarmlet.model.specs import Platform, Resources, TaskSpec, total_resources
from swarmlet.state.sidecars import sidecars_of, version_to_start
from swarmlet.state.store import StoreView


class FilterReason(enum.IntEnum):
    """The filter that rejected a node, in the order in which the filters run."""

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
    VIEWER_SOCKET = 10
    NETWORK_POLICY = 20
    SIDECARS = 11
    RUNTIME = 12
    ARCHIVES = 13
    OPTIONAL_READINESS = 14
    HOOKS = 15
    CONFINEMENT = 16
    SHORTAGE = 21
    MEASURED_USE = 22


#: The filters that reject a node because of the tasks that run there.
ROOM_FILTERS: Final = frozenset(
    {
        FilterReason.RESOURCES,
        FilterReason.HOST_PORT,
        FilterReason.MAX_REPLICAS,
        FilterReason.ANTI_AFFINITY,
    }
)

_NO_NODE: Final = "no suitable node"

#: Docker's message for each filter. {} is "1 node" or "N nodes", and {on} is " on " with that.
_WORDS: Final = {
    FilterReason.NOT_READY: "{} not available for new tasks",
    FilterReason.RESOURCES: "insufficient resources{on}",
    FilterReason.PLUGIN: "missing plugin{on}",
    FilterReason.CONSTRAINT: "scheduling constraints not satisfied{on}",
    FilterReason.PLATFORM: "unsupported platform{on}",
    FilterReason.HOST_PORT: "host-mode port already in use{on}",
    FilterReason.MAX_REPLICAS: "max replicas per node limit exceed",
    FilterReason.ENCRYPTION: "encrypted networks are not possible{on}",
    FilterReason.AFFINITY: "affinity with {required} not satisfied{on}",
    FilterReason.ANTI_AFFINITY: "anti-affinity with {forbidden} not satisfied{on}",
    FilterReason.VIEWER_SOCKET: "swarmlet is too old for a viewer socket{on}",
    FilterReason.NETWORK_POLICY: "swarmlet is too old for a network policy{on}",
    FilterReason.SIDECARS: "swarmlet is too old for sidecars{on}",
    FilterReason.RUNTIME: "missing runtime{on}",
    FilterReason.ARCHIVES: "swarmlet is too old to unpack a secret or config{on}",
    FilterReason.OPTIONAL_READINESS: "swarmlet is too old for Compose's health checks{on}",
    FilterReason.HOOKS: "swarmlet is too old for post_start and pre_stop{on}",
    FilterReason.CONFINEMENT: "a deployer's tasks need the grant --managers{on}",
    FilterReason.SHORTAGE: "short of memory, disk space or processes{on}",
    FilterReason.MEASURED_USE: "too little free memory{on} for its measured use",
}


class TaskRequirements(msgspec.Struct, frozen=True):
    service_id: str
    reservations: Resources
    plugins: tuple[tuple[str, str], ...]
    constraints: tuple[str, ...]
    platforms: tuple[Platform, ...]
    ports: tuple[tuple[str, int], ...]
    max_replicas: int
    encrypted: bool = False
    affinities: Affinities = NO_AFFINITIES
    has_viewer_socket: bool = False
    has_network_policy: bool = False
    runtime: str = ""
    has_archives: bool = False
    is_ready_optional: bool = False
    has_hooks: bool = False
    #: A deployer has written the service, and its stack has no grant for the managers.
    avoids_managers: bool = False
    spares_machines: bool = False
    #: Set for the replacement of a lost node's task, which must also fit by its measured use.
    measured_room: MeasuredRoom | None = None
    #: What the task's sidecars require of a node, apart from resources and constraints.
    sidecars: "tuple[TaskRequirements, ...]" = ()

    @classmethod
    def from_task(
        cls, task: Task, *, encrypted: bool = False, affinities: Affinities = NO_AFFINITIES
    ) -> "TaskRequirements":
        """The requirements of a task. ``encrypted``: one of its networks is encrypted."""
        placement = task.spec.effective_placement
        return cls(
            service_id=task.service_id,
            reservations=task.spec.reservations if task.main_task else task.reservations,
            plugins=_needed_plugins(task.spec),
            constraints=placement.constraints,
            platforms=placement.platforms,
            ports=host_ports(task.ports),
            max_replicas=placement.max_replicas,
            encrypted=encrypted,
            affinities=affinities,
            has_viewer_socket=viewer_socket.is_requested(task.spec.container.labels),
            runtime=task.spec.container.runtime,
            has_archives=has_archives(task.spec.container),
            is_ready_optional=is_optional(task.spec),
            has_hooks=bool(hook_labels(task.spec)),
        )

    def with_sidecars(self, view: StoreView, task: Task) -> "TaskRequirements":
        """What a new task needs of a node, with its sidecars' needs and a deployer's limits."""
        service = view.service(task.service_id)
        sidecars = sidecars_of(view, service)
        is_free = not task.main_task and not self.avoids_managers
        if is_free and needs_workers(view, service):
            return replace(self, avoids_managers=True).with_sidecars(view, task)
        if service and service.spares_machines and not self.spares_machines:
            return replace(self, spares_machines=True).with_sidecars(view, task)
        if not sidecars:
            return self
        specs = (version_to_start(sidecar).spec.template for sidecar in sidecars)
        members = tuple(self.from_task(replace(task, spec=spec, group=None)) for spec in specs)
        return replace(
            self,
            reservations=total_resources(
                [task.spec.reservations, *(member.reservations for member in members)]
            ),
            constraints=tuple(dict.fromkeys(c for m in (self, *members) for c in m.constraints)),
            sidecars=members,
        )

    def has_capacity(self, load: NodeInfo) -> bool:
        return load.has_capacity(self.reservations, spares_machine=self.spares_machines)

    def failed_filter(self, load: NodeInfo) -> FilterReason | None:
        """The first filter that the node fails; None when it may take one more of these tasks."""
        node = load.node
        if not node.schedulable:
            return FilterReason.NOT_READY
        if not self.has_capacity(load):
            return FilterReason.RESOURCES
        reason = self.mismatch(node)
        if reason is not None:
            return reason
        return self.failed_colocation_filter(load) or self._failed_by_use(load)

    def _failed_by_use(self, load: NodeInfo) -> FilterReason | None:
        fits = self.measured_room is None or self.measured_room.fits(self.service_id, load)
        return None if fits else FilterReason.MEASURED_USE

    def mismatch(self, node: Node) -> FilterReason | None:
        """The first filter that a node fails regardless of its load, such as a constraint."""
        if self.plugins and not _has_plugins(self.plugins, node):
            return FilterReason.PLUGIN
        if self.constraints and not node_matches(self.constraints, node):
            return FilterReason.CONSTRAINT
        if self.avoids_managers and is_manager(node):
            return FilterReason.CONFINEMENT
        if self.platforms and not matches_platform(self.platforms, node):
            return FilterReason.PLATFORM
        if not has_runtime(self.runtime, node):
            return FilterReason.RUNTIME
        if self.has_archives and not _unpacks_archives(node):
            return FilterReason.ARCHIVES
        if self.is_ready_optional and node.lacks(OPTIONAL):
            return FilterReason.OPTIONAL_READINESS
        if self.has_hooks and not _runs_hooks(node):
            return FilterReason.HOOKS
        if self.encrypted and not can_encrypt(node):
            return FilterReason.ENCRYPTION
        is_current = node.description and node.description.network_version
        reason = None if is_current else self._failed_by_older_node()
        return reason or next(filter(None, (m.mismatch(node) for m in self.sidecars)), None)

    def _failed_by_older_node(self) -> FilterReason | None:
        if self.has_viewer_socket:
            return FilterReason.VIEWER_SOCKET  # an older agent would mount the whole socket
        if self.has_network_policy:
            return FilterReason.NETWORK_POLICY
        return FilterReason.SIDECARS if self.sidecars else None

    def failed_capacity_filter(self, load: NodeInfo) -> FilterReason | None:
        """The first load-dependent filter, such as free resources, that a node fails, if any."""
        if not self.has_capacity(load):
            return FilterReason.RESOURCES
        return self.failed_colocation_filter(load) or self._failed_by_use(load)

    def failed_colocation_filter(self, load: NodeInfo) -> FilterReason | None:
        """The host port, replica limit or affinity filter that a node fails, if any."""
        if self.ports and any(port in load.ports for port in self.ports):
            return FilterReason.HOST_PORT
        if self.max_replicas and load.services.get(self.service_id, 0) >= self.max_replicas:
            return FilterReason.MAX_REPLICAS
        return None if self.affinities is NO_AFFINITIES else self.failed_affinity_filter(load)

    @property
    def limits_replicas(self) -> bool:
        """Whether a node takes only so many tasks of this service, whatever room it has."""
        return bool(self.max_replicas) or self.service_id in self.affinities.forbidden

    def failed_affinity_filter(self, load: NodeInfo) -> FilterReason | None:
        """The affinity or anti-affinity filter that a node fails, if any."""
        if any(other not in load.services for other in self.affinities.required):
            return FilterReason.AFFINITY
        if any(other in load.services for other in self.affinities.forbidden):
            return FilterReason.ANTI_AFFINITY
        return None


def explain(reasons: Iterable[FilterReason], affinities: Affinities = NO_AFFINITIES) -> str:
    """The "no suitable node" error, from the filter that rejected each node; commonest first."""
    counts = sorted(Counter(reasons).items(), key=lambda item: (-item[1], item[0]))
    return _no_node_error(
        [(reason, "1 node" if count == 1 else f"{count} nodes") for reason, count in counts],
        affinities,
    )


def explain_briefly(reasons: Iterable[FilterReason], affinities: Affinities = NO_AFFINITIES) -> str:
    """A "no suitable node" error whose text stays the same while nodes join and leave.

    It has no counts, and names unavailable nodes only if there are no others.
    """
    kinds = set(reasons)
    shown = sorted(kinds - {FilterReason.NOT_READY} or kinds)
    return _no_node_error([(reason, "") for reason in shown], affinities)


def _no_node_error(reasons: list[tuple[FilterReason, str]], affinities: Affinities) -> str:
    names = {
        "required": " and ".join(sorted(affinities.required.values())),
        "forbidden": " and ".join(sorted(affinities.forbidden.values())),
    }
    parts = [
        _WORDS[reason].format(nodes or "nodes", on=nodes and f" on {nodes}", **names)
        for reason, nodes in reasons
    ]
    return f"{_NO_NODE} ({'; '.join(parts)})" if parts else _NO_NODE


def matches_platform(platforms: tuple[Platform, ...], node: Node) -> bool:
    """Whether a node has one of these platforms. An empty field or empty list matches any."""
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


def has_runtime(name: str, node: Node) -> bool:
    """Whether a node offers a runtime; "" is its default. One of an older release offers none."""
    return not name or (node.description is not None and name in node.description.runtimes)


def _unpacks_archives(node: Node) -> bool:
    return node.description is not None and node.description.unpacks_archives


def _runs_hooks(node: Node) -> bool:
    return node.description is not None and node.description.runs_hooks


def would_run_wrongly(spec: TaskSpec, node: Node) -> bool:
    """Whether a node might ignore a task's runtime or hooks, or not unpack its archives."""
    if not has_runtime(spec.container.runtime, node):
        return True
    if is_optional(spec) and node.lacks(OPTIONAL):
        return True  # it would stop a slow first start again and again
    if hook_labels(spec) and not _runs_hooks(node):
        return True
    return has_archives(spec.container) and not _unpacks_archives(node)


def is_eligible(spec: TaskSpec, node: Node) -> bool:
    """Whether a node meets a task's constraints, platforms and runtime, regardless of its load."""
    return (
        node_matches(spec.effective_placement.constraints, node)
        and matches_platform(spec.effective_placement.platforms, node)
        and not would_run_wrongly(spec, node)
    )


def can_encrypt(node: Node) -> bool:
    tunnel = node.description.tunnel if node.description else None
    return tunnel is not None and tunnel.usable


def lacks_plugins(spec: TaskSpec, node: Node) -> bool:
    return not _has_plugins(_needed_plugins(spec), node)


def _needed_plugins(spec: TaskSpec) -> tuple[tuple[str, str], ...]:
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
    """Whether a node has the plugins. A type that it does not report (older engines) passes."""
    plugins = node.description.plugins if node.description else ()
    reported_types = {plugin.type for plugin in plugins}
    present = {(plugin.type, plugin.name.removesuffix(":latest")) for plugin in plugins}
    return all(
        kind not in reported_types or (kind, name.removesuffix(":latest")) in present
        for kind, name in required
    )
