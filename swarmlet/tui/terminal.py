"""Puts the terminal into raw mode on the alternate screen, and always restores it.

What is drawn goes out as the lines that changed (:class:`ScreenRenderer`).
"""

import os
import termios
import tty
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from swarmlet.tui.core.text import Line
from swarmlet.tui.theme import Theme

#: Other screen, no cursor, no wrapping, marked pastes, clicks and the wheel; and the way back.
_ENTER: Final = b"\x1b[?1049h\x1b[?25l\x1b[?7l\x1b[?2004h\x1b[?1000h\x1b[?1006h\x1b[2J"
_LEAVE: Final = b"\x1b[?1006l\x1b[?1000l\x1b[?2004l\x1b[?7h\x1b[0m\x1b[?25h\x1b[?1049l"
#: Terminals that know these show a frame at once; the others ignore them.
_BEGIN: Final = "\x1b[?2026h"
_END: Final = "\x1b[?2026l"

#: Bytes that are read at once.
CHUNK: Final = 4096

_LOCAL: Final = 3  # the place of local modes in what termios returns
_CHARACTERS: Final = 6


class Terminal:
    """The terminal of two files: to be entered and left as often as one likes."""

    def __init__(self, source: int, target: int) -> None:
        self.source = source
        self.target = target
        self._saved_modes: list[Any] | None = None

    @property
    def size(self) -> tuple[int, int]:
        """Columns and lines."""
        dimensions = os.get_terminal_size(self.target)
        return dimensions.columns or 80, dimensions.lines or 24

    def enter(self) -> None:
        """Take it. Each key comes at once, also ^Z and ^S; ^C still is a signal."""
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
        """Give it back as it was; what was typed and not read is forgotten."""
        if self._saved_modes is not None:
            self.write(_LEAVE)
            with suppress(termios.error):  # it is gone
                termios.tcsetattr(self.source, termios.TCSAFLUSH, self._saved_modes)
            self._saved_modes = None

    def read(self) -> bytes:
        """What was typed; b"" when the terminal is gone."""
        try:
            return os.read(self.source, CHUNK)
        except OSError:
            return b""

    def write(self, data: bytes) -> None:
        """Write all of it. Of a terminal that is gone, the reader hears."""
        with suppress(OSError):
            while data:
                data = data[os.write(self.target, data) :]


class ScreenRenderer:
    """Remembers what is on the screen, and says what has to be written to change it."""

    def __init__(self, theme: Theme) -> None:
        self.theme = theme
        self._lines: list[Line] = []

    def invalidate(self) -> None:
        """Something else wrote on the screen, or it has another size."""
        self._lines = []

    def render(self, lines: Sequence[Line]) -> str:
        """What turns the last frame into this one; "" if it is the same."""
        fresh = len(lines) != len(self._lines)
        changed = [
            f"\x1b[{number};1H{self.theme.encode(line)}"
            for number, line in enumerate(lines, 1)
            if fresh or line != self._lines[number - 1]
        ]
        self._lines = list(lines)
        clear = "\x1b[2J" if fresh else ""
        return f"{_BEGIN}{clear}{''.join(changed)}{_END}" if changed else ""
