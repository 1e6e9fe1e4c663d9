"""Renders the dashboard's state into a screen, and maps mouse clicks to messages."""

from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.display import amounts
from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import AnyRead
from swarmlet.display.resources.nodes import node_severity, node_state
from swarmlet.display.table import AnyTable
from swarmlet.display.times import local_text, local_time
from swarmlet.model.quantities import format_bytes, format_duration
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.keys import MouseEvent
from swarmlet.tui.core.lists import TABLES
from swarmlet.tui.core.navigation import with_page
from swarmlet.tui.core.pager import draw_text, search_word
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
from swarmlet.tui.core.text import EMPTY, Line, boxed, fit_line, join_columns, rule, wrap_text

# --- layouts ------------------------------------------------------------------------------------
# How the parts of a page share its room.

#: From this width and height on, the overview has nodes and events below its services.
WIDE: Final = 100
TALL: Final = 28
#: Lines that a list gets if it needs them, whatever is above it.
MIN_LIST_LINES: Final = 8
#: Lines of the overview's charts, and events that it shows, if there is room.
CHART_HEIGHT: Final = 6
EVENTS: Final = 8
#: Rows that are checked for the count of problems in a list's title; thousands would be slow.
COUNTED: Final = 500
#: Events in the last lines where there is no room for a list of them.
TICKER: Final = 3
#: The indexes of two lists on the overview, and the lines above the first row of a list.
_SERVICES: Final = 0
_NODES: Final = 1
_LIST_HEAD: Final = 2
#: The most lines that say why a list may be wrong.
_DOUBT_LINES: Final = 3

#: The first visible row of a list, and the number of visible rows.
Window = tuple[int, int]


class Block(NamedTuple):
    """A rendered screen or a part of one. Click targets are relative to its top left corner."""

    lines: list[Line]
    windows: tuple[Window, ...] = ()
    targets: tuple[ClickTarget, ...] = ()


def layout_page(state: DashboardState, width: int, height: int) -> Block:
    current = state.page
    if current.pager:
        return _render_pager(state, current.pager, width, height)
    if current.name == "overview":
        if width >= WIDE and height >= TALL:
            return _render_overview(state, width, height)
        return _small_overview(state, width, height)
    head = (
        _raft_lines(state.displayed_cluster)
        if current.name == "raft"
        else details.detail_lines(current.scope, state.displayed_cluster, width)
    )
    is_read = TABLES[current.panes[0].table].source(current.scope) is not None
    if current.scope.kind and not (head or current.panes[0].rows or is_read):
        head = [(Span(f" This {current.scope.kind} does not exist any more.", "warn"),)]
    needed = len(_render_list(state, 0, width, MIN_LIST_LINES).lines)
    room = max(0, height - needed)
    if len(head) > room:
        hint = (Span(" i", "key"), Span(f" shows {len(head) - room + 1} more lines", "dim"))
        head = [*head[: room - 1], hint] if room else []
    elif head and height > TALL and len(head) < room:
        head = [*head, EMPTY]
    list_block = _render_list(state, 0, width, height - len(head))
    return _with_header(head, list_block)


def page_reads(state: DashboardState) -> set[AnyRead]:
    """The API requests that the open pages need, besides the stream of rows."""
    # Those below the visible page count too, or each way back would repeat a costly read.
    reads: set[AnyRead] = set()
    for page in state.pages:
        if not page.pager:
            reads.update(filter(None, (TABLES[p.table].source(p.scope) for p in page.panes)))
            reads.update(details.reads(page.scope, state.cluster))
    return reads


def _with_header(head: list[Line], block: Block) -> Block:
    targets = tuple(target._replace(y=target.y + len(head)) for target in block.targets)
    return Block([*head, *block.lines], block.windows, targets)


# -- lists -----------------------------------------------------------------------------------------


def _render_list(state: DashboardState, number: int, width: int, height: int) -> Block:
    """Render one list of the current page, with its title line."""
    current = state.page
    pane = current.panes[number]
    focused = number == current.focus
    viewport = pane.viewport if focused else pane.viewport._replace(cursor=-1)
    table, doubts = _with_doubts(pane, state.displayed_cluster)
    warnings = [
        (Span(" ! ", "warn"), Span(text))
        for text in wrap_text(" · ".join(doubts), width - 3, _DOUBT_LINES)
    ]
    content = TableContent(table, state.displayed_cluster, pane.rows, viewport, width)
    drawn = draw_table(content, pane.widths, max(2, height - 1 - len(warnings)))
    style = "title" if focused or len(current.panes) == 1 else "quiet"
    head = rule(
        pane.table.capitalize(), _list_summary(pane, state.displayed_cluster), width, style=style
    )
    targets = (
        ClickTarget(y, 0, width, RowClicked(number, row))
        for y, row in enumerate(drawn.rows, _LIST_HEAD + len(warnings))
    )
    lines = [head, *warnings, *drawn.lines]
    return Block(lines, ((drawn.top, len(set(drawn.rows))),), tuple(targets))


