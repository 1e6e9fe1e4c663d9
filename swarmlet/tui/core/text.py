"""Styled text for the screen, truncated and padded to widths in terminal cells. Pure.

Control characters in text from the cluster never reach the terminal.
"""

from collections.abc import Iterable, Sequence
from textwrap import wrap
from typing import Final

from rich.cells import cell_len, set_cell_size

from swarmlet.display.cells import Span
from swarmlet.runtime.plain_text import one_line

CUT: Final = "…"


Line = tuple[Span, ...]

EMPTY: Final[Line] = ()


def display_width(text: str) -> int:
    """The width of a text in terminal cells."""
    return len(text) if text.isascii() else cell_len(text)


def truncate(text: str, width: int) -> str:
    """Truncate a text to ``width`` cells, with an ellipsis at the end."""
    text = one_line(text)
    if display_width(text) <= width:
        return text
    return set_cell_size(text, width - 1) + CUT if width > 0 else ""


def keep_end(text: str, width: int) -> str:
    """Truncate a text to its last ``width`` cells, with an ellipsis at the beginning."""
    text = one_line(text)
    if display_width(text) <= width:
        return text
    while text and display_width(text) >= width:
        text = text[1:]
    return CUT + text


def wrap_text(text: str, width: int, max_lines: int) -> list[str]:
    """Break a text between words. If it needs more lines, the last one ends with an ellipsis."""
    lines = wrap(one_line(text), max(1, width), break_on_hyphens=False)
    if len(lines) > max_lines:
        lines[max_lines - 1 :] = [truncate(" ".join(lines[max_lines - 1 :]), width)]
    return lines


def fit_text(text: str, width: int, *, right: bool = False) -> str:
    """Truncate or pad a text to exactly ``width`` cells."""
    text = truncate(text, width)
    gap = " " * (width - display_width(text))
    return gap + text if right else text + gap


def line_width(line: Iterable[Span]) -> int:
    """The width of a line of spans in terminal cells."""
    return sum(display_width(span.text) for span in line)


def fit_line(line: Sequence[Span], width: int) -> Line:
    """Truncate or pad a line of spans to exactly ``width`` cells."""
    used_width = line_width(line)
    if used_width <= width:
        return (*line, Span(" " * (width - used_width))) if used_width < width else tuple(line)
    spans: list[Span] = []
    for span in line:
        span_width = display_width(span.text)
        if span_width >= width:
            spans.append(Span(truncate(span.text, width), span.style))
            break
        spans.append(span)
        width -= span_width
    return tuple(spans)


def justify(left: Sequence[Span], right: Sequence[Span], width: int) -> Line:
    """A line with a left-aligned and a right-aligned part. The left one is truncated first."""
    rest = width - line_width(right)
    if rest <= 0:
        return fit_line(right, width)
    return (*fit_line(left, rest), *right)


def join_columns(blocks: Sequence[tuple[Sequence[Line], int]]) -> list[Line]:
    """Place blocks of lines side by side, each at its given width, two cells apart."""
    height = max((len(lines) for lines, _ in blocks), default=0)
    result: list[Line] = []
    for number in range(height):
        line: list[Span] = []
        for lines, width in blocks:
            if line:
                line.append(Span("  "))
            line += fit_line(lines[number] if number < len(lines) else EMPTY, width)
        result.append(tuple(line))
    return result


def rule(title: str, note: str, width: int, *, style: str = "title") -> Line:
    """A section heading: the title, a horizontal rule, and a note at the right."""
    left = (Span(f" {one_line(title)} ", style),)
    right = (Span(f" {one_line(note)} ", "dim"), Span("─", "line")) if note else ()
    rest = width - line_width(left) - line_width(right)
    if rest < 0:
        return fit_line(left, width)
    return (*left, Span("─" * rest, "line"), *right)


def boxed(title: str, lines: Sequence[Line], width: int, *, style: str = "title") -> list[Line]:
    """Draw lines inside a titled box that is ``width`` cells wide."""
    inner = width - 4
    head = truncate(title, inner - 2)
    side = Span("│", "line")
    line = Span(" " + "─" * (width - display_width(head) - 5) + "╮", "line")
    top = (Span("╭─ ", "line"), Span(head, style), line)
    body = [(side, Span(" "), *fit_line(line, inner), Span(" "), side) for line in lines]
    return [top, *body, (Span("╰" + "─" * (width - 2) + "╯", "line"),)]


def overlay(screen: Sequence[Line], lines: Sequence[Line], top: int, left: int) -> list[Line]:
    """Draw a block of lines over a screen, at a row and a column."""
    result = list(screen)
    for number, line in enumerate(lines, top):
        if 0 <= number < len(result):
            background = result[number]
            right = left + line_width(line)
            result[number] = (
                *_slice_line(background, 0, left),
                *line,
                *_slice_line(background, right, line_width(background)),
            )
    return result


def _slice_line(line: Line, start: int, end: int) -> Line:
    """Slice a line by cell positions. Half of a wide character becomes a blank."""
    spans: list[Span] = []
    column = 0
    for text, style in line:
        if column + display_width(text) > start and column < end:
            first = max(0, start - column)
            stop = min(display_width(text), end - column)
            spans.append(Span(_slice_text(text, first, stop), style))
        column += display_width(text)
    return tuple(spans)


def _slice_text(text: str, start: int, end: int) -> str:
    if text.isascii():
        return text[start:end]
    head = set_cell_size(text, end)
    skipped = len(set_cell_size(text, start).rstrip()) if start else 0
    tail = head[skipped:]
    while display_width(tail) > end - start:
        tail = tail[1:]
    return " " * (end - start - display_width(tail)) + tail
