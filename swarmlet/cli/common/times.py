"""Parses time options: durations, and points in time (``10m`` ago, a date, a Unix time)."""

import datetime as dt
import re
import time
import zoneinfo
from contextlib import suppress
from typing import Final

from swarmlet.cli.errors import BadValue, parse_option
from swarmlet.model import quantities
from swarmlet.runtime.clock import utc_now

_SECONDS: Final = re.compile(r"\d{1,11}(?:\.\d{1,9})?")

#: The time of a day, after an optional day as the web page writes it: ``27 Dec 07:47:00``.
_CLOCK: Final = re.compile(r"(?:(\d\d?) ([A-Za-z]{3})t?,? )?(\d\d?:\d\d(?::\d\d(?:\.\d+)?)?)")
_AGE: Final = re.compile(r"(?:about |less than )?(an?|\d{1,6}) ([a-z]+?)s?")
_HOURS: Final = {"hour": 1, "day": 24, "week": 7 * 24, "month": 30 * 24, "year": 365 * 24}
_AGE_SECONDS: Final = {"second": 1, "minute": 60} | {unit: 3600 * n for unit, n in _HOURS.items()}


def to_unix_time(flag: str, text: str, now: dt.datetime | None = None) -> str:
    """Convert a time in any form that swarmlet prints to Unix seconds for the API; "" stays "".

    A time without a zone is local time. Raises BadValue.
    """
    if not text or _SECONDS.fullmatch(text):
        return text
    now = now or utc_now()
    words = " ".join(text.split())
    with suppress(ValueError):
        return f"{now.timestamp() - _parse_age(words.lower().removesuffix(' ago')):.6f}"
    try:
        return f"{_parse_moment(words, now, is_start=flag == '--since').timestamp():.6f}"
    except (ValueError, OverflowError, OSError) as exc:
        raise BadValue(
            f"{flag}: {quantities.quote_input(text)} is not a time",
            advice="use 10m (ago), 12:30, 2026-01-31, or '2026-01-31 12:30:00' with UTC or +01:00",
        ) from exc


def period_query(since: str, until: str) -> dict[str, str]:
    """The query parameters for those of ``--since`` and ``--until`` that were given."""
    given = {"since": since, "until": until}
    return {name: to_unix_time(f"--{name}", text) for name, text in given.items() if text}


def _parse_age(text: str) -> float:
    match = _AGE.fullmatch(text)
    if match and match[2] in _AGE_SECONDS:
        return (int(match[1]) if match[1].isdecimal() else 1) * _AGE_SECONDS[match[2]]
    return 0 if text in ("now", "just now") else quantities.parse_duration(text) / 1e9


def _parse_moment(text: str, now: dt.datetime, *, is_start: bool) -> dt.datetime:
    """Parse a time. One without a date is today, or yesterday if a start would be in the future."""
    rest, _, name = text.rpartition(" ")
    if rest and name.isalpha():
        text = rest
        name = name.upper()
    else:
        name = ""
    if not (match := _CLOCK.fullmatch(text)):
        moment = dt.datetime.fromisoformat(text)
        return moment.replace(tzinfo=_zone(name, moment)) if name and not moment.tzinfo else moment
    today = now.astimezone(_zone(name, now.replace(tzinfo=None)) if name else None)
    hour, _, minutes = match[3].partition(":")
    clock = dt.time.fromisoformat(f"{hour.zfill(2)}:{minutes}")
    moment = dt.datetime.combine(today, clock, today.tzinfo if name else None)
    if match[1]:
        month = time.strptime(match[2], "%b").tm_mon
        is_later_in_year = (month, int(match[1])) > (today.month, today.day)
        year = today.year - 1 if is_later_in_year else today.year
        return moment.replace(year, month, int(match[1]))
    if is_start and moment.timestamp() > now.timestamp():
        return moment - dt.timedelta(days=1)
    return moment


def _zone(name: str, moment: dt.datetime) -> dt.tzinfo:
    """The zone with an abbreviation such as CET: the local one, or else the only one."""
    local = moment.astimezone()
    if local.tzname() == name and local.tzinfo:
        return local.tzinfo
    keys = () if name == "UTC" else zoneinfo.available_timezones()
    moments = [moment.replace(tzinfo=zoneinfo.ZoneInfo(k), fold=n) for k in keys for n in (0, 1)]
    offsets = {other.utcoffset() for other in moments if other.tzname() == name}
    if len(offsets) > 1:
        raise BadValue(f"several time zones are called {name}", advice="write one like +08:00")
    (offset,) = [None] if name == "UTC" else offsets  # an unknown zone raises ValueError
    return dt.timezone(offset or dt.timedelta())


def parse_duration_option(flag: str, text: str) -> int:
    """Parse a duration option to nanoseconds. Raises BadValue."""
    return parse_option(flag, quantities.parse_duration, text)


def parse_timeout(timeout: str) -> float | None:
    """Parse ``--timeout`` to seconds; None for no limit."""
    return parse_duration_option("--timeout", timeout) / 1e9 if timeout else None
