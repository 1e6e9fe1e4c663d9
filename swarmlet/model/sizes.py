"""Parses and formats sizes. Pure; a ValueError has a message for the user."""

import re
from typing import Final

_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgtp]?)(?:i?b)?", re.ASCII | re.IGNORECASE)

#: The API keeps such numbers in 64 bits with a sign.
LARGEST: Final = 2**63 - 1

_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB")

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
    while size >= 1024 and power < len(_UNITS) - 1:
        size, power = size / 1024, power + 1
    if short:  # with a steady number of digits, since such a figure is redrawn in place
        return f"{size:.{int(power > 0 and size < 9.95)}f}{_UNITS[power][0]}"
    return f"{round(size, 1 if size < 100 else None):g}{_UNITS[power]}"


def quote_input(text: str) -> str:
    """Quote user input for a message, cut to 40 characters."""
    return f'"{text if len(text) <= 40 else text[:39] + "…"}"'
