"""Clocks and random number generators, which decision code receives as arguments."""

import datetime as dt
import random
import re
from collections.abc import Callable
from typing import Final, NewType, Protocol

#: Wall-clock time in nanoseconds since the Unix epoch, UTC, as stored in objects.
Instant = NewType("Instant", int)

#: A length of time in nanoseconds (the unit of Docker's API).
Nanos = NewType("Nanos", int)

#: A length of time in seconds (the unit of trio).
Seconds = NewType("Seconds", float)

SECOND = Nanos(1_000_000_000)

#: A wall clock has jumped if it gains or loses more than this against a monotonic one.
JUMP = SECOND

_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MICROSECOND = dt.timedelta(microseconds=1)


class WallClock(Protocol):
    def __call__(self) -> Instant:
        """Nanoseconds since the epoch."""


class Rng(Protocol):
    def random(self) -> float: ...

    def getrandbits(self, k: int, /) -> int: ...


def wall_clock() -> Instant:
    """Return the system's wall-clock time. No other code reads it."""
    return Instant((dt.datetime.now(dt.UTC) - _EPOCH) // _MICROSECOND * 1_000)


def utc_now() -> dt.datetime:
    """Return :func:`wall_clock` as a date and time."""
    return _EPOCH + wall_clock() // 1_000 * _MICROSECOND


class SteadyClock:
    """A wall clock that detects jumps, such as by NTP. ``steady_since`` is when it last jumped.

    The difference of two times after ``steady_since`` is the time that has really passed.
    """

    def __init__(self, now: WallClock, monotonic: Callable[[], float]) -> None:
        self._now = now
        self._monotonic = monotonic
        self.steady_since = now()
        self._steady_from = monotonic()

    def __call__(self) -> Instant:
        """Return the current time, and store it in ``steady_since`` if the clock has jumped."""
        now, seconds = self._now(), self._monotonic()
        expected = self.steady_since + int((seconds - self._steady_from) * SECOND)
        if abs(now - expected) > JUMP:
            self.steady_since, self._steady_from = now, seconds
        return now


def format_moment(moment: dt.datetime) -> str:
    """Format a time to the second, with the name of its zone."""
    return f"{moment:%Y-%m-%d %H:%M:%S %Z}"


def format_time(instant: int, zone: dt.tzinfo = dt.UTC) -> str:
    """Format a time for a message. Commands show one in UTC in their reader's zone."""
    return format_moment(dt.datetime.fromtimestamp(instant // SECOND, zone))


_FORMATTED_TIME: Final = re.compile(r"\b(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC\b")


def in_local_zone(text: str) -> str:
    """A message with each time of :func:`format_time` in this machine's zone, which it names."""

    def convert(match: re.Match[str]) -> str:
        try:
            moment = dt.datetime.fromisoformat(match[1]).replace(tzinfo=dt.UTC)
            return format_moment(moment.astimezone())
        except (ValueError, OverflowError):  # a task has written it, and it is no time
            return match[0]

    return _FORMATTED_TIME.sub(convert, text)


def system_rng() -> Rng:
    """Return randomness from the operating system, good enough for identifiers and tokens."""
    return random.SystemRandom()


def next_tick(now: float, period: float) -> float:
    """The multiple of ``period`` after ``now``.

    Periodic checks sleep until then, so that they share a wake-up: it costs more than they do.
    """
    tick = (now // period + 1) * period
    return tick if tick > now else tick + period  # rounding may give now itself


def remaining(since: int, period: int, now: int) -> int:
    """What is left of a period; nothing if it starts in the future, after a jump of the clock."""
    return 0 if since > now + SECOND else max(since + period - now, 0)
