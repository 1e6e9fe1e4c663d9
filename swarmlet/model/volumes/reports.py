"""What the API reports about volumes, for the commands that decide by it."""

import msgspec


class DrainWait(msgspec.Struct, frozen=True, rename="pascal"):
    """What the drain of a node waits for, for one volume group."""

    message: str
    #: The volumes must move, but no node can take them, so waiting alone does not help.
    lacks_target: bool = False


class VolumeLoss(msgspec.Struct, frozen=True, rename="pascal"):
    """Data that would be lost if a node left the cluster."""

    message: str
    #: For a drained node: why its last copy cannot be made; "" if it can, or if none is needed.
    last_copy_failed: str = ""


class VolumeRemoval(msgspec.Struct, frozen=True, rename="pascal"):
    """The result of removing a volume on a node. An empty ``name`` means an error of the node."""

    node: str
    name: str
    error: str = ""
