"""The dashboard's actions on rows, and its command line with completion.

Typed text is matched against views (``nodes``), objects (``node wrk-1``), then actions (``drain
wrk-1``). Anything else runs as a swarmlet command, which gets the terminal.
"""

import shlex
from collections.abc import Iterable, Sequence
from os.path import commonprefix
from typing import Any, Final

from msgspec.structs import replace

from swarmlet.cli.tree import ROOT, GroupEntry
from swarmlet.display.actions import ACTIONS
from swarmlet.display.resources import tasks
from swarmlet.display.resources.events import EventRow
from swarmlet.display.table import ListScope
from swarmlet.model.dashboard import BoardRow, RouteRow
from swarmlet.model.problems import ClusterProblem
from swarmlet.tui.core import actions, keymap, lists, navigation
from swarmlet.tui.core.navigation import UpdateResult
from swarmlet.tui.core.state import (
    VIEW_NAMES,
    CaptureCommand,
    DashboardState,
    FollowLog,
    Page,
    Pager,
    Quit,
    RunInTerminal,
)

# --- command line -------------------------------------------------------------------------------

#: The table for each singular noun.
NOUNS: Final = {
    "service": "services",
    "node": "nodes",
    "task": "tasks",
    "stack": "stacks",
    "network": "networks",
}
#: For each typed word: its action, and the table that it applies to.
VERBS: Final = {
    "logs": ("logs", "services"),
    "scale": ("scale", "services"),
    "image": ("image", "services"),
    "rollback": ("back", "services"),
    "restart": ("force", "services"),
    "drain": ("drain", "nodes"),
    "activate": ("activate", "nodes"),
    "promote": ("promote", "nodes"),
    "demote": ("demote", "nodes"),
    "shell": ("shell", "tasks"),
    "why": ("why", "services"),
    "history": ("history", "services"),
}
_READS: Final = frozenset({"logs", "why", "history"})


def _refuse(state: DashboardState, reason: str, style: str = "warn") -> UpdateResult:
    return navigation.with_notice(state, reason, style), ()


def run_typed_command(state: DashboardState, text: str) -> UpdateResult:
    try:
        words = shlex.split(text)
    except ValueError as exc:
        return _refuse(state, f"{text}: {str(exc).lower()}", "bad")
    words = words[1:] if words[:1] == ["swarmlet"] else words
    return _execute(state, words) if words else (state, ())


def _execute(state: DashboardState, words: list[str]) -> UpdateResult:
    match words:
        case ["q" | "quit" | "exit"]:
            return state, (Quit(),)
        case [view] if view in VIEW_NAMES:
            return navigation.switch_view(state, view)
        case [noun, name] if noun in NOUNS and (row := find_row(state, NOUNS[noun], name)):
            after, effects = navigation.switch_view(state, NOUNS[noun])
            final, more_effects = dispatch_action(after, "open", NOUNS[noun], (row,))
            return final, effects + more_effects
        case [word, name] if word in VERBS and _is_offered(state, word):
            return _run_action(state, word, name)
        case [word, _] if word in VERBS and not state.readonly:
            return _refuse(state, f"a {state.role} may not {word}")
    return _external_command(state, words)


def _is_offered(state: DashboardState, word: str) -> bool:
    return word in _READS or keymap.may_change(state.role, VERBS[word][1])


def _run_action(state: DashboardState, word: str, name: str) -> UpdateResult:
    verb, table = VERBS[word]
    row = find_row(state, table, name)
    if row is None:
        return _refuse(state, f"there is no {table[:-1]} {name}", "bad")
    return dispatch_action(state, verb, table, (row,))


def _external_command(state: DashboardState, words: list[str]) -> UpdateResult:
    if words[0] not in ROOT:
        hint = f"{words[0]}: no such view or command; Tab shows the choices"
        return _refuse(state, hint, "bad")
    if state.readonly:
        return _refuse(state, "this dashboard is read-only (--readonly)")
    return state, (RunInTerminal(tuple(words)),)


def completion_candidates(state: DashboardState, text: str) -> list[str]:
    *before, prefix = text.split(" ")
    return sorted({word for word in _next_words(state, before) if word.startswith(prefix)})


def _next_words(state: DashboardState, before: list[str]) -> Iterable[str]:
    """The words that may follow ``before`` on the command line."""
    if not before:
        return [*VIEW_NAMES, *NOUNS, *(word for word in VERBS if _is_offered(state, word)), "quit"]
    table = NOUNS.get(before[0]) or (VERBS[before[0]][1] if before[0] in VERBS else "")
    if len(before) == 1:
        entry = ROOT.get(before[0])
        verbs = entry.verbs if isinstance(entry, GroupEntry) and not state.readonly else ()
        return [*rows_by_name(state, table), *verbs]
    return rows_by_name(state, table) if table else ()


