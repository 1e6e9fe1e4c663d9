"""Finds the source paths in a command line of tar, cp, mv, rsync, zip, rm or find."""

import posixpath
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from typing import Final

#: By program, the common options that take a value. Any other value passes for a path.
_WITH_VALUE: Final[dict[str, set[str]]] = {
    "tar": {
        "f",
        "C",
        "T",
        "X",
        "I",
        "b",
        "g",
        "N",
        "file",
        "directory",
        "exclude",
        "transform",
        "files-from",
    },
    "cp": {"t", "S", "target-directory", "suffix"},
    "mv": {"t", "S", "target-directory", "suffix"},
    "rm": set(),
    "rsync": {"e", "f", "T", "rsh", "exclude", "include", "filter", "link-dest"},
    "zip": {"P", "b", "n", "t"},
}

PROGRAMS: Final = (*_WITH_VALUE, "find")

#: Gives the paths in a file that lists them.
_ReadList = Callable[[str], list[str]]

_TAR_READS_FILES: Final = frozenset({"c", "r", "u", "create", "append", "update"})


def sources_of(program: str, words: Sequence[str], read_list: _ReadList) -> list[str]:
    """The paths as they are typed or listed. Neither a destination nor an archive is among them."""
    if program == "tar":
        return _sources_of_tar(words, read_list)
    if program == "find":
        rest = (word for word in words if word not in {"-H", "-L", "-P", "--"})
        return list(takewhile(lambda word: not word.startswith(("-", "(", "!")), rest))
    parsed = list(_parse(program, words))
    paths = [value for option, value in parsed if not option]
    if program == "zip":
        return paths[1:]
    if program == "rm":
        return paths
    names_target = any(option in {"t", "target-directory"} for option, _ in parsed)
    return paths if program in {"cp", "mv"} and names_target else paths[:-1]


def _sources_of_tar(words: Sequence[str], read_list: _ReadList) -> list[str]:
    parsed = list(_parse("tar", list(_with_dashes(words))))
    if _TAR_READS_FILES.isdisjoint(option for option, _ in parsed):
        return []
    folder = ""
    paths: list[str] = []
    for option, value in parsed:
        if option in {"C", "directory"}:
            folder = posixpath.join(folder, value)
        elif option in {"T", "files-from"} and value != "-":
            paths += (posixpath.join(folder, path) for path in read_list(value))
        elif not option:
            paths.append(posixpath.join(folder, value))
    return paths


def _with_dashes(words: Sequence[str]) -> Iterator[str]:
    """Turn tar's ``cfz FILE`` into ``-c -f FILE -z``."""
    rest = iter(words)
    if words and not words[0].startswith("-"):
        for letter in next(rest, ""):
            yield f"-{letter}"
            if letter in _WITH_VALUE["tar"]:
                yield next(rest, "")
    yield from rest


def _parse(program: str, words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield a command line's options with their values, and other words under the option ""."""
    with_value = _WITH_VALUE[program]
    rest = iter(words)
    for word in rest:
        if word == "--":
            yield from (("", path) for path in rest)
        elif word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            yield name, next(rest, "") if name in with_value and not equals else value
        elif word.startswith("-") and word != "-":
            for end, letter in enumerate(word[1:], 2):
                if letter in with_value:
                    yield letter, word[end:] or next(rest, "")
                    break
                yield letter, ""
        else:
            yield "", word
