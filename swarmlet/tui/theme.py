"""Maps style names to terminal output, with or without colours, in Unicode or ASCII.

Only the sixteen standard colours are used, so that the user's palette applies. Without colours,
bold and reverse mark what matters most; every state also has a word or a symbol.
"""

from collections.abc import Iterable
from functools import cache
from typing import Final, NamedTuple

from rich.color import ColorSystem
from rich.style import Style

from swarmlet.display.cells import LEVELS
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.log_colours import HUES
from swarmlet.tui.core.text import Line, display_width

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
    **{hue: hue for hue in HUES},
    **{f"bold {hue}": f"bold {hue}" for hue in HUES},
}
PLAIN: Final = {
    **dict.fromkeys(COLOURS, ""),
    **dict.fromkeys(("bold", "title", "sorted", "key", "bad"), "bold"),
    **dict.fromkeys(("tab", "cursor", "caret"), "reverse"),
}

#: The ASCII replacement for each drawing character.
_ASCII: Final = {
    **dict(zip(LEVELS, " ._-=+*%#", strict=True)),
    **dict(zip("─━│╭╮╰╯└", "-=|++++`", strict=True)),
    **dict(zip("▸●◐■▣□×★▾▴↵↑↓←→‖✗…·›–", ">*~#+ox*v^/^v<>|x~.>-", strict=True)),
}


class Theme(NamedTuple):
    colours: bool = True
    ascii: bool = False

    def style(self, name: str) -> Style:
        """The rich style for a style name, used for SVG and for escape sequences."""
        return Style.parse((COLOURS if self.colours else PLAIN)[name])

    def encode(self, line: Line) -> str:
        """Encode a line as text with the escape sequences of its styles."""
        return "".join(
            f"{code}{text}\x1b[0m" if (code := _style_sequence(self, style)) else text
            for text, style in self.printable_spans(line)
        )

    def printable_spans(self, line: Line) -> Iterable[tuple[str, str]]:
        """A line's spans without control characters, and in ASCII if the theme requires it."""
        spans = ((one_line(text), style) for text, style in line)
        return ((to_ascii(text), style) for text, style in spans) if self.ascii else spans


@cache
def _style_sequence(theme: Theme, name: str) -> str:
    """The escape sequence that begins a style; "" for none."""
    return theme.style(name).render("x", color_system=ColorSystem.STANDARD).partition("x")[0]


def to_ascii(text: str) -> str:
    """Replace a text's non-ASCII characters, keeping its width in cells."""
    if text.isascii():
        return text
    return "".join(c if c.isascii() else _ASCII.get(c, "?" * display_width(c)) for c in text)