def _with_doubts(pane: Pane, cluster: ClusterModel) -> tuple[AnyTable, list[str]]:
    """A pane's table, with warnings if its rows may be old or incomplete.

    The table is called empty only after the API has answered.
    """
    table = TABLES[pane.table]
    read = table.source(pane.scope)
    if read is None:
        return table, []
    result = cluster.results.get(read.path)
    if result is None:
        return table._replace(empty="loading …"), []
    if result.value is None:
        return table._replace(empty=""), [result.error]
    if result.error:
        return table, [f"this may be old: {result.error}"]
    return table, list(getattr(result.value, "warnings", ()))


def _list_summary(pane: Pane, cluster: ClusterModel) -> str:
    """The note in a list's title: the numbers of rows, problems and marks, and any filters."""
    viewport = pane.viewport
    parts = [f"{len(pane.rows):,}".replace(",", " ")]
    table = TABLES[pane.table]
    problem_count = sum(bool(table.severity(cluster, row)) for row in pane.rows[:COUNTED])
    if problem_count and not table.stream and pane.table != "problems":
        parts.append(f"{problem_count} with problems")
    if pane.query:
        parts.append(f"filter {one_line(pane.query)}")
    if pane.only_problems:
        parts.append("only with problems")
    if pane.scope.past:
        parts.append("with ended tasks")
    if viewport.marks:
        parts.append(f"{len(viewport.marks)} marked")
    return " · ".join(parts)


# -- the overview ----------------------------------------------------------------------------------


