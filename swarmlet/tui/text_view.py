"""Text as it is read: whose line it is in that one's colour, long lines cut or wrapped. Pure."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from rich.cells import chop_cells

from swarmlet.tui import reading
from swarmlet.tui.state import Pager, PagerLine
from swarmlet.tui.text import Line, Span, display_width, fit_text, sanitize

#: Styles of speakers, in the order in which they begin to speak.
VOICES: Final = ("voice1", "voice2", "voice3", "voice4", "voice5", "voice6")
#: Cells that a speaker's name takes at most.
NAME: Final = 28


class RenderedText(NamedTuple):
    """Lines on the screen, and the first and the number of those of the text that are in them."""

    lines: list[Line]
    first: int
    number: int


def draw_text(reader: Pager, width: int, height: int) -> RenderedText:
    """As much of a text as fits: from its ``top`` on, or its end."""
    visible = reading.visible_lines(reader)
    styles = {source: VOICES[n % len(VOICES)] for n, source in enumerate(reader.speakers)}
    names = min(NAME, max(map(display_width, reader.speakers), default=0))
    drawn: list[Line] = []
    if reader.top >= 0:
        count = 0
        for line in visible[reader.top : reader.top + height]:
            drawn += _lines(reader, line, styles[line.who], (names, width))
            count += 1
            if len(drawn) >= height:
                break
        return RenderedText(drawn[:height], min(reader.top, len(visible)), count)
    first = len(visible)
    while first > 0 and len(drawn) < height:
        first -= 1
        line = visible[first]
        drawn[:0] = _lines(reader, line, styles[line.who], (names, width))
    return RenderedText(drawn[-height:], first, len(visible) - first)


def _lines(
    reader: Pager, line: PagerLine, source_style: str, widths: tuple[int, int]
) -> Iterator[Line]:
    """A line in one line, or wrapped in several."""
    names, width = widths
    head = [Span(" ")]
    if reader.times and line.time:
        head.append(Span(f"{line.time[11:23]} ", "dim"))
    if names:
        head.append(Span(f"{fit_text(line.who, names)} │ ", source_style))
    text_width = max(8, width - sum(display_width(span.text) for span in head) - 1)
    text, style = sanitize(line.text), "warn" if line.err else ""
    if not reader.wrap:
        yield (*head, Span(text[reader.left :], style))
        return
    for piece in chop_cells(text, text_width) or [""]:
        yield (*head, Span(piece, style))
