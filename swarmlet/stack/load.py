"""Reads YAML 1.2 into a tree with source locations, and explains syntax errors.

Only PyYAML's parser is used (events), never its constructors: a file can produce only text,
numbers, booleans, lists and mappings. Limits make hostile files fail in less than a second.
"""

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import yaml
from yaml import YAMLError
from yaml.error import MarkedYAMLError
from yaml.events import (
    AliasEvent,
    DocumentStartEvent,
    MappingEndEvent,
    MappingStartEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
)
from yaml.reader import ReaderError

from swarmlet.runtime.plain_text import file_encoding
from swarmlet.stack.problems import (
    Diagnostic,
    Diagnostics,
    LineIndex,
    SourceFile,
    SourceLocation,
    StackError,
    lines_of,
)

# --- the tree -----------------------------------------------------------------------------------

#: A stack of a thousand services has about 400 KB.
MAX_BYTES: Final = 4 * 1024 * 1024
#: Nodes after aliases are resolved; a stack of a thousand services has about 50,000.
MAX_NODES: Final = 250_000
MAX_DEPTH: Final = 40
#: Documents in one file; each is merged into all those before it.
MAX_DOCUMENTS: Final = 1000

_TOO_DEEP: Final = re.compile(rf"(?:[\[{{]\s*){{{MAX_DEPTH + 1}}}")
_INT: Final = re.compile(r"[-+]?[0-9]{1,18}", re.ASCII)
_BASED: Final = re.compile(r"0o[0-7]{1,21}|0x[0-9a-fA-F]{1,15}", re.ASCII)
_FLOAT: Final = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?", re.ASCII)
_WORDS: Final[dict[str, bool | None]] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
MERGE: Final = "<<"


#: Tags of the Compose Specification, for files that override others; all others are refused.
RESET: Final = "!reset"
OVERRIDE: Final = "!override"

#: libyaml's parser, whose Go port Docker uses; it takes 0.02 s for a hundred services. If PyYAML
#: was built without libyaml, its own parser takes 0.4 s.
_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

YamlScalar = str | int | float | bool | None
ParserEvent = Any  # PyYAML has no types for its events


@dataclass(slots=True)
class YamlNode:
    """A scalar, a list or a mapping. ``text`` is a scalar as it was written (``1.10``, ``"a"``)."""

    mark: SourceLocation
    value: "YamlScalar | list[YamlNode] | dict[str, YamlNode]"
    text: str = ""
    keys: dict[str, SourceLocation] = field(default_factory=dict)
    #: RESET, OVERRIDE or nothing.
    tag: str = ""
    #: The value contained a variable; it may be converted to a number or a boolean.
    interpolated: bool = False
    #: The text before its variables were expanded, if it had any.
    template: str = ""
    #: An error was reported for this node; readers skip it.
    bad: bool = False
    #: An alias refers to this node. Only set before variables are expanded.
    aliased: bool = False

    @property
    def items(self) -> "list[YamlNode]":
        return self.value if isinstance(self.value, list) else []

    @property
    def fields(self) -> "dict[str, YamlNode]":
        return self.value if isinstance(self.value, dict) else {}

    @property
    def empty(self) -> bool:
        """Whether the value is null."""
        return self.value is None

    @property
    def blank(self) -> bool:
        """Whether the value is null or an empty string."""
        return self.value is None or self.value == ""

    def with_value(self, value: "list[YamlNode] | dict[str, YamlNode]") -> "YamlNode":
        return YamlNode(self.mark, value, keys=self.keys, tag=self.tag, bad=self.bad)

    def to_builtins(self) -> Any:  # noqa: ANN401 - what json.loads would give
        """The tree as plain lists, dicts and scalars, for the schema validator."""
        if isinstance(self.value, list):
            return [item.to_builtins() for item in self.value]
        if isinstance(self.value, dict):
            return {key: item.to_builtins() for key, item in self.value.items()}
        return self.value


#: Says where on this machine a path of a stack's files can be read. The files of a project that is
#: imported are on another machine. For all others it is ``str``.
Locator = Callable[[str], str]


def load_file(
    path: str, folder: str, findings: Diagnostics, locate: Locator = str
) -> list[YamlNode]:
    """Read the documents of one stack file; ``-`` is standard input. Raises StackError.

    Its relative paths start at ``folder``, by default the file's own folder.
    """
    return load_all(
        read_file(path, locate), display_name(path), folder or folder_of(path), findings
    )


def display_name(path: str) -> str:
    """A file's name for messages: relative to the working directory, if the file is below it."""
    if path == "-":
        return "stdin"
    with suppress(ValueError):
        return str(Path(path).relative_to(Path.cwd()))
    return path


