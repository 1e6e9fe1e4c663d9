"""Which backups are kept: the last ones, and one per day, week and month."""

import datetime as dt
import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from swarmlet.model.quantities import parse_count, quote_input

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
        dates = [dt.datetime.fromtimestamp(time // 10**9, dt.UTC).date() for time in times]
        periods: list[tuple[int, Callable[[dt.date], object]]] = [
            (self.days, lambda date: date),
            (self.weeks, lambda date: date.isocalendar()[:2]),
            (self.months, lambda date: (date.year, date.month)),
        ]
        for count, period_of in periods:
            last_of_each = {period_of(date): position for position, date in enumerate(dates)}
            kept.update(sorted(last_of_each.values(), reverse=True)[:count])
        return kept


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
