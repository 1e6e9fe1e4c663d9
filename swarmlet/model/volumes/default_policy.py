"""The default volume policy: the cluster's setting for it, and which specs it applies to.

:func:`swarmlet.state.volumes.policy_of` decides with these. Where the default cannot apply, a
service runs as in Swarm, and :func:`warnings` says what that means for its data.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import product
from typing import Final

from swarmlet.model.constraints import Constraint, parse_constraint
from swarmlet.model.labels import Label, LabelGroup, Place, one_of
from swarmlet.model.naming import SCALE_MAX_LABEL, SIDECAR_LABEL
from swarmlet.model.placement import ANTI_AFFINITY, full_names
from swarmlet.model.quantities import parse_count
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.volumes import labels

SETTING: Final = Label(
    "swarmlet.volumes.default-policy",
    one_of("move", "none"),
    "--default-volume-policy",
    "move|none",
    "Keep each single-replica service with its local volumes (move), or act as Swarm does (none).",
    places=(Place.CLUSTER,),
    since="0.5",
    needs_upgrade=lambda policy: policy == "move",
)
GROUP: Final = LabelGroup((SETTING,))

PARTED_BY_CONSTRAINTS: Final = "no node meets the constraints of both"

#: Says why the tasks of two services cannot all run on one node; "" if they can.
Conflict = Callable[[ServiceSpec, ServiceSpec], str]


def most_replicas(spec: ServiceSpec) -> int:
    """How many replicas a service has, or may get from its autoscaler."""
    if SCALE_MAX_LABEL in spec.labels:
        with suppress(ValueError):
            return max(parse_count(spec.labels[SCALE_MAX_LABEL]), spec.replicas)
    return spec.replicas


def is_single(spec: ServiceSpec) -> bool:
    """Whether a service has one task at most. One that is scaled to 0 still needs its data."""
    return not spec.is_global and not spec.is_job and most_replicas(spec) <= 1


def written_sources(spec: ServiceSpec) -> list[str]:
    """The local volumes that a service writes, if their names are the same on every node."""
    return [mount.source for mount in _local_mounts(spec) if not mount.read_only]


def follows_one_of(spec: ServiceSpec, others: Sequence[ServiceSpec]) -> bool:
    """Whether a service of several replicas mounts a volume that another ties to a node."""
    if most_replicas(spec) <= 1:
        return False
    return any(_keeps(other, mount.source) for mount in _local_mounts(spec) for other in others)


def _local_mounts(spec: ServiceSpec) -> list[Mount]:
    mounts = filter(labels.is_local_volume, spec.task_template.container.mounts)
    return [mount for mount in mounts if labels.is_stable(mount.source)]


# --- services that cannot share a node ------------------------------------------------------------


def conflict(first: ServiceSpec, second: ServiceSpec) -> str:
    """Why the tasks of two services cannot all run on one node, as far as their specs tell."""
    for spec, other in ((first, second), (second, first)):
        if _needs_several_nodes(spec):
            return f"the tasks of {spec.name} need several nodes"
        if any(other.name in full_names(spec, name) for name in ANTI_AFFINITY.get(spec.labels, ())):
            return "an anti-affinity parts them"
    if _host_ports(first) & _host_ports(second):
        return "both need the same port of the host"
    if any(_contradict(*pair) for pair in product(_constraints(first), _constraints(second))):
        return PARTED_BY_CONSTRAINTS
    return ""


def _needs_several_nodes(spec: ServiceSpec) -> bool:
    if spec.is_global:
        return True
    replicas = most_replicas(spec)
    if replicas > 1 and (_host_ports(spec) or spec.is_in_host_network):
        return True
    return 0 < spec.task_template.effective_placement.max_replicas < replicas


def _host_ports(spec: ServiceSpec) -> set[object]:
    return {port.key for port in spec.ports if port.publish_mode == "host" and port.published_port}


def _constraints(spec: ServiceSpec) -> list[Constraint]:
    parsed = map(parse_constraint, spec.task_template.effective_placement.constraints)
    return [constraint for constraint in parsed if isinstance(constraint, Constraint)]


def _contradict(first: Constraint, second: Constraint) -> bool:
    # Different values of these can mean the same node: subnets overlap, and amd64 is x86_64.
    if first.key in {"node.ip", "node.platform.arch"}:
        return False
    if (first.key, first.label) != (second.key, second.label):
        return False
    if first.value.casefold() == second.value.casefold():
        return first.equal != second.equal
    return first.equal and second.equal


# --- warnings -------------------------------------------------------------------------------------

_IF_FINE: Final = f"if that is fine, set the service label {labels.POLICY.name} to none"


def warnings(
    spec: ServiceSpec, others: Sequence[ServiceSpec], parted: Conflict = conflict
) -> Iterator[str]:
    """Warn where the default policy does not protect a service's data, or may surprise."""
    if labels.has_settings(spec):
        return
    if SIDECAR_LABEL in spec.labels:
        return  # it runs wherever its main service does
    alone = []
    for mount in _local_mounts(spec):
        sharers = [other for other in others if _shares(other, mount.source)]
        for other in sharers:
            yield from _sharing_warnings(spec, other, mount.source, parted)
        if not any(_keeps(user, mount.source) for user in (spec, *sharers)):
            alone.append(mount)
    if _starts_first(spec) and is_single(spec) and written_sources(spec):
        yield f"updates stop first: start-first would run two tasks on one volume; {_IF_FINE}"
    if not labels.is_pinned(spec):
        yield from _unkept_warnings(spec, alone)
        yield from _storage_warnings(spec)


