"""Puts the terminal into raw mode on the alternate screen, and always restores it.

Only the lines that changed are written (:class:`ScreenRenderer`).
"""

import os
import termios
import tty
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from swarmlet.tui.core.text import Line
from swarmlet.tui.theme import Theme

#: Alternate screen, no cursor, no wrapping, bracketed paste, mouse reports; and their reset.
_ENTER: Final = b"\x1b[?1049h\x1b[?25l\x1b[?7l\x1b[?2004h\x1b[?1000h\x1b[?1006h\x1b[2J"
_LEAVE: Final = b"\x1b[?1006l\x1b[?1000l\x1b[?2004l\x1b[?7h\x1b[0m\x1b[?25h\x1b[?1049l"
#: Synchronised output: terminals that support it show a frame at once, others ignore it.
_BEGIN: Final = "\x1b[?2026h"
_END: Final = "\x1b[?2026l"

#: Bytes that are read at once.
CHUNK: Final = 4096

_LOCAL: Final = 3  # the place of local modes in what termios returns
_CHARACTERS: Final = 6


class Terminal:
    """A terminal on an input and an output descriptor, with a switchable full-screen mode."""

    def __init__(self, source: int, target: int) -> None:
        self.source = source
        self.target = target
        self._saved_modes: list[Any] | None = None

    @property
    def size(self) -> tuple[int, int]:
        dimensions = os.get_terminal_size(self.target)
        return dimensions.columns or 80, dimensions.lines or 24

    def enter(self) -> None:
        """Enter full-screen mode with unbuffered keys, including ^Z and ^S. ^C stays a signal."""
        if self._saved_modes is None:
            self._saved_modes = termios.tcgetattr(self.source)
        tty.setcbreak(self.source, termios.TCSADRAIN)
        modes = termios.tcgetattr(self.source)
        modes[0] &= ~(termios.IXON | termios.ICRNL)
        modes[_LOCAL] &= ~termios.IEXTEN
        for key in (termios.VSUSP, termios.VQUIT):
            modes[_CHARACTERS][key] = b"\x00"
        termios.tcsetattr(self.source, termios.TCSADRAIN, modes)
        self.write(_ENTER)

    def leave(self) -> None:
        """Restore the terminal's modes and screen, and discard unread input."""
        if self._saved_modes is not None:
            self.write(_LEAVE)
            with suppress(termios.error):  # it is gone
                termios.tcsetattr(self.source, termios.TCSAFLUSH, self._saved_modes)
            self._saved_modes = None

    def read(self) -> bytes:
        """Read the available input; b"" when the terminal is gone."""
        try:
            return os.read(self.source, CHUNK)
        except OSError:
            return b""

    def write(self, data: bytes) -> None:
        """Write all of ``data``. Errors are ignored, since :meth:`read` detects a hang-up."""
        with suppress(OSError):
            while data:
                data = data[os.write(self.target, data) :]


class ScreenRenderer:
    """Compares each frame with the previous one, and renders only the lines that changed."""

    def __init__(self, theme: Theme) -> None:
        self.theme = theme
        self._lines: list[Line] = []

    def invalidate(self) -> None:
        """Make the next frame a full redraw, after a resize or another program's output."""
        self._lines = []

    def render(self, lines: Sequence[Line]) -> str:
        """The escape sequences that turn the last frame into this one; "" if they are equal."""
        fresh = len(lines) != len(self._lines)
        changed = [
            f"\x1b[{number};1H{self.theme.encode(line)}"
            for number, line in enumerate(lines, 1)
            if fresh or line != self._lines[number - 1]
        ]
        self._lines = list(lines)
        clear = "\x1b[2J" if fresh else ""
        return f"{_BEGIN}{clear}{''.join(changed)}{_END}" if changed else ""
