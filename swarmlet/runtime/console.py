"""All output of commands, escaped so that untrusted text cannot control a terminal.

Control characters are spelled out unless the text is a :class:`TrustedText`. Whatever is derived
from such a text is a plain ``str`` again: a mistake shows an escape sequence, it never obeys one.
"""

import sys
from collections.abc import Iterable

import click

from swarmlet.runtime.plain_text import COLOUR_OR_TAB, escape_controls, one_line


class TrustedText(str):
    """Text whose control characters are intended: swarmlet's own, or typed by its user."""

    __slots__ = ()


def join(*parts: str) -> TrustedText:
    """Concatenate texts, and keep the control characters of the trusted ones only."""
    return TrustedText(
        "".join(part if isinstance(part, TrustedText) else escape_controls(part) for part in parts)
    )


def style(text: str, colour: str, *, bold: bool | None = None) -> TrustedText:
    """Escape a text's control characters, and colour it."""
    return TrustedText(click.style(join(text), fg=colour, bold=bold))


def is_terminal(*, err: bool = False) -> bool:
    return (sys.stderr if err else sys.stdout).isatty()


def echo(text: str, *, err: bool = False, newline: bool = True) -> None:
    """Print text for people. It is escaped on a pipe too, which often ends on a terminal."""
    stream = sys.stderr if err else sys.stdout
    stream.write(join(text) + ("\n" if newline else ""))
    stream.flush()


def echo_document(text: str) -> None:
    """Print JSON or YAML: escaped on a terminal, unchanged on a pipe."""
    echo(text if is_terminal() else TrustedText(text))


def write_lines(lines: Iterable[bytes], *, err: bool = False) -> None:
    """Print a log's or file's lines: sanitized on a terminal, unchanged on a pipe."""
    write_raw(b"".join(map(sanitize_line, lines) if is_terminal(err=err) else lines), err=err)


def sanitize_line(line: bytes) -> bytes:
    """Make a log line safe for a terminal: keep colours and tabs, blank other controls."""
    parts = COLOUR_OR_TAB.split(line.decode(errors="replace").rstrip("\r\n"))
    text = "".join(part if i % 2 else one_line(part) for i, part in enumerate(parts))
    return (f"{text}\x1b[0m\n" if "\x1b" in text else f"{text}\n").encode()


def write_raw(data: bytes, *, err: bool = False) -> None:
    """Pass bytes on unchanged. Only for commands that connect the user to another program."""
    stream = (sys.stderr if err else sys.stdout).buffer
    stream.write(data)
    stream.flush()


def confirm(question: str) -> bool:
    """Ask the user a yes-or-no question; the default is no."""
    return click.confirm(one_line(question), err=True, default=False)


def prompt_hidden(name: str, *, twice: bool = False) -> str:
    """Ask for a secret, which is not shown while it is typed."""
    return str(click.prompt(one_line(name), hide_input=True, confirmation_prompt=twice, err=True))