def start_first_warnings(spec: ServiceSpec) -> Iterator[str]:
    """Warn that a start-first update makes two tasks write to one volume.

    This is for clusters without the default policy, where an update prefers the node on which the
    old task writes.
    """
    sources = written_sources(spec)
    if sources and _starts_first(spec) and is_single(spec) and not labels.has_settings(spec):
        yield (
            f"with start-first, two tasks write to volume {', '.join(sources)} during an update, "
            f"which damages a database: use stop-first; {_IF_FINE}"
        )


def _starts_first(spec: ServiceSpec) -> bool:
    return spec.update_config is not None and spec.update_config.order == "start-first"


def _shares(other: ServiceSpec, source: str) -> bool:
    if labels.is_opted_out(other.labels) or "{{" in source:
        return False
    return any(mount.source == source for mount in _local_mounts(other))


def _keeps(spec: ServiceSpec, source: str) -> bool:
    """Whether this service's policy ties all users of a volume to that volume's node."""
    if labels.has_settings(spec):
        return labels.is_managed(spec) and any(m.source == source for m in _local_mounts(spec))
    return is_single(spec) and source in written_sources(spec)


def _sharing_warnings(
    first: ServiceSpec, second: ServiceSpec, source: str, parted: Conflict
) -> Iterator[str]:
    if labels.is_managed(second):
        return  # its policy holds for both
    if SIDECAR_LABEL in second.labels or not (_keeps(first, source) or _keeps(second, source)):
        return
    if any(spec.is_global and source not in written_sources(spec) for spec in (first, second)):
        return  # a global reader, such as an exporter, is on the volume's node too
    first, second = sorted((first, second), key=lambda spec: spec.name)
    if reason := parted(first, second):
        yield (
            f"{first.name} and {second.name} do not share volume {source}, since {reason}: each "
            "node has its own, and a task that starts on another node may find it empty"
        )
        return
    for spec, other in ((first, second), (second, first)):
        if most_replicas(spec) > 1:
            yield (
                f"all replicas of {spec.name} run on one node, to share volume {source} with "
                f"{other.name}; to spread them, each node with its own data, set the service "
                f"label {labels.POLICY.name} of {spec.name} to none"
            )


def _unkept_warnings(spec: ServiceSpec, mounts: list[Mount]) -> Iterator[str]:
    """Warn of local volumes whose data may be left behind, since no task is tied to them."""
    if spec.is_global:
        if written := [mount.source for mount in mounts if not mount.read_only]:
            yield (
                f"each node has its own local volume {', '.join(written)}, and a drain leaves its "
                f"data there; {_IF_FINE}"
            )
        return
    if not mounts:
        return
    if spec.is_job:
        reason = "a job is not kept with its volumes"
    elif is_single(spec):
        reason = "a service is not kept with volumes that it only reads"
    else:
        reason = "several replicas are not kept with their volumes"
    yield f"{reason}: {labels.empty_elsewhere([mount.source for mount in mounts])}"


def _storage_warnings(spec: ServiceSpec) -> Iterator[str]:
    """Warn of data that is in no local volume with a stable name, and so is never moved."""
    if not is_single(spec):
        return
    for mount in spec.task_template.container.mounts:
        if not mount.read_only and (mount.source or mount.type == "volume"):
            if effect := _storage_effect(spec, mount):
                yield f"{effect}; {_IF_FINE}"


def _storage_effect(spec: ServiceSpec, mount: Mount) -> str:
    name = mount.source
    if mount.type != "volume":
        if written_sources(spec) and labels.holds_local_data(mount):
            return f"when its volumes move to another node, host path {name} stays behind"
        return ""
    if not name:
        return f"the volume at {mount.target} has no name, so each new task finds it empty"
    if labels.is_local_volume(mount):
        if labels.is_stable(name):
            return ""
        return f"volume {name} has a name that can change, so a new task may find it empty"
    if labels.holds_local_data(mount):
        return f"volume {name} has options, and is not moved: another node has other data there"
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver and driver.options.get("type") == "tmpfs":
        return ""
    return (
        f"volume {name} is left to its driver: the task may start on any node, even while the "
        "task of a node that is cut off still writes"
    )
