"""The error of a ``swarmlet`` process as a line of JSON, for the swarmlet that has started it."""

import json
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from swarmlet.errors import SwarmletError
from swarmlet.runtime import console

#: ``swarmlet install`` prints a record if this variable is set. Older releases ignore it.
ASKS_FOR_RECORD: Final = "_SWARMLET_ERROR_RECORD"

_MARK: Final = "@swarmlet-error@ "


class ErrorRecord(NamedTuple):
    """The fields of a :class:`SwarmletError`; ``about`` is the kind of its objects."""

    code: str
    message: str
    why: str
    about: str


@contextmanager
def recording_errors() -> Generator[None]:
    """Print the record of an error to stderr. The error goes on, and is printed as usual too."""
    try:
        yield
    except SwarmletError as error:
        about = error.about.kind if error.about else ""
        record = ErrorRecord(error.code, error.message, error.why, about)
        console.echo(_MARK + json.dumps(record._asdict()), err=True)
        raise


def find_error_record(output: str) -> ErrorRecord | None:
    """The last record in a process's output; None from releases up to 0.4 and other programs."""
    _, mark, rest = output.rpartition(_MARK)
    if mark:
        with suppress(ValueError, LookupError, TypeError):  # a lost connection may have cut it
            fields = json.loads(rest.partition("\n")[0])
            return ErrorRecord._make(fields[name] for name in ErrorRecord._fields)
    return None
