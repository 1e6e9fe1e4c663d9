"""The pager for logs and answers: scrolling, filtering, and drawing."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace
from rich.cells import chop_cells

from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core import filters
from swarmlet.tui.core.state import LinesReceived, Pager, PagerLine
from swarmlet.tui.core.text import Line, Span, display_width, fit_text, keep_end

# --- scrolling ----------------------------------------------------------------------------------

#: Lines of a log that are kept: what one scrolls back to.
KEPT: Final = 10_000
#: Cells by which long lines are moved aside.
SCROLL_COLUMNS: Final = 20


def append_lines(reader: Pager, batch: LinesReceived) -> Pager:
    """A reader with what came, in the order of time. A paused view stays where it is."""
    lines, top = list(reader.lines), reader.top
    for line in batch.lines:
        # The logs of several tasks arrive side by side.
        position = bisect_right(lines, _time_of(line), key=_time_of)
        lines.insert(position, line)
        top += position <= top < len(lines) - 1
    lost = max(0, len(lines) - KEPT)
    top = top if top < 0 else max(0, top - lost)
    sources = tuple(dict.fromkeys([*reader.speakers, *(line.who for line in batch.lines)]))
    end_message = batch.ended or reader.ended
    return replace(reader, lines=tuple(lines[lost:]), top=top, ended=end_message, speakers=sources)


def _time_of(line: PagerLine) -> str:
    """Lines without a time stay at the end, in the order in which they came."""
    return line.time or "~"


def visible_lines(reader: Pager) -> Sequence[PagerLine]:
    """The lines that fit the filter."""
    if not reader.sought:
        return reader.lines
    fits = filters.text_filter(reader.sought)
    return [line for line in reader.lines if fits(f"{line.who} {line.text}")]


def scroll(reader: Pager, key: str) -> Pager:
    """A reader after a key that moves it."""
    first, count, page = reader.first, len(visible_lines(reader)), max(1, reader.height - 1)
    targets = {
        "up": first - 1,
        "down": first + 1,
        "pgup": first - page,
        "pgdn": first + page,
        "first": 0,
        "last": count,
    }
    top = max(0, targets[key])
    return replace(reader, top=-1 if top + reader.height >= count else top)


def scroll_sideways(reader: Pager, key: str) -> Pager:
    """A reader that shows what is further right, or left."""
    step = SCROLL_COLUMNS if key == "right" else -SCROLL_COLUMNS
    return replace(reader, left=max(0, reader.left + step))


def export_text(reader: Pager) -> str:
    """What a file with this text has."""
    return "".join(f"{' '.join(filter(None, _parts(line)))}\n" for line in visible_lines(reader))


def _parts(line: PagerLine) -> Iterator[str]:
    yield line.time
    yield f"{line.who} |" if line.who else ""
    yield line.text


# --- drawing ------------------------------------------------------------------------------------
# Text as it is read: whose line it is in that one's colour, long lines cut or wrapped.

#: Styles of speakers, in the order in which they begin to speak.
SOURCE_STYLES: Final = ("voice1", "voice2", "voice3", "voice4", "voice5", "voice6")
#: Cells that a speaker's name takes at most.
NAME: Final = 28


class RenderedText(NamedTuple):
    """Lines on the screen, and the first and the number of those of the text that are in them."""

    lines: list[Line]
    first: int
    number: int


def draw_text(reader: Pager, width: int, height: int) -> RenderedText:
    """As much of a text as fits: from its ``top`` on, or its end."""
    visible = visible_lines(reader)
    styles = {
        source: SOURCE_STYLES[n % len(SOURCE_STYLES)] for n, source in enumerate(reader.speakers)
    }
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
        head.append(Span(f"{fit_text(keep_end(line.who, names), names)} │ ", source_style))
    text_width = max(8, width - sum(display_width(span.text) for span in head) - 1)
    text, style = one_line(line.text), "warn" if line.err else ""
    if not reader.wrap:
        yield (*head, Span(text[reader.left :], style))
        return
    for piece in chop_cells(text, text_width) or [""]:
        yield (*head, Span(piece, style))
