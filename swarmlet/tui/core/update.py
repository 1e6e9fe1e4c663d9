"""What the dashboard does when something happens: (state, message) to (state, effects)."""

from collections.abc import Callable
from typing import Final, assert_never

from msgspec.structs import replace

from swarmlet.tui.core import actions, commands, keymap, line_editor, lists, navigation, pager
from swarmlet.tui.core.cluster import ClusterModel, apply_board
from swarmlet.tui.core.line_editor import TextInput
from swarmlet.tui.core.navigation import UpdateResult
from swarmlet.tui.core.state import (
    VIEWS,
    ActionFinished,
    BoardReceived,
    DashboardMessage,
    DashboardState,
    Dialog,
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
    RunCommands,
    SaveFile,
    Ticked,
)

# --- update -------------------------------------------------------------------------------------

_MOVES: Final = frozenset({"up", "down", "pgup", "pgdn", "first", "last"})


def init(cluster: ClusterModel, view: str, *, readonly: bool) -> DashboardState:
    """The state that the dashboard begins with."""
    page = navigation.view_page(view)
    return navigation.refresh_state(
        DashboardState(cluster=cluster, pages=(page,), readonly=readonly)
    )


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
            return navigation.with_notice(state, text, "good" if ok else "bad"), ()
        case LinesReceived():
            return _read(state, message), ()
    assert_never(message)


def _on_board(state: DashboardState, message: BoardReceived) -> DashboardState:
    cluster = apply_board(state.cluster, message.board)
    after = replace(state, cluster=cluster, heard=message.clock, clock=message.clock, lost=None)
    if not cluster.doubt:
        after = replace(after, hidden=False)
    return after if state.frozen else navigation.refresh_state(after)


def _on_drawn(state: DashboardState, message: Rendered) -> DashboardState:
    """Remember what could be seen: one moves from there."""
    page = state.page
    if not message.windows:  # the terminal is too small for any
        return state
    if page.reader:
        first, height = message.windows[0]
        reader = replace(page.reader, first=first, height=height)
        return navigation.with_page(state, replace(page, reader=reader))
    panes = tuple(
        replace(pane, look=pane.look._replace(top=top), height=height)
        for pane, (top, height) in zip(page.panes, message.windows, strict=True)
    )
    return navigation.with_page(state, replace(page, panes=panes))


def _read(state: DashboardState, message: LinesReceived) -> DashboardState:
    """More text, for a page that may be below others."""
    updated_pages = tuple(
        replace(page, reader=pager.append_lines(page.reader, message))
        if page.reader and page.reader.number == message.number
        else page
        for page in state.pages
    )
    return replace(state, pages=updated_pages)


def _on_paste(state: DashboardState, text: str) -> DashboardState:
    if state.dialog and state.dialog.field:
        field = line_editor.insert_text(state.dialog.field, text)
        return replace(state, dialog=replace(state.dialog, field=field, wrong=""))
    return with_field(state, line_editor.insert_text(state.field, text)) if state.prompt else state


def _on_click(state: DashboardState, message: RowClicked) -> UpdateResult:
    """A click chooses a row, a click on the chosen one opens it."""
    if state.dialog or state.prompt:
        return state, ()
    is_focused = message.pane == state.page.focus
    focused = navigation.with_page(state, replace(state.page, focus=message.pane))
    pane = focused.page.panes[message.pane]
    if is_focused and pane.look.cursor == message.row:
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
    """What a key does on a page, by the table of keys."""
    context = navigation.key_context(state)
    bind = keymap.find_binding(key, context, readonly=state.readonly)
    if bind is None:
        return state, ()
    if bind.action in _ACTS:
        return _ACTS[bind.action](state, key)
    if state.page.reader:
        return _reader(state, bind.action), ()
    pane = state.page.panes[state.page.focus]
    if bind.action in _MOVES:
        return navigation.with_pane(state, lists.move_cursor(pane, bind.action)), ()
    if bind.action in _PANE_ACTIONS:
        return navigation.refresh_state(
            navigation.with_pane(state, _PANE_ACTIONS[bind.action](pane))
        ), ()
    return commands.dispatch_action(state, bind.action, pane.table, lists.selected_rows(pane))


def _reader(state: DashboardState, action: str) -> DashboardState:
    """Keys where one reads."""
    reader = state.page.reader
    if reader is None:
        return state
    if action in _MOVES:
        reader = pager.scroll(reader, action)
    elif action in ("left", "right"):
        reader = pager.scroll_sideways(reader, action)
    elif action == "follow":
        reader = replace(reader, top=reader.first if reader.top < 0 else -1)
    elif action == "times":
        reader = replace(reader, times=not reader.times)
    elif action == "wrap":
        reader = replace(reader, wrap=not reader.wrap, left=0)
    return navigation.with_page(state, replace(state.page, reader=reader))


