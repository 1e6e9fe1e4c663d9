"""The object that every command receives: API client, clock, global options and output."""

import json
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Concatenate, Final, NamedTuple, ParamSpec, TypeVar

import click

from swarmlet.cli import contexts
from swarmlet.cli.errors import (
    CliError,
    NotConfirmed,
    PartialFailure,
    render_error,
    rewrite_docker_message,
)
from swarmlet.client.api import TIMEOUT, Client, DaemonAddress, SshAddress
from swarmlet.client.connections import IdleConnections
from swarmlet.errors import SwarmletError
from swarmlet.model.notices import SpecNotice
from swarmlet.runtime import console
from swarmlet.runtime.clock import in_local_zone
from swarmlet.runtime.plain_text import one_line
from swarmlet.runtime.private_values import without_values

P = ParamSpec("P")
R = TypeVar("R")

#: Seconds after which a slow step prints what it is waiting for.
SLOW_AFTER: Final = 1.0


class CapturedOutput(NamedTuple):
    """What a command printed while it was captured: lines, rows for JSON, and warnings."""

    data: list[str]
    rows: list[Mapping[str, str]]
    warnings: list[str]


class App:
    """The state of one run of the command line.

    ``path`` is the daemon's address, unless an option names another. All waits use ``monotonic``
    and ``sleep``, which tests replace.
    """

    def __init__(self, path: DaemonAddress | None = None) -> None:
        self._path = path
        self.connection_flags = contexts.ConnectionFlags()
        self.color = "auto"
        #: ``--format``, ``--quiet`` and ``--no-trunc``, given before or after the command.
        self.style = "table"
        self.quiet = False
        self.no_trunc = False
        self.timeout = TIMEOUT
        self.monotonic: Callable[[], float] = time.monotonic
        self.sleep: Callable[[float], None] = time.sleep
        self._client: Client | None = None
        self._idle = IdleConnections()
        self._stale_warned = False
        self._printed_warnings: set[str] = set()
        #: What the user has been told. A daemon's warning that repeats one of these is skipped.
        self.explained: set[SpecNotice] = set()
        #: The ends of the logs of crashes that were printed, each as a set of lines.
        self.shown_logs: set[frozenset[str]] = set()
        #: The variables of the cluster's ``.env``, whose values no message may show.
        self.private_variables: dict[str, str] = {}
        #: Those of them whose values are taken out of all notes, warnings and errors.
        self.concealed_variables: dict[str, str] = {}
        self._capture: CapturedOutput | None = None
        #: Whether lines of data are printed. Where Compose prints none, scripts expect none.
        self.prints_data = True

    def configure(
        self, *, flags: contexts.ConnectionFlags, color: str, style: str, quiet: bool
    ) -> None:
        self.connection_flags = flags
        self.color, self.style, self.quiet = color, style or "table", quiet

    @cached_property
    def addresses(self) -> tuple[DaemonAddress, ...]:
        """The address of the daemon, or of several managers to try in order."""
        if self._path and not (self.connection_flags.host or self.connection_flags.context):
            return (self._path,)
        return contexts.resolve_addresses(self.connection_flags, os.environ)

    def context_selection(self) -> contexts.ContextSelection:
        return contexts.open_context_store(os.environ).select(self.connection_flags, os.environ)

    @property
    def path(self) -> DaemonAddress:
        """The address of the daemon that answered last, or that will be tried first."""
        return self.client.path

    @property
    def client(self) -> Client:
        if self._client is None:
            self._client = self.client_with_timeout(timeout=self.timeout)
        return self._client

    def begin_connecting(self) -> None:
        """Start the login, if the daemon is behind ssh. The first request reports any failure."""
        with suppress(SwarmletError):
            if isinstance(first := self.addresses[0], SshAddress):
                self._idle.begin(first, self.timeout)

    def client_with_timeout(self, *, timeout: float) -> Client:
        """Create an API client with its own timeout in seconds."""
        first, *others = self.addresses
        client = Client(
            first,
            others,
            timeout=timeout,
            on_stale=self._warn_stale,
            on_error=self._warn_once,
            idle=self._idle,
        )
        client.on_switch = self._prefer
        client.find_person = lambda: self.person
        return client

    @cached_property
    def person(self) -> str:
        """Who runs this command, for the history of changes; "" if that is unknown."""
        from swarmlet.cli.person import find_person  # noqa: PLC0415 - only changes need it

        return find_person()

    def _prefer(self, address: DaemonAddress) -> None:
        """Try a manager first from now on, also in the next commands with this context."""
        self.addresses = tuple(dict.fromkeys((address, *self.addresses)))
        with suppress(CliError):  # there is no saved context, or it cannot be written
            store = contexts.open_context_store(os.environ)
            store.prefer(self.context_selection().context, address)

    def use_only(self, addresses: Iterable[DaemonAddress]) -> None:
        """Send the next requests of this command to these daemons."""
        self.close()
        self.addresses, self._client = tuple(addresses), None

    def close(self) -> None:
        self._idle.close()

    def out(self, text: str) -> None:
        """Print a line of data to stdout."""
        if not self.prints_data:
            return
        if self._capture is None:
            console.echo(text)
        else:
            self._capture.data.append(text)

    def out_row(self, row: Mapping[str, str]) -> None:
        """Print the row of a table as a line of JSON."""
        if self._capture is None:
            self.out(json.dumps(dict(row)))
        else:
            self._capture.rows.append(row)

    def out_document(self, text: str) -> None:
        """Print JSON or YAML, which a pipe gets unchanged."""
        console.echo_document(text)

    def out_lines(self, lines: Iterable[bytes], *, err: bool = False) -> None:
        """Print the lines of a log or a file, which a pipe gets unchanged."""
        console.write_lines(lines, err=err)

    @contextmanager
    def capture_output(self) -> Generator[CapturedOutput]:
        """Collect data and warnings instead of printing them, repeated warnings included."""
        quiet, self.quiet = self.quiet, False
        self._stale_warned, self._printed_warnings = False, set()
        self._capture = CapturedOutput([], [], [])
        try:
            yield self._capture
        finally:
            self._capture = None
            self.quiet = quiet

    def local_times(self, text: str) -> str:
        """A daemon's sentence with its times in the reader's zone, unless a program reads it."""
        if self.style != "table":
            return text
        local = in_local_zone(text)
        # A new string would lose the mark of a text with our own colours.
        return text if local == text else local

    def concealed(self, text: str) -> str:
        """A message with ``${NAME}`` for the value of each concealed variable, in any case."""
        shown = without_values(text, self.concealed_variables)
        return text if shown == text else shown  # a new string would lose the mark of our colours

    def note(self, text: str) -> None:
        """Print progress or a hint to stderr, unless ``--quiet`` is set."""
        if not self.quiet:
            console.echo(self.local_times(self.concealed(text)), err=True)

    def note_below_list(self, text: str) -> None:
        """Print a hint after a table, but not after each redraw of ``--watch``."""
        if self.style == "table" and self._capture is None:
            self.note(text)

    @contextmanager
    def note_if_slow(self, text: str) -> Generator[None]:
        """Print ``text`` if the block takes longer than a second."""
        timer = threading.Timer(SLOW_AFTER, self.note, (text,))
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def warn(self, text: str) -> None:
        """Print a one-line warning to stderr, even with ``--quiet``."""
        text = self.local_times(self.concealed(text))
        line = console.join(self.colorize("warning:", "yellow", err=True), " ", one_line(text))
        if self._capture is None:
            console.echo(line, err=True)
        else:
            self._capture.warnings.append(line)

    def colorize(self, text: str, colour: str, *, err: bool = False) -> str:
        """Colour a text if the stream uses colours.

        To put the result into a longer text, use :func:`swarmlet.runtime.console.join`.
        """
        return console.style(text, colour) if colour and self.uses_color(err=err) else text

    def uses_color(self, *, err: bool = False) -> bool:
        """Whether output to stdout (or with ``err`` to stderr) is coloured."""
        return wants_color(self.color, terminal=self.is_terminal(err=err))

    def is_terminal(self, *, err: bool = False) -> bool:
        return console.is_terminal(err=err)

    def width(self) -> int | None:
        """The terminal's width in columns; None if stdout is a pipe."""
        if not self.is_terminal():
            return None
        return shutil.get_terminal_size().columns

    def confirm(self, question: str, *, assume_yes: bool) -> None:
        """Ask for confirmation unless ``assume_yes``. Raises NotConfirmed, also on a pipe."""
        if assume_yes:
            return
        if not isinstance(self.path, Path):  # a context is easily forgotten
            question = f"{question}  The command goes to {self.path}."
        if not sys.stdin.isatty() or not self.is_terminal(err=True):
            raise NotConfirmed(
                question, why="there is no terminal to confirm it", advice="add --yes"
            )
        if not console.confirm(f"{question}  Continue?"):
            raise NotConfirmed("nothing was changed", advice="answer y, or add --yes")

    def _warn_stale(self, reason: str) -> None:
        if not self._stale_warned:
            self._stale_warned = True
            self.warn(f"this may be old: {reason}")

    def expect_node_error(self, error: str) -> None:
        """Do not warn of this error of the node, because the command is about to mend it."""
        self._printed_warnings.add(error)

    def _warn_once(self, error: str) -> None:
        if error not in self._printed_warnings:
            self._printed_warnings.add(error)
            self.warn(rewrite_docker_message(error))


def pass_app(command: Callable[Concatenate[App, P], R]) -> Callable[P, R]:
    """Decorate a command so that it receives the run's :class:`App` as its first argument."""
    return click.make_pass_decorator(App, ensure=True)(command)


def wants_color(choice: str, *, terminal: bool) -> bool:
    """Decide whether to use colours, from ``--color``, NO_COLOR, FORCE_COLOR and TERM."""
    if choice != "auto":
        return choice == "always"
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return False
    return terminal or bool(os.environ.get("FORCE_COLOR"))


def example(*lines: str) -> str:
    """Format example command lines as the epilog of a command's help, which click does not wrap."""
    return "\b\nExample:\n" + "\n".join(f"  {line}" for line in lines)


def for_each_name(app: App, names: Sequence[str], action: Callable[[str], None]) -> None:
    """Call ``action`` for each name, print each error, and raise PartialFailure after any."""
    failed: list[SwarmletError] = []
    for name in names:
        try:
            action(name)
        except SwarmletError as error:
            if len(names) == 1:
                raise
            failed.append(error)
            console.echo(render_error(error, color=app.uses_color(err=True)), err=True)
    if failed:
        raise PartialFailure(f"{len(failed)} of {len(names)} failed", advice="see the errors above")
