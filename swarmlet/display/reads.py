"""What the dashboard reads from the API besides the board, while a page shows it. Pure."""

from typing import Any, Final, NamedTuple

import msgspec

#: The pause of a read that is too costly to repeat.
ONCE: Final = float("inf")


class ApiRead(NamedTuple):
    """A GET request, the type of its answer, and the seconds after which it is repeated."""

    path: str
    kind: Any
    every: float = 5.0


class ReadResult(msgspec.Struct, frozen=True):
    """The last answer to a read, or None; and why the last attempt has failed, or ""."""

    value: Any = None
    error: str = ""
