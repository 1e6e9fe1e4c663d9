"""The command line at the bottom: where it leads, and how it is completed. Pure.

First come views (``nodes``), then objects (``node wrk-1``), then acts (``drain wrk-1``); everything
else is a command of swarmlet itself, which gets the terminal while it runs.
"""

import shlex
from collections.abc import Iterable
from os.path import commonprefix
from typing import Final

from swarmlet.cli.tree import ROOT, GroupEntry
from swarmlet.tui import acting, going
from swarmlet.tui.acting import find_row
from swarmlet.tui.going import UpdateResult
from swarmlet.tui.state import VIEWS, DashboardState, Quit, RunInTerminal

#: Objects by the word for one of them, and their table.
NOUNS: Final = {
    "service": "services",
    "node": "nodes",
    "task": "tasks",
    "stack": "stacks",
    "network": "networks",
}
#: Acts by the word that one types, with the table of what they are done to.
ACTS: Final = {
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


def run_typed_command(state: DashboardState, text: str) -> UpdateResult:
    """Do what was typed."""
    try:
        words = shlex.split(text)
    except ValueError as exc:
        return going.with_notice(state, f"{text}: {str(exc).lower()}", "bad"), ()
    words = words[1:] if words[:1] == ["swarmlet"] else words
    return _execute(state, words) if words else (state, ())


def _execute(state: DashboardState, words: list[str]) -> UpdateResult:
    match words:
        case ["q" | "quit" | "exit"]:
            return state, (Quit(),)
        case [view] if view in VIEWS.values():
            return going.switch_view(state, view)
        case [noun, name] if noun in NOUNS and (row := find_row(state, NOUNS[noun], name)):
            after, effects = going.switch_view(state, NOUNS[noun])
            final, more_effects = acting.dispatch_action(after, "open", NOUNS[noun], (row,))
            return final, effects + more_effects
        case [word, name] if word in ACTS and (word in _READS or not state.readonly):
            return _run_action(state, word, name)
    return _external_command(state, words)


def _run_action(state: DashboardState, word: str, name: str) -> UpdateResult:
    verb, table = ACTS[word]
    row = find_row(state, table, name)
    if row is None:
        return going.with_notice(state, f"there is no {table[:-1]} {name}", "bad"), ()
    return acting.dispatch_action(state, verb, table, (row,))


def _external_command(state: DashboardState, words: list[str]) -> UpdateResult:
    if words[0] not in ROOT:
        hint = f"{words[0]}: no such view or command; Tab shows the choices"
        return going.with_notice(state, hint, "bad"), ()
    if state.readonly:
        return going.with_notice(state, "this dashboard is read-only (--readonly)", "warn"), ()
    return state, (RunInTerminal(tuple(words)),)


def completion_candidates(state: DashboardState, text: str) -> list[str]:
    """What the last word that is being typed may become."""
    *before, prefix = text.split(" ")
    return sorted({word for word in _next(state, before) if word.startswith(prefix)})


def _next(state: DashboardState, before: list[str]) -> Iterable[str]:
    """Words that may follow others."""
    if not before:
        return [*VIEWS.values(), *NOUNS, *ACTS, "quit"]
    table = NOUNS.get(before[0]) or (ACTS[before[0]][1] if before[0] in ACTS else "")
    if len(before) == 1:
        entry = ROOT.get(before[0])
        verbs = entry.verbs if isinstance(entry, GroupEntry) and not state.readonly else ()
        return [*acting.rows_by_name(state, table), *verbs]
    return acting.rows_by_name(state, table) if table else ()


def complete(state: DashboardState, text: str) -> str:
    """The text with its last word gone on with, as far as there is no choice."""
    matches = completion_candidates(state, text)
    if not matches:
        return text
    head = text[: text.rfind(" ") + 1]
    common = commonprefix(matches)  # noqa: RUF071 - letter by letter is what is wanted
    return head + common + (" " if len(matches) == 1 else "")
