"""The pages of the dashboard, and the navigation between them."""

import math
from typing import Any, Final

from msgspec.structs import replace

from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources import tasks
from swarmlet.display.table import ListScope
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.dashboard import BoardRow
from swarmlet.tui.core import keymap
from swarmlet.tui.core.actions import row_name
from swarmlet.tui.core.lists import refresh_pane
from swarmlet.tui.core.state import (
    DashboardState,
    Effect,
    Notice,
    Page,
    Pager,
    PagerLine,
    Pane,
    StopLog,
)

# --- navigation ---------------------------------------------------------------------------------

#: The new state, and the effects to perform.
UpdateResult = tuple[DashboardState, tuple[Effect, ...]]

#: Seconds for which a notice is shown.
NOTICE: Final = 8.0


def key_context(state: DashboardState) -> str:
    """The context for key bindings: the name of the focused list, ``log``, or ``text``."""
    page = state.page
    if page.name == "log":
        return "log"
    return "text" if page.pager else page.panes[page.focus].table


def focused_pane(state: DashboardState) -> Pane | None:
    """The pane that has the cursor; None on a page without lists."""
    page = state.page
    return page.panes[page.focus] if page.panes else None


def with_page(state: DashboardState, page: Page) -> DashboardState:
    return replace(state, pages=(*state.pages[:-1], page))


def with_pane(state: DashboardState, changed: Pane) -> DashboardState:
    page = state.page
    panes = (*page.panes[: page.focus], changed, *page.panes[page.focus + 1 :])
    return with_page(state, replace(page, panes=panes))


def refresh_state(state: DashboardState) -> DashboardState:
    panes = tuple(refresh_pane(pane, state.displayed_cluster) for pane in state.page.panes)
    return with_page(state, replace(state.page, panes=panes))


def push_page(state: DashboardState, page: Page, *effects: Effect) -> UpdateResult:
    return refresh_state(replace(state, pages=(*state.pages, page))), effects


def switch_view(state: DashboardState, name: str) -> UpdateResult:
    """Switch to a view with its saved cursor and filter. Choosing the open view resets it."""
    root = state.pages[0] if state.pages else None
    saved_pages = {**state.left, root.name: root} if root else state.left
    page = (
        view_page(name) if root and root.name == name else saved_pages.get(name) or view_page(name)
    )
    return refresh_state(replace(state, pages=(page,), left=saved_pages)), _close_effects(
        *state.pages
    )


def pop_page(state: DashboardState) -> UpdateResult:
    if len(state.pages) < 2:
        return state, ()
    return refresh_state(replace(state, pages=state.pages[:-1])), _close_effects(state.page)


def _close_effects(*closed: Page) -> tuple[Effect, ...]:
    """The effects of closing pages: stop following a log that is no longer shown."""
    return (StopLog(),) if any(page.name == "log" for page in closed) else ()


def with_notice(state: DashboardState, text: str, style: str = "") -> DashboardState:
    """The dashboard's state with a temporary notice in the footer."""
    return replace(state, notice=Notice(text, style, state.clock + NOTICE))


def with_warning(state: DashboardState, text: str) -> DashboardState:
    """The state with a notice that stays until a key is pressed, so that it is not missed."""
    return replace(state, notice=Notice(text, "warn", math.inf))


# The pages of the views, and those that open from a row.

#: The lists of each view.
_LISTS: Final = {
    "overview": ("services", "nodes", "events"),
    "raft": ("members",),
}
#: For each table: the noun for one of its rows, and the list on that row's page.
INSIDE: Final = {
    "services": ("service", "tasks"),
    "nodes": ("node", "tasks"),
    "stacks": ("stack", "services"),
    "networks": ("network", "services"),
    "members": ("node", "tasks"),
    "volumes": ("volume", "backups"),
    "jobs": ("job", "runs"),
}


def view_page(view_name: str) -> Page:
    """The initial page of a view. The overview sorts services with problems to the top."""
    panes = tuple(Pane(table=table) for table in _LISTS.get(view_name, (view_name,)))
    if view_name == "overview":
        first = panes[0]
        panes = (replace(first, viewport=first.viewport._replace(sort="STATE")), *panes[1:])
    return Page(name=view_name, panes=panes)


def object_page(table: str, row: BoardRow) -> Page:
    kind, inner = INSIDE[table]
    scope = ListScope(kind, row_name(row) if kind == "volume" else row.id)
    return Page(
        name=kind, scope=scope, title=row_name(row), panes=(Pane(table=inner, scope=scope),)
    )


def log_page(table: str, row: Any, cluster: ClusterModel, number: int) -> Page:  # noqa: ANN401 - two kinds
    kind = table.removesuffix("s")
    title = tasks.unique_name(cluster, row) if table == "tasks" else row_name(row)
    pager = Pager(number=number, top=-1)
    return Page(name="log", scope=ListScope(kind, row.id), title=title, pager=pager)


def help_page(context: str, role: ClientRole) -> Page:
    """The help page: the keys of the current context, then the global keys."""
    binds = keymap.bindings_for(context, role)
    page_keys = [PagerLine(bind.help, keymap.format_keys(bind)) for bind in binds if bind.where]
    global_keys = [
        PagerLine(bind.help, keymap.format_keys(bind)) for bind in binds if not bind.where
    ]
    lines = (*page_keys, PagerLine(""), *global_keys)
    sources = tuple(dict.fromkeys(line.source for line in lines))
    pager = Pager(lines=lines, sources=sources, wrap=True, ended="esc: back")
    return Page(name="keys", title=f"keys for {context}", pager=pager)
