"""Parses and formats durations, sizes and amounts. Pure; a ValueError has a message for users."""

import re
from typing import Final

_DURATION_UNITS: Final = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
    "d": 86_400_000_000_000,
    "w": 604_800_000_000_000,
}
_PART: Final = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h|d|w)", re.ASCII)
_CPUS: Final = re.compile(r"(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d{1,2})?", re.ASCII)
_INTEGER: Final = re.compile(r"\d+", re.ASCII)

NANOS: Final = 1_000_000_000

DURATION_WORDS: Final = "a length of time such as 10s, 1m30s or 500ms"
CPU_WORDS: Final = "a number of CPUs such as 0.5 or 2"


def quote_input(text: str) -> str:
    """Quote user input for a message, cut to 40 characters."""
    return f'"{text if len(text) <= 40 else text[:39] + "…"}"'


def parse_duration(text: str) -> int:
    """Parse a Go duration such as ``1m30s`` into nanoseconds. Days, weeks and ``0`` are allowed."""
    if text == "0":
        return 0
    total, position = 0.0, 0
    while position < len(text):
        match = _PART.match(text, position)
        if match is None:
            break
        total += float(match[1]) * _DURATION_UNITS[match[2]]
        position = match.end()
    if not text or position < len(text) or total > LARGEST:
        raise ValueError(f"{DURATION_WORDS} is wanted, not {quote_input(text)}")
    return round(total)


def parse_cpus(text: str) -> int:
    """Parse a number of CPUs such as ``0.5`` into billionths of a core."""
    if not _CPUS.fullmatch(text.strip()) or float(text) * NANOS > LARGEST:
        raise ValueError(f"{CPU_WORDS} is wanted, not {quote_input(text)}")
    return round(float(text) * NANOS)


def parse_count(text: str) -> int:
    """Parse a whole number, zero or more."""
    if not _INTEGER.fullmatch(text.strip()) or len(text) > 18:
        raise ValueError(f"a whole number is wanted, not {quote_input(text)}")
    return int(text)


def parse_ratio(text: str) -> float:
    """Parse a ratio between 0 and 1."""
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not 0 <= number <= 1:
        raise ValueError(f"a share between 0 and 1 is wanted, not {quote_input(text)}")
    return number


def parse_percent(text: str) -> float:
    """Parse a percentage: ``60%`` is 0.6. The result may be above 1."""
    if not re.fullmatch(r"\d{1,6}(\.\d{1,6})?%", text.strip(), re.ASCII):
        raise ValueError(f"a percentage such as 60% is wanted, not {quote_input(text)}")
    return float(text.strip()[:-1]) / 100


def parse_bool(text: str) -> bool:
    """Parse ``true`` or ``false``, also in Go's other spellings."""
    if text.lower() not in {"true", "t", "1", "false", "f", "0"}:
        raise ValueError(f"true or false is wanted, not {quote_input(text)}")
    return text.lower() in {"true", "t", "1"}


def format_duration(nanos: int) -> str:
    """Format nanoseconds as a Go duration without zero parts, such as ``1m30s``."""
    if nanos == 0:
        return "0s"
    parts = []
    for unit in ("h", "m", "s", "ms", "us", "ns"):
        number, nanos = divmod(nanos, _DURATION_UNITS[unit])
        if number:
            parts.append(f"{number}{unit}")
    return "".join(parts)


def format_age(nanos: int, *, in_words: bool = False) -> str:
    """Format an age in two units at most: ``4m12s``, ``2d4h``. Below zero (clock skew): ``0s``.

    ``in_words`` gives Docker's rougher wording, which lists have: ``about a minute``, ``3 days``.
    """
    if in_words:
        return _age_in_words(nanos // NANOS)
    if nanos < _DURATION_UNITS["d"]:
        step = _DURATION_UNITS["s" if nanos < _DURATION_UNITS["h"] else "m"]
        return format_duration(max(nanos, 0) // step * step)
    days, hours = divmod(nanos // _DURATION_UNITS["h"], 24)
    return f"{days}d{hours}h" if hours and days < 100 else f"{days}d"


def _age_in_words(seconds: int) -> str:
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


# --- sizes ---------------------------------------------------------------------------------------

_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgtp]?)(?:i?b)?", re.ASCII | re.IGNORECASE)

#: The API keeps such numbers in 64 bits with a sign.
LARGEST: Final = 2**63 - 1

_SIZE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB")

SIZE_WORDS: Final = "a size such as 64M, 1.5G or a number of bytes"


def parse_size(text: str) -> int:
    """Parse ``64M``, ``1.5GiB`` or ``4096`` into bytes; units are powers of 1024, as in Docker."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{SIZE_WORDS} is wanted, not {quote_input(text)}")
    total = float(match[1]) * 1024 ** " kmgtp".index(match[2].lower() or " ")
    if total > LARGEST:
        raise ValueError(f"{quote_input(text)} is more than any machine has")
    return int(total)


def format_bytes(size: float, *, short: bool = False) -> str:
    """Format a size as ``12B`` or ``1.5GiB``; if ``short``, in at most five cells: ``1.5G``."""
    power = 0
    while size >= 1024 and power < len(_SIZE_UNITS) - 1:
        size, power = size / 1024, power + 1
    if short:  # with a steady number of digits, since such a figure is redrawn in place
        return f"{size:.{int(power > 0 and size < 9.95)}f}{_SIZE_UNITS[power][0]}"
    return f"{round(size, 1 if size < 100 else None):g}{_SIZE_UNITS[power]}"
