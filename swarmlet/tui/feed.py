"""Streams of the API, read in threads: the board, from any manager, and logs."""

import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import trio
import trio.abc

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli.common import log_lines
from swarmlet.cli.errors import rewrite_docker_message
from swarmlet.client.api import Client, DaemonAddress, DaemonUnreachable, TlsAddress, quote_segment
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.board import Board
from swarmlet.runtime.plain_text import remove_escape_sequences
from swarmlet.tui.core.state import (
    BoardReceived,
    DashboardMessage,
    Disconnected,
    FollowLog,
    LinesReceived,
    PagerLine,
)

# --- board --------------------------------------------------------------------------------------

BOARD_PATH: Final = "/swarmlet/board"
#: Seconds without a line after which another manager is asked. One comes every two.
SILENCE: Final = 8.0
#: Seconds until the next try; the last number goes for all further ones.
PAUSES: Final = (0.5, 1.0, 2.0, 3.0, 5.0)

_decode: Final = msgspec.json.Decoder(Board).decode

#: Is told the socket of an answer.
SocketCallback = Callable[[socket.socket], object]


class BadBoardStream(Unavailable):
    """What the daemon says of the cluster has another form."""

    code = "board-unreadable"

    def __init__(self) -> None:
        super().__init__(
            "the data that the daemon sent cannot be read",
            advice="install the same version of swarmlet on this machine and on the managers",
        )


def decode_boards(pieces: Iterable[bytes]) -> Iterator[Board]:
    """The lines of a board as they come in pieces. Raises BadBoardStream."""
    rest = b""
    for piece in pieces:
        *complete, rest = (rest + piece).split(b"\n")
        try:
            yield from map(_decode, filter(None, complete))
        except msgspec.MsgspecError as exc:
            raise BadBoardStream from exc


def fetch_board(client: Client) -> Board:
    """The board as it is now. Raises SwarmletError."""
    first_line = next(decode_boards(client.stream(BOARD_PATH)), None)
    if first_line is None:
        raise DaemonUnreachable(client.path, "it closed the connection without an answer")
    return first_line


def fallback_addresses(daemon: DaemonAddress, addresses: Iterable[str]) -> list[DaemonAddress]:
    """Where the board can be had too. A socket is this machine's only."""
    if not isinstance(daemon, TlsAddress):
        return []
    return [daemon._replace(host=address) for address in addresses if address != daemon.host]


async def consume_stream(
    pieces: Callable[[SocketCallback], Iterator[bytes]], use: Callable[[Iterator[bytes]], None]
) -> None:
    """Have a thread use an answer until it ends. It is hung up when this is cancelled."""
    sockets: list[socket.socket] = []
    try:
        await trio.to_thread.run_sync(lambda: use(pieces(sockets.append)), abandon_on_cancel=True)
    finally:
        for sock in sockets:
            with suppress(OSError):  # it ended by itself
                socket.socket.shutdown(sock, socket.SHUT_RDWR)


class BoardSubscription:
    """Follows the board of a manager that was named, or of another one when that is silent."""

    def __init__(
        self, addresses: Sequence[DaemonAddress], send: trio.abc.SendChannel[DashboardMessage]
    ) -> None:
        self.address = addresses[0]
        self._configured = addresses
        self._send = send
        self._lines_received = 0
        self._addresses: dict[str, str] = {}
        self._timeout_scope = trio.CancelScope()
        self._pause = trio.CancelScope()

    def retry(self) -> None:
        """Wait no longer."""
        self._pause.cancel()

    async def run(self) -> None:
        """Follow for ever."""
        failures = 0
        while True:
            reason, received = await self._follow()
            failures = 0 if received else failures + 1
            pause = PAUSES[min(failures, len(PAUSES) - 1)]
            await self._send.send(Disconnected(reason, trio.current_time() + pause))
            with trio.move_on_after(pause) as self._pause:
                await trio.sleep_forever()
            discovered = fallback_addresses(self._configured[0], self._addresses.values())
            candidates = list(dict.fromkeys((*self._configured, *discovered)))
            self.address = candidates[failures % len(candidates)]

    async def _follow(self) -> tuple[str, bool]:
        """Follow one manager; returns why that ended, and whether it said anything."""
        client, before = Client(self.address, timeout=SILENCE), self._lines_received
        reason = f"{self.address} has not answered for {SILENCE:g} s"
        try:
            with trio.move_on_after(SILENCE) as self._timeout_scope:
                await consume_stream(
                    lambda on_open: client.stream(BOARD_PATH, on_open=on_open), self._forward_lines
                )
                reason = f"{self.address} closed the connection"
        except SwarmletError as error:
            reason = rewrite_docker_message(error.message)
        return reason, self._lines_received > before

    def _forward_lines(self, pieces: Iterator[bytes]) -> None:
        """In the thread: hand on lines. There is no next one before the last one was taken."""
        for board in decode_boards(pieces):
            trio.from_thread.run(self._deliver, board)

    async def _deliver(self, board: Board) -> None:
        now = trio.current_time()
        self._lines_received += 1
        self._timeout_scope.deadline = now + SILENCE
        for node in board.rows.nodes:
            self._addresses.pop(node.id, None)
            if node.manager and node.addr:
                self._addresses[node.id] = node.addr
        await self._send.send(BoardReceived(board, now))


# --- logs ---------------------------------------------------------------------------------------
# Logs of services and tasks, for the dashboard.

#: Lines of each task with which a log begins.
LOG_TAIL: Final = 200
_STDERR: Final = 2

#: The name of a task, by its identifier and that of its node.
TaskNamer = Callable[[str, str], str]


async def follow_log(
    client: Client, effect: FollowLog, name: TaskNamer, send: trio.abc.SendChannel[DashboardMessage]
) -> None:
    """Hand on a log until it ends, and say why it did."""

    def use(source: log_lines.LogSource, pieces: Iterator[bytes]) -> None:
        for lines in log_lines.read_log_lines(source, pieces):
            batch = LinesReceived(effect.number, tuple(_pager_line(line, name) for line in lines))
            trio.from_thread.run(send.send, batch)

    try:
        source = await trio.to_thread.run_sync(_source, client, effect, abandon_on_cancel=True)
        query = {**log_lines.EVERYTHING, "follow": "1", "tail": str(LOG_TAIL)}
        await consume_stream(partial(_open, client, source, query), partial(use, source))
        end_message = "end of the log"
    except SwarmletError as error:
        end_message = rewrite_docker_message(error.message)
    await send.send(LinesReceived(effect.number, (), end_message))


def _open(
    client: Client,
    source: log_lines.LogSource,
    query: dict[str, str],
    on_open: SocketCallback,
) -> Iterator[bytes]:
    return client.stream(source.path, query, on_open=on_open)


def _source(client: Client, effect: FollowLog) -> log_lines.LogSource:
    """Where the log is, and whether its containers have terminals."""
    details = client.get(f"/{effect.kind}s/{quote_segment(effect.id)}")
    return (
        log_lines.service_log_source(details)
        if effect.kind == "service"
        else log_lines.task_log_source(details)
    )


def _pager_line(line: log_lines.TaskLogLine, name: TaskNamer) -> PagerLine:
    text = remove_escape_sequences(line.text.decode(errors="replace").rstrip("\r\n")).expandtabs()
    err = line.stream in (_STDERR, SYSTEM_ERROR)
    source = name(line.task, line.node) if line.task else ""
    return PagerLine(text, source, line.time.decode(errors="replace"), err)
