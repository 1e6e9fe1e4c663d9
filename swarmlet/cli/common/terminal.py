"""Relays the user's terminal to a remote command in raw mode, and always restores it."""

import os
import signal
import sys
import termios
import tty
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from select import select
from typing import Final

from swarmlet.client.api import Client
from swarmlet.client.duplex import CHUNK, DuplexStream

#: Signals that end us. The terminal is ours no more, so we must get to give it back.
_EXIT_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)


@contextmanager
def raw_mode(fd: int) -> Generator[None]:
    """Pass every key on, ^C too. The terminal is as it was afterwards, however this ends."""
    before = termios.tcgetattr(fd)
    handlers = {number: signal.signal(number, _leave) for number in _EXIT_SIGNALS}
    try:
        tty.setraw(fd, termios.TCSANOW)  # what was typed already is for the command
        yield
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _leave(number: int, frame: object) -> None:
    del frame
    sys.exit(128 + number)


@contextmanager
def watch_resizes() -> Generator[int]:
    """A file from which a byte can be read at first, and whenever the terminal changes its size."""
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
    bells: Mapping[int, Callable[[], None]],
) -> None:
    """Carry bytes both ways until the other end has said all.

    ``source`` is a file to read from; ``bells`` are files, and what to do when one can be read.
    Raises DaemonUnreachable when the connection breaks, and what ``deliver`` raises.
    """
    while True:
        deliver(connection.read_buffered())
        if connection.at_eof:
            return
        readers = [connection, *bells, *(() if source is None or connection.unsent else (source,))]
        ready, writable, _ = select(readers, [connection] if connection.unsent else (), ())
        for bell in bells.keys() & set(ready):
            os.read(bell, CHUNK)
            bells[bell]()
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
