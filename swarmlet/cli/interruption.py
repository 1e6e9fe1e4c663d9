"""Lets a command clean up after SIGTERM as it does after Ctrl-C."""

import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager


class Terminated(KeyboardInterrupt):
    """An interruption by SIGTERM. Scripts tell it from Ctrl-C by the exit status."""


@contextmanager
def interrupted_by_sigterm() -> Generator[None]:
    """Raise Terminated in the block at SIGTERM, which a cancelled pipeline sends."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    handler = signal.signal(signal.SIGTERM, _interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)


def _interrupt(_number: int, _frame: object) -> None:
    raise Terminated
