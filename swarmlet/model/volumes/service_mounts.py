"""Where a service has its data: the little of a spec that outlasts the service."""

import msgspec

from swarmlet.model.specs import Driver


class Storage(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The storage behind a path in a task. The default is the container's own file system."""

    type: str = ""
    #: It may have templates whose values differ from task to task.
    source: str = ""
    #: The part of a volume; "" for the whole.
    subpath: str = ""
    #: Whether the volume belongs to the service's stack, and so is not external.
    is_own: bool = False
    #: Never shown and never stored: its options may hold a password.
    driver: Driver | None = None

    @property
    def is_named_volume(self) -> bool:
        return self.type == "volume" and bool(self.source)


class ServiceMounts(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    name: str
    #: How many numbered replicas the service has; 0 for a job or a global service.
    slots: int = 0
    by_target: dict[str, Storage] = {}


class RemovedService(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A stack's service that has left volumes. ``version`` is the log index of its removal."""

    stack: str
    mounts: ServiceMounts
    version: int
