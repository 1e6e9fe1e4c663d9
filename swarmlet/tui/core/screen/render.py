"""The screen of a state: how the parts of a page share it, and what clicks mean."""

from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core import amounts, pager
from swarmlet.tui.core.cluster import ClusterModel
from swarmlet.tui.core.keys import MouseEvent
from swarmlet.tui.core.lists import TABLES
from swarmlet.tui.core.navigation import with_page
from swarmlet.tui.core.resources import events, services
from swarmlet.tui.core.resources.nodes import node_severity, node_state
from swarmlet.tui.core.screen import details, frame
from swarmlet.tui.core.state import (
    ClickTarget,
    DashboardMessage,
    DashboardState,
    KeyPressed,
    Pager,
    Pane,
    RowClicked,
)
from swarmlet.tui.core.table import TableContent, draw_table
from swarmlet.tui.core.text import EMPTY, Line, Span, boxed, fit_line, join_columns, rule

# --- layouts ------------------------------------------------------------------------------------
# How the parts of a page share its room.

#: From so many cells and lines on the overview has nodes and events below its services.
WIDE: Final = 100
TALL: Final = 28
#: Lines that a list has at least, whatever is above it.
MIN_LIST_LINES: Final = 8
#: Lines of the overview's charts, and events that it shows, if there is room.
HIGHEST: Final = 6
EVENTS: Final = 8
#: Rows that are judged for a list's title. Of thousands, the strip of tasks tells more.
COUNTED: Final = 500
#: Events in the last lines where there is no room for a list of them.
TICKER: Final = 3
#: The places of two lists on the overview, and the lines above the first row of a list.
_SERVICES: Final = 0
_NODES: Final = 1
_LIST_HEAD: Final = 2

#: First row and number of rows of a list that can be seen.
Window = tuple[int, int]


class Block(NamedTuple):
    """A part of a screen. Lines and spots count from its own corner."""

    lines: list[Line]
    windows: tuple[Window, ...]
    spots: tuple[ClickTarget, ...] = ()


def layout_page(state: DashboardState, width: int, height: int) -> Block:
    """What is between the head and the last line."""
    current = state.page
    if current.reader:
        return _text(state, current.reader, width, height)
    if current.name == "overview":
        is_large = width >= WIDE and height >= TALL
        return (
            _overview(state, width, height) if is_large else _small_overview(state, width, height)
        )
    head = (
        _raft(state.displayed_cluster)
        if current.name == "raft"
        else details.detail_lines(current.scope, state.displayed_cluster, width)
    )
    if current.scope.kind and not head and not current.panes[0].rows:
        head = [(Span(f" This {current.scope.kind} does not exist any more.", "warn"),)]
    if head and height > TALL:
        head = [*head, EMPTY]
    head = head[: max(0, height - MIN_LIST_LINES)]
    list_block = _list(state, 0, width, height - len(head))
    return _with_header(head, list_block)


def _with_header(head: list[Line], block: Block) -> Block:
    hotspots = tuple(hotspot._replace(y=hotspot.y + len(head)) for hotspot in block.spots)
    return Block([*head, *block.lines], block.windows, hotspots)


# -- lists -----------------------------------------------------------------------------------------


def _list(state: DashboardState, number: int, width: int, height: int) -> Block:
    """A list with its title."""
    current = state.page
    pane, focused = current.panes[number], number == current.focus
    viewport = pane.look if focused else pane.look._replace(cursor=-1)
    sheet = TableContent(TABLES[pane.table], state.displayed_cluster, pane.rows, viewport, width)
    drawn = draw_table(sheet, pane.wants, max(2, height - 1))
    style = "title" if focused or len(current.panes) == 1 else "quiet"
    head = rule(
        pane.table.capitalize(), _summary(pane, state.displayed_cluster), width, style=style
    )
    hotspots = (
        ClickTarget(y, 0, width, RowClicked(number, row)) for y, row in enumerate(drawn.rows, 2)
    )
    return Block([head, *drawn.lines], ((drawn.top, len(set(drawn.rows))),), tuple(hotspots))


