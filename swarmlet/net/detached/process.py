"""What a detached process does at its start: it sets up logs and limits, and writes its record."""

import logging
import os
import resource
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.net.detached import files

#: What is written to the ready descriptor.
READY: Final = b"ready\n"


def set_up(name: str) -> None:
    """Log under this name, survive the daemon and its terminal, and allow many sockets."""
    logging.basicConfig(
        format=f"%(asctime)s %(levelname)-7s {name}[%(process)d] %(message)s",
        level=logging.INFO,
    )
    logging.raiseExceptions = False  # who read our log may be gone, and that is no reason to end
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # nor is a terminal that closes
    _raise_limit()


class PidFile:
    """The record, while it names this process."""

    def __init__(self, path: Path, version: str) -> None:
        self._path = path
        self._text = files.encode_record(files.this_process(version))
        files.replace(path, self._text)

    def is_owned(self) -> bool:
        """Whether it still names us."""
        try:
            return self._path.read_bytes() == self._text
        except OSError:
            return False

    def release(self) -> None:
        """Take our name off it, if it is on it."""
        if self.is_owned():
            with suppress(OSError):
                self._path.unlink()


def notify_ready(descriptors: Sequence[int]) -> None:
    """Tell those who started this process that it listens."""
    for descriptor in descriptors:
        with suppress(OSError):  # who wanted to know may be gone
            os.write(descriptor, READY)
        with suppress(OSError):
            os.close(descriptor)


def _raise_limit() -> None:
    """As many files as are allowed: each client needs a socket or two."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
