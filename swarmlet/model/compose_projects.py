"""The containers of Docker Compose on a machine, and how a stack beside them could harm them."""

import posixpath
from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.model.json_types import Json
from swarmlet.model.listeners import Listener
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.publish_addresses import ANY_IPV4, ANY_IPV6
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.system_paths import is_system_path
from swarmlet.model.volumes.writers import is_declared

#: Label of a project's containers, networks and volumes: its name.
PROJECT_LABEL: Final = "com.docker.compose.project"

#: Label of a project's container: the name of its service in the file.
SERVICE_LABEL: Final = "com.docker.compose.service"

#: Only the containers that Compose has created have this label. The one above is also in the
#: images that it builds, and so in every task that runs such an image.
CREATED_LABEL: Final = "com.docker.compose.config-hash"

#: On the record of an import: the name of a project whose data has not been copied in full.
COPYING_LABEL: Final = "swarmlet.import.copying"

ONE_OFF_LABEL: Final = "com.docker.compose.oneoff"

#: Ends the name of a container that an import has stopped: its data is the cluster's now.
IMPORTED_SUFFIX: Final = ".imported"


def project_of(container: Json) -> str:
    """The project of a container in an engine's list; "" if Compose has not created it."""
    labels = container.get("Labels") or {}
    return str(labels.get(PROJECT_LABEL, "")) if CREATED_LABEL in labels else ""


def is_one_off(container: Json) -> bool:
    """Whether ``docker compose run`` has created a container."""
    return bool(container["Labels"].get(ONE_OFF_LABEL) == "True")


def is_imported(container: Json) -> bool:
    return any(name.endswith(IMPORTED_SUFFIX) for name in container["Names"])


def listeners_of(containers: Iterable[Json]) -> Iterator[Listener]:
    """Yield a listener for each port that containers publish, named after their project."""
    for container in containers:
        for port in container.get("Ports") or ():
            address = port.get("IP") or ""
            is_ipv6 = ":" in address
            # Over IPv6, the program that came first keeps its port.
            if port.get("PublicPort") and not is_ipv6:
                own_address = "" if address in {ANY_IPV4, ANY_IPV6} else address
                yield Listener(port["Type"], port["PublicPort"], project_of(container), own_address)


def newly_written(spec: ServiceSpec, old: ServiceSpec | None) -> list[Mount]:
    """The writable mounts of named volumes and data folders that the ``old`` spec lacks."""
    known = {mount.source for mount in _written_mounts(old)} if old else set()
    return [mount for mount in _written_mounts(spec) if mount.source not in known]


def _written_mounts(spec: ServiceSpec) -> Iterator[Mount]:
    for mount in spec.task_template.container.mounts:
        if mount.source and not mount.read_only and not is_system_path(mount.source):
            yield mount


def writes_at(engine_mounts: Iterable[Json], path: str) -> bool:
    """Whether one of a container's mounts, as its engine lists them, is writable at this path."""
    targets = (mount.get("Destination") or "" for mount in engine_mounts if mount.get("RW"))
    return posixpath.normpath(path) in map(posixpath.normpath, targets)


def takes_data(spec: ServiceSpec, mount: Mount, container: Json) -> bool:
    """Whether this mount of a service would take over the data of a Compose container.

    Projects may share a host's folder on purpose. So outside a stack of the project's name, a
    folder counts only for the service of the same name, as in a trial of the same file.
    """
    source = posixpath.normpath(mount.source)
    shared = [m for m in container.get("Mounts") or () if source in {m.get("Name"), m["Source"]}]
    if not shared:
        return False
    if spec.labels.get(STACK_LABEL) == project_of(container):
        return True
    if mount.type == "volume":
        # The owner of an external volume has asked for it; the task waits while the other runs.
        return is_declared(mount) and writes_at(shared, mount.target)
    name = spec.name.removeprefix(f"{spec.labels.get(STACK_LABEL)}_")
    return name == container["Labels"].get(SERVICE_LABEL) and writes_at(shared, mount.target)
