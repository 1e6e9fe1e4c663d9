"""Closes the ways by which a rehearsal's tasks could reach outside, apart from their networks.

Stored specs stay as they are: only what a node is told to run changes. The overlay networks are
closed in their forwarding records, which mark all of them as internal.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.model import host_access
from swarmlet.model.access import viewer_socket
from swarmlet.model.objects import Service
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ContainerSpec, Driver, Mount, NetworkAttachment, TaskSpec
from swarmlet.state.store import StoreView

#: A node prefers a task's overlay networks to this one. So it replaces only the engine's networks
#: ``host`` and ``bridge``, which no rule of ours closes.
_NO_NETWORK: Final = (NetworkAttachment(target="none"),)

#: The log drivers that write to the node's disk. A journal may be forwarded.
_LOCAL_LOG_DRIVERS: Final = frozenset({"json-file", "k8s-file", "local", "none"})

#: The types of a local volume whose files are in a folder or in the memory of the machine.
_LOCAL_TYPES: Final = frozenset({"", "none", "bind", "tmpfs"})

#: With these, a container can enter the host's network.
_HOST_LABELS: Final = frozenset({host_access.PRIVILEGED.name, host_access.NAMESPACES.name})

#: The folders with the sockets of the engine, of swarmlet and of systemd.
_SOCKET_FOLDERS: Final = ("/run/", "/var/run/")


def contained(view: StoreView, spec: TaskSpec) -> TaskSpec:
    """In a rehearsal, remove a task's access to the outside from its spec."""
    if not view.is_rehearsal:
        return spec
    log_driver = spec.log_driver
    # A task without a driver would get the engine's default, which may ship logs too.
    if log_driver is None or log_driver.name not in _LOCAL_LOG_DRIVERS:
        log_driver = Driver(name="json-file")
    container = _without_host(spec.container)
    return replace(spec, container_spec=container, networks=_NO_NETWORK, log_driver=log_driver)


def _without_host(container: ContainerSpec) -> ContainerSpec:
    labels = {name: text for name, text in container.labels.items() if name not in _HOST_LABELS}
    mounts = []
    for mount in container.mounts:
        if viewer_socket.is_replaced(mount):
            # It could start a container in any network. A proxy like Traefik only needs to read.
            labels[viewer_socket.LABEL.name] = "true"
            mounts.append(mount)
        elif _may_be_remote(mount):
            # Without a name, the engine cannot take an existing volume with these options.
            mounts.append(Mount(type="volume", target=mount.target))
        elif not _has_host_sockets(mount):
            mounts.append(mount)
    return replace(container, labels=labels, mounts=tuple(mounts))


def _may_be_remote(mount: Mount) -> bool:
    """Whether a volume has a driver or a file system that may lead to a server, as NFS does."""
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver is None:
        return False
    return driver.name not in {"", "local"} or driver.options.get("type", "") not in _LOCAL_TYPES


def _has_host_sockets(mount: Mount) -> bool:
    """Whether a bind mount shows a socket of the host. Read-only does not close a socket."""
    if mount.type not in {"", "bind"}:
        return False
    folder = viewer_socket.normalize_path(mount.source).rstrip("/") + "/"
    if folder.endswith(".sock/"):
        return True
    return any(own.startswith(folder) or folder.startswith(own) for own in _SOCKET_FOLDERS)


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about the restrictions on a service in a rehearsal."""
    if not view.is_rehearsal:
        return
    spec = service.spec.template
    if service.attachments or is_sidecar(service.spec):
        yield "in this rehearsal, its tasks reach nothing outside the cluster"
    else:
        yield "in this rehearsal, its tasks have no network, since they are in no overlay network"
    for mount in spec.container.mounts:
        if viewer_socket.is_replaced(mount):
            yield f"in this rehearsal, the socket {mount.target} can only read"
        elif _may_be_remote(mount):
            yield f"in this rehearsal, {mount.target} is an empty local volume"
        elif _has_host_sockets(mount):
            yield f"in this rehearsal, {mount.source} is not mounted"
    for name in sorted(_HOST_LABELS & spec.container.labels.keys()):
        yield f"in this rehearsal, {name} has no effect"
