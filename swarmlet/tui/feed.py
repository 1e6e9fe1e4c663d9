"""Reads the dashboard's API streams in threads: cluster updates (``Board``) and logs."""

import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from typing import Final

import msgspec
import trio
import trio.abc
from msgspec.structs import replace

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli.common import log_lines
from swarmlet.cli.errors import rewrite_docker_message
from swarmlet.client.api import (
    Client,
    DaemonAddress,
    DaemonUnreachable,
    TlsAddress,
    is_unknown_route,
    split_lines,
)
from swarmlet.client.objects import get_object
from swarmlet.display.reads import AnyRead, ReadResult
from swarmlet.errors import NotSupported, SwarmletError, Unavailable
from swarmlet.model.api.dashboard import ALL_PROBLEMS, STREAM_BOARD
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.api.docker.tasks import TASKS
from swarmlet.model.api.merged_logs import READ_LOGS, LogQuery
from swarmlet.model.dashboard import Board, task_label
from swarmlet.model.logs.lines import STDERR
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.log_colours import coloured_spans
from swarmlet.tui.core.state import (
    BoardReceived,
    DashboardMessage,
    Disconnected,
    FollowLog,
    LinesReceived,
    PagerLine,
    ReadFinished,
)

# --- board --------------------------------------------------------------------------------------

#: Seconds without an update after which another manager is tried. Updates come every two.
READ_TIMEOUT: Final = 8.0
#: Seconds before each retry; the last value repeats.
PAUSES: Final = (0.5, 1.0, 2.0, 3.0, 5.0)

_decode: Final = msgspec.json.Decoder(Board).decode


class BadBoardStream(Unavailable):
    """The daemon's cluster updates cannot be decoded, probably because its version differs."""

    code = "board-unreadable"

    def __init__(self) -> None:
        super().__init__(
            "the data that the daemon sent cannot be read",
            advice="install the same version of swarmlet on this machine and on the managers",
        )


def decode_boards(chunks: Iterable[bytes]) -> Iterator[Board]:
    """Decode cluster updates, one per JSON line, from chunks of bytes. Raises BadBoardStream."""
    try:
        yield from map(_decode, split_lines(chunks))
    except msgspec.MsgspecError as exc:
        raise BadBoardStream from exc


class BoardStream:
    """One request for cluster updates. It is sent when the first of ``boards`` is read.

    With ``eager``, that one does not wait for usage and the figures of routes, which take a call
    to each node.
    """

    def __init__(self, client: Client, *, eager: bool = False) -> None:
        self._client = client
        #: Its socket, once it is open.
        self.sockets: list[socket.socket] = []
        target = STREAM_BOARD.target(replace(ALL_PROBLEMS, eager=eager))
        self.boards = decode_boards(client.stream(target, on_open=self.sockets.append))

    def peek(self) -> Board:
        """Wait for the first update, and leave it in ``boards``. Raises SwarmletError."""
        board = next(self.boards, None)
        if board is None:
            raise DaemonUnreachable(self._client.path, "it closed the connection without an answer")
        self.boards = chain([board], self.boards)
        return board


def fetch_board(client: Client, *, checked: bool = False) -> Board:
    """Fetch one complete snapshot of the cluster for the dashboard. Raises SwarmletError.

    ``checked``: wait some seconds for the problems that the leader measures.
    """
    stream = BoardStream(client)
    board = stream.peek()
    while checked and board.problems and not (board.problems.is_complete or board.doubt):
        later = next(stream.boards, None)
        if later is None or later.at - board.at > READ_TIMEOUT * SECOND:
            break
        board = replace(board, problems=later.problems or board.problems)
    return board


def fallback_addresses(daemon: DaemonAddress, addresses: Iterable[str]) -> list[DaemonAddress]:
    """The API addresses of the other managers; none if the daemon is at a unix socket."""
    if not isinstance(daemon, TlsAddress):
        return []
    return [daemon._replace(host=address) for address in addresses if address != daemon.host]


