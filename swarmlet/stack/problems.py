"""Errors and warnings about stack files, shown as ``file:line:col: path: message``."""

import re
from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from enum import Enum, auto
from typing import Final
from unicodedata import combining, east_asian_width, normalize

from swarmlet.errors import SwarmletError
from swarmlet.model.notices import NoticeCause
from swarmlet.runtime.plain_text import one_line

#: Longer lines are cut to the part around the error.
LINE_LIMIT: Final = 120
#: Characters that are shown before the error when a line is cut.
_BEFORE: Final = 40

#: Maximum word comparisons for all spelling hints of one stack; each takes up to 0.1 ms.
_MAX_COMPARISONS: Final = 20_000
#: Longer words get no hint: the time of a comparison grows with the square of their length.
_MAX_WORD: Final = 64


#: Line breaks of YAML. ``str.splitlines`` splits at more characters, which shifts line numbers.
_BREAK: Final = re.compile("\r\n|[\r\n\x85\u2028\u2029]")


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A stack file: its name in messages, its lines, and the base folder of its relative paths."""

    name: str
    lines: Sequence[str] = ()
    folder: str = "/"
    #: It has passwords that its reader may not know, so no message quotes it.
    is_private: bool = False


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """A place in a file. Line and column count from zero; ``length`` is what the caret covers."""

    source: SourceFile
    line: int = 0
    col: int = 0
    length: int = 1

    @property
    def sort_key(self) -> tuple[str, int, int]:
        return self.source.name, self.line, self.col


def lines_of(text: str) -> list[str]:
    return _BREAK.split(text)


class LineIndex:
    def __init__(self, source: SourceFile, text: str) -> None:
        self._source = source
        self._starts = [0, *(match.end() for match in _BREAK.finditer(text))]

    def at(self, offset: int) -> SourceLocation:
        line = bisect_right(self._starts, offset) - 1
        return SourceLocation(self._source, line, offset - self._starts[line])


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """An error or a warning. ``path`` is like ``services.web.deploy.replicas``, "" for none.

    ``cause`` and ``about`` are those of the daemon's :class:`SpecNotice` of the same thing.
    """

    mark: SourceLocation
    path: str
    message: str
    cause: NoticeCause = NoticeCause.OTHER
    about: tuple[str, ...] = ()
    #: A deployment gives the warning only if it creates or changes the service of this full name.
    service: str = ""
    #: The variable that is not set, if that is the warning.
    variable: str = ""

    def render(self) -> str:
        """The message, then the line of the file with a caret under the error."""
        mark = self.mark
        if mark.line >= len(mark.source.lines):
            return self.line
        line = mark.source.lines[mark.line].rstrip()
        if not line:
            return self.line
        fits = mark.col + min(mark.length, _BEFORE) <= LINE_LIMIT
        first = 0 if fits else mark.col - _BEFORE
        part = one_line(line[first : first + LINE_LIMIT])
        column = mark.col - first
        left_cut = "…" if first > 0 else ""
        right_cut = "…" if first + len(part) < len(line) else ""
        excerpt = left_cut + part + right_cut
        blanks = " " * (len(left_cut) + _width(part[:column]))
        carets = "^" * max(1, _width(part[column : column + mark.length]))
        number = f"{mark.line + 1:>5}"
        gutter = " " * len(number)
        return f"{self.line}\n{number} | {excerpt}\n{gutter} | {blanks}{carets}"

    @property
    def line(self) -> str:
        """The message in one line, after its file, line, column and path."""
        mark = self.mark
        path = f"{one_line(self.path)}: " if self.path else ""
        return f"{mark.source.name}:{mark.line + 1}:{mark.col + 1}: {path}{one_line(self.message)}"


class Lack(Enum):
    """What it means for a text that one of its variables is unset or empty."""

    #: It is unset, and the text gives no default.
    REQUIRED = auto()
    DEFAULT = auto()
    #: It was set to be empty, or the text does without it, as ``${NAME:+word}`` does.
    OPTIONAL = auto()


@dataclass(frozen=True, slots=True)
class VariableUse:
    """The variables that a text refers to.

    The ``given`` ones change its value, and the ``lacking`` ones are unset or empty.
    """

    given: Sequence[str] = ()
    lacking: Sequence[tuple[str, Lack]] = ()


@dataclass(slots=True)
class Diagnostics:
    """Collects the errors (``problems``) and warnings of a stack. An error prevents deployment."""

    problems: list[Diagnostic] = field(default_factory=list[Diagnostic])
    warnings: list[Diagnostic] = field(default_factory=list[Diagnostic])
    comparisons: int = 0
    #: By the ``sort_key`` of each text that has variables. Places outlast all merging.
    variable_uses: dict[tuple[str, int, int], VariableUse] = field(default_factory=dict)
    #: The variables that a ``.env`` has set from one that is unset, as ``KEY=${CI_KEY}`` does.
    emptied: set[str] = field(default_factory=set)

    def can_compare(self, count: int) -> bool:
        """Count ``count`` comparisons for "did you mean" hints; False once over the limit."""
        has_room = self.comparisons < _MAX_COMPARISONS
        self.comparisons += count
        return has_room

    def hint(self, word: str, words: Collection[str]) -> str:
        """A spelling hint from :func:`did_you_mean`; "" once the stack's budget is used up."""
        return did_you_mean(word, words) if self.can_compare(len(words)) else ""

    def report(self, mark: SourceLocation, path: str, message: str) -> None:
        self.problems.append(Diagnostic(mark, path, message))

    def warn(
        self,
        mark: SourceLocation,
        path: str,
        message: str,
        cause: NoticeCause = NoticeCause.OTHER,
        about: tuple[str, ...] = (),
    ) -> None:
        """Record a warning: a setting has no effect, or an unexpected one."""
        self.warnings.append(Diagnostic(mark, path, message, cause, about))

    def warn_of_unset(self, mark: SourceLocation, path: str, variable: str) -> None:
        message = f"the variable {variable} is not set and counts as empty"
        self.warnings.append(Diagnostic(mark, path, message, variable=variable))

    @property
    def problems_with_warnings(self) -> list[Diagnostic]:
        """The errors, each extended by a warning at the same location (an unset variable, say)."""
        causes = {warning.mark.sort_key: warning.message for warning in self.warnings}
        return [
            replace(problem, message=f"{problem.message}: {cause}")
            if (cause := causes.get(problem.mark.sort_key))
            else problem
            for problem in self.problems
        ]

    def adopt(self, error: "StackError", mark: SourceLocation, path: str) -> None:
        """Record the errors of an included file; at the reference ``mark`` if it is unreadable."""
        for problem in error.problems:
            if problem.mark.source.lines:
                self.problems.append(problem)
            else:
                self.report(mark, path, f"{problem.mark.source.name}: {problem.message}")


