"""Relays the user's terminal to a remote command in raw mode, and always restores it."""

import os
import signal
import sys
import termios
import tty
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from select import select
from typing import Final

from swarmlet.client.api import Client
from swarmlet.client.duplex import CHUNK, DuplexStream

#: The signals that must exit through ``finally``, so that the terminal is restored.
_EXIT_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)


@contextmanager
def raw_keys(fd: int) -> Generator[None]:
    """Put a terminal in raw mode, where ^C is an ordinary key. The caller handles signals."""
    before = termios.tcgetattr(fd)
    try:
        tty.setraw(fd, termios.TCSANOW)  # keep typed-ahead input for the command
        yield
    finally:
        with suppress(termios.error):  # the terminal was closed
            termios.tcsetattr(fd, termios.TCSADRAIN, before)


@contextmanager
def raw_mode(fd: int) -> Generator[None]:
    """Like :func:`raw_keys`, and restore the terminal also if a signal ends the program."""
    handlers = {number: signal.signal(number, _leave) for number in _EXIT_SIGNALS}
    try:
        with raw_keys(fd):
            yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _leave(number: int, frame: object) -> None:
    sys.exit(128 + number)


@contextmanager
def watch_resizes() -> Generator[int]:
    """Yield a file descriptor that is readable at once, and after each resize of the terminal."""
    read_end, write_end = os.pipe()
    os.write(write_end, b".")
    before = signal.signal(signal.SIGWINCH, lambda *_: os.write(write_end, b"."))
    try:
        yield read_end
    finally:
        signal.signal(signal.SIGWINCH, before)
        os.close(read_end)
        os.close(write_end)


def relay(
    client: Client,
    connection: DuplexStream,
    deliver: Callable[[bytes], None],
    *,
    source: int | None,
    watchers: Mapping[int, Callable[[], None]],
) -> None:
    """Copy ``source`` to the connection, and the connection to ``deliver``, until the remote EOF.

    ``watchers`` maps further file descriptors to the callbacks for when they are readable. Raises
    DaemonUnreachable if the connection breaks.
    """
    while True:
        deliver(connection.read_buffered())
        if connection.at_eof:
            return
        readers: list[DuplexStream | int] = [
            connection,
            *watchers,
            *(() if source is None or connection.unsent else (source,)),
        ]
        ready, writable, _ = select(readers, [connection] if connection.unsent else (), ())
        for fd in watchers.keys() & set(ready):
            os.read(fd, CHUNK)
            watchers[fd]()
        if source is not None and source in ready:
            data = os.read(source, CHUNK)
            connection.write(data)
            if not data:
                connection.send_eof()
                source = None
        if writable and not connection.send():
            source = None
        if connection in ready:
            with client.connection_errors():
                connection.receive()
