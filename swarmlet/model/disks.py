"""The disks of nodes and what fills them, as ``GET /swarmlet/disks`` answers. Sizes are bytes."""

import enum

import msgspec

from swarmlet.model.silent_nodes import SilentNode


class DiskSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The bytes and inodes of a file system. ``inodes`` is 0 if their number is not fixed."""

    path: str
    size: int
    free: int
    inodes: int = 0
    free_inodes: int = 0
    read_only: bool = False

    @property
    def has_few_inodes(self) -> bool:
        return self.free_inodes < self.inodes / 10


class OwnerKind(enum.StrEnum):
    """What takes space on a disk. The values are sent between nodes, and to clients."""

    CONTAINER_LOG = "container-log"
    KEPT_LOG = "kept-log"
    CONTAINER_FILES = "container-files"
    VOLUME = "volume"
    HOST_FOLDER = "host-folder"
    COPY = "copy"
    SET_ASIDE = "set-aside"
    BACKUP_CACHE = "backup-cache"
    VOLUME_WORK = "volume-work"
    IMAGES = "images"
    IMAGE_STORE = "image-store"
    STATE = "state"
    JOURNAL = "journal"
    OTHER = "other"


class DiskOwner(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that takes up disk space on a node, such as a volume.

    ``kind`` is an :class:`OwnerKind`, or one of a later release. ``name`` is that of a volume, a
    folder or a plain container. ``is_partial``: not all was counted, so it is at least ``size``.
    """

    kind: str
    name: str = ""
    services: tuple[str, ...] = ()
    size: int = 0
    is_partial: bool = False
    #: The number of its files and folders; 0 if they were not counted. Since 0.7.
    files: int = 0


class NodeDisk(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A file system of a node, and what takes up its space, the largest first."""

    space: DiskSpace
    owners: tuple[DiskOwner, ...] = ()


class NodeDisks(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The file systems of a node. ``warnings`` say what could not be measured."""

    id: str = ""
    name: str = ""
    disks: tuple[NodeDisk, ...] = ()
    warnings: tuple[str, ...] = ()


class DiskReport(msgspec.Struct, frozen=True, kw_only=True):
    nodes: tuple[NodeDisks, ...] = ()
    missing: tuple[SilentNode, ...] = ()
