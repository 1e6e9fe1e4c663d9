"""Suggests the right commands when a user types one that does not exist."""

import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Final

from swarmlet.cli.tree import NOT_SUPPORTED, ROOT, GroupEntry, entry_at
from swarmlet.cli.ways import SYNONYMS, WAYS, Way

#: More would bury the likely one.
_MOST_WAYS: Final = 3

#: How alike two words must be for a typing mistake. At 0.6, "restart" passes for "create".
_LIKENESS: Final = 0.7

#: The programs whose names people type by habit, before a command.
_PROGRAMS: Final = ("docker", "kubectl", "swarmlet")

#: The nouns of what runs. A verb that one of them lacks may be that of another.
_APPLICATIONS: Final = ("service", "stack", "task", "compose")

#: The top-level commands that act on services, and those that show them among other things.
_ACTIONS: Final = ("exec", "run", "cp", "forward", "logs", "restart", "stop", "start")
_VIEWS: Final = ("status", "top", "stats", "events")


def advise(path: Sequence[str], typed: Sequence[str]) -> str:
    """The advice for ``typed``, whose first word is no command of the group at ``path``."""
    if ways := _find_ways(path, typed):
        return _describe(ways)
    if " ".join([*path, typed[0]]) in NOT_SUPPORTED:  # Docker's "rename" is no mistyped "renew"
        return _see_help(path)
    group = entry_at(" ".join(path))
    tree = group.verbs if isinstance(group, GroupEntry) else ROOT
    if similar := get_close_matches(typed[0], tree, n=2, cutoff=_LIKENESS):
        return f"did you mean {' or '.join(similar)}?"
    for word in get_close_matches(typed[0], _known_words(), n=1, cutoff=_LIKENESS):
        if ways := _find_ways(path, [word, *typed[1:]]):
            return _describe(ways)
    return _see_help(path)


def _see_help(path: Sequence[str]) -> str:
    command = f"swarmlet {' '.join(path)} --help" if path else "swarmlet help"
    return f"{command} lists the commands"


def _describe(ways: Sequence[Way]) -> str:
    return ", or ".join(f"{way.command} ({way.purpose})" for way in ways[:_MOST_WAYS])


def _find_ways(path: Sequence[str], typed: Sequence[str]) -> list[Way]:
    """The commands that the user may have meant by a command line, the likeliest first."""
    words = _our_words(typed)
    if not words:
        return []
    first, second, *_ = (*dict.fromkeys([*_our_words(path), *words]), "")
    # Docker has the noun first, and kubectl the verb.
    for phrase in (f"{first} {second}", f"{second} {first}") if second else ():
        if ways := _listed(phrase) or _in_tree([phrase]):
            return ways
    if not _is_noun(first):
        noun = second if _is_noun(second) else ""
        # What looks like a noun may be a name: deploy -c config/shop.yml
        return _ways_of_verb(first, noun) or _listed(first)
    if second:
        return _ways_of_verb(second, first)
    return [*_listed(first), *_in_tree([f"{first} ls"])] or _in_tree([first])


def _ways_of_verb(verb: str, noun: str) -> list[Way]:
    """The commands to suggest for a verb that ``noun`` lacks, or that was typed alone."""
    if not noun:
        nouns = dict.fromkeys(("service", "stack", "node", "volume", *ROOT))
        return _listed(verb) or _in_tree([verb]) or _in_tree(f"{noun} {verb}" for noun in nouns)
    if noun in _APPLICATIONS:
        if verb in (*_ACTIONS, *_VIEWS):
            return _in_tree([verb])
        nouns = dict.fromkeys((*_APPLICATIONS, "volume", "image"))
        return _listed(verb) or _in_tree(f"{noun} {verb}" for noun in nouns)[:1]
    if noun == "system" and verb not in _ACTIONS:
        return _in_tree([verb])
    # Another noun's verb would do another job: "secret update" is not "node update".
    return []


def _our_words(line: Sequence[str]) -> list[str]:
    """Translate another tool's command line into swarmlet's words, without names or options.

    The result is empty if the first word is unknown.
    """
    ours = {other: word for word, others in SYNONYMS.items() for other in others.split()}
    # kubectl has deployment/web, and Heroku config:set.
    parts = [part for word in line for part in re.split(r"[/:]", word.lower())]
    if parts and parts[0] in _PROGRAMS:
        parts = parts[1:]
    known = _known_words()
    if not parts or parts[0] not in known:
        return []
    return [ours.get(part, part) for part in parts if part in known]


def _known_words() -> set[str]:
    words = {*ROOT, *SYNONYMS}
    for entry in ROOT.values():
        words.update(entry.verbs if isinstance(entry, GroupEntry) else ())
    for others in SYNONYMS.values():
        words.update(others.split())
    for way in WAYS:
        words.update(way.phrases.replace(",", "").split())
    return words


def _is_noun(word: str) -> bool:
    return isinstance(ROOT.get(word), GroupEntry)


def _listed(phrase: str) -> list[Way]:
    return [way for way in WAYS if phrase in way.phrases.split(", ")]


def _in_tree(paths: Iterable[str]) -> list[Way]:
    """The commands that exist among ``paths``, each with its line of help."""
    ways = []
    for path in paths:
        entry = entry_at(path)
        if entry is not None and not entry.hidden:
            ways.append(Way(f"swarmlet {path}", entry.help[0].lower() + entry.help[1:]))
    return ways
