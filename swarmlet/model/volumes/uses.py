"""Records on which nodes tasks have written to volumes that do not tie them to a node."""

import msgspec

from swarmlet.model.specs import TaskSpec
from swarmlet.model.volumes.records import slot_volumes


class VolumeUse(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A node that has data of a volume, with the service and slot that wrote it, if any.

    The service is known by its name, which stays when a stack is removed and deployed again.
    """

    node_id: str
    service: str = ""
    slot: int = 0


def written_volumes(spec: TaskSpec, service_id: str, service_name: str, slot: int) -> list[str]:
    """The names of the local volumes that a slot can write to."""
    mounts = slot_volumes(spec, service_id, service_name, slot)
    return [name for name, mount in mounts.items() if not mount.read_only]
