"""Errors and warnings about stack files, shown as ``file:line:col: path: message``."""

import re
from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from typing import Final
from unicodedata import combining, east_asian_width, normalize

from swarmlet.errors import SwarmletError

#: Of a longer line the part around the culprit is shown.
LINE_LIMIT: Final = 120
#: What is shown in front of it, at least, when the line is cut.
_BEFORE: Final = 40

#: Comparisons of words for all hints of one stack; each takes up to 0.1 ms.
_MAX_COMPARISONS: Final = 20_000
#: Longer words get no hint: the time of a comparison grows with the square of their length.
_MAX_WORD: Final = 64


#: What ends a line in YAML; ``str.splitlines`` knows more of them, and counts other lines then.
_BREAK: Final = re.compile("\r\n|[\r\n\x85\u2028\u2029]")


@dataclass(frozen=True, slots=True)
class SourceFile:
    """One file: what the user calls it, its lines, and the folder that its paths are meant from."""

    name: str
    lines: Sequence[str] = ()
    folder: str = "/"


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """A place in a file. Line and column count from zero; ``length`` is what the caret covers."""

    source: SourceFile
    line: int = 0
    col: int = 0
    length: int = 1

    @property
    def sort_key(self) -> tuple[str, int, int]:
        """What tells it from others, and orders them."""
        return self.source.name, self.line, self.col


def lines_of(text: str) -> list[str]:
    """The lines of a file."""
    return _BREAK.split(text)


class LineIndex:
    """Finds the lines and columns of a file's characters."""

    def __init__(self, source: SourceFile, text: str) -> None:
        self._source = source
        self._starts = [0, *(match.end() for match in _BREAK.finditer(text))]

    def at(self, offset: int) -> SourceLocation:
        """The place of a character."""
        line = bisect_right(self._starts, offset) - 1
        return SourceLocation(self._source, line, offset - self._starts[line])


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """One thing to say. ``path`` is ``services.web.deploy.replicas``, "" for none."""

    mark: SourceLocation
    path: str
    message: str

    def render(self) -> str:
        """The message, then the line of the file with a caret under the culprit."""
        mark = self.mark
        if mark.line >= len(mark.source.lines):
            return self.line
        line = mark.source.lines[mark.line].rstrip()
        if not line:
            return self.line
        fits = mark.col + min(mark.length, _BEFORE) <= LINE_LIMIT
        first = 0 if fits else mark.col - _BEFORE
        part = _printable(line[first : first + LINE_LIMIT])
        column = mark.col - first
        excerpt = "…" * (first > 0) + part + "…" * (first + len(part) < len(line))
        blanks = " " * ((first > 0) + _width(part[:column]))
        carets = "^" * max(1, _width(part[column : column + mark.length]))
        number = f"{mark.line + 1:>5}"
        gutter = " " * len(number)
        return f"{self.line}\n{number} | {excerpt}\n{gutter} | {blanks}{carets}"

    @property
    def line(self) -> str:
        """The message with its place."""
        mark = self.mark
        path = f"{_printable(self.path)}: " if self.path else ""
        return (
            f"{mark.source.name}:{mark.line + 1}:{mark.col + 1}: {path}{_printable(self.message)}"
        )


@dataclass(slots=True)
class Diagnostics:
    """What was found while a stack was read. With problems nothing is deployed."""

    problems: list[Diagnostic] = field(default_factory=list[Diagnostic])
    warnings: list[Diagnostic] = field(default_factory=list[Diagnostic])
    comparisons: int = 0

    def can_compare(self, count: int) -> bool:
        """Whether so many more words may be compared for a hint; they count as used then."""
        has_room = self.comparisons < _MAX_COMPARISONS
        self.comparisons += count
        return has_room

    def hint(self, word: str, words: Collection[str]) -> str:
        """:func:`did_you_mean`, until the hints of this stack have taken their share of time."""
        return did_you_mean(word, words) if self.can_compare(len(words)) else ""

    def report(self, mark: SourceLocation, path: str, message: str) -> None:
        """Note a problem."""
        self.problems.append(Diagnostic(mark, path, message))

    def warn(self, mark: SourceLocation, path: str, message: str) -> None:
        """Note what has no effect, or another one than its writer may expect."""
        self.warnings.append(Diagnostic(mark, path, message))

    @property
    def problems_with_warnings(self) -> list[Diagnostic]:
        """The problems, each with the warning at its place: of an unset variable, say."""
        causes = {warning.mark.sort_key: warning.message for warning in self.warnings}
        return [
            replace(problem, message=f"{problem.message}: {cause}")
            if (cause := causes.get(problem.mark.sort_key))
            else problem
            for problem in self.problems
        ]

    def adopt(self, error: "StackError", mark: SourceLocation, path: str) -> None:
        """Note what is wrong with a file that a place names; there, if it cannot be read at all."""
        for problem in error.problems:
            if problem.mark.source.lines:
                self.problems.append(problem)
            else:
                self.report(mark, path, f"{problem.mark.source.name}: {problem.message}")


class StackError(SwarmletError):
    """A stack file cannot be used; ``problems`` says everything that is wrong with it."""

    code, http_status, exit_status = "stack-invalid", 400, 8

    def __init__(self, problems: Iterable[Diagnostic]) -> None:
        self.problems = sort_diagnostics(problems)
        count = len(self.problems)
        super().__init__(f"{count} problem{'s' if count != 1 else ''}")


def did_you_mean(word: str, words: Iterable[str]) -> str:
    """A question for the end of a message, if one of these is like the word that is not right."""
    if len(word) > _MAX_WORD:
        return ""
    by_folded = {_fold_case(candidate): candidate for candidate in words}
    matches = get_close_matches(_fold_case(word), by_folded, n=1)
    return f"; did you mean {by_folded[matches[0]]}?" if matches else ""


def _fold_case(word: str) -> str:
    return normalize("NFKC", word).casefold()


def format_path(path: Sequence[str | int]) -> str:
    """``services.web.ports[0]``."""
    text = ""
    for step in path:
        text += f"[{step}]" if isinstance(step, int) else (f".{step}" if text else str(step))
    return text


def sort_diagnostics(problems: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Once each, by their places: an aliased piece is used by many and wrong once."""
    unique: dict[tuple[str, int, int, str], Diagnostic] = {}
    for problem in problems:
        unique.setdefault((*problem.mark.sort_key, problem.message), problem)
    return [unique[key] for key in sorted(unique, key=lambda key: (*key[:3], unique[key].path))]


def _width(text: str) -> int:
    """Columns of a terminal that a text takes."""
    wide = sum(east_asian_width(c) in "WF" for c in text)
    return len(text) + wide - sum(combining(c) != 0 for c in text)


def _printable(text: str) -> str:
    """Text from the file without control characters; each becomes one blank, so columns stay."""
    return "".join(c if c.isprintable() else " " for c in text)
