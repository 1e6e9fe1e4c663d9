"""What a node tells managers of its usage while somebody watches, as JSON lines."""

from typing import Final

import msgspec

from swarmlet.clock import SECOND, Nanos
from swarmlet.model.board import UsageSample

#: Where a node's door has it.
USAGE_PATH: Final = "/swarmlet/usage"

#: Bytes of a line at most: ten minutes of a thousand services are a few megabytes.
USAGE_BYTES: Final = 1 << 24

#: Between two samples of the past. They are of whole multiples of it, so that those of all nodes
#: can be added up.
PAST_STEP: Final = Nanos(10 * SECOND)

#: How many of those there are: ten minutes.
PAST_SAMPLES: Final = 60

#: Between two samples while somebody watches.
LIVE_STEP: Final = Nanos(2 * SECOND)


class NodeUsage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is new: samples of the past, all of them at first, and what is used now."""

    past: tuple[UsageSample, ...] = ()
    now: UsageSample
