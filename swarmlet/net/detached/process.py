"""Start-up code of the resolver and the relay: logging, limits, pid file and ready signal."""

import argparse
import logging
import os
import resource
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet import __version__
from swarmlet.net.detached import files
from swarmlet.runtime import fallback

#: The message that is written to the ready descriptor.
READY: Final = b"ready\n"


def argument_parser(name: str) -> argparse.ArgumentParser:
    """A parser for the options with which the supervisor starts a process."""
    parser = argparse.ArgumentParser(prog=f"python -m swarmlet.net.{name}")
    parser.add_argument("--table", type=Path, required=True, help="what to serve, and where")
    parser.add_argument("--record", type=Path, help="the file that names the running process")
    parser.add_argument("--ready-fd", type=int, action="append", default=[], help="told when ready")
    parser.add_argument("--version", default=__version__, help="of whoever starts it, for --record")
    return parser


def set_up(name: str) -> None:
    """Log under this name, ignore SIGHUP and SIGIO, and raise the limit of open files."""
    logging.basicConfig(
        format=f"%(asctime)s %(levelname)-7s {name}[%(process)d] %(message)s",
        level=logging.INFO,
    )
    logging.raiseExceptions = False  # the log's reader may have exited
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGIO, signal.SIG_IGN)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


class PidFile:
    """This process's pid file, which a process that replaces it overwrites."""

    def __init__(self, path: Path, version: str) -> None:
        self._path = path
        self._text = files.encode_record(files.this_process(version))
        fallback.remove(path)  # or its former owner might, and thereby end our copy in memory
        files.replace(path, self._text)

    def is_owned(self) -> bool:
        """Whether the pid file still names this process."""
        try:
            return fallback.locate(self._path).read_bytes() == self._text
        except OSError:
            return False

    def release(self) -> None:
        """Delete the pid file if it still names this process."""
        if self.is_owned():
            fallback.remove(self._path)


def notify_ready(descriptors: Sequence[int]) -> None:
    """Signal on each descriptor that this process is listening, and close the descriptor."""
    for descriptor in descriptors:
        with suppress(OSError):  # the reader may have exited
            os.write(descriptor, READY)
        with suppress(OSError):
            os.close(descriptor)