def folder_of(path: str) -> str:
    """The absolute path of the folder that a file is in; for ``-`` the working directory."""
    return str(Path(path).absolute().parent) if path != "-" else str(Path.cwd())


def read_file(path: str, locate: Locator = str) -> bytes:
    """Read a file, up to just over the size limit; ``-`` is standard input. Raises StackError."""
    try:
        if path == "-":
            return sys.stdin.buffer.read(MAX_BYTES + 1)
        with Path(locate(path)).open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except (OSError, ValueError) as exc:
        reason = getattr(exc, "strerror", None) or str(exc)
        raise _file_error(SourceFile(display_name(path)), f"cannot be read: {reason}") from exc


def decode_text(raw: bytes, name: str) -> str:
    """Decode a file as UTF-8 or UTF-16. Raises StackError if it is too large or invalid."""
    if len(raw) > MAX_BYTES:
        raise _file_error(
            SourceFile(name), f"larger than {MAX_BYTES // 1024**2} MiB; this is no stack file"
        )
    coding = file_encoding(raw)
    try:
        return raw.decode(coding)
    except UnicodeDecodeError as exc:
        before = raw[: exc.start].decode(coding, errors="replace")
        source = SourceFile(name, lines_of(raw.decode(coding, errors="replace")))
        mark = LineIndex(source, before).at(len(before))
        raise StackError([Diagnostic(mark, "", "not UTF-8 text; save the file as UTF-8")]) from exc


def load_all(raw: bytes, name: str, folder: str, findings: Diagnostics) -> list[YamlNode]:
    """Parse the documents of one stack file. Raises StackError for a fatal error.

    Other errors (a duplicate key, say) are recorded in ``findings``.
    """
    text = decode_text(raw, name)
    source = SourceFile(name, lines_of(text), folder)
    too_deep = _TOO_DEEP.search(text)
    if too_deep is not None:
        mark = LineIndex(source, text).at(too_deep.start())
        raise StackError([Diagnostic(mark, "", f"nested more than {MAX_DEPTH} levels deep")])
    try:
        return _Composer(source, text, findings).documents()
    except yaml.YAMLError as exc:
        raise StackError([*findings.problems, describe_yaml_error(exc, source, text)]) from exc


def _file_error(source: SourceFile, message: str) -> StackError:
    return StackError([Diagnostic(SourceLocation(source), "", message)])