def _on_escape(state: DashboardState, _: str) -> UpdateResult:
    """Esc takes away what was added last: a filter, a panel, marks, a page."""
    if state.cluster.doubt and not state.hidden:
        return replace(state, hidden=True), ()
    pane = navigation.focused_pane(state)
    if pane and pane.look.marks:
        return navigation.with_pane(
            state, replace(pane, look=pane.look._replace(marks=frozenset()))
        ), ()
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


def _help(state: DashboardState, _: str) -> UpdateResult:
    if state.page.name == "keys":
        return navigation.pop_page(state)
    return navigation.push_page(
        state, navigation.help_page(navigation.key_context(state), readonly=state.readonly)
    )


def _save(state: DashboardState, _: str) -> UpdateResult:
    page = state.page
    name = "-".join(filter(None, (page.name, page.title)))
    return state, (SaveFile(name, pager.export_text(page.reader) if page.reader else ""),)


_ACTS: Final[dict[str, Callable[[DashboardState, str], UpdateResult]]] = {
    "view": lambda state, key: navigation.switch_view(state, VIEWS[key]),
    "leave": _on_escape,
    "pane": _next_pane,
    "freeze": _freeze,
    "filter": lambda state, _: (open_prompt(state, "/"), ()),
    "command": lambda state, _: (open_prompt(state, ":"), ()),
    "help": _help,
    "save": _save,
    "redraw": lambda state, _: (state, (Redraw(),)),
    "retry": lambda state, _: (state, (Reconnect(),)),
    "quit": lambda state, _: (state, (Quit(),)),
}

_PANE_ACTIONS: Final[dict[str, Callable[[Pane], Pane]]] = {
    "mark": lists.toggle_mark,
    "sort": lists.cycle_sort,
    "reverse": lambda p: replace(p, look=p.look._replace(backwards=not p.look.backwards)),
    "wide": lambda p: replace(p, look=p.look._replace(wide=not p.look.wide)),
    "troubled": lambda p: replace(p, troubled=not p.troubled),
    "past": lambda p: replace(p, scope=p.scope._replace(past=not p.scope.past)),
}


# --- prompts ------------------------------------------------------------------------------------
# Keys while something is typed: a filter, a command, or the answer to a question.


def current_filter(state: DashboardState) -> str:
    """The filter of what is looked at."""
    reader, pane = state.page.reader, navigation.focused_pane(state)
    return reader.sought if reader else pane.sought if pane else ""


def with_filter(state: DashboardState, text: str) -> DashboardState:
    """The same with another filter."""
    reader, pane = state.page.reader, navigation.focused_pane(state)
    if reader:
        return navigation.with_page(state, replace(state.page, reader=replace(reader, sought=text)))
    if pane and pane.sought != text:
        return navigation.refresh_state(navigation.with_pane(state, replace(pane, sought=text)))
    return state


def open_prompt(state: DashboardState, prompt: str) -> DashboardState:
    """Begin to type."""
    field = TextInput(current_filter(state)) if prompt == "/" else TextInput()
    return replace(state, prompt=prompt, field=field, notice=None)


def handle_prompt_key(state: DashboardState, key: str) -> UpdateResult:
    """A key while a filter or a command is typed. A filter works while one types it."""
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
    """The same with another text at the bottom."""
    if field is None:
        return state
    after = replace(state, field=field)
    return with_filter(after, field.text) if state.prompt == "/" else after


def handle_dialog_key(state: DashboardState, dialog: Dialog, key: str) -> UpdateResult:
    """A key while a question is open."""
    if key == "esc":
        return navigation.with_notice(replace(state, dialog=None), "nothing was changed"), ()
    if key == "enter":
        if error := actions.input_error(dialog):
            return replace(state, dialog=replace(dialog, wrong=error)), ()
        return _submit(state, dialog)
    field = line_editor.handle_edit_key(dialog.field, key) if dialog.field else None
    if field is None:
        return state, ()
    return replace(state, dialog=replace(dialog, field=field, wrong="")), ()


def _submit(state: DashboardState, dialog: Dialog) -> UpdateResult:
    unmarked = state
    if pane := navigation.focused_pane(state):
        viewport = pane.look._replace(marks=frozenset())
        unmarked = navigation.with_pane(state, replace(pane, look=viewport))
    after = navigation.with_notice(
        replace(unmarked, dialog=None), f"{actions.dialog_title(dialog)} …", "busy"
    )
    return after, (RunCommands(actions.action_commands(dialog)),)
