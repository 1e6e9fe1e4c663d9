"""Connects the user's streams to a one-off, until it has ended and is removed."""

import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import trio

from swarmlet.cli.app import App
from swarmlet.cli.common import terminal
from swarmlet.cli.task import shared_connection, streams
from swarmlet.cli.task.loans import Loan
from swarmlet.client.api import RemoteError
from swarmlet.client.duplex import CHUNK
from swarmlet.errors import Unavailable
from swarmlet.model.api_routes import TypedRoute, Upgraded
from swarmlet.model.one_offs import (
    OneOffEnded,
    OneOffNote,
    OneOffReport,
    OneOffRequest,
    ResizeOneOff,
    StopOneOff,
)
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.multiplex import Multiplexer, SharedStream

#: The key, and what a terminal shows when it was pressed twice and nothing has answered.
_CTRL_C: Final = b"\x03"
_IGNORED_TWICE: Final = b"^C^C"


class OneOffLost(Unavailable):
    """The connection to a one-off was lost, so its exit status is unknown."""

    code = "connection-lost"

    def __init__(self, why: str) -> None:
        super().__init__(
            "the connection to the one-off was lost",
            why=why,
            advice="check how far the command got, before you repeat it",
        )
        self.outcome = "its node stops and removes it; it is not started again"


def attend(
    app: App,
    route: TypedRoute[OneOffRequest, Upgraded],
    request: OneOffRequest,
    target: str,
    *,
    passes_input: bool,
    loans: Sequence[Loan] = (),
) -> int:
    """Start a one-off for the service or task ``target``, and return its exit status."""
    with shared_connection.connect(app.client, route, request, target) as connection:
        session = _Session(app, connection, request, passes_input=passes_input)
        ended = shared_connection.run_async(partial(session.run, loans))
    if ended.error:
        error = RemoteError(500, ended.error, code=ended.code, advice=ended.advice)
        error.remote_exit_status = ended.exit_status
        raise error
    if ended.container_id:
        app.out(ended.container_id)
    return ended.exit_status


