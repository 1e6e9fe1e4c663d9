"""Formats the age of a timestamp as Docker does."""

import datetime as dt
import re
from typing import Final

_FORM: Final = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d+)?(Z|[+-]\d\d:\d\d)")


def parse_timestamp(stamp: str) -> dt.datetime | None:
    """Parse an API timestamp, to the microsecond; None if it is unset or invalid."""
    match = _FORM.fullmatch(stamp)
    if match is None or stamp.startswith("0001-"):
        return None
    zone = "+00:00" if match[3] == "Z" else match[3]
    return dt.datetime.fromisoformat(f"{match[1]}{(match[2] or '')[:7]}{zone}")


def format_age(stamp: str, form: str = "{} ago") -> str:
    """Format the age of an API timestamp, such as ``3 seconds ago``; "" if it is unset."""
    moment = parse_timestamp(stamp)
    if moment is None:
        return ""
    seconds = (dt.datetime.now(dt.UTC) - moment).total_seconds()
    return form.format(format_elapsed(max(0, int(seconds))))


def without_ages(text: str) -> str:
    """Remove each output of :func:`format_age` from a text."""
    return re.sub(r"(less than a second|about an? \w+|\d+ \w+) ago", "", text)


def format_elapsed(seconds: int) -> str:
    """Format a duration roughly, as Docker does: ``about a minute``, ``3 days``."""
    if seconds < 1:
        return "less than a second"
    if seconds < 60:
        return f"{seconds} second{'s' if seconds > 1 else ''}"
    minutes = seconds // 60
    if minutes < 60:
        return "about a minute" if minutes == 1 else f"{minutes} minutes"
    hours = (seconds + 1800) // 3600
    if hours < 48:
        return "about an hour" if hours == 1 else f"{hours} hours"
    days = hours // 24
    for unit, length in (("year", 365), ("month", 30), ("week", 7)):
        if days >= 2 * length:
            return f"{days // length} {unit}s"
    return f"{days} days"
