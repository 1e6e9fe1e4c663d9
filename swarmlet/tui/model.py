"""What the dashboard does when something happens: (state, message) to (state, effects). Pure."""

from collections.abc import Callable
from typing import Final, assert_never

from msgspec.structs import replace

from swarmlet.tui import acting, browsing, going, keymap, pages, prompts, reading, typed
from swarmlet.tui.cluster import ClusterModel, apply_board
from swarmlet.tui.going import UpdateResult
from swarmlet.tui.state import (
    VIEWS,
    ActionFinished,
    BoardReceived,
    DashboardMessage,
    DashboardState,
    Disconnected,
    KeyPressed,
    LinesReceived,
    Pane,
    Pasted,
    Quit,
    Reconnect,
    Redraw,
    Rendered,
    Resized,
    RowClicked,
    SaveFile,
    Ticked,
)

_MOVES: Final = frozenset({"up", "down", "pgup", "pgdn", "first", "last"})


def init(cluster: ClusterModel, view: str, *, readonly: bool) -> DashboardState:
    """The state that the dashboard begins with."""
    page = pages.view_page(view)
    return going.refresh_state(DashboardState(cluster=cluster, pages=(page,), readonly=readonly))


def update(state: DashboardState, message: DashboardMessage) -> UpdateResult:  # noqa: C901, PLR0911 - a case for each
    """The state after a message, and what is to be done."""
    match message:
        case KeyPressed(name=name):
            return _on_key(state, name)
        case RowClicked():
            return _on_click(state, message)
        case Pasted(text=text):
            return _on_paste(state, text), ()
        case BoardReceived():
            return _on_board(state, message), ()
        case Ticked(clock=clock):
            expired = state.notice is not None and state.notice.until <= clock
            return replace(state, clock=clock, notice=None if expired else state.notice), ()
        case Resized(width=width, height=height):
            return replace(state, size=(width, height)), ()
        case Disconnected():
            return replace(state, lost=message), ()
        case Rendered():
            return _on_drawn(state, message), ()
        case ActionFinished(text=text, ok=ok):
            return going.with_notice(state, text, "good" if ok else "bad"), ()
        case LinesReceived():
            return _read(state, message), ()
    assert_never(message)


def _on_board(state: DashboardState, message: BoardReceived) -> DashboardState:
    cluster = apply_board(state.cluster, message.board)
    after = replace(state, cluster=cluster, heard=message.clock, clock=message.clock, lost=None)
    if not cluster.doubt:
        after = replace(after, hidden=False)
    return after if state.frozen else going.refresh_state(after)


def _on_drawn(state: DashboardState, message: Rendered) -> DashboardState:
    """Remember what could be seen: one moves from there."""
    page = state.page
    if not message.windows:  # the terminal is too small for any
        return state
    if page.reader:
        first, height = message.windows[0]
        reader = replace(page.reader, first=first, height=height)
        return going.with_page(state, replace(page, reader=reader))
    panes = tuple(
        replace(pane, look=pane.look._replace(top=top), height=height)
        for pane, (top, height) in zip(page.panes, message.windows, strict=True)
    )
    return going.with_page(state, replace(page, panes=panes))


def _read(state: DashboardState, message: LinesReceived) -> DashboardState:
    """More text, for a page that may be below others."""
    updated_pages = tuple(
        replace(page, reader=reading.append_lines(page.reader, message))
        if page.reader and page.reader.number == message.number
        else page
        for page in state.pages
    )
    return replace(state, pages=updated_pages)


def _on_paste(state: DashboardState, text: str) -> DashboardState:
    if state.dialog and state.dialog.field:
        field = typed.insert_text(state.dialog.field, text)
        return replace(state, dialog=replace(state.dialog, field=field, wrong=""))
    return (
        prompts.with_field(state, typed.insert_text(state.field, text)) if state.prompt else state
    )


def _on_click(state: DashboardState, message: RowClicked) -> UpdateResult:
    """A click chooses a row, a click on the chosen one opens it."""
    if state.dialog or state.prompt:
        return state, ()
    is_focused = message.pane == state.page.focus
    focused = going.with_page(state, replace(state.page, focus=message.pane))
    pane = focused.page.panes[message.pane]
    if is_focused and pane.look.cursor == message.row:
        return _on_key(focused, "enter")
    return going.with_pane(focused, browsing.move_cursor_to(pane, message.row)), ()


# -- keys ------------------------------------------------------------------------------------------


