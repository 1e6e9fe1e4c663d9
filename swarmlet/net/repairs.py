"""Notices when the kernel's network state goes wrong again after each repair."""

import math
from collections.abc import Sequence
from typing import Final

import trio

from swarmlet.runtime.setbacks import Setbacks

#: Seconds from a repair to the comparison that shows whether it has held.
VERIFY_AFTER: Final = 5.0

#: The differences that are followed from one comparison; a flushed table has thousands.
MAX_FOLLOWED: Final = 20


class Repairs:
    """Tracks how often each difference between the plan and the kernel comes back.

    Each is counted by itself, so that unrelated repairs do not add up to a fault.
    """

    def __init__(self) -> None:
        self._differences: dict[str, Setbacks] = {}
        #: When the next complete comparison is needed.
        self.verify_at = math.inf

    def verify_soon(self) -> None:
        """Schedule a comparison with the kernel, which may accept rules and yet hold others."""
        self.verify_at = trio.current_time() + VERIFY_AFTER

    def compared(self, differences: Sequence[str], *, is_complete: bool) -> None:
        """Record the differences that a comparison of the plan with the kernel has found.

        Only a complete comparison shows that a repair has held.
        """
        found = differences[:MAX_FOLLOWED]
        for difference in found:
            self._differences.setdefault(difference, Setbacks()).failed(difference)
        if is_complete:
            self.verify_at = math.inf
            for difference in self._differences.keys() - found:
                self._differences[difference].succeeded()
            self._differences = {d: s for d, s in self._differences.items() if not s.is_over}
        # Once a repair is known not to hold, repeating it often would only disturb the traffic.
        if found and not self.lasting:
            self.verify_at = min(self.verify_at, trio.current_time() + VERIFY_AFTER)

    @property
    def lasting(self) -> str:
        """A message about a difference that returns after each repair; "" if there is none."""
        lasting = [
            difference for difference, setbacks in self._differences.items() if setbacks.lasting
        ]
        if not lasting:
            return ""
        others = ", among others" if len(lasting) > 1 else ""
        return f"a difference is back after each repair{others}: {lasting[0]}"
