"""Ports for servers that a test starts later, and that must stay free until then.

A port that the kernel has chosen and taken back may be chosen again at once: for a second server,
or for any client's connection. So each process of pytest has a block of ports to itself, below
the range from which the kernel chooses.
"""

import atexit
import itertools
import socket
from contextlib import suppress
from functools import cache

_BLOCK = 200
_FIRST_PORTS = range(20_000, 30_000, _BLOCK)


@cache
def _own_block():
    """The ports of a block, in turn. A listener at its first port keeps other processes away."""
    for first in _FIRST_PORTS:
        with suppress(OSError):
            claim = socket.create_server(("127.0.0.1", first))
            atexit.register(claim.close)
            return itertools.cycle(range(first + 1, first + _BLOCK))
    raise AssertionError("all blocks of ports are taken")


def free_port():
    """A port that is free for TCP and UDP on all addresses."""
    for port in itertools.islice(_own_block(), _BLOCK):
        with (
            suppress(OSError),
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            tcp.bind(("", port))
            udp.bind(("", port))
            return port
    raise AssertionError("all ports of this process are taken")
