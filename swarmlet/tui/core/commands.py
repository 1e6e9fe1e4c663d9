"""The dashboard's actions on rows, and its command line with completion.

Typed text is matched against views (``nodes``), objects (``node wrk-1``), then actions (``drain
wrk-1``). Anything else runs as a swarmlet command, which gets the terminal.
"""

import shlex
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from swarmlet.cli.tree import ROOT, GroupEntry
from swarmlet.display.actions import ACTIONS
from swarmlet.display.resources import tasks
from swarmlet.display.resources.events import EventRow
from swarmlet.display.resources.jobs import JobRow, RunRow
from swarmlet.display.resources.problems import ProblemRow
from swarmlet.display.table import ListScope
from swarmlet.model.dashboard import BoardRow
from swarmlet.model.problems import ProblemKind
from swarmlet.runtime.prefixes import common_prefix
from swarmlet.tui.core import actions, keymap, lists, navigation
from swarmlet.tui.core.navigation import UpdateResult
from swarmlet.tui.core.state import (
    VIEW_NAMES,
    CaptureCommand,
    DashboardState,
    EndForward,
    FollowLog,
    Page,
    Pager,
    Quit,
    RunInTerminal,
    SwitchContext,
)

# --- command line -------------------------------------------------------------------------------

#: The table for each singular noun.
NOUNS: Final = {
    "service": "services",
    "node": "nodes",
    "task": "tasks",
    "stack": "stacks",
    "network": "networks",
    "ctx": "contexts",
}
#: For each typed word: its action, and the table that it applies to.
VERBS: Final = {
    "logs": ("logs", "services"),
    "scale": ("scale", "services"),
    "edit": ("edit", "services"),
    "forward": ("forward", "services"),
    "image": ("image", "services"),
    "rollback": ("back", "services"),
    "restart": ("force", "services"),
    "stop": ("stop", "services"),
    "start": ("start", "services"),
    "drain": ("drain", "nodes"),
    "activate": ("activate", "nodes"),
    "promote": ("promote", "nodes"),
    "demote": ("demote", "nodes"),
    "shell": ("shell", "tasks"),
    "why": ("why", "services"),
    "history": ("history", "services"),
}
_FOR_STACKS: Final = frozenset({"logs", "restart", "stop", "start"})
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
        case ["ctx" | "context"]:
            return navigation.switch_view(state, "contexts")
        case ["ctx", name]:
            return _switch_context(state, name)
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
    # The whole name of a stack must not be taken for the beginning of one service's name.
    is_stack = name in rows_by_name(state, "stacks") and name not in rows_by_name(state, table)
    if is_stack and word in _FOR_STACKS:
        table = "stacks"
    row = find_row(state, table, name)
    if row is None:
        return _refuse(state, f"there is no {table[:-1]} {name}", "bad")
    return dispatch_action(state, verb, table, (row,))


def _switch_context(state: DashboardState, name: str) -> UpdateResult:
    # No prefix counts: a slip of the finger must not lead to another cluster.
    if name not in rows_by_name(state, "contexts"):
        return _refuse(state, f"there is no context {name}; C lists them", "bad")
    return state, (SwitchContext(name),)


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
    common = common_prefix(matches)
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
    ("volumes", "raw"): ("volume", "inspect"),
    ("secrets", "raw"): ("secret", "inspect"),
    ("configs", "raw"): ("config", "inspect"),
    ("secrets", "open"): ("secret", "inspect", "--pretty"),
    ("configs", "open"): ("config", "inspect", "--pretty"),
}

_OF_VOLUMES: Final = frozenset(
    {ProblemKind.VOLUME_UNPROTECTED, ProblemKind.WRITES_LOST, ProblemKind.COMMITS_HANG}
)


def dispatch_action(
    state: DashboardState, verb: str, table: str, rows: Sequence[Any]
) -> UpdateResult:
    if not rows:
        return _refuse(state, "no row is selected")
    if verb == "open" and table in _OPENERS:
        return _OPENERS[table](state, rows[0])
    if verb == "end":
        return state, tuple(EndForward(row.id) for row in rows)
    if table in keymap.OF_SERVICES:
        rows = _services_of(state, table, rows)
        table = "services"
        if not rows:
            return _refuse(state, "this row is about no service")
    first = rows[0]
    if verb == "logs" or (verb == "open" and table == "tasks"):
        page = navigation.log_page(table, first, state.displayed_cluster, state.pager_count + 1)
        kind, ident, _ = page.scope
        return _open_pager(state, page, FollowLog(state.pager_count + 1, kind, ident))
    if (table, verb) in _PAGER_COMMANDS:
        title = actions.row_title(state.displayed_cluster, first)
        reference = first.name if table == "volumes" else first.id
        return show_command_output(state, (*_PAGER_COMMANDS[table, verb], reference), title)
    if verb != "open":
        return _start_action(state, verb, table, rows)
    if table not in navigation.INSIDE:  # a row was clicked twice
        return state, ()
    return navigation.push_page(state, navigation.object_page(table, first))


def _services_of(state: DashboardState, table: str, rows: Sequence[Any]) -> Sequence[Any]:
    """The services to which these table rows belong, without duplicates."""
    services = state.displayed_cluster.services
    if table == "problems":
        names = {row.problem.service for row in rows}
        return [service for service in services.values() if service.name in names]
    idents = dict.fromkeys(row.service if table == "routes" else row.id for row in rows)
    return [services[ident] for ident in idents if ident in services]


def _open_problem(state: DashboardState, row: ProblemRow) -> UpdateResult:
    """Open the page of a problem's volume, service, stack or node."""
    problem = row.problem
    if problem.kind in _OF_VOLUMES:
        volume = BoardRow(id=problem.object)
        return navigation.push_page(state, navigation.object_page("volumes", volume))
    if problem.kind is ProblemKind.WORK_UNFINISHED:
        return navigation.switch_view(state, "work")
    names = {"services": problem.service, "stacks": problem.stack, "nodes": problem.object}
    for table, name in names.items():
        if name and (found := find_row(state, table, name)):
            return dispatch_action(state, "open", table, (found,))
    return _refuse(state, f"{problem.object} has no page here")


def _open_job(state: DashboardState, row: JobRow) -> UpdateResult:
    """Open the runs of a scheduled job, or the tasks of any other."""
    return navigation.push_page(
        state, navigation.object_page("jobs" if row.job else "services", row)
    )


def _open_run(state: DashboardState, row: RunRow) -> UpdateResult:
    command = ("job", "history", "--log", row.id, row.job_id)
    return show_command_output(state, command, f"run {row.id}")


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


#: What Enter does in the lists whose rows have no page of their own.
_OPENERS: Final[dict[str, Callable[[DashboardState, Any], UpdateResult]]] = {
    "problems": _open_problem,
    "events": _open_event,
    "jobs": _open_job,
    "runs": _open_run,
    "contexts": lambda state, row: _switch_context(state, row.id),
}


def show_command_output(
    state: DashboardState, command: tuple[str, ...], title: str
) -> UpdateResult:
    pager = Pager(number=state.pager_count + 1, wrap=True)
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
        # By name, so that an error says which service it is about.
        name = actions.row_title(state.displayed_cluster, rows[0], unique=True)
        return state, (RunInTerminal(("exec", name), pause=False),)
    if verb == "edit":
        return state, (RunInTerminal(("service", "edit", "--detach", actions.row_name(rows[0]))),)
    action = f"{verb} {table}" if f"{verb} {table}" in ACTIONS else verb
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
