"""Reads the timestamps of the API, and puts their age into the cells of lists."""

import datetime as dt

from swarmlet.model.quantities import NANOS, format_age
from swarmlet.runtime.clock import utc_now


class AgeText(str):
    """A text that includes an age. ``steady`` is the text before and after the age."""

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
    seconds = int((utc_now() - moment).total_seconds())
    text = AgeText(f"{before} {format_age(seconds * NANOS, in_words=True)}{after}".strip())
    text.steady = before, after
    return text
