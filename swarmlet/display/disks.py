"""What fills a disk, in words, and how to free it. Pure."""

from collections.abc import Mapping
from typing import Final

from swarmlet.model.disks import DiskOwner, DiskSpace, OwnerKind
from swarmlet.model.ids import ENGINE_ID, SHORT_ID
from swarmlet.model.quantities import format_bytes
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_dialect import recreate_advice

#: What a kind is called, and how to free it.
_KINDS: Final[dict[str, tuple[str, str]]] = {
    OwnerKind.CONTAINER_LOG: ("log", "{recreate}, then swarmlet system prune"),
    OwnerKind.KEPT_LOG: ("kept logs", "swarmlet update --log-node-size SIZE"),
    OwnerKind.CONTAINER_FILES: (
        "files in containers",
        "{recreate}, then swarmlet system prune; the files are lost",
    ),
    OwnerKind.VOLUME: (
        "volume",
        (
            "enlarge the disk, or swarmlet volume move {name} NODE; "
            "if it holds no database, delete files with swarmlet run {service} COMMAND"
        ),
    ),
    OwnerKind.HOST_FOLDER: ("folder", "swarmlet exec {service}, and delete what it does not need"),
    OwnerKind.COPY: ("copy of volume", "deploy its service with fewer copies"),
    OwnerKind.SET_ASIDE: (
        "data set aside in",
        "swarmlet volume rm --node {node} {name}; it may have writes that exist nowhere else",
    ),
    OwnerKind.BACKUP_CACHE: ("cache of backups", "on {node}, while no backup runs: rm -r {name}"),
    OwnerKind.VOLUME_WORK: ("work of backups and restores", "it is freed when they end"),
    OwnerKind.IMAGES: ("images and build cache", "swarmlet system prune --all"),
    OwnerKind.IMAGE_STORE: ("image store", "swarmlet system prune --all"),
    OwnerKind.STATE: ("swarmlet's state", ""),
    OwnerKind.JOURNAL: ("system journal", "on {node}: journalctl --vacuum-size=200M"),
    OwnerKind.OTHER: ("other:", ""),
}

_OF_CONTAINERS: Final = frozenset({OwnerKind.CONTAINER_LOG, OwnerKind.CONTAINER_FILES})


def describe_space(space: DiskSpace) -> str:
    """A disk's free and total space in words, such as ``2.1GiB free of 40GiB``."""
    text = f"{format_bytes(space.free)} free of {format_bytes(space.size)}"
    return f"{text}, read-only" if space.read_only else text


def owner_size(owner: DiskOwner) -> str:
    """The size of something that fills a disk, with a ``+`` if not all of it was counted."""
    return format_bytes(owner.size) + ("+" if owner.is_partial else "")


def describe_owner(owner: DiskOwner) -> str:
    """Describe something that takes disk space, such as ``log of shop_web``."""
    noun, _ = _KINDS.get(owner.kind, (owner.kind, ""))
    if owner.kind == OwnerKind.OTHER and not owner.name:
        return "everything else"
    if owner.kind == OwnerKind.BACKUP_CACHE:
        return noun
    if _is_plain_container(owner):
        return f"{noun} of container {owner.name}"
    words = [noun]
    if ENGINE_ID.fullmatch(owner.name):
        words.append(owner.name[:SHORT_ID])
    elif owner.name:
        words.append(owner.name)
    if owner.services:
        words.append(f"of {', '.join(owner.services)}")
    return " ".join(words)


def how_to_free(owner: DiskOwner, node: str, specs: Mapping[str, ServiceSpec]) -> str:
    """Advice on how to free the disk space that something takes on a node; "" if unknown.

    ``specs`` are the services that the caller knows, by name.
    """
    if _is_plain_container(owner):
        return f"on {node}: remove the container, and create it again"
    if owner.kind == OwnerKind.VOLUME and not owner.services:
        return f"if nothing needs its data: swarmlet volume rm --node {node} {owner.name}"
    if owner.kind == OwnerKind.COPY and not owner.services:
        return f"swarmlet volume rm {owner.name}, which also removes the volume itself"
    kind = owner.kind
    if kind == OwnerKind.VOLUME and ENGINE_ID.fullmatch(owner.name):
        kind = OwnerKind.CONTAINER_FILES  # a volume without a name goes with its task
    _, advice = _KINDS.get(kind, ("", ""))
    service = next(iter(owner.services), "SERVICE")
    recreate = recreate_advice(specs.get(service) or ServiceSpec(name=service))
    return advice.format(node=node, name=owner.name, service=service, recreate=recreate)


def _is_plain_container(owner: DiskOwner) -> bool:
    return owner.kind in _OF_CONTAINERS and not owner.services
