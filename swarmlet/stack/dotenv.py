r"""Files of variables (``.env``, ``env_file``), as Compose reads them: ``KEY=VALUE`` lines. Pure.

A value is as it stands, up to `` #``; or in single quotes, where nothing is special; or in double
quotes, with ``\n`` and its like. But for single quotes variables are filled in, those of earlier
lines too, after those of the environment. A key alone gets its value from there.

Passwords are made of anything. So what makes no sense stands for itself, with a warning: an open
quote, ``$1``, and ``$word`` if nobody set it. ``${WORD}`` is beyond doubt a variable, and empty.
"""

import re
from collections import ChainMap
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model.sizes import quote_input
from swarmlet.stack.interpolation import MAX_FILLED, TOO_LONG, substitute
from swarmlet.stack.problems import (
    Diagnostic,
    Diagnostics,
    LineIndex,
    SourceFile,
    SourceLocation,
    StackError,
)

_NOTHING: Final = re.compile(r"(?:\s|#[^\n]*)*")
_KEY: Final = re.compile(r"(?:export[ \t]+)?(?P<name>[\w.\-\[\]]+)[ \t]*(?P<sign>[=:]?)[ \t]*")
_QUOTED: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""", re.DOTALL)
_REST: Final = re.compile(r"[ \t\r]*(?:#[^\n]*)?(?=\n|\Z)")
_ESCAPED: Final = re.compile(r"\\(.)", re.DOTALL)
_ESCAPES: Final = {
    "n": "\n",
    "t": "\t",
    "r": "\r",
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "v": "\v",
    "\\": "\\",
    '"': '"',
    "$": "$$",
}


_AS_WRITTEN: Final = "the value is taken as it stands"


class Variable(NamedTuple):
    """One variable; None is the value of one that its environment does not have."""

    name: str
    value: str | None
    mark: SourceLocation


class _RawVariable(NamedTuple):
    """A line: a variable with its value as it is written, quotes included."""

    name: str
    value: str | None
    mark: SourceLocation
    #: The value is what it is written as.
    literal: bool = False


def parse_dotenv(
    source: SourceFile,
    text: str,
    environ: Mapping[str, str],
    findings: Diagnostics,
    *,
    defaults: Mapping[str, str],
    raw: bool = False,
) -> list[Variable]:
    """The variables of a file. ``environ`` are those of the environment. Raises StackError.

    Values may use both, and the ``defaults`` of earlier files. ``raw`` takes what follows the sign
    as it stands, as ``docker run --env-file`` does.
    """
    parsed: list[Variable] = []
    values: dict[str, str] = {}
    scope = ChainMap(dict(environ), values, dict(defaults))
    length = 0
    if "\n" not in text:
        text = text.replace("\r", "\n")  # as Macs once ended lines
    for line in _DotenvParser(source, text, findings, raw=raw):
        value = line.value
        if value is None:
            value = environ.get(line.name)
        elif not line.literal:
            value = _expand(line.name, value, line.mark, scope, findings)
        if value is not None and not raw:
            values[line.name] = value
            length += len(value)
        if length > MAX_FILLED:
            raise StackError([Diagnostic(line.mark, line.name, TOO_LONG)])
        parsed.append(Variable(line.name, value, line.mark))
    return parsed


def _expand(
    name: str, written: str, mark: SourceLocation, values: Mapping[str, str], findings: Diagnostics
) -> str:
    if written.startswith("'"):
        return written[1:-1].replace("\\'", "'")
    text = written
    if written.startswith('"'):
        text = _ESCAPED.sub(lambda match: _ESCAPES.get(match[1], match[0]), written[1:-1])

    def unset(variable: str) -> None:
        findings.warn(mark, name, f"the variable {variable} is not set and counts as empty")

    warnings: list[str] = []
    try:
        value = substitute(text, values, unset, warnings)
    except ValueError as exc:
        findings.report(mark, name, str(exc))
        return ""
    if warnings:
        findings.warn(mark, name, f"{warnings[0]}; {_AS_WRITTEN}")
    return value


class _DotenvParser:
    """The variables of a text."""

    def __init__(self, source: SourceFile, text: str, findings: Diagnostics, *, raw: bool) -> None:
        self._line_index = LineIndex(source, text)
        self._text = text
        self._findings = findings
        self._raw = raw
        self._position = 0

    def __iter__(self) -> Iterator[_RawVariable]:
        self._consume(_NOTHING)
        while self._position < len(self._text):
            mark = self._line_index.at(self._position)
            try:
                yield self._next(mark)
            except ValueError as exc:
                self._findings.report(mark, "", str(exc))
                self._line()
            self._consume(_NOTHING)

    def _next(self, mark: SourceLocation) -> _RawVariable:
        """The variable that begins here. Raises ValueError."""
        key = _KEY.match(self._text, self._position)
        if key is None or not (key["sign"] or _REST.match(self._text, key.end())):
            raise ValueError(f"KEY=VALUE is wanted, not {quote_input(self._line().strip())}")
        self._position = key.end()
        if not key["sign"]:
            return _RawVariable(key["name"], None, mark)
        if self._raw:
            return _RawVariable(key["name"], self._line(), mark, literal=True)
        start, line = self._position, self._line()
        if line[:1] not in ("'", '"'):
            return _RawVariable(key["name"], line.partition(" #")[0].rstrip(), mark)
        value = _QUOTED.match(self._text, start)
        if value is not None and _REST.match(self._text, value.end()):
            self._position = value.end()
            self._line()
            return _RawVariable(key["name"], value[0], mark)
        message = f"no closing quote ends it; {_AS_WRITTEN}"
        self._findings.warn(mark, key["name"], message)
        return _RawVariable(key["name"], line, mark, literal=True)

    def _line(self) -> str:
        """The rest of the line."""
        end = self._text.find("\n", self._position)
        start, self._position = self._position, end if end >= 0 else len(self._text)
        return self._text[start : self._position].rstrip("\r")

    def _consume(self, pattern: re.Pattern[str]) -> str:
        match = pattern.match(self._text, self._position)
        self._position = match.end() if match else self._position
        return match[0] if match else ""
