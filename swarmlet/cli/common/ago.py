"""Formats the age of a timestamp as Docker does."""

import datetime as dt


class AgeText(str):
    """A text with an age in it. ``steady`` is the rest, which the passing of time leaves alone."""

    __slots__ = ("steady",)
    steady: tuple[str, str]


def parse_timestamp(stamp: str) -> dt.datetime | None:
    """Parse an API timestamp, to the microsecond; None if it is unset or invalid."""
    try:
        return None if stamp.startswith("0001-") else dt.datetime.fromisoformat(stamp)
    except ValueError:
        return None


def describe_age(stamp: str, before: str = "", after: str = " ago") -> str:
    """The age of an API timestamp between two texts; only ``before`` if the timestamp is unset."""
    moment = parse_timestamp(stamp)
    if moment is None:
        return before
    seconds = int((dt.datetime.now(dt.UTC) - moment).total_seconds())
    text = AgeText(f"{before} {format_elapsed(seconds)}{after}".strip())
    text.steady = before, after
    return text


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