def _summary(pane: Pane, cluster: ClusterModel) -> str:
    """How many there are, how they are, and why not all are shown."""
    viewport = pane.look
    parts = [f"{len(pane.rows):,}".replace(",", " ")]
    table = TABLES[pane.table]
    problem_count = sum(bool(table.severity(cluster, row)) for row in pane.rows[:COUNTED])
    if problem_count and not table.stream:
        parts.append(f"{problem_count} with problems")
    if pane.sought:
        parts.append(f"filter {one_line(pane.sought)}")
    if pane.troubled:
        parts.append("only with problems")
    if pane.scope.past:
        parts.append("with ended tasks")
    if viewport.marks:
        parts.append(f"{len(viewport.marks)} marked")
    return " · ".join(parts)


# -- the overview ----------------------------------------------------------------------------------


def _overview(state: DashboardState, width: int, height: int) -> Block:
    """Charts, services, nodes beside events, and all tasks in one line."""
    cluster = state.displayed_cluster
    services_need = 3 + sum(
        2 if services.service_note(cluster, row) else 1 for row in cluster.services.values()
    )
    lower_need = max(len(cluster.nodes), EVENTS) + 3
    spare = height - 4 - services_need - lower_need
    head = [*details.cluster_charts(cluster, width, max(2, min(HIGHEST, spare))), EMPTY]
    available = height - len(head) - 1
    lower = max(min(lower_need, available // 2), available - services_need)
    top = _list(state, 0, width, available - lower)
    upper = [*top.lines, *[EMPTY] * (available - lower - len(top.lines))]
    half = (width - 2) // 2
    nodes, event_block = (_list(state, n, half, lower - 1) for n in (1, 2))
    bottom = join_columns([(nodes.lines, half), (event_block.lines, width - 2 - half)])
    bottom += [EMPTY] * (lower - len(bottom))
    lines = [*head, *upper, *bottom, details.task_state_bar(cluster, width)]
    start = len(head) + len(upper)
    hotspots = [hotspot._replace(y=hotspot.y + len(head)) for hotspot in top.spots]
    hotspots += [hotspot._replace(y=hotspot.y + start) for hotspot in nodes.spots]
    hotspots += [
        hotspot._replace(y=hotspot.y + start, left=half + 2, right=width)
        for hotspot in event_block.spots
    ]
    return Block(lines, (*top.windows, *nodes.windows, *event_block.windows), tuple(hotspots))


def _small_overview(state: DashboardState, width: int, height: int) -> Block:
    """Between a line of charts and the last events: the services, and the nodes if there is room.

    Another list that has the focus and finds no room below the services takes their place.
    """
    cluster, focus = state.displayed_cluster, state.page.focus
    block = Block([details.cluster_line(cluster, width)], ())
    foot = [*_ticker(cluster), details.task_state_bar(cluster, width)] if height > 14 else []
    room = height - 1 - len(foot)
    lists = {_SERVICES: _list(state, _SERVICES, width, room)}
    rest = room - len(lists[_SERVICES].lines)
    if focus == _SERVICES and rest > _LIST_HEAD:
        lists[_NODES] = _list(_scrolled_to_trouble(state), _NODES, width, rest)
    elif focus != _SERVICES:
        focused = _list(state, focus, width, room)
        lists = (lists if len(focused.lines) <= rest else {}) | {focus: focused}
    windows = [(pane.look.top, pane.height) for pane in state.page.panes]
    for number, part in lists.items():
        windows[number] = part.windows[0]
        below = _with_header(block.lines, part)
        block = Block(below.lines, (), block.spots + below.spots)
    rest = height - len(block.lines) - len(foot)
    filler = [_node_line(cluster, width)] if rest and lists.keys() == {_SERVICES} else []
    filler += [EMPTY] * (rest - len(filler))
    return Block([*block.lines, *filler, *foot], tuple(windows), block.spots)


def _scrolled_to_trouble(state: DashboardState) -> DashboardState:
    """The overview with its list of nodes at the first one that has a problem."""
    panes, cluster = list(state.page.panes), state.displayed_cluster
    pane = panes[_NODES]
    top = next((n for n, row in enumerate(pane.rows) if TABLES["nodes"].severity(cluster, row)), 0)
    panes[_NODES] = replace(pane, look=pane.look._replace(top=top))
    return with_page(state, replace(state.page, panes=tuple(panes)))


def _node_line(cluster: ClusterModel, width: int) -> Line:
    """The nodes where there is no room for a list; those with problems first."""
    rows = sorted(cluster.nodes.values(), key=lambda n: (not node_severity(cluster, n), n.name))
    spans = [Span(" Nodes", "quiet")]
    for row in rows[:width]:
        state = node_state(cluster, row)
        spans += [Span(f"  {one_line(row.name)} "), state]
    return fit_line(spans, width)


def _ticker(cluster: ClusterModel) -> list[Line]:
    lines: list[Line] = []
    for event in islice(reversed(cluster.events), TICKER):
        time_text = events.format_time(event.at, cluster.zone)
        text = one_line(f"{event.name} {event.text}")
        lines.append(
            (Span("! " if event.bad else "  ", "bad"), Span(f"{time_text} ", "dim"), Span(text))
        )
    return lines


# -- the others ------------------------------------------------------------------------------------


def _raft(cluster: ClusterModel) -> list[Line]:
    raft = cluster.raft
    count = sum(node.manager for node in cluster.nodes.values())
    facts = (
        ("term", f"{raft.term}"),
        ("commit", f"{raft.commit}, last snapshot at {raft.snapshot}"),
        ("log", f"{raft.log_bytes / 1024:.0f} KiB since the snapshot"),
        ("quorum", f"{count // 2 + 1} of {count} managers; {max(0, count - 1) // 2} may fail"),
    )
    return [(Span(f" {key:<9}", "dim"), Span(value)) for key, value in facts]


def _text(state: DashboardState, reader: Pager, width: int, height: int) -> Block:
    """A log, or what a command said."""
    current = state.page
    head = (
        details.detail_lines(current.scope, state.displayed_cluster, width)
        if current.scope.kind == "task"
        else []
    )
    drawn = pager.draw_text(reader, width, height - len(head) - 1)
    parts = [amounts.format_count(len(reader.lines), "line")]
    if reader.sought:
        parts.append(f"filter {one_line(reader.sought)}")
    parts.append(reader.ended or ("following" if reader.top < 0 else "paused: f to follow"))
    title = "Log" if current.name == "log" else current.name.capitalize()
    lines = [*head, rule(title, " · ".join(filter(None, parts)), width), *drawn.lines]
    if not reader.lines and not reader.ended:
        lines.append((Span("   nothing yet", "dim"),))
    return Block(lines, ((drawn.first, drawn.number),))


# --- screen -------------------------------------------------------------------------------------

#: Below this nothing can be shown that helps anybody.
MIN_SCREEN_SIZE: Final = (40, 8)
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
    if width < MIN_SCREEN_SIZE[0] or height < MIN_SCREEN_SIZE[1]:
        message = f"too small: {MIN_SCREEN_SIZE[0]}x{MIN_SCREEN_SIZE[1]} is needed"
        lines = [(Span(message),), *[EMPTY] * (height - 1)]
        return Screen([fit_line(line, width) for line in lines])
    tabs, tab_spots = frame.tabs(state)
    foot, foot_spots = frame.footer(state)
    top: list[Line] = [frame.header(state), tabs]
    if problem := frame.outage_banner(state):
        top += boxed(*problem, width, style="bad")[: height - MIN_SCREEN_SIZE[1]]
    body_height = height - len(top) - 1
    body = layout_page(state, width, body_height)
    lines = [fit_line(line, width) for line in body.lines[:body_height]]
    lines += [fit_line(EMPTY, width)] * (body_height - len(lines))
    if state.is_offline:
        lines = [tuple(Span(span.text, "dim") for span in line) for line in lines]
    hotspots = [
        hotspot._replace(y=hotspot.y + offset)
        for offset, group in ((1, tab_spots), (height - 1, foot_spots), (len(top), body.spots))
        for hotspot in group
    ]
    return Screen(frame.overlay_dialog(state, [*top, *lines, foot]), body.windows, tuple(hotspots))


def render_full_page(state: DashboardState, width: int) -> list[Line]:
    """All rows of a page, for reading them elsewhere: no keys, no cursor, no empty lines twice."""
    page = state.page
    rows = sum(
        len(pane.rows) for pane in page.panes if pane.table != "events" or len(page.panes) == 1
    )
    body = layout_page(state, width, 2 * rows + TALL)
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
