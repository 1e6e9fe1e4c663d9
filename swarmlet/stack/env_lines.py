"""Splits an env file into its variables, without expanding them.

The daemon checks a stored ``.env`` with this, so it must not import the YAML parser.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.model.quantities import quote_input
from swarmlet.runtime.plain_text import file_encoding
from swarmlet.stack.problems import Diagnostics, LineIndex, SourceFile, SourceLocation

_NOTHING: Final = re.compile(r"(?:\s|#[^\n]*)*")
_KEY: Final = re.compile(r"(?:export[ \t]+)?(?P<name>[\w.\-\[\]]+)[ \t]*(?P<sign>[=:]?)[ \t]*")
_QUOTED: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""", re.DOTALL)
_REST: Final = re.compile(r"[ \t\r]*(?:#[^\n]*)?(?=\n|\Z)")

_WANTED: Final = "KEY=VALUE is wanted"

AS_WRITTEN: Final = "the value is taken as it stands"


class EnvLine(NamedTuple):
    """A line of an env file, with its value as written, quotes included."""

    name: str
    value: str | None
    mark: SourceLocation
    #: The value is used without unquoting or expansion.
    literal: bool = False


def unreadable_lines(data: bytes) -> list[str]:
    """Why an env file cannot be read. The reasons have line numbers, and none of its text."""
    try:
        text = data.decode(file_encoding(data))
    except UnicodeDecodeError as exc:
        number = data.count(b"\n", 0, exc.start) + 1
        return [f"line {number}: not UTF-8 text"]
    findings = Diagnostics()
    list(EnvLines(SourceFile("", is_private=True), text, findings, raw=False))
    return [f"line {each.mark.line + 1}: {each.message}" for each in findings.problems]


class EnvLines:
    """Iterates over the variables of an env file, without expanding them."""

    def __init__(self, source: SourceFile, text: str, findings: Diagnostics, *, raw: bool) -> None:
        if "\n" not in text:
            text = text.replace("\r", "\n")  # as Macs once ended lines
        self._line_index = LineIndex(source, text)
        self._text = text
        self._findings = findings
        self._raw = raw
        self._position = 0

    def __iter__(self) -> Iterator[EnvLine]:
        self._skip_blanks_and_comments()
        while self._position < len(self._text):
            mark = self._line_index.at(self._position)
            try:
                yield self._next(mark)
            except ValueError as exc:
                self._findings.report(mark, "", str(exc))
                self._line()
            self._skip_blanks_and_comments()

    def _next(self, mark: SourceLocation) -> EnvLine:
        """Parse the variable at the current position. Raises ValueError."""
        key = _KEY.match(self._text, self._position)
        if key is None or not (key["sign"] or _REST.match(self._text, key.end())):
            line = quote_input(self._line().strip())
            raise ValueError(_WANTED if mark.source.is_private else f"{_WANTED}, not {line}")
        self._position = key.end()
        if not key["sign"]:
            return EnvLine(key["name"], None, mark)
        if self._raw:
            return EnvLine(key["name"], self._line(), mark, literal=True)
        start, line = self._position, self._line()
        if line[:1] not in ("'", '"'):
            return EnvLine(key["name"], line.partition(" #")[0].rstrip(), mark)
        value = _QUOTED.match(self._text, start)
        if value is not None and _REST.match(self._text, value.end()):
            self._position = value.end()
            self._line()
            return EnvLine(key["name"], value[0], mark)
        message = f"no closing quote ends it; {AS_WRITTEN}"
        self._findings.warn(mark, key["name"], message)
        return EnvLine(key["name"], line, mark, literal=True)

    def _line(self) -> str:
        """Consume and return the rest of the line."""
        end = self._text.find("\n", self._position)
        start, self._position = self._position, end if end >= 0 else len(self._text)
        return self._text[start : self._position].rstrip("\r")

    def _skip_blanks_and_comments(self) -> None:
        if match := _NOTHING.match(self._text, self._position):
            self._position = match.end()
