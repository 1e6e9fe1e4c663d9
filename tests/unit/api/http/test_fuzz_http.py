"""Any bytes on a connection are answered or refused: no crash, no hang, nothing left behind.

A longer campaign: ``HYPOTHESIS_PROFILE=explore pytest tests/unit/api/http/test_fuzz_http.py``.
"""

import re
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import h11
import trio
import trio.testing
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from swarmlet.api.http.http1 import HttpLimits
from swarmlet.api.server import Api
from swarmlet.engine.http import EngineHttpClient

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import FakeEngine, Visit

TOKEN = st.text("abcdefgXYZ-_.:%/?&={}\"'0123456789é \x00", max_size=30).map(str.encode)

PATHS = st.one_of(
    TOKEN,
    st.sampled_from(
        [
            *(b"v1.44/nodes", b"services", b"tasks/%ff", b"v1.41/nodes/%2e%2e/update", b"_ping"),
            *(b"services/create", b"secrets/create", b"swarm/update?version=1", b"swarm/init"),
            *(b"containers/create", b"containers/c/json", b"containers/c/attach?stream=1"),
            *(b"containers/c/logs?follow=1", b"exec/e/start", b"build", b"images/load", b"session"),
            *(
                b"events?until=1",
                b"networks/create",
                b"services/x/logs?stdout=1&follow=1",
                b"swarmlet/clients",
            ),
        ]
    ),
)

#: Framing that servers have disagreed on, and headers that change what a connection is.
HEADERS = st.sampled_from(
    [
        *(b"Content-Length: 0", b"Content-Length: 2", b"Content-Length: 9", b"content-length:2"),
        *(b"Content-Length: 2, 2", b"Content-Length: 2, 3", b"Content-Length: +2"),
        *(b"Content-Length: -1", b"Content-Length: 0x2", b"Content-Length: 9" + b"9" * 30),
        *(b"Content-Length : 2", b"Content-Length: 99999999", b"Content-Length:\r\n 2"),
        *(b"Transfer-Encoding: chunked", b"Transfer-Encoding: Chunked", b"TE: trailers"),
        *(b"Transfer-Encoding: gzip, chunked", b"Transfer-Encoding:\r\n\tchunked"),
        *(b"Transfer-Encoding: identity", b"Transfer-Encoding: \x0bchunked"),
        *(b"Connection: Upgrade", b"Connection: close, upgrade", b"Connection: keep-alive"),
        *(b"Upgrade: tcp", b"Upgrade: h2c", b"Upgrade: websocket", b"Upgrade:", b"Upgrade: \xff"),
        *(b"Expect: 100-continue", b"Expect: 200-ok", b"Host: y", b" folded: x", b"X: a\r\n b"),
        *(b"X-Registry-Auth: \xff\xfe", b"X: \x00", b"X:" + b" " * 3000, b"NoColon", b":"),
        *(b"Content-Type: application/json", b"Connection: Content-Length", b"Keep-Alive: 9"),
    ]
)

BODIES = st.one_of(
    st.binary(max_size=40),
    st.sampled_from(
        [
            *(b"{}", b"null", b'{"Name":"x"}', b"{" * 2000),
            *(b"0\r\n\r\n", b"2\r\n{}\r\n0\r\n\r\n", b"2;x=y\r\n{}\r\n0\r\nX: y\r\n\r\n"),
            *(b"2\r\n{}\r\n0\r\nContent-Length: 5\r\n\r\n", b"2\r\n{}X", b"2\n{}\n0\n\n"),
            *(b"f" * 15 + b"\r\nx", b"f" * 40 + b"\r\nx", b"-2\r\n{}", b" 2\r\n{}", b"0x2\r\n{}"),
        ]
    ),
)

REQUESTS = st.builds(
    lambda method, path, version, headers, end, body: (
        method + b" /" + path + b" HTTP/" + version + b"\r\n" + b"\r\n".join(headers) + end + body
    ),
    st.sampled_from([b"GET", b"POST", b"DELETE", b"HEAD", b"PUT", b"OPTIONS", b"CONNECT", b"get"]),
    PATHS,
    st.sampled_from([b"1.1", b"1.1", b"1.1", b"1.0", b"2.0"]),
    st.lists(HEADERS, max_size=4).map(lambda more: [b"Host: x", *more]),
    st.sampled_from([b"\r\n\r\n", b"\r\n\r\n", b"\r\n\r\n", b"\n\n", b"\r\n"]),
    BODIES,
)

