"""The label that gives a service's containers the API with a viewer's rights (docs/access.md).

It is a label of the containers only. So a change replaces the tasks under managers of any version.
"""

import posixpath
from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.model.labels import Label, LabelGroup, Place, one_of
from swarmlet.model.specs import Mount, ServiceSpec

#: Where clients look for Docker's API on any host.
DOCKER_SOCKET: Final = "/var/run/docker.sock"
DOCKER_SOCKETS: Final = frozenset({DOCKER_SOCKET, "/run/docker.sock"})

#: The sockets with an admin's rights, at their default paths.
_ADMIN_SOCKETS: Final = DOCKER_SOCKETS | {
    f"{run}/{name}"
    for run in ("/run", "/var/run")
    for name in ("swarmlet/swarmlet.sock", "podman/podman.sock")
}

#: The ``address`` of a caller on such a socket. Its ``name`` is that of its task.
ADDRESS: Final = "viewer socket"

LABEL: Final = Label(
    "swarmlet.viewer-socket",
    lambda text: one_of("true", "false")(text) == "true",
    "--viewer-socket",
    help="Give the containers a read-only Docker socket that hides values, such as those of "
    "variables.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.3",
)


def is_requested(container_labels: Mapping[str, str]) -> bool:
    """Whether containers get the socket. A malformed value, stored by an older version, counts."""
    return container_labels.get(LABEL.name, "false") != "false"


def normalize_path(path: str) -> str:
    """Normalise a path. Manuals often double the first slash, for shells on Windows."""
    return posixpath.normpath("/" + path.lstrip("/"))


def is_replaced(mount: Mount) -> bool:
    """Whether the viewer's socket takes the place of a mount."""
    is_socket = mount.type == "bind" and normalize_path(mount.source) in _ADMIN_SOCKETS
    return is_socket or normalize_path(mount.target) in DOCKER_SOCKETS


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    container = spec.task_template.container
    for mount in container.mounts if is_requested(container.labels) else ():
        folder = normalize_path(mount.source).rstrip("/") + "/"
        if mount.type == "bind" and any(path.startswith(folder) for path in _ADMIN_SOCKETS):
            yield LABEL.name, f"the mount of {mount.source} still holds a socket with all rights"


GROUP: Final = LabelGroup((LABEL,), warnings=_warnings)
