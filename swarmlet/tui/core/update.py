"""The dashboard's update function: from a state and a message to a new state and effects."""

from collections.abc import Callable
from typing import Final, assert_never

from msgspec.structs import replace

from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.tui.core import actions, commands, keymap, line_editor, lists, navigation
from swarmlet.tui.core.line_editor import TextInput
from swarmlet.tui.core.navigation import UpdateResult
from swarmlet.tui.core.pager import (
    append_lines,
    export_text,
    next_period,
    scroll,
    scroll_sideways,
    search_word,
)
from swarmlet.tui.core.screen import details
from swarmlet.tui.core.state import (
    VIEWS,
    ActionFinished,
    BoardReceived,
    DashboardMessage,
    DashboardState,
    Dialog,
    Disconnected,
    Effect,
    FollowLog,
    KeyPressed,
    LinesReceived,
    Page,
    Pager,
    PagerLine,
    Pane,
    Pasted,
    Quit,
    ReadFinished,
    Reconnect,
    Redraw,
    Rendered,
    Resized,
    RowClicked,
    RunCommands,
    SaveFile,
    StartForward,
    Ticked,
)

# --- update -------------------------------------------------------------------------------------

_MOVES: Final = frozenset({"up", "down", "pgup", "pgdn", "first", "last"})


def init(cluster: ClusterModel, view: str, *, readonly: bool) -> DashboardState:
    page = navigation.view_page(view)
    return navigation.refresh_state(
        DashboardState(cluster=cluster, pages=(page,), readonly=readonly)
    )


def update(state: DashboardState, message: DashboardMessage) -> UpdateResult:
    match message:
        case KeyPressed(name=name):
            return _with_search(*_on_key(state, name))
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
        case ActionFinished(text=text, warned=True):
            return navigation.with_warning(state, text), ()
        case ActionFinished(text=text, ok=ok):
            return navigation.with_notice(state, text, "good" if ok else "bad"), ()
        case LinesReceived():
            return _on_lines(state, message), ()
        case ReadFinished():
            return _on_read(state, message), ()
    assert_never(message)


def _on_board(state: DashboardState, message: BoardReceived) -> DashboardState:
    cluster = apply_board(state.cluster, message.board)
    after = replace(
        state, cluster=cluster, received_at=message.clock, clock=message.clock, lost=None
    )
    if not cluster.stale_reason:
        after = replace(after, hidden=False)
    return after if state.frozen else navigation.refresh_state(after)


def _on_read(state: DashboardState, message: ReadFinished) -> DashboardState:
    def with_result(cluster: ClusterModel) -> ClusterModel:
        result = message.result
        if result.error and message.path in cluster.results:  # old rows say more than none
            result = replace(result, value=cluster.results[message.path].value)
        return replace(cluster, results={**cluster.results, message.path: result})

    after = replace(state, cluster=with_result(state.cluster))
    if state.frozen and message.path not in state.frozen.results:
        after = replace(after, frozen=with_result(state.frozen))
    return navigation.refresh_state(after)


def _with_search(state: DashboardState, effects: tuple[Effect, ...]) -> UpdateResult:
    """Request a log again once its filter is typed or cleared: older lines may match too."""
    page = state.page
    pager = page.pager
    if page.name != "log" or pager is None or state.prompt or pager.query == pager.searched:
        return state, effects
    after, more = _request_log(state, pager)
    return after, (*effects, *more)


def _change_period(state: DashboardState, _: str) -> UpdateResult:
    pager = state.page.pager
    assert pager is not None, "only a log has this key"
    return _request_log(state, replace(pager, period=next_period(pager)))


def _request_log(state: DashboardState, pager: Pager) -> UpdateResult:
    """Empty the open log, and request it with the filter and the period of ``pager``."""
    page = state.page
    since = state.cluster.at - pager.period if pager.period else 0
    number = state.pager_count + 1
    pager = replace(pager, number=number, searched=pager.query, lines=(), top=-1, ended="")
    follow = FollowLog(
        number, page.scope.kind, page.scope.id, bool(pager.query), search_word(pager), since
    )
    after = navigation.with_page(replace(state, pager_count=number), replace(page, pager=pager))
    return after, (follow,)


def _on_drawn(state: DashboardState, message: Rendered) -> DashboardState:
    """Store which rows were just drawn, so that scrolling continues from there."""
    page = state.page
    if not message.windows:  # the terminal is too small for any
        return state
    if page.pager:
        first, height = message.windows[0]
        pager = replace(page.pager, first=first, height=height)
        return navigation.with_page(state, replace(page, pager=pager))
    panes = tuple(
        replace(pane, viewport=pane.viewport._replace(top=top), height=height)
        for pane, (top, height) in zip(page.panes, message.windows, strict=True)
    )
    return navigation.with_page(state, replace(page, panes=panes))


