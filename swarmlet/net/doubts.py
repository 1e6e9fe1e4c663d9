"""When the host is looked at, and at what: pure, times are seconds of one clock."""

import math
from typing import Final

from swarmlet.net.watch import KernelChange

#: Seconds between two looks at the whole host, if nothing happens.
RECONCILE: Final = 60.0

#: Seconds after news of a foreign change before the look: such changes come in bursts (an engine
#: that starts, a container's links), and one look serves all.
SETTLE: Final = 0.1

#: Seconds between two looks for the same sort of news, so that a host full of containers that come
#: and go costs no more than a few per cent of a processor.
BREATH: Final = 1.0

_ALL: Final = KernelChange.RULES | KernelChange.LINKS


class ResyncSchedule:
    """What is in doubt, and when it may be looked at. Everything is, in the beginning."""

    def __init__(self) -> None:
        self._pending = _ALL
        self._check_at = -math.inf
        self._looked_at = -math.inf
        self.resyncs = 0

    @property
    def next_resync(self) -> float:
        """When the next look is due, if nothing happens."""
        return self._check_at if self._pending else self._looked_at + RECONCILE

    def invalidate_all(self) -> None:
        """Whatever is known may be wrong: look at once."""
        self._pending, self._check_at = _ALL, -math.inf

    def invalidate(self, changes: KernelChange, now: float) -> bool:
        """Somebody changed something; says whether a look became due that was not before."""
        if not changes:
            return False
        self._pending |= changes
        if not math.isinf(self._check_at):
            return False
        self._check_at = max(now + SETTLE, self._looked_at + BREATH)
        return True

    def due(self, now: float, *, full: bool) -> KernelChange:
        """What to look at now; with ``full`` everything, whether or not it is time."""
        if full or now >= self._looked_at + RECONCILE:
            return _ALL
        return self._pending if now >= self._check_at else KernelChange.NONE

    def begin_resync(self, now: float) -> None:
        """A look at what was due begins."""
        self._pending = KernelChange.NONE
        self._looked_at, self._check_at = now, math.inf
        self.resyncs += 1
