"""Logs the daemon's events, each a name in kebab-case with fields, through Python's logging."""

import logging
import sys
from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.runtime.plain_text import escape_controls

LOGGER: Final = logging.getLogger(__name__)

#: A text with one of these is quoted, so that a reader sees where it ends.
_NEEDS_QUOTES: Final = frozenset(" \t=\r\n\"'")


class Event(NamedTuple):
    """The message of a log record."""

    name: str
    fields: Mapping[str, object]

    def __str__(self) -> str:
        fields = (f"{key}={_shown(value)}" for key, value in sorted(self.fields.items()))
        return " ".join([f"{self.name:30}", *fields]).rstrip(" ")


def _shown(value: object) -> str:
    if not isinstance(value, str):
        return repr(value)
    text = escape_controls(value)  # else a user's text could control the reader's terminal
    return repr(text) if _NEEDS_QUOTES.intersection(text) else text


def debug(event: str, /, **fields: object) -> None:
    _write(logging.DEBUG, Event(event, fields))


def info(event: str, /, **fields: object) -> None:
    _write(logging.INFO, Event(event, fields))


def warning(event: str, /, **fields: object) -> None:
    _write(logging.WARNING, Event(event, fields))


def error(event: str, /, *, exc_info: BaseException | None = None, **fields: object) -> None:
    """Log an error, with the traceback of ``exc_info`` if that is given."""
    _write(logging.ERROR, Event(event, fields), exc_info)


def exception(event: str, /, **fields: object) -> None:
    """Log an error with the traceback of the exception that is being handled."""
    _write(logging.ERROR, Event(event, fields), sys.exception())


def _write(level: int, event: Event, failure: BaseException | None = None) -> None:
    LOGGER.log(level, event, exc_info=failure)