async def consume_stream(
    client: Client, path: str, query: dict[str, str], use: Callable[[Iterator[bytes]], None]
) -> None:
    """Consume a streamed response in a thread. Cancelling shuts its socket down."""
    sockets: list[socket.socket] = []
    chunks = client.stream(path, query, on_open=sockets.append)
    await _read_in_thread(partial(use, chunks), sockets)


async def _read_in_thread(read: Callable[[], None], sockets: list[socket.socket]) -> None:
    try:
        await trio.to_thread.run_sync(read, abandon_on_cancel=True)
    finally:
        for sock in sockets:
            with suppress(OSError):  # it ended by itself
                socket.socket.shutdown(sock, socket.SHUT_RDWR)


class BoardSubscription:
    """Streams cluster updates from a manager, and switches to another if that one fails.

    ``opened`` is a stream from the first address to begin with. For a new one, the manager would
    build all rows again.
    """

    def __init__(
        self,
        addresses: Sequence[DaemonAddress],
        send: trio.abc.SendChannel[DashboardMessage],
        opened: BoardStream | None = None,
    ) -> None:
        self.address = addresses[0]
        self._opened = opened
        self._configured = addresses
        self._send = send
        self._lines_received = 0
        self._addresses: dict[str, str] = {}
        self._timeout_scope = trio.CancelScope()
        self._pause = trio.CancelScope()

    def retry(self) -> None:
        """End the current pause, and reconnect at once."""
        self._pause.cancel()

    async def run(self) -> None:
        """Stream cluster updates until cancelled, reconnecting after each failure."""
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
        """Stream from one manager until it fails; return the reason, and whether data arrived."""
        stream = self._opened or BoardStream(Client(self.address, timeout=READ_TIMEOUT))
        self._opened = None
        before = self._lines_received
        reason = f"{self.address} has not answered for {READ_TIMEOUT:g} s"
        try:
            with trio.move_on_after(READ_TIMEOUT) as self._timeout_scope:
                await _read_in_thread(partial(self._forward_lines, stream), stream.sockets)
                reason = f"{self.address} closed the connection"
        except SwarmletError as error:
            reason = rewrite_docker_message(error.message)
        return reason, self._lines_received > before

    def _forward_lines(self, stream: BoardStream) -> None:
        """In the reader thread: deliver each update, and block until it is queued."""
        for board in stream.boards:
            trio.from_thread.run(self._deliver, board)

    async def _deliver(self, board: Board) -> None:
        now = trio.current_time()
        self._lines_received += 1
        self._timeout_scope.deadline = now + READ_TIMEOUT
        for node in board.rows.nodes:
            self._addresses.pop(node.id, None)
            if node.manager and node.addr:
                self._addresses[node.id] = node.addr
        await self._send.send(BoardReceived(board, now))


# --- other reads --------------------------------------------------------------------------------

#: Seconds for an answer, for which a manager may have to wait for all nodes.
ANSWER_TIMEOUT: Final = 90.0


def fetch_result(client: Client, read: AnyRead) -> ReadFinished:
    """Send a page's API request. A failure is returned in the result, and not raised."""
    try:
        result = ReadResult(msgspec.convert(client.get(read.path), read.kind))
    except msgspec.ValidationError:
        result = ReadResult(error=describe_error(BadBoardStream()))
    except SwarmletError as error:
        too_old = "this needs a newer swarmlet on the manager"
        result = ReadResult(error=too_old if is_unknown_route(error) else describe_error(error))
    return ReadFinished(read.path, result)


def describe_error(error: SwarmletError) -> str:
    return " · ".join(filter(None, (rewrite_docker_message(error.message), error.advice)))


