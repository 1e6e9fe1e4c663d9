"""Turns the colours that a program has written into styles of the dashboard. Pure.

No sequence of a log is passed on. Each colour becomes one of six hues, which are readable on a
dark and on a light terminal. Black, white and grey become the terminal's own colour for text, and
a coloured background colours the text, so that no program can hide what it writes.
"""

import colorsys
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from rich.color import Color

from swarmlet.display.cells import Span
from swarmlet.runtime.plain_text import COLOUR_OR_TAB, shown_text

#: In the order of the colour wheel.
HUES: Final = ("red", "yellow", "green", "cyan", "blue", "magenta")

#: The first code of each range of eight colours: normal and bright text, and their backgrounds.
_TEXT: Final = (30, 90)
_BACKGROUND: Final = (40, 100)
_STANDARD: Final = ("", "red", "green", "yellow", "blue", "magenta", "cyan", "")
#: A colour with less saturation counts as grey.
_GREY: Final = 0.25
_TAB: Final = 8


class _Pen(NamedTuple):
    is_bold: bool = False
    text: str = ""
    background: str = ""

    @property
    def style(self) -> str:
        words = ("bold" if self.is_bold else "", self.background or self.text)
        return " ".join(filter(None, words))


def coloured_spans(line: str) -> tuple[Span, ...]:
    """A line of a log as printable spans."""
    spans = []
    pen = _Pen()
    column = 0
    for part in filter(None, COLOUR_OR_TAB.split(shown_text(line, colours=True))):
        if part.startswith("\x1b"):
            pen = _changed(pen, part[2:-1])
            continue
        text = " " * (_TAB - column % _TAB) if part == "\t" else part
        spans.append(Span(text, pen.style))
        column += len(text)
    return tuple(spans)


def _changed(pen: _Pen, parameters: str) -> _Pen:
    """Apply the codes of an ANSI escape sequence to a style. Only colours and bold type count."""
    codes = (int(code[:9] or 0) for code in parameters.split(";"))
    for code in codes:
        base = code - code % 10
        if code == 0:
            pen = _Pen()
        elif code in (1, 22):
            pen = pen._replace(is_bold=code == 1)
        elif base in _TEXT:
            pen = pen._replace(text=_hue(code % 10, codes))
        elif base in _BACKGROUND:
            pen = pen._replace(background=_hue(code % 10, codes))
    return pen


def _hue(digit: int, following: Iterator[int]) -> str:
    """The hue for the last digit of an ANSI colour code; "" for none.

    If the digit is 8, the colour is read from the ``following`` codes.
    """
    if digit != 8:
        return _STANDARD[digit] if digit < 8 else ""
    is_numbered = next(following, 0) == 5
    values = [min(value, 255) for value in islice(following, 1 if is_numbered else 3)]
    if is_numbered and values:
        values = list(Color.from_ansi(values[0]).get_truecolor())
    if len(values) != 3:
        return ""
    hue, saturation, _ = colorsys.rgb_to_hsv(*values)
    return HUES[round(hue * len(HUES)) % len(HUES)] if saturation >= _GREY else ""
