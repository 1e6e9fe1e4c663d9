"""From names of styles to what a terminal shows: colours, or none; Unicode, or ASCII.

Sixteen colours only, so that the user's own palette wins. Without colours weight and inversion say
the most important; every state has a word or a mark beside.
"""

from collections.abc import Iterable
from functools import cache
from typing import Final, NamedTuple

from rich.color import ColorSystem
from rich.style import Style

from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.text import LEVELS, Line, display_width

COLOURS: Final = {
    "": "",
    "bold": "bold",
    "dim": "bright_black",
    "line": "bright_black",
    "title": "bold cyan",
    "quiet": "cyan",
    "head": "bright_black",
    "sorted": "bold",
    "good": "green",
    "busy": "blue",
    "warn": "yellow",
    "bad": "bold red",
    "accent": "cyan",
    "key": "bold cyan",
    "tab": "bold reverse cyan",
    "cursor": "reverse cyan",
    "caret": "reverse",
    "voice1": "cyan",
    "voice2": "yellow",
    "voice3": "green",
    "voice4": "magenta",
    "voice5": "blue",
    "voice6": "bright_cyan",
}
PLAIN: Final = {
    **dict.fromkeys(COLOURS, ""),
    **dict.fromkeys(("bold", "title", "sorted", "key", "bad"), "bold"),
    **dict.fromkeys(("tab", "cursor", "caret"), "reverse"),
}

#: What stands for each character that is drawn where there is ASCII only.
_ASCII: Final = {
    **dict(zip(LEVELS, " ._-=+*%#", strict=True)),
    **dict(zip("─━│╭╮╰╯└", "-=|++++`", strict=True)),
    **dict(zip("▸●◐■▣□×★▾▴↵↑↓←→‖✗…·›–", ">*~#+ox*v^/^v<>|x~.>-", strict=True)),
}


class Theme(NamedTuple):
    """How the dashboard looks on a terminal."""

    colours: bool = True
    ascii: bool = False

    def style(self, name: str) -> Style:
        """The rich style of a name: for pictures, and as the source of everything else."""
        return Style.parse((COLOURS if self.colours else PLAIN)[name])

    def encode(self, line: Line) -> str:
        """A line as a terminal takes it."""
        return "".join(
            f"{code}{text}\x1b[0m" if (code := _code(self, style)) else text
            for text, style in self.printable_spans(line)
        )

    def printable_spans(self, line: Line) -> Iterable[tuple[str, str]]:
        """The spans of a line in the characters that the terminal has, and without controls."""
        spans = ((one_line(text), style) for text, style in line)
        return ((to_ascii(text), style) for text, style in spans) if self.ascii else spans


@cache
def _code(theme: Theme, name: str) -> str:
    """The escape sequence that begins a style; "" for none."""
    return theme.style(name).render("x", color_system=ColorSystem.STANDARD).partition("x")[0]


def to_ascii(text: str) -> str:
    """A text in as many cells, of ASCII only."""
    if text.isascii():
        return text
    return "".join(c if c.isascii() else _ASCII.get(c, "?" * display_width(c)) for c in text)