#: How a client ends: with a half-close, with an abrupt close, or never.
ENDS = st.sampled_from(["half", "gone", "silent"])


#: The paths that hijack the connection, in the engine's oldest and newest API version.
STREAMS = [
    f"/{version}/{path}"
    for path in ("exec/e/start", "containers/c/attach", "session")
    for version in ("v1.12", "v1.41")
]


async def stream(visit: Visit) -> None:
    """An engine script that hijacks the connection and echoes its input until EOF."""
    raw = await visit.hijack(
        b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
        if b"upgrade" in visit.headers
        else b"HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n"
    )
    while data := await raw.receive_some():
        await raw.send_all(data)


async def no_networks(visit: Visit) -> None:
    await visit.answer(200, b"[]")


class Rig:
    """The API with an in-memory engine, so that the mock clock can skip all waits."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.engine = FakeEngine(Path("/nonexistent"))
        self.engine.scripts |= dict.fromkeys(STREAMS, stream)
        self.engine.scripts["/v1.41/networks"] = no_networks
        self.backend = FakeBackend(works=True)
        self.api = Api(
            self.backend, EngineHttpClient(self._connect), limits=HttpLimits(header_bytes=4096)
        )
        self._nursery = nursery

    def streams(self) -> bool:
        """Whether the engine has hijacked a connection."""
        return any(v.target.partition("?")[0] in STREAMS for v in self.engine.visits)

    async def _connect(self) -> trio.abc.HalfCloseableStream:
        near, far = trio.testing.memory_stream_pair()
        self._nursery.start_soon(self._serve, far)
        return near

    async def _serve(self, far: trio.abc.HalfCloseableStream) -> None:
        with suppress(h11.RemoteProtocolError, h11.LocalProtocolError, trio.BrokenResourceError):
            await self.engine._connection(far)


async def converse(rig: Rig, pieces: list[bytes], end: str) -> bytes:
    """Send the pieces, end the connection as ``end`` says, and return the received bytes."""
    near, far = trio.testing.memory_stream_pair()
    received = bytearray()

    async def send() -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            for piece in pieces:
                await near.send_all(piece)
                await trio.lowlevel.checkpoint()
            if end == "half":
                await near.send_eof()
            elif end == "silent":
                await trio.sleep(3600)
                assert rig.streams()  # nothing else may last as long as its client
            if end != "half":
                await near.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.api.http.serve_stream, far)
        nursery.start_soon(send)
        with suppress(trio.ClosedResourceError):
            while data := await near.receive_some(65_536):
                received += data
        await near.aclose()
        if end == "silent":
            nursery.cancel_scope.cancel()
    return bytes(received)


def talk(pieces: list[bytes], end: str) -> tuple[bytes, list[Visit]]:
    """Run one whole connection, and assert that nothing crashed or stayed open.

    Returns the received bytes, and the requests that reached the engine.
    """

    async def main() -> tuple[bytes, list[Visit]]:
        with trio.fail_after(4000):
            async with trio.open_nursery() as nursery:
                rig = Rig(nursery)
                received = await converse(rig, pieces, end)
        statistics = rig.api.http.statistics
        assert statistics.failures == 0
        assert statistics.connections == 0
        return received, rig.engine.visits

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def first_status(received: bytes) -> int:
    client = h11.Connection(h11.CLIENT)
    client.send(h11.Request(method="POST", target="/", headers=[("Host", "x")]))
    client.receive_data(received)
    first = client.next_event()
    assert isinstance(first, h11.Response | h11.InformationalResponse)
    return first.status_code


@given(
    st.lists(st.one_of(REQUESTS, REQUESTS, st.binary(max_size=60)), min_size=1, max_size=4),
    st.lists(st.integers(0, 400), max_size=6),
    ENDS,
)
@settings(suppress_health_check=[HealthCheck.too_slow])
def test_any_bytes_on_a_connection_are_answered_or_refused(requests, cuts, end):
    whole = b"".join(requests)
    offsets = sorted({0, *cuts, len(whole)})
    pieces = [whole[a:b] for a, b in pairwise(offsets)]
    received, _ = talk(pieces, end)
    if received:
        status = first_status(received)
        assert status in {100, 101, 200, 201, 204, 400, 404, 405, 408, 413, 431, 501, 503}
    assert not re.search(rb"HTTP/1.1 500", received) or b"out of sequence" in received
