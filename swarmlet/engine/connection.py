"""One connection to an engine: for one request, or spliced to a client's after an upgrade.

The API's proxy needs more than a client library exposes: bytes after an upgrade, half-closed
connections, trailers, raw streams after a 200. So this uses h11 directly: with the local engine on
its unix socket (where a connect costs less than a pool), and with another node's through its
daemon.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import h11
import trio

from swarmlet.engine.core.dialect import systemd_unit
from swarmlet.errors import EngineUnavailable
from swarmlet.runtime.clock import Seconds

#: Bytes taken from a socket at once: the size of a pipe's buffer, past which nothing gets faster.
CHUNK: Final = 65_536

#: Chunks of a body that are parsed in one step, which takes about a millisecond.
_JOINED_CHUNKS: Final = 128

#: A timeout that never expires.
FOREVER: Final = Seconds(float("inf"))

#: Largest head of an engine's response. The file stat of an archive is sent in one header.
_HEADER_BYTES: Final = 1024 * 1024

RawHeaders = list[tuple[bytes, bytes]]
ResponseHead = h11.Response | h11.InformationalResponse


class PushbackStream(trio.abc.HalfCloseableStream):
    """A stream that first returns the bytes that an HTTP parser has read beyond the head."""

    def __init__(self, stream: trio.abc.HalfCloseableStream, first: bytes) -> None:
        self._stream = stream
        self._first = first

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """Receive the pushed-back bytes first, then those of the stream."""
        if not self._first:
            return await self._stream.receive_some(max_bytes)
        await trio.lowlevel.checkpoint()
        size = len(self._first) if max_bytes is None else max_bytes
        data, self._first = self._first[:size], self._first[size:]
        return data

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()


class EngineConnection:
    """One connection to the engine, for one request.

    ``on_headers`` is called with the headers of the response.
    """

    def __init__(
        self, stream: trio.abc.HalfCloseableStream, on_headers: Callable[[RawHeaders], None]
    ) -> None:
        self._stream = stream
        self._on_headers = on_headers
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_HEADER_BYTES)
        self._call = ""

    async def send(self, event: h11.Event) -> None:
        if isinstance(event, h11.Request):
            path = event.target.partition(b"?")[0]
            self._call = f"{event.method.decode()} {path.decode('latin-1')}"
        with self._errors():
            data = self._http.send(event)
            if data:
                await self._stream.send_all(data)

    async def next_event(self, read_timeout: Seconds = FOREVER) -> h11.Event:
        """The next h11 event of the engine's response: a head, data, or the end.

        Raises EngineUnavailable, also after ``read_timeout`` seconds without data.
        """
        while True:
            with self._errors():
                event = self._http.next_event()
                if event is h11.NEED_DATA:
                    self._http.receive_data(await self._receive(read_timeout))
                    continue
            if event is h11.PAUSED:  # bytes after the response: the caller takes them with raw()
                raise EngineUnavailable("the Docker Engine sent bytes after its answer")
            if isinstance(event, h11.ConnectionClosed):
                raise EngineUnavailable("the Docker Engine closed the connection without an answer")
            if isinstance(event, h11.Response):
                self._on_headers(list(event.headers))
            return event  # type: ignore[return-value]  # both sentinels were handled

    async def _receive(self, read_timeout: Seconds) -> bytes:
        with trio.move_on_after(read_timeout):
            return bytes(await self._stream.receive_some(CHUNK))
        raise EngineUnavailable(f"the Docker Engine did not answer in time ({self._call})")

    async def read_response(self, read_timeout: Seconds = FOREVER) -> ResponseHead:
        """Read the head of the engine's response, skipping interim ones other than an upgrade."""
        while True:
            event = await self.next_event(read_timeout)
            if isinstance(event, h11.Response):
                return event
            if isinstance(event, h11.InformationalResponse) and event.status_code == 101:
                return event

    async def iter_body(self, read_timeout: Seconds) -> AsyncGenerator[bytes, None]:
        """Yield the response's body. Chunks that have arrived are joined: each log line is one."""
        event: object = None
        while not isinstance(event, h11.EndOfMessage):
            event, parts = await self.next_event(read_timeout), []
            with suppress(h11.RemoteProtocolError):  # the next read raises it again
                while isinstance(event, h11.Data):
                    parts.append(event.data)
                    event = self._http.next_event() if len(parts) < _JOINED_CHUNKS else None
            await trio.lowlevel.checkpoint()
            if parts:
                yield b"".join(parts)

    async def send_eof(self) -> None:
        """Close the sending direction, which the engine takes for a disconnect."""
        with self._errors():
            await self._stream.send_eof()

    def raw(self) -> PushbackStream:
        """The raw stream to the engine, beginning with the bytes after the response's head."""
        return PushbackStream(self._stream, bytes(self._http.trailing_data[0]))

    async def aclose(self) -> None:
        """Close the connection; never blocks."""
        await trio.aclose_forcefully(self._stream)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as exc:
            raise EngineUnavailable(
                f"the connection to the Docker Engine broke ({self._call}): {exc}"
            ) from exc
        except h11.RemoteProtocolError as exc:
            raise EngineUnavailable(
                f"the Docker Engine's answer broke off, or is not HTTP ({self._call}): {exc}"
            ) from exc


#: Connects to an engine. Raises EngineUnavailable.
Connector = Callable[[], Awaitable[trio.abc.HalfCloseableStream]]


def unix_connector(path: str | Path) -> Callable[[], Awaitable[trio.SocketStream]]:
    async def connect() -> trio.SocketStream:
        try:
            return await trio.open_unix_socket(str(path))
        except OSError as exc:
            raise EngineUnavailable(
                f"cannot connect to the Docker Engine at {path}: {exc.strerror or exc}",
                advice=f"start the engine (systemctl start {systemd_unit(Path(path))}); swarmlet "
                "then "
                "connects by itself",
            ) from exc

    return connect
