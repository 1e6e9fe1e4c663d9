"""Tells from a container's command whether it runs a PostgreSQL server, and on which folder."""

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import dropwhile, pairwise
from string import Template
from typing import Final

_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash"})

#: Words of the shell and programs that are followed by a command, or by assignments.
_PREFIXES: Final = frozenset(
    {"(", "if", "then", "elif", "else", "while", "until", "do", "{", "!"}
    | {"eval", "exec", "export", "set", "--"}
    | {"env", "setpriv", "nice", "ionice", "nohup", "setsid", "time", "tini", "dumb-init"}
)

#: With one of these options, ``postgres`` prints something and ends.
_ONLY_PRINTS: Final = frozenset({"-V", "--version", "-C", "--help", "--describe-config"})

#: How much is read of a variable, of one command, and in all. Without these limits, a script that
#: calls itself or doubles a variable would stall the node's daemon.
_MAX_VALUE: Final = 500
_MAX_WORDS: Final = 200
_MAX_CHARACTERS: Final = 50_000

_ASSIGNMENT: Final = re.compile(r"(\w+)=(.*)", re.DOTALL)
_WITH_DEFAULT: Final = re.compile(r"\$\{(PGDATA):?[-=?]([^}]*)\}")
_SCRIPT_OPTION: Final = re.compile(r"-[a-z]*c[a-z]*")

_DATA_SETTING: Final = re.compile(r"(?:--|-c ?)?data[_-]directory=(.+)")

# shlex does not know substitutions or here-documents, and gives up at an apostrophe in them.
_HERE_DOCUMENT: Final = re.compile(
    r"""(?<!<)<<-? *['"\\]?(?P<mark>[A-Za-z_][\w-]*)['"]?(?P<rest>.*)\n"""
    r"(?:.*\n)*?(?:\t*(?P=mark)$|\Z)",
    re.MULTILINE,
)
_QUOTED: Final = re.compile(r"""'[^']*'|"(?:\\.|[^"\\])*(?:"|\\?\Z)""")
_TOKEN: Final = re.compile(
    rf"""
    \#.*                                      # a comment
    | (?: [\w*"'.-]+ \ * \| \ * ){{1,20}} [\w*"'.-]+ \)   # patterns of case, which are no pipe
    | (?P<end> [;&|\n] )
    | (?P<word> (?:
        {_QUOTED.pattern}
        | [$=] \( (?: [^()] | \( [^()]* \) )* \)   # a command's output, or a list
        | `[^`]*`
        | \\.
        | [^\s;&|<>]
    )+ )
    """,
    re.VERBOSE,
)


def served_folder(
    argv: Sequence[str], environment: Mapping[str, str], *, counts_single: bool = False
) -> str:
    """The folder with the data or the settings of the server that a command line runs.

    It is "" for any other program, and for a folder whose name is only computed in the container.
    Such a name may differ for each replica. ``postgres --single`` counts only with
    ``counts_single``: a job that sets a database up has it in its script, and would wait for ever.
    """
    no_server = _ONLY_PRINTS if counts_single else _ONLY_PRINTS | {"--single"}
    variables = {name: value[:_MAX_VALUE] for name, value in environment.items()}
    for program, *options in _commands_in(argv):
        if assignment := _ASSIGNMENT.fullmatch(program):
            variables[assignment[1]] = _expanded(assignment[2], variables)
        elif program == "postgres" and no_server.isdisjoint(options):
            folder = _named_folder([_expanded(option, variables) for option in options])
            folder = folder or variables.get("PGDATA", "")
            is_computed = "$" in folder or "`" in folder
            return "" if is_computed else folder
    return ""


def _named_folder(options: Sequence[str]) -> str:
    """The folder that a server's options put in the place of ``PGDATA``; "" for none."""
    folder = ""
    for option, following in pairwise([*options, ""]):
        if setting := _DATA_SETTING.fullmatch(option):
            return setting[1]
        if option.startswith("-D"):
            folder = option.removeprefix("-D") or following
    return folder


def _expanded(text: str, variables: Mapping[str, str]) -> str:
    text = _WITH_DEFAULT.sub(lambda use: variables.get(use[1]) or use[2], text[:_MAX_VALUE])
    return Template(text).safe_substitute(variables)[:_MAX_VALUE]


def _commands_in(argv: Sequence[str]) -> Iterator[list[str]]:
    """The commands and assignments in a command line, with those of its scripts."""
    pending = [list(argv[:_MAX_WORDS])]
    characters = 0
    while pending:
        words = pending.pop()
        characters += sum(len(word) + 1 for word in words)
        if characters > _MAX_CHARACTERS:
            return
        for command in _without_wrappers(words):
            if script := _inline_script(command[0], command[1:]):
                pending += reversed(list(_script_commands(*script)))
            else:
                yield command


def _without_wrappers(words: list[str]) -> Iterator[list[str]]:
    """The assignments at the start of a command, and then the program that it really runs."""
    while words:
        first = words.pop(0)
        program = posixpath.basename(first.removeprefix("(")) or first
        if _ASSIGNMENT.fullmatch(first):
            yield [first]
        elif program == "docker-entrypoint.sh" and words and words[0].startswith("-"):
            words.insert(0, "postgres")  # the official image also takes the options alone
        elif program in _PREFIXES or (program in _SHELLS and not _inline_script(program, words)):
            words = list(dropwhile(_is_option, words))
        elif program in {"gosu", "su-exec"}:
            del words[:1]  # the user, who is called postgres too
        elif program == "case" or (program in {"runuser", "sudo"} and words[:1] == ["-u"]):
            del words[:2]  # -u and the user, or a value and "in"
        elif program.endswith(")"):
            continue  # a pattern of case, or the name of a function
        elif "entrypoint" not in program:
            yield [program, *words]
            return


def _is_option(word: str) -> bool:
    return word.startswith("-") or word.isdecimal()


def _inline_script(program: str, arguments: Sequence[str]) -> list[str]:
    """The text that a shell gets with ``-c``, and the words after it; empty if it runs a file."""
    if program not in _SHELLS | {"su", "runuser"}:
        return []
    for index, word in enumerate(arguments):
        if _SCRIPT_OPTION.fullmatch(word):
            return list(dropwhile(_is_option, arguments[index:]))
        if program in _SHELLS and ("/" in word or word.endswith(".sh")):
            break  # a later -c is an option of that file
    return []


def _script_commands(script: str, *arguments: str) -> Iterator[list[str]]:
    """The words of each command in a shell script. The first argument is its ``$0``."""
    parameters = {f"${number}": arguments[number : number + 1] for number in range(10)}
    parameters |= dict.fromkeys(("$@", "${@}", "$*"), arguments[1:])
    code = _HERE_DOCUMENT.sub(r"\g<rest>", script.replace("\\\n", " ") + "\n")
    command: list[str] = []
    for token in _TOKEN.finditer(code):
        if token["end"]:
            yield command
            command = []
        elif token["word"] and len(command) < _MAX_WORDS:
            word = _QUOTED.sub(_unquoted, token["word"])
            command += parameters.get(word, [word])
    yield command


def _unquoted(quoted: re.Match[str]) -> str:
    text = quoted[0][1:-1]
    return re.sub(r'\\([$`"\\])', r"\1", text) if quoted[0].startswith('"') else text