def complete(state: DashboardState, text: str) -> str:
    """Complete the last word on the command line as far as it is unambiguous."""
    matches = completion_candidates(state, text)
    if not matches:
        return text
    head = text[: text.rfind(" ") + 1]
    common = commonprefix(matches)  # noqa: RUF071 - letter by letter is what is wanted
    return head + common + (" " if len(matches) == 1 else "")


# --- actions on rows ----------------------------------------------------------------------------

#: The swarmlet commands whose output the pager shows, by table and action.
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
    if table == "routes":  # its keys act on the route's service
        table = "services"
        rows = _services_of(state, rows)
    if not rows:
        return _refuse(state, "no row is selected")
    first = rows[0]
    if table == "events":
        return _open_event(state, first)
    if table == "problems":
        return _open_problem(state, first.problem)
    if verb == "logs" or (verb == "open" and table == "tasks"):
        page = navigation.log_page(table, first, state.displayed_cluster, state.pager_count + 1)
        kind, ident, _ = page.scope
        return _open_pager(state, page, FollowLog(state.pager_count + 1, kind, ident))
    if verb == "open":
        return navigation.push_page(state, navigation.object_page(table, first))
    if (table, verb) in _PAGER_COMMANDS:
        title = (
            tasks.task_name(state.displayed_cluster, first)
            if table == "tasks"
            else actions.row_name(first)
        )
        return show_command_output(state, (*_PAGER_COMMANDS[table, verb], first.id), title)
    return _start_action(state, verb, table, rows)


def _services_of(state: DashboardState, routes: Sequence[RouteRow]) -> Sequence[Any]:
    services = state.displayed_cluster.services
    return [services[route.service] for route in routes if route.service in services]


def _open_problem(state: DashboardState, problem: ClusterProblem) -> UpdateResult:
    """Open the page of a problem's service, stack or node."""
    names = {"services": problem.service, "stacks": problem.stack, "nodes": problem.object}
    for table, name in names.items():
        if name and (row := find_row(state, table, name)):
            return dispatch_action(state, "open", table, (row,))
    return _refuse(state, f"{problem.object} has no page here")


def _open_event(state: DashboardState, row: EventRow) -> UpdateResult:
    """Open the page of the object that an event is about."""
    table = f"{row.event.kind}s"
    target = (
        find_row(state, table, row.event.name)
        if table in navigation.INSIDE or table == "tasks"
        else None
    )
    if target is None:
        return _refuse(state, f"{row.event.name} does not exist any more")
    return dispatch_action(state, "open", table, (target,))


def show_command_output(
    state: DashboardState, command: tuple[str, ...], title: str
) -> UpdateResult:
    pager = Pager(number=state.pager_count + 1)
    page = Page(name=command[1], title=title, pager=pager)
    return _open_pager(state, page, CaptureCommand(pager.number, command))


def _open_pager(
    state: DashboardState, page: Page, effect: FollowLog | CaptureCommand
) -> UpdateResult:
    return navigation.push_page(replace(state, pager_count=effect.number), page, effect)


def _start_action(
    state: DashboardState, verb: str, table: str, rows: Sequence[BoardRow]
) -> UpdateResult:
    """Start an action on rows: open a shell or a confirmation dialog. Refused while offline."""
    if state.is_offline:
        return _refuse(state, "actions are disabled until the managers answer again")
    if verb == "shell":
        return state, (RunInTerminal(("exec", rows[0].id), pause=False),)
    action = verb if verb in ACTIONS else f"{verb} {table}"
    dialog = actions.build_dialog(action, state.displayed_cluster, rows)
    if isinstance(dialog, str):
        return _refuse(state, dialog)
    return replace(state, dialog=dialog), ()


def rows_by_name(state: DashboardState, table: str) -> dict[str, BoardRow]:
    """The rows of a table by name; of several tasks in a slot the newest."""
    cluster = state.cluster
    if not table:
        return {}
    rows = lists.TABLES[table].rows(cluster, ListScope())
    if table == "tasks":
        return {tasks.task_name(cluster, row): row for row in reversed(rows)}
    return {actions.row_name(row): row for row in rows}


def find_row(state: DashboardState, table: str, name: str) -> BoardRow | None:
    """The row with this name or ID, or the only row whose name has this prefix."""
    by_name = rows_by_name(state, table)
    if name in by_name:
        return by_name[name]
    fit = [row for key, row in by_name.items() if key.startswith(name) or row.id == name]
    return fit[0] if len(fit) == 1 else None
