"""Text under one's eyes: logs that go on, and answers that do not. Pure."""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.tui import filters
from swarmlet.tui.state import LinesReceived, Pager, PagerLine

#: Lines of a log that are kept: what one scrolls back to.
KEPT: Final = 10_000
#: Cells by which long lines are moved aside.
ASIDE: Final = 20


def append_lines(reader: Pager, batch: LinesReceived) -> Pager:
    """A reader with what came."""
    lines = (reader.lines + batch.lines)[-KEPT:]
    lost = len(reader.lines) + len(batch.lines) - len(lines)
    top = reader.top if reader.top < 0 else max(0, reader.top - lost)
    sources = tuple(dict.fromkeys([*reader.speakers, *(line.who for line in batch.lines)]))
    end_message = batch.ended or reader.ended
    return replace(reader, lines=lines, top=top, ended=end_message, speakers=sources)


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
    step = ASIDE if key == "right" else -ASIDE
    return replace(reader, left=max(0, reader.left + step))


def export_text(reader: Pager) -> str:
    """What a file with this text has."""
    return "".join(f"{' '.join(filter(None, _parts(line)))}\n" for line in visible_lines(reader))


def _parts(line: PagerLine) -> Iterator[str]:
    yield line.time
    yield f"{line.who} |" if line.who else ""
    yield line.text
