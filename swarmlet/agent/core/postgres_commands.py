"""Tells from a container's command whether it runs a PostgreSQL server, and on which folder."""

import posixpath
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile, groupby
from string import Template
from typing import Final

_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash"})
_SEPARATORS: Final = ";&|\n"

#: Words of the shell and programs that are followed by a command, or by assignments.
_PREFIXES: Final = frozenset(
    {"(", "if", "then", "elif", "else", "while", "until", "do", "{", "!", "exec", "export"}
    | {"env", "nice", "ionice", "nohup", "setsid", "time", "tini", "dumb-init"}
)

#: With one of these as its first option, ``postgres`` prints something and ends.
_QUERIES: Final = frozenset({"-V", "--version", "-C", "--help", "--describe-config"})

_ASSIGNMENT: Final = re.compile(r"(\w+)=(.*)", re.DOTALL)
_SCRIPT_OPTION: Final = re.compile(r"-[a-z]*c[a-z]*")

#: An option that takes the place of ``PGDATA``.
_FOLDER_OPTION: Final = re.compile(r"(?:^-D ?| -D ?|data[_-]directory=)(\S+)")


def served_folder(argv: Sequence[str], environment: Mapping[str, str]) -> str:
    """The data folder of the server that a command line runs.

    It is "" for any other program, and for a folder whose name is only computed in the container.
    Such a name may differ for each replica.
    """
    variables = dict(environment)
    for program, *options in _commands_in(argv):
        if assignment := _ASSIGNMENT.fullmatch(program):
            variables[assignment[1]] = Template(assignment[2]).safe_substitute(variables)
        elif program == "postgres" and _QUERIES.isdisjoint(options[:1]):
            named = _FOLDER_OPTION.findall(" ".join(options)) or ["$PGDATA"]
            folder = Template(named[-1]).safe_substitute(variables)
            is_computed = "$" in folder or "`" in folder
            return "" if is_computed else folder
    return ""


def _commands_in(argv: Sequence[str]) -> Iterator[list[str]]:
    """The commands and assignments in a command line, without the shells and wrappers."""
    words = list(argv)
    while words:
        first = words.pop(0)
        program = posixpath.basename(first.removeprefix("(")) or first
        if _ASSIGNMENT.fullmatch(first):
            yield [first]
            if first.count("(") > first.count(")"):
                return  # the rest belongs to its value, as in a list of databases
        elif program in _SHELLS | {"su"} and (script := _inline_script(words)):
            for command in _script_commands(script):
                yield from _commands_in(command)
            return
        elif program == "docker-entrypoint.sh" and words and words[0].startswith("-"):
            words.insert(0, "postgres")  # the official image also takes the options alone
        elif program in _PREFIXES | _SHELLS:
            words = list(dropwhile(_is_option, words))
        elif program in {"gosu", "su-exec"}:
            del words[:1]  # the user, who is called postgres too
        elif "entrypoint" not in program:
            yield [program, *words]
            return


def _is_option(word: str) -> bool:
    return word.startswith("-") or word.isdecimal()


def _inline_script(arguments: Sequence[str]) -> str:
    """The text that a shell gets with ``-c``; "" if it runs a file."""
    for index, word in enumerate(arguments):
        if _SCRIPT_OPTION.fullmatch(word):
            return next(dropwhile(_is_option, arguments[index:]), "")
        if "/" in word or word.endswith(".sh"):
            break  # a later -c is an option of that file
    return ""


def _script_commands(script: str) -> Iterator[list[str]]:
    """The words of each command in a shell script, up to the first quote that is not closed."""
    lines = script.replace("\\\n", " ").splitlines()
    code = "\n".join(line for line in lines if not line.lstrip().startswith("#"))
    words = shlex.shlex(code, posix=True, punctuation_chars=_SEPARATORS)
    words.whitespace = " \t"
    words.whitespace_split = True
    words.commenters = ""  # it would swallow the line's end, and so join two commands
    with suppress(ValueError):
        for is_separator, command in groupby(words, _is_separator):
            if not is_separator:
                yield list(command)


def _is_separator(word: str) -> bool:
    return bool(word) and not word.strip(_SEPARATORS)
