"""The stream for clients of the unix socket keeps trio's contract."""

import socket

import trio.testing
from swarmlet.api.http.unix_stream import UnixStream


async def pair():
    near, far = socket.socketpair()
    return UnixStream(near), UnixStream(far)


async def clogged_pair():
    streams = await pair()
    for stream in streams:
        while stream.send_nowait(bytes(65_536)):
            pass
    return streams


async def test_unix_stream_passes_the_checks_of_trio_for_half_closeable_streams():
    await trio.testing.check_half_closeable_stream(pair, clogged_pair)
