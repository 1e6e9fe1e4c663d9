"""Which backups are kept: the last ones, and one per day, week and month."""

import datetime as dt
import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from swarmlet.model.cron import NEVER, CronSchedule
from swarmlet.model.quantities import parse_count, quote_input
from swarmlet.runtime.clock import SECOND

_DAY: Final = 86_400 * SECOND

#: Unless somebody has set ``keep``, every backup stays so long, and one made by hand longer. Damage
#: is often noticed only after the next backups have saved it.
_RECENT: Final = 2 * _DAY
_RECENT_BY_HAND: Final = 7 * _DAY

#: No expiry is foretold that is further away than so many backups or periods.
_MAX_FORETOLD: Final = 1000

_UNITS: Final = {
    "": "last",
    **dict.fromkeys(("d", "day", "days", "daily"), "days"),
    **dict.fromkeys(("w", "week", "weeks", "weekly"), "weeks"),
    **dict.fromkeys(("m", "mo", "month", "months", "monthly"), "months"),
}


class Retention(NamedTuple):
    """How many backups of each kind are kept. All zero keeps all."""

    last: int = 0
    days: int = 0
    weeks: int = 0
    months: int = 0

    def kept(self, times: Sequence[int]) -> set[int]:
        """The indexes of the backups to keep. ``times`` are in nanoseconds, oldest first.

        Each period keeps its last backup. Periods are those of UTC, and count only if they have a
        backup, so a long outage does not use them up.
        """
        if not any(self):
            return set(range(len(times)))
        kept = set(range(max(len(times) - self.last, 0), len(times)))
        dates = list(map(_date_of, times))
        for count, period_of in self._periods():
            last_of_each = {period_of(date): position for position, date in enumerate(dates)}
            kept.update(sorted(last_of_each.values(), reverse=True)[:count])
        return kept

    def _periods(self) -> list[tuple[int, Callable[[dt.date], object]]]:
        return [
            (self.days, lambda date: date),
            (self.weeks, lambda date: date.isocalendar()[:2]),
            (self.months, lambda date: (date.year, date.month)),
        ]

    def expires_at(self, made_at: int, schedule: CronSchedule) -> int:
        """When the latest backup will expire as the schedule adds newer ones; or NEVER."""
        if not any(self) or max(self) > _MAX_FORETOLD:
            return NEVER
        following = schedule.next_after(made_at)
        ends = [following]
        for _ in range(self.last - 1):
            if ends[-1] != NEVER:
                ends.append(schedule.next_after(ends[-1]))
        for count, period_of in self._periods():
            # It counts for its period only if no later backup falls into that.
            own_period = period_of(_date_of(made_at))
            if following != NEVER and period_of(_date_of(following)) != own_period:
                end = made_at
                for _ in range(count):
                    end = _first_of_next_period(end, period_of, schedule)
                ends.append(end)
        return max(ends)


#: The retention of the cluster's backups, besides the recent ones.
DEFAULT: Final = Retention(days=7, weeks=4, months=12)


def is_recent(made_at: int, now: int, *, by_hand: bool) -> bool:
    """Whether the default retention spares a backup for its age alone."""
    return now - made_at < (_RECENT_BY_HAND if by_hand else _RECENT)


def _date_of(time: int) -> dt.date:
    return dt.datetime.fromtimestamp(time // SECOND, dt.UTC).date()


def _first_of_next_period(
    time: int, period_of: Callable[[dt.date], object], schedule: CronSchedule
) -> int:
    if time == NEVER:
        return NEVER
    midnight = time - time % _DAY
    while period_of(_date_of(midnight)) == period_of(_date_of(time)):
        midnight += _DAY
    return schedule.next_after(midnight - 1)


def parse_retention(text: str) -> Retention:
    """Parse a retention such as ``14``, ``7d,4w,12m``, or both kinds together."""
    counts: dict[str, int] = {}
    for part in text.split(","):
        match = re.fullmatch(r"\s*(\+?[0-9]+)\s*([a-z]*)\s*", part.lower())
        if match is None or match[2] not in _UNITS or _UNITS[match[2]] in counts:
            raise ValueError(
                "a number of backups, or of days, weeks and months such as 7d,4w,12m is wanted, "
                f"each at most once, not {quote_input(text)}"
            )
        counts[_UNITS[match[2]]] = parse_count(match[1])
    return Retention(**counts)
