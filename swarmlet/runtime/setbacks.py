"""Distinguishes a passing failure from one that lasts or keeps returning."""

import math
from collections import deque
from itertools import pairwise
from typing import Final

import trio

#: A failure lasts once this many attempts in a row have failed, over at least LASTS_AFTER seconds.
ATTEMPTS: Final = 3
LASTS_AFTER: Final = 10.0

#: A failure keeps returning once it has begun this often, at most MAX_GAP seconds apart.
RETURNS: Final = 4
MAX_GAP: Final = 90.0


class Setbacks:
    """Tracks the recent failures of one activity that is retried."""

    def __init__(self) -> None:
        self._reason = ""
        self._failed_in_a_row = 0
        self._failed_at = -math.inf
        #: When the latest series of failed attempts began.
        self._beginnings = deque[float](maxlen=RETURNS)

    def failed(self, reason: str) -> None:
        self._reason, self._failed_at = reason, trio.current_time()
        if not self._failed_in_a_row:
            self._beginnings.append(self._failed_at)
        self._failed_in_a_row += 1

    def succeeded(self) -> None:
        self._failed_in_a_row = 0

    @property
    def lasting(self) -> str:
        """The latest reason, if the failure lasts or keeps returning; else ""."""
        return self._reason if self._goes_on() or self._keeps_returning() else ""

    @property
    def is_over(self) -> bool:
        """Whether the last failure is over, and too long ago to count together with a new one."""
        return not self._failed_in_a_row and trio.current_time() - self._failed_at > 2 * MAX_GAP

    def _goes_on(self) -> bool:
        if self._failed_in_a_row < ATTEMPTS:
            return False
        return self._failed_at - self._beginnings[-1] >= LASTS_AFTER

    def _keeps_returning(self) -> bool:
        if len(self._beginnings) < RETURNS:
            return False
        gap = max(after - before for before, after in pairwise(self._beginnings))
        # It has ended only when its return is overdue, or it would come and go on the list.
        return gap <= MAX_GAP and trio.current_time() - self._failed_at < max(2 * gap, LASTS_AFTER)
