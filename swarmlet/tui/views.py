"""The screen of a state: its lines, what of each list is in them, and what clicks mean. Pure."""

from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.tui import frame, layouts, panels
from swarmlet.tui.keys import MouseEvent
from swarmlet.tui.layouts import Window
from swarmlet.tui.state import ClickTarget, DashboardMessage, DashboardState, KeyPressed
from swarmlet.tui.text import EMPTY, Line, Span, boxed, fit_line

#: Below this nothing can be shown that helps anybody.
LEAST: Final = (40, 8)
#: Rows that a turn of the wheel moves by.
WHEEL: Final = 3


class Screen(NamedTuple):
    """What is shown, what of each list that is, and where one can click."""

    lines: list[Line]
    windows: tuple[Window, ...] = ()
    spots: tuple[ClickTarget, ...] = ()


def render_screen(state: DashboardState) -> Screen:
    """The whole screen: exactly as many lines and cells as there are."""
    width, height = state.size
    if width < LEAST[0] or height < LEAST[1]:
        message = f"too small: {LEAST[0]}x{LEAST[1]} is needed"
        lines = [(Span(message),), *[EMPTY] * (height - 1)]
        return Screen([fit_line(line, width) for line in lines])
    tabs, tab_spots = frame.tabs(state)
    foot, foot_spots = frame.footer(state)
    top: list[Line] = [frame.header(state), tabs]
    if problem := frame.outage_banner(state):
        top += boxed(*problem, width, style="bad")[: height - LEAST[1]]
    body_height = height - len(top) - 1
    body = layouts.layout_page(state, width, body_height)
    lines = [fit_line(line, width) for line in body.lines[:body_height]]
    lines += [fit_line(EMPTY, width)] * (body_height - len(lines))
    if state.is_offline:
        lines = [tuple(Span(span.text, "dim") for span in line) for line in lines]
    hotspots = [
        hotspot._replace(y=hotspot.y + offset)
        for offset, group in ((1, tab_spots), (height - 1, foot_spots), (len(top), body.spots))
        for hotspot in group
    ]
    return Screen(panels.overlay_dialog(state, [*top, *lines, foot]), body.windows, tuple(hotspots))


def render_full_page(state: DashboardState, width: int) -> list[Line]:
    """All rows of a page, for reading them elsewhere: no keys, no cursor, no empty lines twice."""
    page = state.page
    rows = sum(
        len(pane.rows) for pane in page.panes if pane.table != "events" or len(page.panes) == 1
    )
    body = layouts.layout_page(state, width, 2 * rows + layouts.TALL)
    lines = [frame.header(replace(state, size=(width, 0))), EMPTY]
    for line in body.lines:
        blank = not any(span.text.strip() for span in line)
        if not (blank and lines[-1] == EMPTY):
            lines.append(EMPTY if blank else _without_cursor(line))
    return lines


def _without_cursor(line: Line) -> Line:
    return tuple(Span(span.text.replace("▸", " ", 1), span.style) for span in line)


def hit_test(drawn: Screen, mouse: MouseEvent) -> tuple[DashboardMessage, ...]:
    """What a click or the wheel means."""
    if mouse.button in ("up", "down"):
        return (KeyPressed(mouse.button),) * WHEEL
    hotspots = (s for s in drawn.spots if s.y == mouse.y and s.left <= mouse.x < s.right)
    return tuple(hotspot.message for hotspot in hotspots)[:1]