def _on_key(state: DashboardState, key: str) -> UpdateResult:
    if state.dialog:
        return prompts.handle_dialog_key(state, state.dialog, key)
    if state.prompt:
        return prompts.handle_prompt_key(state, key)
    dismiss_notice = state.notice is not None and state.notice.style != "bad"
    return _run_binding(replace(state, notice=None) if dismiss_notice else state, key)


def _run_binding(state: DashboardState, key: str) -> UpdateResult:
    """What a key does on a page, by the table of keys."""
    context = going.key_context(state)
    bind = keymap.find_binding(key, context, readonly=state.readonly)
    if bind is None:
        return state, ()
    if bind.action in _ACTS:
        return _ACTS[bind.action](state, key)
    if state.page.reader:
        return _reader(state, bind.action), ()
    pane = state.page.panes[state.page.focus]
    if bind.action in _MOVES:
        return going.with_pane(state, browsing.move_cursor(pane, bind.action)), ()
    if bind.action in _PANE_ACTIONS:
        return going.refresh_state(going.with_pane(state, _PANE_ACTIONS[bind.action](pane))), ()
    return acting.dispatch_action(state, bind.action, pane.table, browsing.selected_rows(pane))


def _reader(state: DashboardState, action: str) -> DashboardState:
    """Keys where one reads."""
    reader = state.page.reader
    if reader is None:
        return state
    if action in _MOVES:
        reader = reading.scroll(reader, action)
    elif action in ("left", "right"):
        reader = reading.scroll_sideways(reader, action)
    elif action == "follow":
        reader = replace(reader, top=reader.first if reader.top < 0 else -1)
    elif action == "times":
        reader = replace(reader, times=not reader.times)
    elif action == "wrap":
        reader = replace(reader, wrap=not reader.wrap, left=0)
    return going.with_page(state, replace(state.page, reader=reader))


def _on_escape(state: DashboardState, _: str) -> UpdateResult:
    """Esc takes away what was added last: a filter, a panel, marks, a page."""
    if state.cluster.doubt and not state.hidden:
        return replace(state, hidden=True), ()
    pane = going.focused_pane(state)
    if pane and pane.look.marks:
        return going.with_pane(state, replace(pane, look=pane.look._replace(marks=frozenset()))), ()
    if prompts.current_filter(state):
        return prompts.with_filter(state, ""), ()
    return going.pop_page(state)


def _next_pane(state: DashboardState, _: str) -> UpdateResult:
    page = state.page
    focus = (page.focus + 1) % len(page.panes) if page.panes else 0
    return going.with_page(state, replace(page, focus=focus)), ()


def _freeze(state: DashboardState, _: str) -> UpdateResult:
    frozen = None if state.frozen else state.cluster
    return going.refresh_state(replace(state, frozen=frozen)), ()


def _help(state: DashboardState, _: str) -> UpdateResult:
    if state.page.name == "keys":
        return going.pop_page(state)
    return going.push_page(
        state, pages.help_page(going.key_context(state), readonly=state.readonly)
    )


def _save(state: DashboardState, _: str) -> UpdateResult:
    page = state.page
    name = "-".join(filter(None, (page.name, page.title)))
    return state, (SaveFile(name, reading.export_text(page.reader) if page.reader else ""),)


_ACTS: Final[dict[str, Callable[[DashboardState, str], UpdateResult]]] = {
    "view": lambda state, key: going.switch_view(state, VIEWS[key]),
    "leave": _on_escape,
    "pane": _next_pane,
    "freeze": _freeze,
    "filter": lambda state, _: (prompts.open_prompt(state, "/"), ()),
    "command": lambda state, _: (prompts.open_prompt(state, ":"), ()),
    "help": _help,
    "save": _save,
    "redraw": lambda state, _: (state, (Redraw(),)),
    "retry": lambda state, _: (state, (Reconnect(),)),
    "quit": lambda state, _: (state, (Quit(),)),
}

_PANE_ACTIONS: Final[dict[str, Callable[[Pane], Pane]]] = {
    "mark": browsing.toggle_mark,
    "sort": browsing.cycle_sort,
    "reverse": lambda p: replace(p, look=p.look._replace(backwards=not p.look.backwards)),
    "wide": lambda p: replace(p, look=p.look._replace(wide=not p.look.wide)),
    "troubled": lambda p: replace(p, troubled=not p.troubled),
    "past": lambda p: replace(p, scope=p.scope._replace(past=not p.scope.past)),
}
