"""Collects what the daemon's code logs."""

import logging
from contextlib import contextmanager
from unittest import mock

from swarmlet.runtime import log


def entry_of(event, failure=None):
    return {"event": event.name, **event.fields, **({"exc_info": failure} if failure else {})}


@contextmanager
def capture_logs():
    """Yield a list that gets a dict for each event, with its fields and its ``log_level``."""
    entries = []

    def add(level, event, failure=None):
        name = logging.getLevelName(level).lower()
        entries.append(entry_of(event, failure) | {"log_level": name})

    with mock.patch.object(log, "_write", add):
        yield entries
