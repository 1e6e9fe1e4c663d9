"""The options and the standard streams of a remote command, for ``exec`` and ``run``."""

import fcntl
import os
import stat
import sys
import termios
from collections.abc import Callable
from functools import partial
from select import select
from typing import NamedTuple, TypedDict

import click

from swarmlet.api.core.log_lines import LogDecoder
from swarmlet.cli.app import App
from swarmlet.cli.common import values
from swarmlet.cli.common.options import F
from swarmlet.cli.errors import UsageError, parse_option
from swarmlet.model.logs.lines import STDERR
from swarmlet.model.one_offs import OneOffRequest
from swarmlet.runtime import console


class CommandOptions(TypedDict):
    """The values of :func:`command_options`, and of ``-i``."""

    tty: bool | None
    env: tuple[str, ...]
    user: str
    workdir: str
    interactive: bool


class RemoteCommand(NamedTuple):
    """A command as the user has asked for it. ``tty`` is None if the streams decide."""

    words: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    user: str = ""
    workdir: str = ""
    interactive: bool = False
    tty: bool | None = None
    #: The user has said that it must not read stdin.
    ignores_stdin: bool = False

    @classmethod
    def parse(cls, words: tuple[str, ...], given: CommandOptions) -> "RemoteCommand":
        """Read the values of :func:`command_options`. Raises BadValue."""
        return cls(
            words=words[1:] if words[:1] == ("--",) else words,  # as kubectl wants it
            env=tuple(parse_option("--env", values.parse_env, text) for text in given["env"]),
            user=given["user"],
            workdir=given["workdir"],
            interactive=given["interactive"],
            tty=given["tty"],
        )

    def as_one_off(self, *, tty: bool) -> OneOffRequest:
        return OneOffRequest(
            cmd=self.words,
            env=self.env,
            user=self.user,
            working_dir=self.workdir,
            tty=tty,
            console_size=terminal_size() if tty and sys.stdout.isatty() else None,
        )


def command_options(function: F) -> F:
    """Add the options that ``exec`` and ``run`` share, except ``-i``."""
    options = (
        click.option(
            "-t/-T", "--tty/--no-tty", default=None, help="Whether the command gets a terminal."
        ),
        click.option(
            "-e", "--env", multiple=True, metavar="KEY=VALUE", help="Environment variable."
        ),
        click.option(
            "-u", "--user", default="", metavar="NAME[:GROUP]", help="User that runs the command."
        ),
        click.option(
            "-w", "--workdir", default="", metavar="PATH", help="Working directory of the command."
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def has_terminals() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty()


def require_terminal_input() -> None:
    if not sys.stdin.isatty():
        raise UsageError("stdin is not a terminal", advice="leave out -t")


def terminal_size() -> tuple[int, int]:
    """Lines and columns of the terminal."""
    size = os.get_terminal_size(sys.stdout.fileno())
    return size.lines, size.columns


def output_writer(*, tty: bool) -> Callable[[bytes], None]:
    """The function that passes the engine's stream on to stdout and stderr."""
    return console.write_raw if tty else partial(_demultiplex, LogDecoder())


def _demultiplex(frames: LogDecoder, data: bytes) -> None:
    for stream, text in frames.feed(data):
        console.write_raw(text, err=stream == STDERR)


# --- redirected input ---------------------------------------------------------------------------


def is_unread_file() -> bool:
    """Whether stdin is a file that was opened for this command, as by ``< dump.sql``.

    A script, or the list that a loop reads line by line, has been read in part.
    """
    status = _status_of_input()
    if status is None or not stat.S_ISREG(status.st_mode):
        return False
    return os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR) == 0


def warn_of_dropped_input(app: App, way_out: str) -> None:
    """Warn if stdin is redirected and has bytes, or may get some. Nothing is read from it."""
    if has_redirected_input():
        app.warn(f"the command does not get the redirected input: {way_out}")


def has_redirected_input() -> bool:
    status = _status_of_input()
    if status is None:
        return False
    source = sys.stdin.fileno()
    if stat.S_ISREG(status.st_mode):
        return os.lseek(source, 0, os.SEEK_CUR) < status.st_size
    if not (stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)):
        return False
    if not select((source,), (), (), 0)[0]:
        return stat.S_ISFIFO(status.st_mode)  # its writer, such as pg_dump, may only be slow
    waiting = fcntl.ioctl(source, termios.FIONREAD, bytes(4))
    return any(waiting)  # readable without bytes: it has ended


def _status_of_input() -> os.stat_result | None:
    try:
        return os.fstat(sys.stdin.fileno())
    except OSError:
        return None  # it is no file of the system, as in a program that embeds this one
