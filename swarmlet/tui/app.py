"""The dashboard on a terminal: its input, its drawing, and the commands that it runs.

Every event is a message, which :func:`swarmlet.tui.core.update.update` applies to the state.
"""

import datetime as dt
import io
import os
import re
import select
import shlex
import signal
import sys
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, assert_never

import click
import msgspec
import trio
from msgspec.structs import replace
from rich.console import Console
from rich.text import Text

from swarmlet.cli import contexts
from swarmlet.cli.app import App
from swarmlet.cli.errors import from_click
from swarmlet.cli.main import cli
from swarmlet.client.api import Client, DaemonAddress, TlsAddress
from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.display.reads import AnyRead
from swarmlet.display.resources import tasks
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import ApiTask
from swarmlet.model.dashboard import Board
from swarmlet.runtime.plain_text import one_line
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.tui import feed
from swarmlet.tui.core.actions import combine_results
from swarmlet.tui.core.keys import InputDecoder, MouseEvent
from swarmlet.tui.core.navigation import with_notice
from swarmlet.tui.core.screen import render
from swarmlet.tui.core.state import (
    ActionFinished,
    CaptureCommand,
    DashboardMessage,
    DashboardState,
    Effect,
    EndForward,
    FollowLog,
    KeyPressed,
    LinesReceived,
    PagerLine,
    Pasted,
    Quit,
    Reconnect,
    Redraw,
    Rendered,
    Resized,
    RunCommands,
    RunInTerminal,
    SaveFile,
    StartForward,
    StopLog,
    SwitchContext,
    Ticked,
)
from swarmlet.tui.core.text import Line
from swarmlet.tui.core.update import init, update
from swarmlet.tui.feed import BoardSubscription
from swarmlet.tui.forwards import ForwardProcesses
from swarmlet.tui.terminal import ScreenRenderer, Terminal
from swarmlet.tui.theme import Theme

# The swarmlet commands that the dashboard runs, and their captured output.


class CommandResult(NamedTuple):
    text: str
    ok: bool = True
    warned: bool = False


class _CapturingApp(App):
    """Captures the output of commands, which behave as on a pipe: no colours, no prompts."""

    def __init__(self, path: DaemonAddress) -> None:
        super().__init__(path)
        self.output: list[str] = []
        self.has_warned = False

    def out(self, text: str) -> None:
        self.output.append(text)

    def out_document(self, text: str) -> None:
        self.output.append(text)

    def out_lines(self, lines: Iterable[bytes], *, err: bool = False) -> None:
        self.output.append(b"".join(lines).decode(errors="replace"))

    def local_times(self, text: str) -> str:
        """Return the text unchanged, because the pager converts its times itself."""
        return text

    def note(self, text: str) -> None:
        """Discard progress messages; the dashboard itself shows the progress."""

    def warn(self, text: str) -> None:
        self.output.append(f"warning: {text}")
        self.has_warned = True

    def is_terminal(self, *, err: bool = False) -> bool:
        return False


#: Commands run in threads, and msgspec can crash if two are the first to use a type.
_PREPARED: Final = msgspec.json.Decoder(tuple[ApiService, ApiTask, ApiNode])


def run_command(path: DaemonAddress, command: Sequence[str]) -> CommandResult:
    """Run a swarmlet command in this thread, and capture its output."""
    app = _CapturingApp(path)
    try:
        cli.main(list(command), prog_name="swarmlet", standalone_mode=False, obj=app)
    except SwarmletError as error:
        return CommandResult(feed.describe_error(error), ok=False)
    except click.ClickException as error:
        return CommandResult(feed.describe_error(from_click(error)), ok=False)
    except Exception as error:  # noqa: BLE001 - a defect of one command must not end the dashboard
        return CommandResult(f"swarmlet itself failed: {type(error).__name__}: {error}", ok=False)
    return CommandResult("\n".join(app.output), warned=app.has_warned)


def command_argv(path: DaemonAddress, command: Sequence[str]) -> list[str]:
    """The argv that runs a swarmlet command as its own process, so it can use the terminal."""
    host_args = ["-H", contexts.format_host(path)]
    certs = ["--certs", str(path.certs)] if isinstance(path, TlsAddress) else []
    return [sys.executable, "-m", "swarmlet", *host_args, *certs, *command]


