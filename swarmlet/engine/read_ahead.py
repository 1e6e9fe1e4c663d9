"""Reads the last output of a container ahead, so that a slow reader does not lose it.

Two seconds after a process has ended, Docker drops what is still in its pipes. So a dump that is
piped into a busy program would lack its end, although the exit status is 0.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from swarmlet.engine.connection import CHUNK
from swarmlet.runtime.wakeup import Wakeup

#: Bytes that are read ahead while the process runs, and at most. An engine holds about 2 MiB.
_WHILE_RUNNING: Final = 2 * CHUNK
_AFTER_EXIT: Final = 16 << 20

#: Seconds between looks at the process, while the reader takes nothing.
_POLL: Final = 0.2


class ReadAhead(trio.abc.ReceiveStream):
    """Reads a process's output at the reader's pace, and buffers the rest once it has ended."""

    def __init__(self, output: trio.abc.ReceiveStream, is_running: Callable[[], bool]) -> None:
        self._output = output
        self._is_running = is_running
        self._chunks = deque[bytes]()
        self._size = 0
        self._has_ended = False
        self._arrived = Wakeup()
        self._taken = Wakeup()

    async def run(self) -> None:
        """Read the output to its end."""
        with suppress(trio.BrokenResourceError):  # a unix socket's EOF, if input was left unread
            while data := await self._output.receive_some(CHUNK):
                self._chunks.append(bytes(data))
                self._size += len(data)
                self._arrived.notify()
                while self._is_full():
                    await self._taken.wait_until(trio.current_time() + _POLL)
        self._has_ended = True
        self._arrived.notify()

    def _is_full(self) -> bool:
        if self._size < _WHILE_RUNNING:
            return False
        return self._size >= _AFTER_EXIT or self._is_running()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        while not (self._chunks or self._has_ended):
            await self._arrived.wait()
        data = self._chunks.popleft() if self._chunks else b""
        if max_bytes is not None and len(data) > max_bytes:
            self._chunks.appendleft(data[max_bytes:])
            data = data[:max_bytes]
        self._size -= len(data)
        self._taken.notify()
        return data

    async def aclose(self) -> None:
        await self._output.aclose()
