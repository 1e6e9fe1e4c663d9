"""Cron expressions and the times that they name. Pure; a ValueError has a message for the user.

Summer time works as in Debian's cron. A fixed time of day that is skipped is due right after the
change, and one that is repeated is due once. With ``*`` as minute or hour, real time counts.
"""

import datetime as dt
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from swarmlet.model.quantities import NANOS, parse_duration, quote_input
from swarmlet.runtime.clock import format_time

#: The next due time if there is none, because summer time skips them all: the year 2200.
NEVER: Final = 7_258_118_400 * NANOS

_MAX_LENGTH: Final = 500
_MAX_INTERVAL: Final = 366 * 86_400

#: The fields from the day of the month backwards: their unit, their size, and the unit's suffix.
_STEP_FIELDS: Final = (
    ("days", 31, "d"),
    ("hours", 24, "h"),
    ("minutes", 60, "m"),
    ("seconds", 60, "s"),
)

_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


class CronSchedule(NamedTuple):
    """Five cron ``fields`` with the ``seconds`` of each minute, or an ``interval`` in seconds.

    Times are nanoseconds since the epoch. Intervals count from the epoch.
    """

    zone: dt.tzinfo
    fields: str = ""
    seconds: tuple[int, ...] = (0,)
    interval: int = 0

    def next_after(self, instant: int) -> int:
        after = instant // NANOS
        if self.interval:
            return (after // self.interval + 1) * self.interval * NANOS
        return _next_by_fields(self, after)

    def latest_due(self, after: int, now: int) -> int | None:
        """The last due time in ``(after, now]``, if any. Bisects, so a long outage costs little."""
        latest = self.next_after(after)
        if latest > now or latest == NEVER:
            return None
        while self.next_after(latest) <= now:
            middle = (latest + now) // 2
            due = self.next_after(middle)
            latest, now = (due, now) if due <= now else (latest, middle)
        return latest

    def format_time(self, instant: int) -> str:
        """Format a time in the schedule's zone, as in ``2026-03-29 03:00:00 CEST``."""
        return format_time(instant, self.zone)


@lru_cache(maxsize=1024)  # each search for problems asks the same for every volume with backups
def _next_by_fields(schedule: CronSchedule, after: int) -> int:
    # cronsim applies the rules of summer time only to expressions without seconds.
    minutes = CronSim(schedule.fields, dt.datetime.fromtimestamp(after - 60, schedule.zone))
    times = (int(minute.timestamp()) + second for minute in minutes for second in schedule.seconds)
    return next((time * NANOS for time in times if time > after), NEVER)


def parse_zone(text: str) -> dt.tzinfo:
    problem = ValueError(f"a time zone such as Europe/Berlin is wanted, not {quote_input(text)}")
    if text == "localtime" or len(text) > 64:  # the former differs between managers
        raise problem
    try:
        return ZoneInfo(text)
    except (KeyError, ValueError, OSError, TypeError) as exc:
        raise problem from exc


@lru_cache(maxsize=4096)
def parse_cron(text: str, zone: dt.tzinfo = dt.UTC) -> CronSchedule:
    """Parse five fields, six with seconds first, ``@daily`` and the like, or ``@every 90m``.

    A leading ``CRON_TZ=Asia/Tokyo`` or ``TZ=…`` replaces ``zone``.
    """
    if len(text) > _MAX_LENGTH:
        raise ValueError(f"a cron expression has at most {_MAX_LENGTH} characters")
    words = text.split()
    if words and words[0].startswith(("CRON_TZ=", "TZ=")):
        zone = parse_zone(words.pop(0).partition("=")[2])
    if words[:1] == ["@every"]:
        interval = parse_duration(" ".join(words[1:])) // NANOS
        if not 1 <= interval <= _MAX_INTERVAL:
            raise ValueError("the time after @every must be between 1s and 366d")
        return CronSchedule(zone, interval=interval)
    expression = " ".join(words).replace("?", "*")
    return _parse_fields(_ALIASES.get(expression, expression), zone)


def step_warning(text: str) -> str:
    """A warning if a step such as ``*/90 * * * *`` exceeds the range of its field; else ""."""
    words = [word for word in text.split() if "=" not in word]
    for word, (unit, size, suffix) in zip(words[::-1][2:], _STEP_FIELDS, strict=False):
        step = word.partition("/")[2]
        if step.isdecimal() and int(step) > size:
            return (
                f"{word} does not mean every {step} {unit}: a step begins anew after {size}; "
                f'for an interval, write "@every {step}{suffix}"'
            )
    return ""


def _parse_fields(expression: str, zone: dt.tzinfo) -> CronSchedule:
    try:
        times = CronSim(expression, dt.datetime(2000, 1, 1, tzinfo=dt.UTC))
    except CronSimError as exc:
        raise ValueError(
            f"{str(exc).lower()} in {quote_input(expression)}; write minute, hour, day, month and "
            'weekday, such as "30 2 * * *", or @daily, or "@every 10m"'
        ) from exc
    if next(times, None) is None:
        raise ValueError(f"{quote_input(expression)} names a day that does not exist")
    return CronSchedule(zone, " ".join(expression.split()[-5:]), tuple(sorted(times.seconds)))
