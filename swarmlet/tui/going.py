"""From page to page, and what every step has in common. Pure."""

from typing import Final

from msgspec.structs import replace

from swarmlet.tui import pages
from swarmlet.tui.state import DashboardState, Effect, Notice, Page, Pane, StopLog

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
    return with_page(state, pages.refresh_page(state.page, state.displayed_cluster))


def push_page(state: DashboardState, page: Page, *effects: Effect) -> UpdateResult:
    """One page further in."""
    return refresh_state(replace(state, pages=(*state.pages, page))), effects


def switch_view(state: DashboardState, name: str) -> UpdateResult:
    """Another view, as it was left."""
    root = state.pages[0] if state.pages else None
    saved_pages = {**state.left, root.name: root} if root else state.left
    page = (
        pages.view_page(name)
        if root and root.name == name
        else saved_pages.get(name) or pages.view_page(name)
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