class _Composer:
    """Builds the tree from the parser's events."""

    def __init__(self, source: SourceFile, text: str, findings: Diagnostics) -> None:
        self.source = source
        self.findings = findings
        self.events = iter(yaml.parse(text, Loader=_LOADER))
        #: Each anchor's node, with its number of values and its depth.
        self.anchors: dict[str, tuple[YamlNode, int, int]] = {}
        self.count = 0
        #: The deepest level of the node that is being read.
        self.deepest = 0

    def documents(self) -> list[YamlNode]:
        """The documents of the file, without the empty ones."""
        roots = []
        for event in self.events:
            if isinstance(event, DocumentStartEvent):
                root = self._node(next(self.events), 0)
                if root.value is None and not root.text:
                    continue
                if not isinstance(root.value, dict):
                    message = "a mapping with services: is wanted at the top"
                    raise StackError([*self.findings.problems, Diagnostic(root.mark, "", message)])
                roots.append(root)
                if len(roots) > MAX_DOCUMENTS:
                    self._refuse(event, f"more than {MAX_DOCUMENTS} documents in one file")
        if not roots:
            raise _file_error(self.source, "the file is empty")
        return roots

    def _node(self, event: ParserEvent, depth: int) -> YamlNode:
        self._check_depth(event, depth)
        if isinstance(event, AliasEvent):
            return self._alias(event, depth)
        self._count_nodes(event, 1)
        tag = str(event.tag or "")
        if tag and tag not in (RESET, OVERRIDE):
            self._report(event, f"the tag {_tag(tag)} is not allowed; write plain values")
            tag = ""
        before, deepest = self.count, self.deepest
        self.deepest = depth
        if isinstance(event, ScalarEvent):
            node = self._scalar(event)
        elif isinstance(event, SequenceStartEvent):
            node = self._list(event, depth)
        else:
            node = self._mapping(event, depth)
        node.tag = tag
        if event.anchor:
            self.anchors[event.anchor] = (node, self.count - before + 1, self.deepest - depth)
        self.deepest = max(self.deepest, deepest)
        return node

    def _alias(self, event: ParserEvent, depth: int) -> YamlNode:
        if event.anchor not in self.anchors:
            self._report(event, "this alias has no anchor before it")
            return YamlNode(self._mark(event), None, bad=True)
        node, size, levels = self.anchors[event.anchor]
        node.aliased = True
        self._count_nodes(event, size)
        self._check_depth(event, depth + levels)
        return node

    def _check_depth(self, event: ParserEvent, depth: int) -> None:
        """Enforce the depth limit. An alias counts with the depth of the node that it refers to."""
        self.deepest = max(self.deepest, depth)
        if depth > MAX_DEPTH:
            self._refuse(event, f"nested more than {MAX_DEPTH} levels deep")

    def _count_nodes(self, event: ParserEvent, size: int) -> None:
        self.count += size
        if self.count > MAX_NODES:
            self._refuse(event, f"more than {MAX_NODES} values, aliases resolved")

    def _scalar(self, event: ParserEvent) -> YamlNode:
        text = str(event.value)
        value = resolve_scalar(text) if event.style is None or event.style == "" else text
        return YamlNode(self._mark(event), value, text)

    def _list(self, event: ParserEvent, depth: int) -> YamlNode:
        items = []
        while not isinstance(inner := next(self.events), SequenceEndEvent):
            items.append(self._node(inner, depth + 1))
        return YamlNode(self._mark(event), items)

    def _mapping(self, event: MappingStartEvent, depth: int) -> YamlNode:
        fields: dict[str, YamlNode] = {}
        keys: dict[str, SourceLocation] = {}
        merged: list[YamlNode] = []
        template = False
        while not isinstance(inner := next(self.events), MappingEndEvent):
            key_node = self._node(inner, depth + 1)
            key = key_node.text
            value = self._node(next(self.events), depth + 1)
            if _template(event, inner):
                self._report(event, TEMPLATE)
                template = True
            elif not isinstance(inner, ScalarEvent):
                self._report(inner, "a key must be a word, not a list or a mapping")
            elif key == MERGE and key_node.value == key and not inner.style:
                merged += self._merge_sources(value)
            elif key in keys:
                self._report(inner, f'"{key}" is here twice, first on line {keys[key].line + 1}')
            else:
                fields[key], keys[key] = value, key_node.mark
        for base in merged:
            for key, value in base.fields.items():
                if key not in fields:
                    fields[key], keys[key] = value, base.keys[key]
        if template:  # already reported, and not a mapping
            return YamlNode(self._mark(event), "{{", "{{", bad=True)
        return YamlNode(self._mark(event), fields, keys=keys)

    def _merge_sources(self, value: YamlNode) -> list[YamlNode]:
        sources = value.items if isinstance(value.value, list) else [value]
        for source in sources:
            if not isinstance(source.value, dict) and not source.bad:
                self.findings.report(source.mark, "", "<< merges mappings; this is none")
        return sources

    def _mark(self, event: ParserEvent) -> SourceLocation:
        start, end = event.start_mark, event.end_mark
        line = self.source.lines[start.line] if start.line < len(self.source.lines) else ""
        same_line = end.line == start.line and end.column > start.column
        block = not same_line or not isinstance(event, ScalarEvent)
        length = 1 if block else end.column - start.column
        return SourceLocation(self.source, start.line, min(start.column, len(line)), length)

    def _report(self, event: ParserEvent, message: str) -> None:
        """Record an error, and continue parsing."""
        self.findings.report(self._mark(event), "", message)

    def _refuse(self, event: ParserEvent, message: str) -> None:
        raise StackError([*self.findings.problems, Diagnostic(self._mark(event), "", message)])


def _template(outer: ParserEvent, inner: ParserEvent) -> bool:
    """Whether two YAML events come from an unquoted ``{{``, as in ``{{.Node.ID}}``."""
    flows = isinstance(inner, MappingStartEvent) and inner.flow_style and outer.flow_style
    return bool(flows) and inner.start_mark.column == outer.start_mark.column + 1


def _tag(tag: str) -> str:
    return tag.replace("tag:yaml.org,2002:", "!!")[:40]


def resolve_scalar(text: str) -> YamlScalar:
    """The value of a plain scalar by YAML 1.2's core schema: ``yes``, ``22:22`` stay text."""
    if text in _WORDS:
        return _WORDS[text]
    if _INT.fullmatch(text):
        return int(text)
    if _BASED.fullmatch(text):
        return int(text, 0)
    if _FLOAT.fullmatch(text) and any(c.isdigit() for c in text):
        number = float(text)
        return number if number - number == 0 else text
    return text


# --- syntax errors ------------------------------------------------------------------------------
# The errors of the YAML parser, reworded for authors of stack files.

#: Unusual whitespace before a key or a value, such as text copied from a web page has.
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
    """A YAML parser error as a one-line message, located where the fix is needed."""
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
    """Explain a tab, a no-break space, or an unquoted template or variable; else None."""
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
    """Explain an unclosed quote or bracket, a key without a colon, or a stray anchor; else None."""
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
    """Reword a YAML parser error for the user; return its location and the message."""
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
    """Locate a colon that lacks its space (``image:nginx``) on the previous non-empty line."""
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
