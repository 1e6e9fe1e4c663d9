"""The API's reports about volumes that commands act on, as before a drain or a removal."""

import enum
from collections.abc import Sequence
from typing import Final

import msgspec


class DrainWait(msgspec.Struct, frozen=True, rename="pascal"):
    """Why a group of volumes has not yet moved off a drained node."""

    message: str
    #: The volumes must move, but no node can take them, so waiting alone does not help.
    lacks_target: bool = False


class VolumeLoss(msgspec.Struct, frozen=True, rename="pascal"):
    """Data that would be lost if a node left the cluster."""

    message: str
    #: For a drained node: why its last copy cannot be made; "" if it can, or if none is needed.
    last_copy_failed: str = ""
    #: Its services were removed, so a drain neither moves nor copies it.
    orphaned: bool = False


class VolumeRemoval(msgspec.Struct, frozen=True, rename="pascal"):
    """The result of removing a volume on a node. An empty ``name`` means an error of the node."""

    node: str
    name: str
    error: str = ""


#: The default timeout in seconds for nodes to remove the last containers that use a volume.
VOLUME_REMOVAL_TIMEOUT: Final = 60.0


def describe_left(stack: str, failed: Sequence[VolumeRemoval]) -> tuple[str, str]:
    """Say that volumes of a stack could not be removed, and why."""
    first = failed[0]
    subject = f"volume {first.name} on {first.node}" if first.name else first.node
    count = len({outcome.node for outcome in failed})
    nodes = "1 node" if count == 1 else f"{count} nodes"
    return f"volumes of {stack} may be left on {nodes}", f"{subject}: {first.error}"


class DataKind(enum.StrEnum):
    #: A volume with the stack's label.
    VOLUME = "volume"
    #: The same, but its files are on a server, or in a folder, that outlasts it.
    ON_STORAGE = "on-storage"
    #: A volume that the stack's services have as their own, and that a restore has made.
    RESTORED = "restored"
    #: Any other volume that the stack has used, or that has its name as a prefix.
    OTHER_VOLUME = "other-volume"
    SET_ASIDE = "set-aside"
    COPY = "copy"
    #: The source of a writable bind mount.
    FOLDER = "folder"
    BACKUPS = "backups"


class StackData(msgspec.Struct, frozen=True, rename="pascal"):
    """Data of a stack. ``name`` is that of a volume on ``node``, or a folder, or a repository."""

    kind: DataKind
    name: str
    node: str = ""
