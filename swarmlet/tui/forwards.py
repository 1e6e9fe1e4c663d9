"""Runs ``swarmlet forward`` beside the dashboard, as a process for each port."""

import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from itertools import count

import trio
import trio.abc
from msgspec.structs import replace

from swarmlet.display.reads import ReadResult
from swarmlet.tui.core.local_lists import FORWARDS, ForwardRow
from swarmlet.tui.core.state import ActionFinished, DashboardMessage, ReadFinished


class ForwardProcesses:
    """The ``swarmlet forward`` processes of a dashboard. Each ends with its trio task."""

    def __init__(self, dispatch: Callable[[DashboardMessage], None]) -> None:
        self._dispatch = dispatch
        self._numbers = count(1)
        self._rows: dict[str, ForwardRow] = {}
        self._scopes: dict[str, trio.CancelScope] = {}

    def publish(self) -> None:
        self._dispatch(ReadFinished(FORWARDS.path, ReadResult(tuple(self._rows.values()))))

    def end(self, ident: str) -> None:
        if ident in self._scopes:
            self._scopes[ident].cancel()

    async def run(self, service: str, argv: Sequence[str]) -> None:
        """Run a forward until it is ended; if it ends by itself, say why."""
        ident = str(next(self._numbers))
        self._rows[ident] = ForwardRow(id=ident, name=service)
        self.publish()
        with trio.CancelScope() as self._scopes[ident]:
            reason = await self._run_process(ident, argv)
            self._dispatch(
                ActionFinished(f"the forward to {service} has ended: {reason}", ok=False)
            )
        del self._rows[ident], self._scopes[ident]
        self.publish()

    async def _run_process(self, ident: str, argv: Sequence[str]) -> str:
        """Run ``swarmlet forward`` until it exits, and return the last lines of its stderr."""
        start = partial(
            trio.run_process,
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            check=False,
            # Else Ctrl-C in a task's shell would end it too, and ssh could write on the screen.
            start_new_session=True,
        )
        last_lines: list[str] = []
        async with trio.open_nursery() as nursery:
            process = await nursery.start(start)
            assert isinstance(process, trio.Process)
            nursery.start_soon(self._read_address, ident, process.stdout)
            async for line in _lines(process.stderr):
                last_lines = [*last_lines[-3:], line]  # an error has up to four lines
                self._rows[ident] = replace(self._rows[ident], warning=line)
                self.publish()
        return " ".join(last_lines)

    async def _read_address(self, ident: str, stdout: trio.abc.ReceiveStream | None) -> None:
        async for line in _lines(stdout):
            self._rows[ident] = replace(self._rows[ident], report=line)
            self.publish()
            self._dispatch(ActionFinished(f"{line} · :forwards lists and ends it", ok=True))


async def _lines(stream: trio.abc.ReceiveStream | None) -> AsyncIterator[str]:
    assert stream is not None
    rest = b""
    async for data in stream:
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            yield line.decode(errors="replace").strip()
