"""Recognizes two instances of one program on one volume, which destroy a database's files.

Two instances run the same software, and write to the volume at the same path. Where a wrong guess
would trouble an application and its worker, which share an image, the commands are compared too.
"""

import posixpath
from collections.abc import Iterable

from swarmlet.model.json_types import Json
from swarmlet.model.specs import ContainerSpec, ServiceSpec
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.default_policy import is_single


def is_same_software(image: str, other: str) -> bool:
    """Whether two images probably have the same program, perhaps in different versions."""
    return _bare_name(image) == _bare_name(other)


def _bare_name(image: str) -> str:
    """An image's name without registry, owner and tag, which change when a project moves in."""
    tagged = posixpath.basename(image.partition("@")[0])
    return tagged.partition(":")[0]


def writes_at(engine_mounts: Iterable[Json], path: str) -> bool:
    """Whether one of a container's mounts, as its engine lists them, is writable at this path."""
    targets = (mount.get("Destination") or "" for mount in engine_mounts if mount.get("RW"))
    return posixpath.normpath(path) in map(posixpath.normpath, targets)


def volume_of_both(first: ServiceSpec, second: ServiceSpec) -> str:
    """A volume that both single-replica services mount writable at the same path; else ""."""
    for spec in (first, second):
        if not is_single(spec) or labels.is_opted_out(spec.labels):
            return ""
    shared = written_places(first) & written_places(second)
    return min((source for source, _ in shared), default="")


def written_places(spec: ServiceSpec) -> set[tuple[str, str]]:
    """The name and the target path of each local volume that a service writes.

    Names with a ``{{.Service.…}}`` template are left out, since they differ for each service.
    """
    return {
        (mount.source, posixpath.normpath(mount.target))
        for mount in filter(labels.is_local_volume, spec.task_template.container.mounts)
        if not mount.read_only and "{{.Service." not in mount.source.replace(" ", "")
    }


def is_same_program(one: ContainerSpec, other: ContainerSpec) -> bool:
    """Whether two containers run one command of one image. An application's worker has another."""
    if not is_same_software(one.image, other.image):
        return False
    return (one.command, one.args) == (other.command, other.args)
