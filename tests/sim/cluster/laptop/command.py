"""One run of the command line, which can be suspended, interrupted and killed like a process."""

import io
import os
import signal
import sys
from contextlib import chdir, contextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import click.globals
import outcome
import trio
from swarmlet.cli import main
from swarmlet.cli.app import App

from tests.fakes.api_server import Request
from tests.sim.cluster.laptop.blocking import run_blocking, wait
from tests.sim.cluster.replacing import replaced

#: The command that the running code belongs to.
COMMAND: ContextVar["Command"] = ContextVar("command")

#: The exit status that a shell reports after SIGKILL.
KILLED = 137


class Result(NamedTuple):
    """The exit status, stdout and stderr of a command."""

    status: int
    out: str
    err: str


class _Output(io.BytesIO):
    def __init__(self, command: "Command", *, is_terminal: bool) -> None:
        super().__init__()
        self._command = command
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal

    def write(self, data) -> int:
        return len(data) if self._command.has_ended else super().write(data)


class _Keyboard(io.BytesIO):
    def isatty(self) -> bool:
        return True


class Command:
    """``swarmlet WORDS`` on somebody's laptop, with a folder, variables and streams of its own.

    It talks to the daemon of ``machine``, as an admin or with the rights of ``caller``.
    ``on_request(command, request)`` is called before each request. It may send the command a
    signal, and may return ``connection.LOST`` or a ``(status, body)`` in place of the daemon's.
    """

    def __init__(
        self,
        machine,
        *words: str,
        folder: Path | None = None,
        env: dict[str, str] | None = None,
        stdin: str | bytes = "",
        terminal: bool = False,
        one_stream: bool = False,
        caller=None,
        on_request=lambda _command, _request: None,
    ) -> None:
        self.machine = machine
        self.words = words
        self.caller = caller
        self.on_request = on_request
        #: The requests that it has sent.
        self.requests: list[Request] = []
        #: The streams of its open connections.
        self.connections: list = []
        self.status: int | None = None
        self._folder = folder or Path.cwd()
        # None of the developer's own contexts, logins and variables reach a command.
        home = machine.world.root / "home"
        home.mkdir(exist_ok=True)
        variables = {"HOME": str(home), "PATH": str(home / "bin"), **(env or {})}
        self._environ = {os.fsencode(k): os.fsencode(v) for k, v in variables.items()}
        typed = stdin.encode() if isinstance(stdin, str) else stdin
        files = {
            "stdin": _Keyboard(typed) if terminal else io.BytesIO(typed),
            "stdout": _Output(self, is_terminal=terminal),
            "stderr": _Output(self, is_terminal=terminal),
        }
        self._streams = {
            name: io.TextIOWrapper(file, encoding="utf-8", write_through=True)
            for name, file in files.items()
        }
        if one_stream:  # as after 2>&1
            self._streams["stderr"] = self._streams["stdout"]
        self._click_state = SimpleNamespace()
        self._life = trio.CancelScope()
        self._interruption = trio.CancelScope()
        self._signal_handler = signal.default_int_handler
        self._awake = trio.Event()
        self._awake.set()

    def __repr__(self) -> str:
        return " ".join(("swarmlet", *self.words))

    @property
    def has_ended(self) -> bool:
        return self.status is not None

    @property
    def out(self) -> str:
        return self._streams["stdout"].buffer.getvalue().decode(errors="surrogateescape")

    @property
    def err(self) -> str:
        return self._streams["stderr"].buffer.getvalue().decode(errors="surrogateescape")

    @property
    def result(self) -> Result:
        assert self.has_ended, f"{self} still runs"
        return Result(self.status, self.out, self.err)

    # Signals.

    def suspend(self) -> None:
        """Stop it as SIGSTOP does. Its clocks go on, and its connections stay open."""
        if self._awake.is_set():
            self._awake = trio.Event()

    def resume(self) -> None:
        self._awake.set()

    def interrupt(self) -> None:
        """Press Ctrl-C: the present or next wait of the main thread raises KeyboardInterrupt."""
        self._interruption.cancel()

    def terminate(self) -> None:
        """Send SIGTERM. Handlers belong to the whole process, so no other command may run."""
        self._signal_handler = signal.getsignal(signal.SIGTERM)
        assert callable(self._signal_handler), "the command does not handle SIGTERM"
        self._interruption.cancel()

    def kill(self) -> None:
        self._exit(KILLED)

    # Its life.

    async def run(self) -> Result:
        """Run it to its end. Cancellation kills it."""
        with self._life:
            async with trio.open_nursery() as self._threads:
                await self._run_thread(self._main, self._interruptibly)
        return self.result

    def start_thread(self, function) -> None:
        self._threads.start_soon(self._run_thread, function, outcome.acapture)

    def _main(self) -> None:
        app = App(self.machine.socket)
        app.monotonic = trio.current_time
        app.sleep = partial(wait, trio.sleep)
        try:
            if main.COMPLETING in os.environ:
                main.main()  # which exits
            self._exit(main.run(self.words, app=app))
        except SystemExit as end:
            self._exit(end.code or 0)

    def _exit(self, status: int) -> None:
        if self.has_ended:
            return
        self.status = status
        self._life.cancel()
        for connection in list(self.connections):
            connection.shutdown()

    async def _run_thread(self, function, outcome_of) -> None:
        def begin() -> None:
            COMMAND.set(self)
            function()

        async def outcome_once_awake(call):
            answer = await outcome_of(call)
            await self._until_awake()
            return answer

        await self._until_awake()
        await run_blocking(begin, outcome_of=outcome_once_awake, each_turn=self._as_own_process)

    async def _until_awake(self) -> None:
        try:
            if self._awake.is_set():
                await trio.lowlevel.checkpoint_if_cancelled()
            else:
                await self._awake.wait()
        except trio.Cancelled:
            self.kill()  # before its threads are unwound, or their handlers could still print
            raise

    async def _interruptibly(self, call):
        with self._interruption as scope:
            answer = await outcome.acapture(call)
        self._interruption = trio.CancelScope()
        return outcome.capture(self._signal_handler, 0, None) if scope.cancel_called else answer

    @contextmanager
    def _as_own_process(self):
        """Switch what Python keeps for the whole process, so that commands can run at once."""
        own = [
            (os.environ, "_data", self._environ),  # default arguments hold os.environ itself
            (click.globals, "_local", self._click_state),
            *((sys, name, stream) for name, stream in self._streams.items()),
        ]
        with chdir(self._folder), replaced(own):
            yield