def _on_lines(state: DashboardState, message: LinesReceived) -> DashboardState:
    """Append lines to their pager, even if its page is not on top."""
    updated_pages = tuple(
        replace(page, pager=append_lines(page.pager, message))
        if page.pager and page.pager.number == message.number
        else page
        for page in state.pages
    )
    return replace(state, pages=updated_pages)


def _on_paste(state: DashboardState, text: str) -> DashboardState:
    if state.dialog and state.dialog.field:
        field = line_editor.insert_text(state.dialog.field, text)
        return replace(state, dialog=replace(state.dialog, field=field, error=""))
    return with_field(state, line_editor.insert_text(state.field, text)) if state.prompt else state


def _on_click(state: DashboardState, message: RowClicked) -> UpdateResult:
    """Select the clicked row, or open it if it was already selected."""
    if state.dialog or state.prompt:
        return state, ()
    is_focused = message.pane == state.page.focus
    focused = navigation.with_page(state, replace(state.page, focus=message.pane))
    pane = focused.page.panes[message.pane]
    if is_focused and pane.viewport.cursor == message.row:
        return _on_key(focused, "enter")
    return navigation.with_pane(focused, lists.move_cursor_to(pane, message.row)), ()


# -- keys ------------------------------------------------------------------------------------------


def _on_key(state: DashboardState, key: str) -> UpdateResult:
    if state.dialog:
        return handle_dialog_key(state, state.dialog, key)
    if state.prompt:
        return handle_prompt_key(state, key)
    dismiss_notice = state.notice is not None and state.notice.style != "bad"
    return _run_binding(replace(state, notice=None) if dismiss_notice else state, key)


def _run_binding(state: DashboardState, key: str) -> UpdateResult:
    context = navigation.key_context(state)
    bind = keymap.find_binding(key, context, state.role)
    if bind is None:
        return state, ()
    if bind.action in _GLOBAL_ACTIONS:
        return _GLOBAL_ACTIONS[bind.action](state, key)
    if state.page.pager:
        return _on_pager_key(state, state.page.pager, bind.action), ()
    pane = state.page.panes[state.page.focus]
    if bind.action in _MOVES:
        return navigation.with_pane(state, lists.move_cursor(pane, bind.action)), ()
    if bind.action in _PANE_ACTIONS:
        return navigation.refresh_state(
            navigation.with_pane(state, _PANE_ACTIONS[bind.action](pane))
        ), ()
    return commands.dispatch_action(state, bind.action, pane.table, lists.selected_rows(pane))


def _on_pager_key(state: DashboardState, pager: Pager, action: str) -> DashboardState:
    if action in _MOVES:
        pager = scroll(pager, action)
    elif action in ("left", "right"):
        pager = scroll_sideways(pager, action)
    elif action == "follow":
        pager = replace(pager, top=pager.first if pager.top < 0 else -1)
    elif action == "times":
        pager = replace(pager, times=not pager.times)
    elif action == "wrap":
        pager = replace(pager, wrap=not pager.wrap, left=0)
    return navigation.with_page(state, replace(state.page, pager=pager))


def _on_escape(state: DashboardState, _: str) -> UpdateResult:
    """Handle Esc: hide the quorum banner, else clear marks, else the filter, else go back."""
    if state.cluster.stale_reason and not state.hidden:
        return replace(state, hidden=True), ()
    pane = navigation.focused_pane(state)
    if pane and pane.viewport.marks:
        return _without_marks(state), ()
    if current_filter(state):
        return with_filter(state, ""), ()
    return navigation.pop_page(state)


def _next_pane(state: DashboardState, _: str) -> UpdateResult:
    page = state.page
    focus = (page.focus + 1) % len(page.panes) if page.panes else 0
    return navigation.with_page(state, replace(page, focus=focus)), ()


def _freeze(state: DashboardState, _: str) -> UpdateResult:
    frozen = None if state.frozen else state.cluster
    return navigation.refresh_state(replace(state, frozen=frozen)), ()


def _open_help(state: DashboardState, _: str) -> UpdateResult:
    if state.page.name == "keys":
        return navigation.pop_page(state)
    return navigation.push_page(
        state, navigation.help_page(navigation.key_context(state), state.role)
    )


def _open_details(state: DashboardState, _: str) -> UpdateResult:
    if state.page.pager or not state.page.scope.kind:
        return state, ()
    drawn = details.detail_lines(state.page.scope, state.displayed_cluster, state.size[0] - 2)
    lines = tuple(PagerLine("".join(span.text for span in line), coloured=line) for line in drawn)
    pager = Pager(lines=lines, sources=("",), ended="esc: back")
    return navigation.push_page(state, Page(name="details", title="details", pager=pager))