class StackError(SwarmletError):
    code, http_status, exit_status = "stack-invalid", 400, 8

    def __init__(self, problems: Iterable[Diagnostic]) -> None:
        self.problems = sort_diagnostics(problems)
        count = len(self.problems)
        super().__init__(f"{count} problem{'s' if count != 1 else ''}")


def did_you_mean(word: str, words: Iterable[str]) -> str:
    """The suffix ``; did you mean X?`` if one of ``words`` resembles ``word``; else ""."""
    if len(word) > _MAX_WORD:
        return ""
    by_folded = {_fold_case(candidate): candidate for candidate in words}
    matches = get_close_matches(_fold_case(word), by_folded, n=1)
    return f"; did you mean {by_folded[matches[0]]}?" if matches else ""


def _fold_case(word: str) -> str:
    return normalize("NFKC", word).casefold()


def format_path(path: Sequence[str | int]) -> str:
    """Format a path of keys and indexes, as in ``services.web.ports[0]``."""
    text = ""
    for step in path:
        text += f"[{step}]" if isinstance(step, int) else (f".{step}" if text else str(step))
    return text


def sort_diagnostics(problems: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Sort diagnostics by location, and drop the duplicates that aliases cause."""
    unique: dict[tuple[str, int, int, str], Diagnostic] = {}
    for problem in problems:
        unique.setdefault((*problem.mark.sort_key, problem.message), problem)
    return [unique[key] for key in sorted(unique, key=lambda key: (*key[:3], unique[key].path))]


def _width(text: str) -> int:
    """The width of a text in terminal columns."""
    wide = sum(east_asian_width(c) in "WF" for c in text)
    return len(text) + wide - sum(combining(c) != 0 for c in text)
