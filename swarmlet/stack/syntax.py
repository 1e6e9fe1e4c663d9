"""What YAML's parser says of a broken file, in words for who writes stack files. Pure."""

import re
from typing import Final

from yaml import YAMLError
from yaml.error import MarkedYAMLError
from yaml.reader import ReaderError

from swarmlet.stack.problems import Diagnostic, LineIndex, SourceFile, SourceLocation

#: Copied from a web page, say: looks like a blank in front of a key or a value.
_ODD_BLANK: Final = re.compile(r"(?:^ *|[:-] *)[^\S \t]")
#: ``image:nginx``, which makes one word with the lines after it.
_CLOSE_COLON: Final = re.compile(r"^\s*(?:- )?[\w.-]+:(?=[^\s:/])")

#: A template of Docker's, which YAML takes for a mapping.
_OPEN_TEMPLATE: Final = re.compile(r"(?:[:\[,] *|- +)(?=\{\{)")
TEMPLATE: Final = "a value that begins with {{ needs quotes"

_BACKSLASH: Final = r"a \ between double quotes: write \\, or take single quotes"

_WORDING: Final = (
    (
        "mapping values are not allowed",
        "a colon that YAML does not expect here: check the indentation, or put quotes",
    ),
    ("did not find expected key", "this line is not indented like the lines around it"),
    ("expected <block end>", "this line is not indented like the lines around it"),
    ("did not find expected '-'", "this line is not indented like the list before it"),
    ("expected node content", "a value is missing before this"),
    ("unknown escape character", _BACKSLASH),
    ("hexdecimal", _BACKSLASH),  # \U, as in C:\Users
    ("sequence entries are not allowed", "a list begins on a line of its own, below its key"),
    ("expected <document start>", "this line belongs to nothing above it: check the indentation"),
)


def describe_yaml_error(exc: YAMLError, source: SourceFile, text: str) -> Diagnostic:
    """The complaint in one line, at the place that has to be corrected."""
    if isinstance(exc, ReaderError):
        mark = LineIndex(source, text).at(exc.position if isinstance(exc.position, int) else 0)
        return Diagnostic(mark, "", "a control character that YAML does not allow")
    if not isinstance(exc, MarkedYAMLError):
        return Diagnostic(SourceLocation(source), "", "not YAML")
    problem_mark = exc.problem_mark or exc.context_mark
    mark = (
        SourceLocation(source, problem_mark.line, problem_mark.column)
        if problem_mark
        else SourceLocation(source)
    )
    context_mark = exc.context_mark or problem_mark
    start = SourceLocation(source, context_mark.line, context_mark.column) if context_mark else mark
    parser_message = str(exc.problem or exc.context or "not YAML")
    diagnosis = (
        _diagnose_typo(mark)
        or _diagnose_unclosed(str(exc.context), parser_message, start, mark)
        or _diagnose_at_mark(parser_message, mark)
    )
    return Diagnostic(diagnosis[0], "", diagnosis[1])


def _line(mark: SourceLocation) -> str:
    lines = mark.source.lines
    return lines[mark.line] if mark.line < len(lines) else ""


def _diagnose_typo(mark: SourceLocation) -> tuple[SourceLocation, str] | None:
    """What looks like a blank and is none, and variables that look like mappings."""
    line, source = _line(mark), mark.source
    if "\t" in line[: mark.col + 1]:
        return mark, "a tab where YAML wants blanks"
    for line_number in range(max(0, mark.line - 1), min(mark.line + 1, len(source.lines))):
        # also on the line before, whose end YAML may have missed
        if odd_blank := _ODD_BLANK.search(source.lines[line_number]):
            message = "a no-break space or its like, where YAML wants a blank"
            return SourceLocation(source, line_number, odd_blank.end() - 1), message
    if template := _OPEN_TEMPLATE.search(line):
        return SourceLocation(source, mark.line, template.end(), 2), TEMPLATE
    if line[: mark.col].endswith("$"):
        return mark, 'between { } or [ ] a variable needs quotes, as in "${NAME}"'
    return None


def _diagnose_unclosed(
    context: str, parser_message: str, start: SourceLocation, mark: SourceLocation
) -> tuple[SourceLocation, str] | None:
    """What began at one place and was missed at another."""
    sign = _line(start)[start.col : start.col + 1]
    if "while scanning a quoted" in context and "escape" not in parser_message:
        return start, "this quote is not closed"
    if "while scanning a simple key" in context:
        return start, "a colon is missing after this key"
    if "while scanning an a" in context:  # an alias, an anchor
        return start, f"a value that begins with {sign} needs quotes"
    if "while parsing a flow" in context and "',' or" in parser_message:
        close = {"[": "]", "{": "}"}.get(sign, "]")
        if start.line == mark.line:
            return mark, f"a comma or a {close} is missing before this"
        return (
            start,
            f"this {sign} is not closed, or a comma is missing before line {mark.line + 1}",
        )
    return None


def _diagnose_at_mark(parser_message: str, mark: SourceLocation) -> tuple[SourceLocation, str]:
    """What is wrong where the parser stopped, or with the line before that it took for one."""
    if "cannot start any token" in parser_message:
        sign = _line(mark)[mark.col : mark.col + 1]
        return mark, f"a value that begins with {sign} needs quotes"
    if "mapping values are not allowed" in parser_message and (close := _close_colon(mark)):
        return close, "a blank is missing after this colon"
    return mark, next(
        (wording for fragment, wording in _WORDING if fragment in parser_message),
        f"not YAML: {parser_message}",
    )


def _close_colon(mark: SourceLocation) -> SourceLocation | None:
    """The colon of ``image:nginx`` on the last line before this one."""
    lines = mark.source.lines
    before = next(
        (line_number for line_number in range(mark.line - 1, -1, -1) if lines[line_number].strip()),
        None,
    )
    match = None if before is None else _CLOSE_COLON.match(lines[before])
    return (
        SourceLocation(mark.source, before, match.end() - 1)
        if match and before is not None
        else None
    )