# --- app ----------------------------------------------------------------------------------------

#: The size of the message queue; senders block when it is full.
BACKLOG: Final = 64
#: Seconds after which a lone Esc is a key, not the start of a sequence split by a slow link.
ESCAPE_TIMEOUT: Final = 0.05
#: The width of a snapshot that is not printed to a terminal.
PIPE_WIDTH: Final = 140
_EXIT_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
_SIGNALS: Final = (*_EXIT_SIGNALS, signal.SIGWINCH, signal.SIGTSTP, signal.SIGCONT)
_UNSAFE_IN_NAME: Final = re.compile(r"[^\w.-]+")


def initial_state(board: Board, view: str, *, readonly: bool) -> DashboardState:
    return init(apply_board(ClusterModel(zone=None), board), view, readonly=readonly)


def snapshot(client: Client, state: DashboardState, theme: Theme, width: int | None) -> str:
    """Render all rows of the current view as plain text. Raises SwarmletError."""
    for read in render.page_reads(state):
        finished = feed.fetch_result(client, read)
        if finished.result.error:
            raise Unavailable(finished.result.error)
        state, _ = update(state, finished)
    return to_text(render.render_full_page(state, width or PIPE_WIDTH), theme).rstrip()


def run_dashboard(
    addresses: Sequence[DaemonAddress],
    initial: DashboardState,
    theme: Theme,
    refresh: float,
    opened: feed.BoardStream | None,
) -> "Dashboard":
    """Show the dashboard on this terminal until the user leaves it, or its cluster.

    ``opened`` is the stream that has brought ``initial``, if it is still open.
    """
    terminal = Terminal(sys.stdin.fileno(), sys.stdout.fileno())
    # A closed window also shows as EOF on input. If that comes first, trio re-raises the SIGHUP at
    # the end, which would kill this process.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    dashboard = Dashboard(addresses, terminal, theme, initial, refresh, opened)
    trio.run(dashboard.run)
    return dashboard


