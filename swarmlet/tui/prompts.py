"""Keys while something is typed: a filter, a command, or the answer to a question. Pure."""

from msgspec.structs import replace

from swarmlet.tui import actions, commands, going, typed
from swarmlet.tui.going import UpdateResult
from swarmlet.tui.state import DashboardState, Dialog, RunCommands
from swarmlet.tui.typed import TextInput


def current_filter(state: DashboardState) -> str:
    """The filter of what is looked at."""
    reader, pane = state.page.reader, going.focused_pane(state)
    return reader.sought if reader else pane.sought if pane else ""


def with_filter(state: DashboardState, text: str) -> DashboardState:
    """The same with another filter."""
    reader, pane = state.page.reader, going.focused_pane(state)
    if reader:
        return going.with_page(state, replace(state.page, reader=replace(reader, sought=text)))
    if pane and pane.sought != text:
        return going.refresh_state(going.with_pane(state, replace(pane, sought=text)))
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
    return with_field(state, typed.handle_edit_key(state.field, key)), ()


def with_field(state: DashboardState, field: TextInput | None) -> DashboardState:
    """The same with another text at the bottom."""
    if field is None:
        return state
    after = replace(state, field=field)
    return with_filter(after, field.text) if state.prompt == "/" else after


def handle_dialog_key(state: DashboardState, dialog: Dialog, key: str) -> UpdateResult:
    """A key while a question is open."""
    if key == "esc":
        return going.with_notice(replace(state, dialog=None), "nothing was changed"), ()
    if key == "enter":
        if error := actions.input_error(dialog):
            return replace(state, dialog=replace(dialog, wrong=error)), ()
        return _submit(state, dialog)
    field = typed.handle_edit_key(dialog.field, key) if dialog.field else None
    if field is None:
        return state, ()
    return replace(state, dialog=replace(dialog, field=field, wrong="")), ()


def _submit(state: DashboardState, dialog: Dialog) -> UpdateResult:
    unmarked = state
    if pane := going.focused_pane(state):
        viewport = pane.look._replace(marks=frozenset())
        unmarked = going.with_pane(state, replace(pane, look=viewport))
    after = going.with_notice(
        replace(unmarked, dialog=None), f"{actions.dialog_title(dialog)} …", "busy"
    )
    return after, (RunCommands(actions.action_commands(dialog)),)
