"""The pages of the dashboard, and the steps from one to another."""

from typing import Any, Final

from msgspec.structs import replace

from swarmlet.model.board import BoardRow
from swarmlet.tui.core import keymap
from swarmlet.tui.core.actions import row_name
from swarmlet.tui.core.cluster import ClusterModel
from swarmlet.tui.core.lists import refresh_pane
from swarmlet.tui.core.resources import tasks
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
from swarmlet.tui.core.table import ListScope

# --- navigation ---------------------------------------------------------------------------------

#: The state after a step, and what is to be done.
UpdateResult = tuple[DashboardState, tuple[Effect, ...]]

#: Seconds for which a line for the user stays.
NOTICE: Final = 8.0


def key_context(state: DashboardState) -> str:
    """What keys are about: the list with the cursor, or ``text``."""
    page = state.page
    return "text" if page.reader else page.panes[page.focus].table


def focused_pane(state: DashboardState) -> Pane | None:
    """The list with the cursor."""
    page = state.page
    return page.panes[page.focus] if page.panes else None


def with_page(state: DashboardState, page: Page) -> DashboardState:
    """The same with another page on top."""
    return replace(state, pages=(*state.pages[:-1], page))


def with_pane(state: DashboardState, changed: Pane) -> DashboardState:
    """The same with another list under the cursor."""
    page = state.page
    panes = (*page.panes[: page.focus], changed, *page.panes[page.focus + 1 :])
    return with_page(state, replace(page, panes=panes))


def refresh_state(state: DashboardState) -> DashboardState:
    """The same with the rows of now in all lists that are shown."""
    return with_page(state, refresh_page(state.page, state.displayed_cluster))


def push_page(state: DashboardState, page: Page, *effects: Effect) -> UpdateResult:
    """One page further in."""
    return refresh_state(replace(state, pages=(*state.pages, page))), effects


def switch_view(state: DashboardState, name: str) -> UpdateResult:
    """Another view, as it was left."""
    root = state.pages[0] if state.pages else None
    saved_pages = {**state.left, root.name: root} if root else state.left
    page = (
        view_page(name) if root and root.name == name else saved_pages.get(name) or view_page(name)
    )
    return refresh_state(replace(state, pages=(page,), left=saved_pages)), _close_effects(
        *state.pages
    )


def pop_page(state: DashboardState) -> UpdateResult:
    """One page back."""
    if len(state.pages) < 2:
        return state, ()
    return refresh_state(replace(state, pages=state.pages[:-1])), _close_effects(state.page)


def _close_effects(*closed: Page) -> tuple[Effect, ...]:
    """What is to be done when pages go: a log that nobody sees is not read on."""
    return (StopLog(),) if any(page.name == "log" for page in closed) else ()


def with_notice(state: DashboardState, text: str, style: str = "") -> DashboardState:
    """The same with a line for the user."""
    return replace(state, notice=Notice(text, style, state.clock + NOTICE))


# --- pages --------------------------------------------------------------------------------------
# Pages: the views, and what opens when one enters a row.

#: The lists of each view.
_LISTS: Final = {
    "overview": ("services", "nodes", "events"),
    "raft": ("members",),
}
#: What one object of a list is called, and the list that its page has.
INSIDE: Final = {
    "services": ("service", "tasks"),
    "nodes": ("node", "tasks"),
    "stacks": ("stack", "services"),
    "networks": ("network", "services"),
    "members": ("node", "tasks"),
}


def view_page(view_name: str) -> Page:
    """A view as one sees it first. The overview has what is in trouble on top."""
    panes = tuple(Pane(table=table) for table in _LISTS.get(view_name, (view_name,)))
    if view_name == "overview":
        first = panes[0]
        panes = (replace(first, look=first.look._replace(sort="STATE")), *panes[1:])
    return Page(name=view_name, panes=panes)


def object_page(table: str, row: BoardRow) -> Page:
    """The page of an object."""
    kind, inner = INSIDE[table]
    scope = ListScope(kind, row.id)
    return Page(
        name=kind, scope=scope, title=row_name(row), panes=(Pane(table=inner, scope=scope),)
    )


def log_page(table: str, row: Any, cluster: ClusterModel, number: int) -> Page:  # noqa: ANN401 - two kinds
    """The page of a service's log, or of a task."""
    kind = table.removesuffix("s")
    title = tasks.unique_name(cluster, row) if table == "tasks" else row.name
    reader = Pager(number=number, top=-1)
    return Page(name="log", scope=ListScope(kind, row.id), title=title, reader=reader)


def help_page(context: str, *, readonly: bool) -> Page:
    """What keys do: those of a place, and those that work everywhere."""
    binds = keymap.bindings_for(context, readonly=readonly)
    page_keys = [PagerLine(bind.help, keymap.format_keys(bind)) for bind in binds if bind.where]
    global_keys = [
        PagerLine(bind.help, keymap.format_keys(bind)) for bind in binds if not bind.where
    ]
    lines = (*page_keys, PagerLine(""), *global_keys)
    sources = tuple(dict.fromkeys(line.who for line in lines))
    reader = Pager(lines=lines, speakers=sources, ended="esc: back")
    return Page(name="keys", title=f"keys for {context}", reader=reader)


def refresh_page(page: Page, cluster: ClusterModel) -> Page:
    """A page whose lists have the rows of now."""
    return replace(page, panes=tuple(refresh_pane(pane, cluster) for pane in page.panes))
