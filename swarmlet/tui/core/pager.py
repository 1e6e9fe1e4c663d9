"""The pager for logs and command output: scrolling, filtering, and drawing."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace
from rich.cells import chop_cells

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.times import local_text, local_time
from swarmlet.model.logs.lines import instant_of
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core import filters
from swarmlet.tui.core.lists import position_after
from swarmlet.tui.core.state import LinesReceived, Pager, PagerLine
from swarmlet.tui.core.text import Line, display_width, fit_text, keep_end

# --- scrolling ----------------------------------------------------------------------------------

#: Lines of a log that are kept for scrolling back.
KEPT: Final = 10_000
#: Columns of one step of horizontal scrolling.
SCROLL_COLUMNS: Final = 20
#: How far back a log goes after each press of a key. With 0, it has its last lines.
_PERIODS: Final = tuple(minutes * 60 * SECOND for minutes in (0, 1, 5, 15, 60, 6 * 60, 24 * 60))


def append_lines(pager: Pager, batch: LinesReceived) -> Pager:
    """Add lines to a pager, ordered by time. A paused pager stays on its line."""
    lines = list(pager.lines)
    top = pager.top
    for line in batch.lines:
        # The logs of several tasks arrive side by side.
        position = bisect_right(lines, _time_of(line), key=_time_of)
        lines.insert(position, line)
        top += position <= top < len(lines) - 1
    lost = max(0, len(lines) - KEPT)
    top = top if top < 0 else max(0, top - lost)
    sources = tuple(dict.fromkeys([*pager.sources, *(line.source for line in batch.lines)]))
    end_message = batch.ended or pager.ended
    return replace(pager, lines=tuple(lines[lost:]), top=top, ended=end_message, sources=sources)


def _time_of(line: PagerLine) -> str:
    """The sort key of a log line. Lines without a time go last, in order of arrival."""
    return line.time or "~"


def visible_lines(pager: Pager) -> Sequence[PagerLine]:
    if not pager.query:
        return pager.lines
    fits = filters.text_filter(pager.query)
    return [line for line in pager.lines if fits(f"{line.source} {line.text}")]


def search_word(pager: Pager) -> str:
    """The word of the filter for which the nodes search the whole log; "" if none is of use."""
    # A word may mean the name of a task, which is not in the text that the nodes search.
    names = " ".join(pager.sources).lower()
    words = (word for word in filters.plain_words(pager.searched) if word.lower() not in names)
    return max(words, key=len, default="")


def next_period(pager: Pager) -> int:
    return _PERIODS[(_PERIODS.index(pager.period) + 1) % len(_PERIODS)]


def scroll(pager: Pager, key: str) -> Pager:
    """Scroll a pager by a key. At the end it follows new lines again."""
    count = len(visible_lines(pager))
    top = max(0, position_after(key, pager.first, height=pager.height, last=count))
    return replace(pager, top=-1 if top + pager.height >= count else top)


def scroll_sideways(pager: Pager, key: str) -> Pager:
    step = SCROLL_COLUMNS if key == "right" else -SCROLL_COLUMNS
    return replace(pager, left=max(0, pager.left + step))


def export_text(pager: Pager) -> str:
    """The pager's filtered lines as plain text, for saving to a file."""
    return "".join(
        f"{' '.join(filter(None, _line_parts(line)))}\n" for line in visible_lines(pager)
    )


def _line_parts(line: PagerLine) -> Iterator[str]:
    yield line.time
    yield f"{line.source} |" if line.source else ""
    yield line.text


# Each line is prefixed with its source in that source's colour; long lines are cut or wrapped.

#: The styles of sources, assigned in order of first appearance.
SOURCE_STYLES: Final = ("voice1", "voice2", "voice3", "voice4", "voice5", "voice6")
#: The greatest width of a source's name.
SOURCE_WIDTH: Final = 28


class RenderedText(NamedTuple):
    """A pager's screen lines, with the index of the first text line shown and their number."""

    lines: list[Line]
    first: int
    number: int


def draw_text(pager: Pager, cluster: ClusterModel, width: int, height: int) -> RenderedText:
    """Draw the part of a pager's text that fits: from ``top`` on, or its end if following."""
    visible = visible_lines(pager)
    styles = {
        source: SOURCE_STYLES[n % len(SOURCE_STYLES)] for n, source in enumerate(pager.sources)
    }
    names = min(SOURCE_WIDTH, max(map(display_width, pager.sources), default=0))
    drawn: list[Line] = []
    if pager.top >= 0:
        count = 0
        for line in visible[pager.top : pager.top + height]:
            drawn += _screen_lines(pager, cluster, line, styles[line.source], (names, width))
            count += 1
            if len(drawn) >= height:
                break
        return RenderedText(drawn[:height], min(pager.top, len(visible)), count)
    first = len(visible)
    while first > 0 and len(drawn) < height:
        first -= 1
        line = visible[first]
        drawn[:0] = _screen_lines(pager, cluster, line, styles[line.source], (names, width))
    return RenderedText(drawn[-height:], first, len(visible) - first)


def _screen_lines(
    pager: Pager, cluster: ClusterModel, line: PagerLine, source_style: str, widths: tuple[int, int]
) -> Iterator[Line]:
    """Draw one line of a pager, as several screen lines if wrapping is on."""
    names, width = widths
    # Many programs write all their lines to stderr, and yellow is hard to read on a light terminal.
    head = [Span("│", "warn") if line.err else Span(" ")]
    if pager.times and line.time:
        time = local_time(cluster, instant_of(line.time.encode()), millis=True)
        head.append(Span(f"{time} ", "dim"))
    if names:
        head.append(Span(f"{fit_text(keep_end(line.source, names), names)} │ ", source_style))
    text_width = max(8, width - sum(display_width(span.text) for span in head) - 1)
    # A line with a time is a task's own, and must stay as it was written.
    text = one_line(line.text if line.time else local_text(cluster, line.text))
    spans = line.coloured or (Span(text),)
    if not pager.wrap:
        yield (*head, *_between(spans, pager.left, len(text)))
        return
    for start, end in _wrapped(text, text_width):
        yield (*head, *_between(spans, start, end))


def _wrapped(text: str, width: int) -> Iterator[tuple[int, int]]:
    """Where the screen lines of a text start and end. A line ends after a word if it can."""
    start = 0
    while True:
        end = start + len(next(iter(chop_cells(text[start : start + width], width)), ""))
        if end == len(text):
            yield start, end
            return
        end = text.rfind(" ", start + width // 2, end) + 1 or end
        yield start, end
        start = end


def _between(spans: Sequence[Span], start: int, end: int) -> Iterator[Span]:
    """The part of a line from one character up to another."""
    offset = 0
    for text, style in spans:
        if part := text[max(0, start - offset) : max(0, end - offset)]:
            yield Span(part, style)
        offset += len(text)
