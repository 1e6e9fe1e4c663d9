"""The confirmation dialogs and the results of actions on rows. Pure."""

from collections.abc import Sequence

from swarmlet.display.actions import ACTIONS
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources import tasks
from swarmlet.model.dashboard import BoardRow, TaskRow
from swarmlet.tui.core.line_editor import TextInput
from swarmlet.tui.core.state import ActionFinished, Dialog


def row_name(row: BoardRow) -> str:
    """The display name of a row, or its ID if it has none."""
    return str(getattr(row, "name", row.id))


def row_title(cluster: ClusterModel, row: BoardRow, *, unique: bool = False) -> str:
    """The name of a row. With ``unique``, a task's name has its ID, for use in commands."""
    if not isinstance(row, TaskRow):
        return row_name(row)
    name = tasks.task_name(cluster, row)
    return f"{name}.{row.id}" if unique else name


def build_dialog(action: str, cluster: ClusterModel, rows: Sequence[BoardRow]) -> Dialog | str:
    """The confirmation dialog for an action on rows, or a message if it is not allowed."""
    definition = ACTIONS[action]
    for row in rows:
        if reason := definition.refuse(cluster, row):
            return f"{row_name(row)}: {reason}"
    field = TextInput() if definition.confirm_by_name else None
    if definition.prompt:
        texts = {definition.default(row) for row in rows}
        field = TextInput(texts.pop() if len(texts) == 1 else "")
    consequences = tuple(definition.describe(cluster, rows))
    return Dialog(action=action, rows=tuple(rows), consequences=consequences, field=field)


def dialog_title(dialog: Dialog) -> str:
    """The title of a confirmation dialog, such as ``Drain wrk-2``."""
    verb = ACTIONS[dialog.action].verb
    if len(dialog.rows) == 1:
        return f"{verb} {row_name(dialog.rows[0])}"
    return f"{verb} {len(dialog.rows)} marked rows"


def confirmation_text(dialog: Dialog) -> str:
    """The text that the user must type to confirm an action; "" if none is needed."""
    if not ACTIONS[dialog.action].confirm_by_name:
        return ""
    return row_name(dialog.rows[0]) if len(dialog.rows) == 1 else "all"


def action_commands(dialog: Dialog) -> tuple[tuple[str, ...], ...]:
    """The command lines that carry out a dialog's action, one for each row."""
    definition = ACTIONS[dialog.action]
    text = dialog.field.text.strip() if dialog.field else ""
    return tuple(definition.command(row, text) for row in dialog.rows)


def combine_results(results: Sequence[ActionFinished]) -> ActionFinished:
    """One result for several rows, in which a later success hides no failure and no warning."""
    shown = [result for result in results if result.warned or not result.ok] or results[-1:]
    return ActionFinished(
        " · ".join(result.text for result in shown),
        ok=all(result.ok for result in shown),
        warned=any(result.warned for result in shown),
    )


def input_error(dialog: Dialog) -> str:
    """Why the text in a dialog's input field is invalid; "" if it is valid."""
    text = dialog.field.text.strip() if dialog.field else ""
    if ACTIONS[dialog.action].prompt and not text:
        return "type a value first"
    if dialog.action == "scale" and not text.isdigit():
        return "type a number"
    expected = confirmation_text(dialog)
    return f"type {expected} to confirm" if text != expected and expected else ""
