"""Turns a service's spec into that of its copy, which can reach nothing real.

Labels and capabilities are kept only if they are listed here. So a feature that comes later, or
a tool that reads labels, does nothing for a copy.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.access.fields import DEFAULT_CAPABILITIES
from swarmlet.control.stacks.rehearsals.members import Original
from swarmlet.model import (
    basic_labels,
    hooks,
    host_access,
    isolation,
    placement,
    runtimes,
    sidecars,
)
from swarmlet.model.access import viewer_socket
from swarmlet.model.access.grants import WORKERS_ONLY
from swarmlet.model.autoscaling import replica_range
from swarmlet.model.dependencies import DEPENDS_ON, dependencies_in, label_text
from swarmlet.model.naming import (
    AS_COMPOSE_LABEL,
    COPY_OF_LABEL,
    IMAGE_LABEL,
    REHEARSAL_LABEL,
    STACK_LABEL,
)
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.specs import (
    ContainerSpec,
    EndpointSpec,
    Mount,
    NetworkAttachment,
    Placement,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.runtime.clock import SECOND

#: The labels that only say how a task runs, and when it counts as working.
_KEPT_LABELS: Final = frozenset({
    IMAGE_LABEL, AS_COMPOSE_LABEL, basic_labels.PULL.name, basic_labels.LINKS.name,
    basic_labels.RESTART_LATER.name, host_access.SHM_SIZE.name, host_access.SECURITY.name,
    runtimes.RUNTIME.name, sidecars.START.name, sidecars.KIND.name, hooks.POST_START.name,
})  # fmt: skip
_READINESS: Final = "swarmlet.ready."

#: These act only on the container's own processes. Others could set the host's clock, load a
#: module, or give the container an address of another network.
_KEPT_CAPABILITIES: Final = DEFAULT_CAPABILITIES | {
    "IPC_LOCK",
    "SYS_NICE",
    "SYS_PTRACE",
    "SYS_RESOURCE",
}

_HOST_ACCESS: Final = (
    host_access.PRIVILEGED,
    host_access.DEVICES,
    host_access.GPUS,
    host_access.NAMESPACES,
    viewer_socket.LABEL,
)

#: When memory runs out, the kernel kills a process with this value before any other.
_KILLED_FIRST: Final = 1000


class WholeCopy(NamedTuple):
    """What all specs of one copy refer to."""

    rehearsal: Rehearsal
    #: The names in production of the copy's services.
    services: Collection[str]
    #: The ID of the stand-in for each network, by its target in production's specs.
    networks: Mapping[str, str]


def copy_of(original: Original, whole: WholeCopy, node_id: str, hostname: str) -> ServiceSpec:
    """The spec of a service's copy. It runs on ``node_id``, unless that is ""."""
    spec = original.spec
    container = _container(original, whole.rehearsal)
    template = replace(
        spec.task_template,
        container_spec=replace(container, hostname=container.hostname or hostname),
        networks=tuple(_attachments(spec, whole)),
        placement=_placement(original, node_id),
        log_driver=isolation.local_log_driver(spec.task_template.log_driver),
    )
    copy = ServiceSpec(
        name=whole.rehearsal.in_copy(spec.name),
        labels=_service_labels(spec, whole),
        task_template=_without_devices(template),
        mode=spec.mode,
        update_config=_stopping_first(spec.update_config) if node_id else spec.update_config,
        endpoint_spec=EndpointSpec(mode="dnsrr") if spec.is_dnsrr else None,
    )
    is_asleep = replica_range(spec.labels) is not None and not spec.replicas
    return copy.with_replicas(1) if is_asleep else copy


def stopping_as(original: ServiceSpec, copy: ServiceSpec) -> ServiceSpec:
    """A copy whose tasks stop as those of production do, with their time and their hook."""
    real = original.task_template.container
    container = copy.task_template.container
    hook = {name: text for name, text in real.labels.items() if name == hooks.PRE_STOP.name}
    container = replace(
        container, stop_grace_period=real.stop_grace_period, labels=container.labels | hook
    )
    return replace(copy, task_template=replace(copy.task_template, container_spec=container))


def _stopping_first(config: UpdateConfig | None) -> UpdateConfig | None:
    """In production, the policy of volumes keeps two versions from writing to one at once."""
    return config and replace(config, order="stop-first")


def losses(spec: ServiceSpec) -> Iterator[str]:
    """What the copy of a service lacks, if that may change how its program works."""
    container = spec.template.container
    for mount in container.mounts:
        if _is_of_node(mount):
            yield f"the node's {mount.source}"
        elif mount.type == "volume" and mount.source and not _is_copied(mount):
            yield f"the files of volume {mount.source}, which is no plain local one"
    for attachment in spec.effective_networks:
        if attachment.target in {"host", "bridge"}:
            yield f"the node's network {attachment.target}"
    for label in _HOST_ACCESS:
        if label.read(container.labels):
            yield label.name
    for name in container.capability_add:
        if not _is_kept_capability(name):
            yield f"the capability {name}"
    for resource in spec.task_template.reservations.generic_resources:
        if wanted := resource.named_resource_spec or resource.discrete_resource_spec:
            yield f"the resource {wanted.kind}"


