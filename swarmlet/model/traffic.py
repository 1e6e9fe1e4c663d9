"""The connections of a task, as the kernel of its node counts them."""

from typing import Annotated

import msgspec

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Amount = Annotated[float, msgspec.Meta(ge=0, le=1e12)]


class TaskTraffic(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Incoming connections of one task. The totals may fall when its node's daemon restarts."""

    #: Established TCP connections.
    open: _Count = 0
    #: New connections and UDP flows a second, over the last ten seconds.
    rate: _Amount = 0.0
    #: Total of new connections and UDP flows, including those that failed.
    opened: _Count = 0
    #: Total of the connections that the task refused or reset.
    failed: _Count = 0
    #: Seconds since the task last had traffic, or since it began to serve.
    idle: _Amount = 0.0