async def repeat_read(
    subscription: BoardSubscription, read: AnyRead, send: trio.abc.SendChannel[DashboardMessage]
) -> None:
    """Repeat an API request until cancelled, at the manager that streams the dashboard."""
    while True:
        address = subscription.address
        # One client for all repetitions, since each new one would start an ssh.
        with closing(Client(address, timeout=ANSWER_TIMEOUT)) as client:
            while address == subscription.address:
                fetch = partial(fetch_result, client, read)
                await send.send(await trio.to_thread.run_sync(fetch, abandon_on_cancel=True))
                await trio.sleep(read.every)


# --- logs ---------------------------------------------------------------------------------------
# Logs of services and tasks, for the dashboard.

#: Earlier lines that a log begins with: of all tasks, and of each task from an older manager.
LOG_LAST: Final = 1000
LOG_TAIL: Final = 200
#: The same with a filter or a period: the most that a manager sends.
LOG_SEARCHED: Final = 10_000

#: Returns a task's name, given its ID and its node's ID.
TaskNamer = Callable[[str, str], str]


async def follow_log(
    client: Client, effect: FollowLog, name: TaskNamer, send: trio.abc.SendChannel[DashboardMessage]
) -> None:
    """Stream a log to the dashboard; the last message says why it ended."""
    names: dict[str, str] = {}

    def use_merged(chunks: Iterator[bytes]) -> None:
        for part in log_lines.read_log_parts(chunks):
            if effect.kind != "task":
                names.update((t.id, task_label(t.name, t.id)) for t in part.tasks)
            lines = [_pager_line(line, lambda task, _: names.get(task, "")) for line in part.lines]
            lines += (PagerLine(one_line(f"warning: {n.message}"), err=True) for n in part.missing)
            trio.from_thread.run(send.send, LinesReceived(effect.number, tuple(lines)))

    def use(source: log_lines.LogSource, chunks: Iterator[bytes]) -> None:
        for lines in log_lines.read_log_lines(source, chunks):
            batch = LinesReceived(effect.number, tuple(_pager_line(line, name) for line in lines))
            trio.from_thread.run(send.send, batch)

    async def follow() -> None:
        last = LOG_SEARCHED if effect.is_filtered or effect.since else LOG_LAST
        since = str(effect.since // SECOND) if effect.since else ""
        selected = LogQuery(
            follow=True,
            since=since,
            grep=effect.text,
            ignore_case=bool(effect.text),
            last=str(last),
        ).about({effect.kind: effect.id})
        try:
            await consume_stream(client, READ_LOGS.target(selected), {}, use_merged)
        except SwarmletError as error:
            if not is_unknown_route(error):
                raise
            if effect.kind == "stack":
                raise NotSupported(
                    "the log of a stack needs swarmlet 0.3.0 on the manager"
                ) from None
            source = await trio.to_thread.run_sync(
                _log_source, client, effect, abandon_on_cancel=True
            )
            tail = "all" if effect.is_filtered or effect.since else str(LOG_TAIL)
            period = {"since": since} if since else {}
            query = {**log_lines.EVERYTHING, "follow": "1", "tail": tail, **period}
            await consume_stream(client, source.path, query, partial(use, source))

    try:
        await follow()
        end_message = "end of the log"
    except SwarmletError as error:
        end_message = rewrite_docker_message(error.message)
    await send.send(LinesReceived(effect.number, (), end_message))


def _log_source(client: Client, effect: FollowLog) -> log_lines.LogSource:
    """Fetch the API path of a log, and whether its containers have terminals."""
    if effect.kind == "service":
        return log_lines.service_log_source(get_object(client, SERVICES, effect.id))
    return log_lines.task_log_source(get_object(client, TASKS, effect.id))


def _pager_line(line: log_lines.TaskLogLine, name: TaskNamer) -> PagerLine:
    spans = coloured_spans(line.text.decode(errors="replace"))
    text = "".join(span.text for span in spans)
    coloured = spans if any(span.style for span in spans) else ()
    err = line.stream in (STDERR, SYSTEM_ERROR)
    source = name(line.task, line.node) if line.task else ""
    return PagerLine(text, source, line.time.decode(errors="replace"), err, coloured)