def _marks(rehearsal: Rehearsal) -> dict[str, str]:
    return {STACK_LABEL: rehearsal.copy, COPY_OF_LABEL: rehearsal.stack}


def _kept(labels: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text
        for name, text in labels.items()
        if name in _KEPT_LABELS or name.startswith(_READINESS)
    }


def _service_labels(spec: ServiceSpec, whole: WholeCopy) -> dict[str, str]:
    rehearsal = whole.rehearsal
    labels = _kept(spec.labels) | _marks(rehearsal)
    # Without a policy, the cluster neither backs up nor copies a volume, nor keeps a record of it.
    labels[volume_labels.POLICY.name] = "none"
    # A node would hold a task back for a service that the copy lacks.
    if needs := [need for need in dependencies_in(spec.labels) if need.service in whole.services]:
        labels[DEPENDS_ON.name] = label_text(rehearsal.stack, needs)
    if main := sidecars.main_name(spec):
        labels[sidecars.OF.name] = rehearsal.in_copy(main)
    else:
        labels[placement.PRIORITY.name] = str(-placement.MAX_PRIORITY)
    return labels


def _container(original: Original, rehearsal: Rehearsal) -> ContainerSpec:
    container = original.spec.task_template.container
    # Even a folder that is only read may hold a socket of production.
    mounts = tuple(mount for mount in container.mounts if not _is_of_node(mount))
    volumes = {
        mount.source: rehearsal.prefix + _for_production(mount.source, original)
        for mount in filter(_is_copied, mounts)
    }
    labels = _kept(container.labels) | _marks(rehearsal) | {REHEARSAL_LABEL: rehearsal.id}
    isolated = isolation.on_copies(replace(container, mounts=mounts), volumes)
    return replace(
        isolated,
        mounts=tuple(_with_marks(mount, rehearsal) for mount in isolated.mounts),
        # Nobody is served, and the data is thrown away, so no stop is worth a wait.
        labels=labels | {basic_labels.DRAIN.name: "0"},
        stop_grace_period=SECOND,
        capability_add=tuple(filter(_is_kept_capability, container.capability_add)),
        oom_score_adj=_KILLED_FIRST,
    )


def _is_of_node(mount: Mount) -> bool:
    return mount.type not in {"volume", "tmpfs", "image"}


def _is_copied(mount: Mount) -> bool:
    return volume_labels.is_local_volume(mount) and volume_labels.is_stable(mount.source)


def _is_kept_capability(name: str) -> bool:
    return name.upper().removeprefix("CAP_") in _KEPT_CAPABILITIES


def _for_production(source: str, original: Original) -> str:
    """A volume's name with the original's name and ID filled in. A slot's template stays."""
    service_id = original.present.id if original.present else ""
    values = {"Service.Name": original.spec.name, "Service.ID": service_id}
    return re.sub(volume_labels.STABLE_TEMPLATE, lambda m: values.get(m[1], m[0]), source)


def volume_marks(rehearsal: Rehearsal) -> dict[str, str]:
    return {STACK_LABEL: rehearsal.copy, REHEARSAL_LABEL: rehearsal.id}


def _with_marks(mount: Mount, rehearsal: Rehearsal) -> Mount:
    """Have the engine mark a volume that it creates for a task, so that the removal finds it."""
    if mount.volume_options is None:
        return mount
    options = replace(mount.volume_options, labels=volume_marks(rehearsal))
    return replace(mount, volume_options=options)


def _attachments(spec: ServiceSpec, whole: WholeCopy) -> Iterator[NetworkAttachment]:
    for attachment in spec.effective_networks:
        if attachment.target not in NODE_LOCAL:
            # A program that calls its database by the full name must find the copy under it.
            aliases = tuple(dict.fromkeys((*attachment.aliases, spec.name)))
            yield NetworkAttachment(target=whole.networks[attachment.target], aliases=aliases)


def _placement(original: Original, node_id: str) -> Placement:
    own = original.spec.task_template.effective_placement
    if node_id:
        return Placement(constraints=(f"node.id=={node_id}",), platforms=own.platforms)
    if original.needs_worker:
        return replace(own, constraints=(*own.constraints, WORKERS_ONLY))
    return own


def _without_devices(template: TaskSpec) -> TaskSpec:
    if template.resources is None or not template.reservations.generic_resources:
        return template
    reservations = replace(template.reservations, generic_resources=())
    return replace(template, resources=replace(template.resources, reservations=reservations))
