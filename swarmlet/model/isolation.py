"""What a container loses so that it can reach nothing real.

A rehearsal of a recovery, a rehearsal of a deployment, a backup's verification and a database's
trial all ask here. docs/design/updates.md compares them.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from swarmlet.model import host_access
from swarmlet.model.access import viewer_socket
from swarmlet.model.secret_files import files_of, mount_at
from swarmlet.model.specs import (
    ContainerSpec,
    Driver,
    Mount,
    NetworkAttachment,
    TaskSpec,
    VolumeOptions,
)

#: With these, a container can enter the host's network.
HOST_LABELS: Final = frozenset({host_access.PRIVILEGED.name, host_access.NAMESPACES.name})

#: A node prefers a task's overlay networks to this one. So it replaces only the engine's networks
#: ``host`` and ``bridge``, which no rule of ours closes.
_NO_NETWORK: Final = (NetworkAttachment(target="none"),)

#: The log drivers that write to the node's disk. A journal may be forwarded.
_LOCAL_LOG_DRIVERS: Final = frozenset({"json-file", "k8s-file", "local", "none"})

#: The types of a local volume whose files are in a folder or in the memory of the machine.
_LOCAL_TYPES: Final = frozenset({"", "none", "bind", "tmpfs"})

#: The folders with the sockets of the engine, of swarmlet and of systemd.
_SOCKET_FOLDERS: Final = ("/run/", "/var/run/")


def without_outside(spec: TaskSpec) -> TaskSpec:
    """A task that cannot leave its machine, if its overlay networks are internal."""
    container = _without_host(spec.container)
    log_driver = local_log_driver(spec.log_driver)
    return replace(spec, container_spec=container, networks=_NO_NETWORK, log_driver=log_driver)


def on_copies(spec: ContainerSpec, volumes: Mapping[str, str]) -> ContainerSpec:
    """A container that mounts ``volumes`` in place of its own, for a machine with production.

    It keeps its runtime, but loses its devices and privileges. Other volumes are empty. Of the
    node's folders, it keeps only those that it reads.
    """
    mounts: list[Mount] = []
    filled = [mount_at(spec, file.path) for file in files_of(spec) if file.is_archive]
    for mount in spec.mounts:
        if mount in filled and mount.source not in volumes:
            continue  # its archive is mounted in its place
        if mount.type == "volume":
            source = volumes.get(mount.source, "")
            own = mount.volume_options or VolumeOptions()
            options = VolumeOptions(no_copy=own.no_copy, subpath=own.subpath) if source else None
            read_only = mount.read_only and bool(source)
            mounts.append(
                replace(mount, source=source, volume_options=options, read_only=read_only)
            )
        elif mount.type == "tmpfs" or (mount.read_only and not has_host_sockets(mount)):
            mounts.append(mount)
    return replace(spec, mounts=tuple(mounts), labels=spec.runtime_labels)


def local_log_driver(driver: Driver | None) -> Driver:
    # A task without a driver would get the engine's default, which may ship logs too.
    if driver is None or driver.name not in _LOCAL_LOG_DRIVERS:
        return Driver(name="json-file")
    return driver


def _without_host(container: ContainerSpec) -> ContainerSpec:
    labels = {name: text for name, text in container.labels.items() if name not in HOST_LABELS}
    mounts = []
    for mount in container.mounts:
        if viewer_socket.is_replaced(mount):
            # It could start a container in any network. A proxy like Traefik only needs to read.
            labels[viewer_socket.LABEL.name] = "true"
            mounts.append(mount)
        elif may_be_remote(mount):
            # Without a name, the engine cannot take an existing volume with these options.
            mounts.append(Mount(type="volume", target=mount.target))
        elif not has_host_sockets(mount):
            mounts.append(mount)
    return replace(container, labels=labels, mounts=tuple(mounts))


def may_be_remote(mount: Mount) -> bool:
    """Whether a volume has a driver or a file system that may lead to a server, as NFS does."""
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver is None:
        return False
    return driver.name not in {"", "local"} or driver.options.get("type", "") not in _LOCAL_TYPES


def has_host_sockets(mount: Mount) -> bool:
    """Whether a bind mount shows a socket of the host. Read-only does not close a socket."""
    if mount.type not in {"", "bind"}:
        return False
    folder = viewer_socket.normalize_path(mount.source).rstrip("/") + "/"
    if folder.endswith(".sock/"):
        return True
    return any(own.startswith(folder) or folder.startswith(own) for own in _SOCKET_FOLDERS)