class _Session:
    def __init__(
        self, app: App, connection: Multiplexer, request: OneOffRequest, *, passes_input: bool
    ) -> None:
        self._app = app
        self._connection = connection
        self._tty = request.tty
        self._detaches = request.runs_in_background
        self._passes_input = passes_input
        self._control = Channel[OneOffReport](connection.open(), OneOffReport, peer="the node")
        self._command = connection.open()
        self._input = trio.CancelScope()
        self._raw_keys = ExitStack()
        self._has_started = False
        #: The first signal that has asked for the end; 0 without one.
        self._signal = 0
        self._output_ended = trio.Event()
        self._last_output = b""

    async def run(self, loans: Sequence[Loan]) -> OneOffEnded:
        ended = None
        with self._raw_keys, trio.open_signal_receiver(*_signals()) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._connection.run)
                nursery.start_soon(self._pass_output, nursery.cancel_scope)
                nursery.start_soon(self._follow_signals, signals, nursery.cancel_scope)
                async with trio.open_nursery() as copies:
                    for loan in loans:
                        copies.start_soon(_lend, loan, self._connection.open())
                    ended = await self._follow_reports(nursery)
                    if ended is None or ended.error:
                        copies.cancel_scope.cancel()
                await self._output_ended.wait()
                nursery.cancel_scope.cancel()
        if self._signal:
            return self._after_signal(ended)
        if ended is None:
            loss = self._connection.loss
            error = OneOffLost(loss.message if loss else "")
            if self._detaches:
                error.outcome = "it may have started; see swarmlet service why"
            raise error
        return ended

    async def _follow_reports(self, nursery: trio.Nursery) -> OneOffEnded | None:
        """Return the node's last report; None if the connection is lost before it."""
        with suppress(ConnectionLost):
            while not isinstance(report := await self._control.receive(), OneOffEnded):
                if isinstance(report, OneOffNote):
                    self._raw_keys.close()
                    show = self._app.warn if report.is_warning else self._app.note
                    show(report.text)
                else:
                    self._has_started = True
                    nursery.start_soon(self._pass_input)
            return report
        return None

    async def _pass_input(self) -> None:
        with self._input, suppress(trio.BrokenResourceError):  # the command has ended
            if self._passes_input:
                source = sys.stdin.fileno()
                if self._tty:
                    self._raw_keys.enter_context(terminal.raw_keys(source))
                while data := await _in_thread(partial(os.read, source, CHUNK)):
                    if self._is_ignored_interrupt(data):
                        signal.raise_signal(signal.SIGINT)
                        return
                    await self._command.send_all(data)
            if not self._tty:  # with a terminal, the engine would end the output
                await self._command.send_eof()

    def _is_ignored_interrupt(self, keys: bytes) -> bool:
        """Whether the user presses Ctrl-C after the command has ignored it twice.

        Process 1 ignores that key unless it has a handler, so nothing would end a ``sleep``.
        """
        return self._tty and _CTRL_C in keys and self._last_output == _IGNORED_TWICE

    async def _pass_output(self, scope: trio.CancelScope) -> None:
        deliver = streams.output_writer(tty=self._tty)
        try:
            with suppress(trio.BrokenResourceError):
                async for data in self._command:
                    self._last_output = (self._last_output + data)[-len(_IGNORED_TWICE) :]
                    # In a thread, or a pager would hold up the pings, and the node would give up.
                    await trio.to_thread.run_sync(deliver, bytes(data), abandon_on_cancel=True)
        except BrokenPipeError:
            # A list that head cuts short has succeeded. A migration has not.
            self._signal = self._signal or signal.SIGPIPE
            scope.cancel()
        self._command.close()
        self._output_ended.set()

    async def _follow_signals(self, signals: AsyncIterator[int], scope: trio.CancelScope) -> None:
        async for number in signals:
            if number == signal.SIGWINCH:
                await self._resize()
                continue
            # No EOF must follow input that was cut short: the command would take it for complete.
            self._input.cancel()
            is_repeated = bool(self._signal)
            self._signal = self._signal or number
            if is_repeated or number != signal.SIGINT or not self._has_started:
                scope.cancel()
                return
            self._raw_keys.close()
            self._app.note("stopping the one-off; press Ctrl-C again not to wait for that")
            with suppress(ConnectionLost):
                await self._control.send(StopOneOff())

    async def _resize(self) -> None:
        if self._tty and sys.stdout.isatty():
            with suppress(ConnectionLost):
                await self._control.send(ResizeOneOff(*streams.terminal_size()))

    def _after_signal(self, ended: OneOffEnded | None) -> OneOffEnded:
        if self._detaches:
            self._app.warn("interrupted: the one-off may have started; see swarmlet service why")
            return OneOffEnded(128 + self._signal)
        if self._signal != signal.SIGHUP:  # there is no terminal any more
            fate = "was stopped and removed" if ended else "is being stopped and removed"
            cause = "its output was closed" if self._signal == signal.SIGPIPE else "interrupted"
            with suppress(BrokenPipeError):  # stderr may be the same pipe
                self._app.warn(f"{cause}: the one-off {fate}; it does not go on")
        return OneOffEnded(128 + self._signal)


async def _lend(loan: Loan, node: SharedStream) -> None:
    """Send a local path's files to a one-off container, and receive them back if asked.

    A broken stream is not raised here, because the node's last report tells of it.
    """

    def send() -> None:
        for chunk in loan.pack():
            trio.from_thread.run(node.send_all, chunk)

    def receive() -> bytes:
        return trio.from_thread.run(node.receive_some)

    with suppress(trio.BrokenResourceError):
        await trio.to_thread.run_sync(send)
        await node.send_eof()
        if loan.path.is_returned:
            await trio.to_thread.run_sync(loan.take_back, iter(receive, b""))


def _signals() -> list[int]:
    numbers: list[int] = [signal.SIGINT, signal.SIGTERM, signal.SIGWINCH]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # else the user has typed nohup
        numbers.append(signal.SIGHUP)
    return numbers


async def _in_thread(read: Callable[[], bytes]) -> bytes:
    return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
