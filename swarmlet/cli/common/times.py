"""Parses time options: durations, and points in time (``10m`` ago, a date, a Unix time)."""

import datetime as dt
import re
from typing import Final

from swarmlet.cli.errors import BadValue, parse_option
from swarmlet.model import quantities

_SECONDS: Final = re.compile(r"\d{1,11}(?:\.\d{1,9})?")


def to_unix_time(flag: str, text: str, now: dt.datetime | None = None) -> str:
    """Convert a point in time to Unix seconds for the API; "" stays "".

    A date without a zone is local time. Raises BadValue.
    """
    if not text:
        return ""
    if _SECONDS.fullmatch(text):
        return text
    try:
        ago = dt.timedelta(microseconds=quantities.parse_duration(text) / 1000)
        return f"{((now or dt.datetime.now(dt.UTC)) - ago).timestamp():.6f}"
    except ValueError:
        pass  # not a duration; try a date
    try:
        return f"{dt.datetime.fromisoformat(text).timestamp():.6f}"
    except (ValueError, OverflowError, OSError) as exc:
        raise BadValue(
            f"{flag}: {quantities.quote_input(text)} is not a time",
            advice="use 10m (ago), 2026-01-31, 2026-01-31T12:30:00 or 2026-01-31T12:30:00Z",
        ) from exc


def parse_duration_option(flag: str, text: str) -> int:
    """Parse a duration option to nanoseconds. Raises BadValue."""
    return parse_option(flag, quantities.parse_duration, text)


def parse_timeout(timeout: str) -> float | None:
    """Parse ``--timeout`` to seconds; None for no limit."""
    return parse_duration_option("--timeout", timeout) / 1e9 if timeout else None