def _render_overview(state: DashboardState, width: int, height: int) -> Block:
    """Render the large overview: charts, services, nodes beside events, and the task bar."""
    cluster = state.displayed_cluster
    services_need = 1 + len(_render_list(state, _SERVICES, width, height).lines)
    lower_need = max(len(cluster.nodes), EVENTS) + 3
    spare = height - 4 - services_need - lower_need
    head = [*details.cluster_charts(cluster, width, max(2, min(CHART_HEIGHT, spare))), EMPTY]
    available = height - len(head) - 1
    lower = max(min(lower_need, available // 2), available - services_need)
    top = _render_list(state, 0, width, available - lower)
    upper = [*top.lines, *[EMPTY] * (available - lower - len(top.lines))]
    half = (width - 2) // 2
    nodes, event_block = (_render_list(state, n, half, lower - 1) for n in (1, 2))
    bottom = join_columns([(nodes.lines, half), (event_block.lines, width - 2 - half)])
    bottom += [EMPTY] * (lower - len(bottom))
    lines = [*head, *upper, *bottom, details.task_state_bar(cluster, width)]
    start = len(head) + len(upper)
    targets = [target._replace(y=target.y + len(head)) for target in top.targets]
    targets += [target._replace(y=target.y + start) for target in nodes.targets]
    targets += [
        target._replace(y=target.y + start, left=half + 2, right=width)
        for target in event_block.targets
    ]
    return Block(lines, (*top.windows, *nodes.windows, *event_block.windows), tuple(targets))


def _small_overview(state: DashboardState, width: int, height: int) -> Block:
    """Render the small overview: sparklines, services, nodes if there is room, and events.

    A focused list that does not fit below the services replaces them.
    """
    cluster = state.displayed_cluster
    focus = state.page.focus
    block = Block([details.cluster_line(cluster, width)])
    foot = [*_ticker_lines(cluster), details.task_state_bar(cluster, width)] if height > 14 else []
    room = height - 1 - len(foot)
    lists = {_SERVICES: _render_list(state, _SERVICES, width, room - 1)}  # one for the nodes
    rest = room - len(lists[_SERVICES].lines)
    if focus == _SERVICES and rest > _LIST_HEAD:
        lists[_NODES] = _render_list(_scrolled_to_trouble(state), _NODES, width, rest)
    elif focus != _SERVICES:
        focused = _render_list(state, focus, width, room)
        lists = (lists if len(focused.lines) <= rest else {}) | {focus: focused}
    windows = [(pane.viewport.top, pane.height) for pane in state.page.panes]
    for number, part in lists.items():
        windows[number] = part.windows[0]
        below = _with_header(block.lines, part)
        block = Block(below.lines, (), block.targets + below.targets)
    rest = height - len(block.lines) - len(foot)
    filler = [_node_line(cluster, width)] if rest and lists.keys() == {_SERVICES} else []
    filler += [EMPTY] * (rest - len(filler))
    return Block([*block.lines, *filler, *foot], tuple(windows), block.targets)


def _scrolled_to_trouble(state: DashboardState) -> DashboardState:
    """Scroll the overview's node list to the first node with a problem."""
    panes = list(state.page.panes)
    cluster = state.displayed_cluster
    pane = panes[_NODES]
    top = next((n for n, row in enumerate(pane.rows) if TABLES["nodes"].severity(cluster, row)), 0)
    panes[_NODES] = replace(pane, viewport=pane.viewport._replace(top=top))
    return with_page(state, replace(state.page, panes=tuple(panes)))


def _node_line(cluster: ClusterModel, width: int) -> Line:
    """All nodes in one line, those with problems first, for when a list does not fit."""
    rows = sorted(cluster.nodes.values(), key=lambda n: (not node_severity(cluster, n), n.name))
    spans = [Span(" Nodes", "quiet")]
    for row in rows[:width]:
        state = node_state(cluster, row)
        spans += [Span(f"  {one_line(row.name)} "), state]
    return fit_line(spans, width)


def _ticker_lines(cluster: ClusterModel) -> list[Line]:
    lines: list[Line] = []
    for event in islice(reversed(cluster.events), TICKER):
        time_text = local_time(cluster, event.at)
        text = one_line(f"{event.name} {local_text(cluster, event.text)}")
        lines.append(
            (Span("! " if event.bad else "  ", "bad"), Span(f"{time_text} ", "dim"), Span(text))
        )
    return lines


# -- the others ------------------------------------------------------------------------------------


def _raft_lines(cluster: ClusterModel) -> list[Line]:
    raft = cluster.raft
    count = sum(node.manager for node in cluster.nodes.values())
    facts = (
        ("term", f"{raft.term}"),
        ("commit", f"{raft.commit}, last snapshot at {raft.snapshot}"),
        ("log", f"{format_bytes(raft.log_bytes)} since the snapshot"),
        ("quorum", f"{count // 2 + 1} of {count} managers; {max(0, count - 1) // 2} may fail"),
    )
    return [(Span(f" {key:<9}", "dim"), Span(value)) for key, value in facts]


def _render_pager(state: DashboardState, pager: Pager, width: int, height: int) -> Block:
    current = state.page
    head = (
        details.detail_lines(current.scope, state.displayed_cluster, width)
        if current.scope.kind == "task"
        else []
    )
    drawn = draw_text(pager, state.displayed_cluster, width, height - len(head) - 1)
    parts = [amounts.format_count(len(pager.lines), "line")]
    if pager.period:
        parts.append(f"since {format_duration(pager.period)} ago")
    if pager.query:
        parts.append(f"filter {one_line(pager.query)}")
    if pager.query and current.name == "log":
        parts.append(_search_range(pager))
    parts.append(pager.ended or ("following" if pager.top < 0 else "paused: f to follow"))
    title = "Log" if current.name == "log" else current.name.capitalize()
    lines = [*head, rule(title, " · ".join(filter(None, parts)), width), *drawn.lines]
    if not pager.lines and not pager.ended:
        lines.append((Span("   nothing yet", "dim"),))
    return Block(lines, ((drawn.first, drawn.number),))


def _search_range(pager: Pager) -> str:
    if pager.query != pager.searched:
        return "enter: search further back"
    if pager.period:
        return ""
    return "in the whole log" if search_word(pager) else "in the last 10 000 lines"


# --- screen -------------------------------------------------------------------------------------

#: The smallest usable screen, in columns and lines.
MIN_SCREEN_SIZE: Final = (40, 8)
#: Rows that a turn of the wheel moves by.
WHEEL: Final = 3


def render_screen(state: DashboardState) -> Block:
    """Render the whole screen, with exactly the terminal's width and height."""
    width, height = state.size
    if width < MIN_SCREEN_SIZE[0] or height < MIN_SCREEN_SIZE[1]:
        message = f"too small: {MIN_SCREEN_SIZE[0]}x{MIN_SCREEN_SIZE[1]} is needed"
        lines = [(Span(message),), *[EMPTY] * (height - 1)]
        return Block([fit_line(line, width) for line in lines])
    tabs, tab_targets = frame.tabs(state)
    foot, foot_targets = frame.footer(state)
    top: list[Line] = [frame.header(state), *tabs]
    if problem := frame.outage_banner(state):
        top += boxed(*problem, width, style="bad")[: max(0, height - len(top) - 6)]
    body_height = height - len(top) - 1
    body = layout_page(state, width, body_height)
    lines = [fit_line(line, width) for line in body.lines[:body_height]]
    lines += [fit_line(EMPTY, width)] * (body_height - len(lines))
    if state.is_offline:
        lines = [tuple(Span(span.text, "dim") for span in line) for line in lines]
    groups = ((1, tab_targets), (height - 1, foot_targets), (len(top), body.targets))
    targets = [t._replace(y=t.y + offset) for offset, group in groups for t in group]
    # A long notice covers the last rows, so that the page does not jump.
    screen = [*top, *lines][: height - len(foot)] + foot
    return Block(frame.overlay_dialog(state, screen), body.windows, tuple(targets))


def render_full_page(state: DashboardState, width: int) -> list[Line]:
    """Render all rows of a page for printing, without key hints, cursor or repeated blanks."""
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


def hit_test(drawn: Block, mouse: MouseEvent) -> tuple[DashboardMessage, ...]:
    """Translate a mouse click or a turn of the wheel into dashboard messages."""
    if mouse.button in ("up", "down"):
        return (KeyPressed(mouse.button),) * WHEEL
    targets = (s for s in drawn.targets if s.y == mouse.y and s.left <= mouse.x < s.right)
    return tuple(target.message for target in targets)[:1]
