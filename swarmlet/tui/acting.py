"""Keys and commands that are about rows: open them, read of them, change them. Pure."""

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from swarmlet.model.board import BoardRow
from swarmlet.tui import actions, browsing, going, pages, tasks
from swarmlet.tui.events import EventRow
from swarmlet.tui.going import UpdateResult
from swarmlet.tui.state import CaptureCommand, DashboardState, FollowLog, Page, Pager, RunInTerminal
from swarmlet.tui.table import ListScope

#: What is read of a row, by table and act: commands of swarmlet that print it.
_PAGER_COMMANDS: Final = {
    ("services", "why"): ("service", "why"),
    ("tasks", "why"): ("task", "why"),
    ("services", "history"): ("service", "history"),
    ("services", "describe"): ("service", "inspect", "--pretty"),
    ("nodes", "describe"): ("node", "inspect", "--pretty"),
    ("services", "raw"): ("service", "inspect"),
    ("nodes", "raw"): ("node", "inspect"),
    ("tasks", "raw"): ("task", "inspect"),
    ("networks", "raw"): ("network", "inspect"),
}


def dispatch_action(
    state: DashboardState, verb: str, table: str, rows: Sequence[Any]
) -> UpdateResult:
    """Do something to rows of a table, as its key or command would."""
    if not rows:
        return going.with_notice(state, "no row is selected", "warn"), ()
    if table == "events":
        return _event(state, rows[0])
    first = rows[0]
    if verb == "logs" or (verb == "open" and table == "tasks"):
        page = pages.log_page(table, first, state.displayed_cluster, state.readers + 1)
        kind, ident, _ = page.scope
        return _open_pager(state, page, FollowLog(state.readers + 1, kind, ident))
    if verb == "open":
        return going.push_page(state, pages.object_page(table, first))
    if (table, verb) in _PAGER_COMMANDS:
        title = (
            tasks.task_name(state.displayed_cluster, first)
            if table == "tasks"
            else actions.row_name(first)
        )
        return show_command_output(state, (*_PAGER_COMMANDS[table, verb], first.id), title)
    return _change(state, verb, table, rows)


def _event(state: DashboardState, row: EventRow) -> UpdateResult:
    """Open what an event is about."""
    table = f"{row.event.kind}s"
    target = (
        find_row(state, table, row.event.name)
        if table in pages.INSIDE or table == "tasks"
        else None
    )
    if target is None:
        return going.with_notice(state, f"{row.event.name} does not exist any more", "warn"), ()
    return dispatch_action(state, "open", table, (target,))


def show_command_output(
    state: DashboardState, command: tuple[str, ...], title: str
) -> UpdateResult:
    """Read what a command prints."""
    reader = Pager(number=state.readers + 1)
    page = Page(name=command[1], title=title, reader=reader)
    return _open_pager(state, page, CaptureCommand(reader.number, command))


def _open_pager(
    state: DashboardState, page: Page, effect: FollowLog | CaptureCommand
) -> UpdateResult:
    return going.push_page(replace(state, readers=effect.number), page, effect)


def _change(state: DashboardState, verb: str, table: str, rows: Sequence[BoardRow]) -> UpdateResult:
    """What needs managers that answer, and is asked about before."""
    if state.is_offline:
        return going.with_notice(
            state, "actions are disabled until the managers answer again", "warn"
        ), ()
    if verb == "shell":
        return state, (RunInTerminal(("exec", rows[0].id), pause=False),)
    action = verb if verb in actions.ACTIONS else f"{verb} {table}"
    dialog = actions.build_dialog(action, state.displayed_cluster, rows)
    if isinstance(dialog, str):
        return going.with_notice(state, dialog, "warn"), ()
    return replace(state, dialog=dialog), ()


def rows_by_name(state: DashboardState, table: str) -> dict[str, BoardRow]:
    """The rows of a table by name; of several tasks in a slot the newest."""
    cluster = state.cluster
    if not table:
        return {}
    rows = browsing.TABLES[table].rows(cluster, ListScope())
    if table == "tasks":
        return {tasks.task_name(cluster, row): row for row in reversed(rows)}
    return {actions.row_name(row): row for row in rows}


def find_row(state: DashboardState, table: str, name: str) -> BoardRow | None:
    """The row that has a name or identifier, or is the only one whose name begins so."""
    by_name = rows_by_name(state, table)
    if name in by_name:
        return by_name[name]
    fit = [row for key, row in by_name.items() if key.startswith(name) or row.id == name]
    return fit[0] if len(fit) == 1 else None
