"""The screen as text and as a picture."""

import io
from collections.abc import Sequence

from rich.console import Console
from rich.text import Text

from swarmlet.tui.text import Line
from swarmlet.tui.theme import Theme


def to_text(lines: Sequence[Line], theme: Theme) -> str:
    """Lines without styles."""
    rows = ("".join(part for part, _ in theme.printable_spans(line)).rstrip() for line in lines)
    return "".join(f"{row}\n" for row in rows)


def to_svg(lines: Sequence[Line], theme: Theme, *, title: str) -> str:
    """A picture of the lines."""
    width = max(sum(len(part) for part, _ in theme.printable_spans(line)) for line in lines)
    console = Console(
        record=True, width=width, file=io.StringIO(), force_terminal=True, color_system="standard",
        legacy_windows=False, markup=False, highlight=False,
    )  # fmt: skip
    for line in lines:
        parts = [(part, theme.style(style)) for part, style in theme.printable_spans(line)]
        console.print(Text.assemble(*parts, no_wrap=True, overflow="crop"))
    return console.export_svg(title=title, unique_id="swarmlet")