class Dashboard:
    """The dashboard's event loop. It redraws after each key, else every ``refresh`` seconds."""

    _nursery: trio.Nursery

    def __init__(
        self,
        addresses: Sequence[DaemonAddress],
        terminal: Terminal,
        theme: Theme,
        initial: DashboardState,
        refresh: float,
        opened: feed.BoardStream | None = None,
    ) -> None:
        self._state = initial
        self._terminal = terminal
        self._renderer = ScreenRenderer(theme)
        self._refresh = refresh
        self._send, self._receive = trio.open_memory_channel[DashboardMessage | MouseEvent](BACKLOG)
        self._subscription = BoardSubscription(addresses, self._send, opened)
        self._screen = render.Block([])
        self._stale = Wakeup()
        self._log = trio.CancelScope()
        self._keyboard = trio.CancelScope()
        self._suspended = False
        self._reads: dict[AnyRead, trio.CancelScope] = {}
        self._running_actions = 0
        self._forwards = ForwardProcesses(self._show)
        #: The context that the user has asked for; "" after quitting.
        self.next_context = ""

    @property
    def state(self) -> DashboardState:
        return self._state

    async def run(self) -> None:
        """Run the dashboard until the user quits, then restore the terminal."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                # From here on, no signal skips the clean-up.
                await nursery.start(self._watch_signals)
                self._terminal.enter()
                nursery.start_soon(self._subscription.run)
                nursery.start_soon(self._read_keys)
                nursery.start_soon(self._send_ticks)
                nursery.start_soon(self._repaint_loop)
                await self._handle_messages()
        finally:
            self._terminal.leave()

    async def _handle_messages(self) -> None:
        now = trio.current_time()
        self._state = replace(self._state, received_at=now, clock=now)  # the first board is fresh
        if notice := self._state.notice:  # its end was by the clock of an earlier run
            self._state = with_notice(self._state, notice.text, notice.style)
        self._forwards.publish()  # those of an earlier run have ended
        self._dispatch(Resized(*self._terminal.size))
        self._paint()
        async for message in self._receive:
            urgent = self._handle(message)
            while True:
                try:
                    urgent |= self._handle(self._receive.receive_nowait())
                except trio.WouldBlock:
                    break
            if urgent:
                self._paint()
            else:
                self._stale.set()

    def _handle(self, message: DashboardMessage | MouseEvent) -> bool:
        """Apply a message and its effects. Returns whether the screen must be redrawn at once."""
        if isinstance(message, MouseEvent):
            for translated in render.hit_test(self._screen, message):
                self._dispatch(translated)
            return True
        self._dispatch(message)
        return isinstance(message, KeyPressed | Pasted | Resized | ActionFinished)

    def _show(self, message: DashboardMessage) -> None:
        self._dispatch(message)
        self._stale.set()

    def _dispatch(self, message: DashboardMessage) -> None:
        self._state, effects = update(self._state, message)
        for effect in effects:
            self._perform(effect)
        self._start_and_stop_reads()

    def _start_and_stop_reads(self) -> None:
        """Start the API requests that the open pages need, and stop all others."""
        wanted = render.page_reads(self._state)
        for read in self._reads.keys() - wanted:
            self._reads.pop(read).cancel()
        for read in wanted - self._reads.keys():
            self._reads[read] = trio.CancelScope()
            self._nursery.start_soon(self._repeat_read, read, self._reads[read])

    async def _repeat_read(self, read: AnyRead, cancel_scope: trio.CancelScope) -> None:
        with cancel_scope:
            await feed.repeat_read(self._subscription, read, self._send)

    # -- drawing -----------------------------------------------------------------------------------

    def _paint(self) -> None:
        """Draw the screen, unless the terminal is suspended or not writable."""
        if self._suspended or not select.select((), (self._terminal.target,), (), 0)[1]:
            return
        self._screen = render.render_screen(self._state)
        self._dispatch(Rendered(self._screen.windows))
        self._terminal.write(self._renderer.render(self._screen.lines).encode())

    async def _repaint_loop(self) -> None:
        while True:
            await self._stale.take()
            self._paint()
            await trio.sleep(self._refresh)

    # -- input -------------------------------------------------------------------------------------

    async def _read_keys(self) -> None:
        decoder = InputDecoder()
        source = self._terminal.source
        with trio.CancelScope() as self._keyboard:
            while True:
                with trio.move_on_after(
                    ESCAPE_TIMEOUT if decoder.waiting else float("inf")
                ) as timeout_scope:
                    await trio.lowlevel.wait_readable(source)
                if timeout_scope.cancelled_caught:
                    events = decoder.flush()
                elif data := self._terminal.read():
                    events = decoder.feed(data)
                else:  # the terminal is gone
                    self._nursery.cancel_scope.cancel()
                    return
                for event in events:
                    await self._send.send(event)

    async def _send_ticks(self) -> None:
        while True:
            await trio.sleep(1)
            await self._send.send(Ticked(trio.current_time()))

    async def _watch_signals(
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        with trio.open_signal_receiver(*_SIGNALS) as received:
            task_status.started()
            async for number in received:
                if self._suspended and number not in (signal.SIGTERM, signal.SIGHUP):
                    continue  # it is for the command that has the terminal
                if number in _EXIT_SIGNALS:
                    self._nursery.cancel_scope.cancel()
                elif number == signal.SIGTSTP:
                    self._terminal.leave()
                    os.kill(os.getpid(), signal.SIGSTOP)
                elif number == signal.SIGCONT:
                    self._resume()
                else:
                    self._renderer.invalidate()
                    await self._send.send(Resized(*self._terminal.size))

    def _resume(self) -> None:
        """Re-enter full-screen mode and redraw, after another program had the terminal."""
        self._terminal.enter()
        self._renderer.invalidate()
        self._dispatch(Resized(*self._terminal.size))
        self._paint()

    # -- effects -----------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Quit():
                self._nursery.cancel_scope.cancel()
            case StartForward():
                argv = command_argv(self._subscription.address, ("--quiet", *effect.command))
                self._nursery.start_soon(self._forwards.run, effect.service, argv)
            case EndForward():
                self._forwards.end(effect.id)
            case SwitchContext():
                self._switch_context(effect.name)
            case Reconnect():
                self._subscription.retry()
            case Redraw():
                self._renderer.invalidate()
            case SaveFile():
                self._dispatch(self._save(effect))
            case StopLog():
                self._log.cancel()
            case FollowLog():
                self._log.cancel()
                self._log = trio.CancelScope()
                self._nursery.start_soon(self._follow, effect, self._log)
            case CaptureCommand():
                self._nursery.start_soon(self._show_output, effect)
            case RunCommands():
                self._nursery.start_soon(self._run, effect)
            case RunInTerminal():
                self._nursery.start_soon(self._run_in_terminal, effect)
            case _:
                assert_never(effect)

    def _switch_context(self, name: str) -> None:
        if self._running_actions:  # the rest of it would be dropped, and its result never shown
            self._dispatch(ActionFinished("an action is still running: try again", ok=False))
            return
        self.next_context = name
        self._nursery.cancel_scope.cancel()

    async def _follow(self, effect: FollowLog, cancel_scope: trio.CancelScope) -> None:
        def name(task: str, node: str) -> str:
            row = self._state.cluster.tasks.get(task)
            return (
                tasks.unique_name(self._state.cluster, row) if row else f"{task[:12]}@{node[:12]}"
            )

        with cancel_scope:
            name_of = name if effect.kind == "service" else lambda *_: ""
            await feed.follow_log(Client(self._subscription.address), effect, name_of, self._send)

    async def _show_output(self, effect: CaptureCommand) -> None:
        output = await self._run_command(effect.command)
        lines = tuple(PagerLine(line) for line in output.text.splitlines())
        await self._send.send(LinesReceived(effect.number, lines, "end" if output.ok else "failed"))

    async def _run(self, effect: RunCommands) -> None:
        self._running_actions += 1
        results: list[ActionFinished] = []
        for command in effect.commands:
            output = await self._run_command(command)
            words = output.text.split()
            if output.ok and len(words) < 2:  # some print only a name, so show the command
                words = ["done:", *command]
            results.append(ActionFinished(" ".join(words), output.ok, output.warned))
            await self._send.send(combine_results(results))
        self._running_actions -= 1

    async def _run_command(self, command: Sequence[str]) -> CommandResult:
        call = partial(run_command, self._subscription.address, command)
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True)

    async def _run_in_terminal(self, effect: RunInTerminal) -> None:
        """Hand the terminal to a command, as a shell does, until the command has ended."""
        if self._suspended:  # a key was pressed twice
            return
        self._suspended = True
        self._keyboard.cancel()
        self._terminal.leave()
        self._terminal.write(f"$ swarmlet {one_line(shlex.join(effect.command))}\n".encode())
        try:
            process = await trio.run_process(
                command_argv(self._subscription.address, effect.command), stdin=None, check=False
            )
            if effect.pause or process.returncode:
                self._terminal.write(b"\n[Enter] back to the dashboard ")
                await trio.lowlevel.wait_readable(self._terminal.source)
                self._terminal.read()
        finally:
            self._suspended = False
        self._nursery.start_soon(self._read_keys)
        self._resume()

    def _save(self, effect: SaveFile) -> ActionFinished:
        """Save text or a screenshot in the working directory, without overwriting a file."""
        now = dt.datetime.now().astimezone().strftime("%H%M%S")
        stem = f"swarmlet-{_UNSAFE_IN_NAME.sub('-', effect.name)}-{now}"
        path = Path(f"{stem}.{'txt' if effect.text else 'svg'}")
        text = effect.text or to_svg(self._screen.lines, self._renderer.theme, title="swarmlet top")
        try:
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
        except OSError as error:
            return ActionFinished(f"{path} cannot be written: {error.strerror}", ok=False)
        return ActionFinished(f"saved as {path.absolute()}", ok=True)


# --- screenshots --------------------------------------------------------------------------------
# The screen as text and as a picture.


def to_text(lines: Sequence[Line], theme: Theme) -> str:
    rows = ("".join(part for part, _ in theme.printable_spans(line)).rstrip() for line in lines)
    return "".join(f"{row}\n" for row in rows)


def to_svg(lines: Sequence[Line], theme: Theme, *, title: str) -> str:
    width = max(sum(len(part) for part, _ in theme.printable_spans(line)) for line in lines)
    console = Console(
        record=True, width=width, file=io.StringIO(), force_terminal=True, color_system="standard",
        legacy_windows=False, markup=False, highlight=False,
    )  # fmt: skip
    for line in lines:
        parts = [(part, theme.style(style)) for part, style in theme.printable_spans(line)]
        console.print(Text.assemble(*parts, no_wrap=True, overflow="crop"))
    return console.export_svg(title=title, unique_id="swarmlet")
