"""-"""

from collections.abc import Callable

from swarmlet.cli.problems import BadValue
from swarmlet.stack import quantities


def parse_duration_option(flag: str, text: str) -> int:
    """The value of an option that is a length of time."""
    return _parse_flag(flag, text, quantities.parse_duration)


def parse_timeout(timeout: str) -> float | None:
    """The value of ``--timeout``; None for no limit."""
    return parse_duration_option("--timeout", timeout) / 1e9 if timeout else None


def _parse_flag(flag: str, text: str, parse: Callable[[str], int]) -> int:
    try:
        return parse(text)
    except ValueError as exc:
        raise BadValue(f"{flag}: {exc}") from exc
