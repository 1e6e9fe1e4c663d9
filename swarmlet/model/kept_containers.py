"""What a service with Compose's meaning keeps from one task to the next: container and host name.

A restart is a new task for every service, so that failures are counted and delayed in one way. But
Compose starts the same container again, and programs rely on what they have left in it. So the new
task takes over its predecessor's container (:mod:`swarmlet.control.kept_containers`).
"""

import hashlib
from typing import Final

from msgspec.structs import replace

from swarmlet.model import host_access
from swarmlet.model.access import viewer_socket
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec, TaskSpec

#: A restart that keeps containers adds this much to ``ForceUpdate``. Any other change of it gives
#: new containers, so ``service update --force`` does that with every client. The restarts have no
#: field or label of their own, because clients, deployments and rollbacks preserve ``ForceUpdate``.
_RESTART: Final = 1 << 20

#: As long as the host name that an engine gives.
_NAME_LENGTH: Final = 12


def keeps_containers(spec: ServiceSpec) -> bool:
    """Whether a service's tasks take over their predecessors' containers. A job starts afresh."""
    return AS_COMPOSE_LABEL in spec.labels and not spec.is_job


def recreations(spec: TaskSpec) -> int:
    """How often new containers have been forced."""
    return spec.force_update % _RESTART


def restart_step(spec: ServiceSpec) -> int:
    """What a restart adds to a service's ``ForceUpdate``."""
    return _RESTART if keeps_containers(spec) else 1


def restarted(spec: ServiceSpec) -> ServiceSpec:
    """The spec that gives a service new tasks, and changes none of its settings."""
    forced = spec.task_template.force_update + restart_step(spec)
    return replace(spec, task_template=replace(spec.task_template, force_update=forced))


def latest_force_update(first: TaskSpec, second: TaskSpec) -> int:
    """The ``ForceUpdate`` that has both the restarts and the recreations of two specs."""
    restarts = max(first.force_update, second.force_update) // _RESTART
    return restarts * _RESTART + max(recreations(first), recreations(second))


def names_its_task(spec: TaskSpec) -> bool:
    """Whether a container's variables or mounts differ from one task to the next."""
    text = repr((spec.container.env, spec.container.mounts))
    return ".Task.ID" in text or ".Task.Name" in text


def may_write_single_file(spec: ServiceSpec) -> bool:
    """Whether a service writes to a mount that may be one file. A whole volume is a folder."""
    for mount in spec.task_template.container.mounts:
        has_subpath = mount.volume_options is not None and bool(mount.volume_options.subpath)
        if not mount.read_only and (mount.type == "bind" or has_subpath):
            return True
    return False


def leaves_hostname_open(spec: TaskSpec) -> bool:
    """Whether the cluster may choose the host name of a container."""
    container = spec.container
    if container.hostname:
        return False
    is_on_host = any(network.target == "host" for network in spec.networks)
    if is_on_host or "uts" in host_access.parse_host_access(container.labels).namespaces:
        return False  # it has the name of its node
    # Such programs find their own container by the host name, which must be the container's ID.
    has_socket = any(map(viewer_socket.is_replaced, container.mounts))
    return not (has_socket or viewer_socket.is_requested(container.labels))


def first_hostname(service_name: str, place: str) -> str:
    """The host name of a slot's first container. ``place`` is the slot's number or its node.

    It depends on no ID, so that data which is restored into another cluster meets its name again.
    """
    return hashlib.sha256(f"{service_name}.{place}".encode()).hexdigest()[:_NAME_LENGTH]