def _save(state: DashboardState, _: str) -> UpdateResult:
    page = state.page
    name = "-".join(filter(None, (page.name, page.title)))
    return state, (SaveFile(name, export_text(page.pager) if page.pager else ""),)


_GLOBAL_ACTIONS: Final[dict[str, Callable[[DashboardState, str], UpdateResult]]] = {
    "view": lambda state, key: navigation.switch_view(state, VIEWS[key]),
    "leave": _on_escape,
    "pane": _next_pane,
    "freeze": _freeze,
    "period": _change_period,
    "filter": lambda state, _: (open_prompt(state, "/"), ()),
    "command": lambda state, _: (open_prompt(state, ":"), ()),
    "help": _open_help,
    "details": _open_details,
    "save": _save,
    "redraw": lambda state, _: (state, (Redraw(),)),
    "retry": lambda state, _: (state, (Reconnect(),)),
    "quit": lambda state, _: (state, (Quit(),)),
}

_PANE_ACTIONS: Final[dict[str, Callable[[Pane], Pane]]] = {
    "mark": lists.toggle_mark,
    "sort": lists.cycle_sort,
    "reverse": lambda p: replace(
        p, viewport=p.viewport._replace(backwards=not p.viewport.backwards)
    ),
    "wide": lambda p: replace(p, viewport=p.viewport._replace(wide=not p.viewport.wide)),
    "troubled": lambda p: replace(p, only_problems=not p.only_problems),
    "past": lambda p: replace(p, scope=p.scope._replace(past=not p.scope.past)),
}


# Keys while the user types a filter, a command, or a value in a dialog.


def current_filter(state: DashboardState) -> str:
    if state.page.pager:
        return state.page.pager.query
    pane = navigation.focused_pane(state)
    return pane.query if pane else ""


def with_filter(state: DashboardState, text: str) -> DashboardState:
    pager = state.page.pager
    pane = navigation.focused_pane(state)
    if pager:
        return navigation.with_page(state, replace(state.page, pager=replace(pager, query=text)))
    if pane and pane.query != text:
        return navigation.refresh_state(navigation.with_pane(state, replace(pane, query=text)))
    return state


def open_prompt(state: DashboardState, prompt: str) -> DashboardState:
    """Open the footer's prompt for a filter (``/``) or a command (``:``)."""
    field = TextInput(current_filter(state)) if prompt == "/" else TextInput()
    return replace(state, prompt=prompt, field=field, notice=None)


def handle_prompt_key(state: DashboardState, key: str) -> UpdateResult:
    """Handle a key in the filter or command prompt. A filter applies while it is typed."""
    closed = replace(state, prompt="", field=TextInput())
    if key == "esc" or (key == "backspace" and not state.field.text):
        return (with_filter(closed, "") if state.prompt == "/" else closed), ()
    if key == "enter":
        return (
            (closed, ())
            if state.prompt == "/"
            else commands.run_typed_command(closed, state.field.text)
        )
    if key == "tab" and state.prompt == ":":
        text = commands.complete(state, state.field.text)
        return replace(state, field=TextInput(text)), ()
    return with_field(state, line_editor.handle_edit_key(state.field, key)), ()


def with_field(state: DashboardState, field: TextInput | None) -> DashboardState:
    """The state with a new text in the footer's prompt; unchanged for None."""
    if field is None:
        return state
    after = replace(state, field=field)
    return with_filter(after, field.text) if state.prompt == "/" else after


def handle_dialog_key(state: DashboardState, dialog: Dialog, key: str) -> UpdateResult:
    if key == "esc":
        return navigation.with_notice(replace(state, dialog=None), "nothing was changed"), ()
    if key == "enter":
        if error := actions.input_error(dialog):
            return replace(state, dialog=replace(dialog, error=error)), ()
        return _submit(state, dialog)
    field = line_editor.handle_edit_key(dialog.field, key) if dialog.field else None
    if field is None:
        return state, ()
    return replace(state, dialog=replace(dialog, field=field, error="")), ()


def _submit(state: DashboardState, dialog: Dialog) -> UpdateResult:
    closed = replace(_without_marks(state), dialog=None)
    after = navigation.with_notice(closed, f"{actions.dialog_title(dialog)} …", "busy")
    lines = actions.action_commands(dialog)
    if dialog.action == "forward":
        return after, tuple(map(StartForward, map(actions.row_name, dialog.rows), lines))
    return after, (RunCommands(lines),)


def _without_marks(state: DashboardState) -> DashboardState:
    if (pane := navigation.focused_pane(state)) is None:
        return state
    viewport = pane.viewport._replace(marks=frozenset())
    return navigation.with_pane(state, replace(pane, viewport=viewport))
