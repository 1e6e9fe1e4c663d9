"""Docker's templates: the part of Go's text/template that specs, secrets and configs use.

Fields of the task (``{{.Service.Name}}``), text and numbers; functions, pipelines, parentheses;
``if`` with ``else``; trimming and comments. What else Go has is refused when a template is read,
with its place. No message quotes the text: it may be a secret's.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

import msgspec

#: What a template computes with. A mapping is a service's labels.
TemplateValue: TypeAlias = str | int | bool | Mapping[str, str]

#: Looks something up by its name; None when it is not there.
TemplateLookup: TypeAlias = Callable[[str], str | None]

#: Fields of a task, but for single labels.
LABELS: Final = ".Service.Labels"
FIELDS: Final = frozenset(
    {
        ".Service.ID", ".Service.Name", LABELS,
        ".Node.ID", ".Node.Hostname", ".Node.Platform.Architecture", ".Node.Platform.OS",
        ".Task.ID", ".Task.Name", ".Task.Slot",
    }
)  # fmt: skip

#: Functions that only templates of secrets and configs have.
LOOKUPS: Final = frozenset({"env", "secret", "config"})

#: Characters of a result at most, and of all that one function is given: as many as a config may
#: have bytes. A template could else be filled in with the same secret any number of times.
RESULT: Final = 1000 * 1024

#: Levels of parentheses and of ``if``.
_DEPTH: Final = 20

_SPACE: Final = " \t\r\n"


_TOO_LONG: Final = f"the result is longer than {RESULT} characters"


class BadTemplate(ValueError):
    """A template cannot be read, or cannot be filled in. ``str`` says where and why."""

    def __init__(self, text: str, position: int, reason: str) -> None:
        line = text.count("\n", 0, position) + 1
        column = position - (text.rfind("\n", 0, position) + 1) + 1
        super().__init__(f"template, line {line}, column {column}: {reason}")


class TemplateScope(msgspec.Struct, frozen=True):
    """What a template is filled in with: each of :data:`FIELDS`, and what functions look up."""

    fields: Mapping[str, TemplateValue]
    lookups: Mapping[str, TemplateLookup] = {}


class _BadArguments(Exception):
    """A function cannot take its arguments."""


class _Token(NamedTuple):
    kind: str
    text: str
    position: int


#: A value that depends on the scope.
_Term: TypeAlias = Callable[[TemplateScope], TemplateValue]

#: A piece of the result that depends on the scope, in parts.
_Piece: TypeAlias = Callable[[TemplateScope], Iterable[str]]


def is_template(text: str) -> bool:
    """Whether there is anything to fill in."""
    return "{{" in text


class Template:
    """A template that was read. Raises BadTemplate for one that cannot be.

    ``lookups`` are those of :data:`LOOKUPS` that it may call.
    """

    def __init__(self, text: str, lookups: frozenset[str] = frozenset()) -> None:
        self._text = text
        self._pieces = _Parser(text, lookups).read()

    def render(self, scope: TemplateScope) -> str:
        """Raise BadTemplate for what is not there, and for a result that is too long."""
        parts: list[str] = []
        remaining = RESULT
        for part in chain.from_iterable(piece(scope) for piece in self._pieces):
            remaining -= len(part)
            if remaining < 0:
                raise BadTemplate(self._text, 0, _TOO_LONG)
            parts.append(part)
        return "".join(parts)


# --- reading ------------------------------------------------------------------------------------

_TOKEN: Final = re.compile(
    r"""(?P<space>[ \t\r\n]+)
      | (?P<text>"(?:[^"\\\n]|\\.)*")
      | (?P<raw>`[^`]*`)
      | (?P<number>[-+]?[0-9]{1,18}(?![\w.]))
      | (?P<field>(?:\.[A-Za-z_]\w*)+)
      | (?P<word>[A-Za-z_]\w*)
      | (?P<mark>[|()])""",
    re.VERBOSE,
)

_COMMENT: Final = re.compile(r"[ \t\r\n]*/\*.*?\*/(?=[ \t\r\n]+-\}\}|\}\})", re.DOTALL)
_TRIMMED_END: Final = re.compile(r"[ \t\r\n]+-\}\}")

_ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}

#: Words of one action: reading takes their square, and each of a pipeline nests in the next.
_TOKENS: Final = 200

_CONTROL: Final = frozenset({"if", "else", "end"})


class _Parser:
    def __init__(self, text: str, lookups: frozenset[str]) -> None:
        self._text = text
        self._lookups = lookups
        self._parts = self._split()

    def read(self) -> list[_Piece]:
        pieces, terminator = self._body(0)
        if terminator is not None:
            raise self._error(terminator[0], "there is no if to which this belongs")
        return pieces

    def _error(self, location: _Token | int, reason: str) -> BadTemplate:
        return BadTemplate(
            self._text, location if isinstance(location, int) else location.position, reason
        )

    def _split(self) -> Iterator[str | list[_Token]]:
        """Text and actions in turn; an action is its tokens."""
        text, position, trim = self._text, 0, False
        while True:
            start = text.find("{{", position)
            piece = text[position:] if start < 0 else text[position:start]
            piece = piece.lstrip(_SPACE) if trim else piece
            trims_before = text[start + 2 : start + 3] == "-" and (
                text[start + 3 : start + 4] in tuple(_SPACE)
            )
            yield piece.rstrip(_SPACE) if trims_before and start >= 0 else piece
            if start < 0:
                return
            tokens, position, trim = self._action(start + 2 + trims_before)
            yield tokens

    def _action(self, position: int) -> tuple[list[_Token], int, bool]:
        """The tokens of an action, where it ends, and whether it trims what follows."""
        text, tokens, start = self._text, list[_Token](), position
        comment = _COMMENT.match(text, position)
        position = comment.end() if comment else position
        while True:
            if end := _TRIMMED_END.match(text, position):
                return tokens, end.end(), True
            if text.startswith("}}", position):
                return tokens, position + 2, False
            match = _TOKEN.match(text, position)
            if match is None or comment:
                if position >= len(text):
                    raise self._error(start, "the closing }} is missing")
                raise self._error(position, "this is not supported in templates")
            if match.lastgroup != "space":
                tokens.append(_Token(match.lastgroup or "", match[0], position))
            if len(tokens) > _TOKENS:
                raise self._error(start, f"more than {_TOKENS} words in one action")
            position = match.end()

    def _body(self, depth: int) -> tuple[list[_Piece], list[_Token] | None]:
        """Pieces up to the ``else`` or ``end`` that belongs to another action, and that."""
        pieces: list[_Piece] = []
        for part in self._parts:
            if isinstance(part, str):
                pieces.append(_verbatim(part))
            elif part and part[0].text in {"else", "end"}:
                return pieces, part
            elif part and part[0].text == "if":
                pieces.append(self._condition(part, depth + 1))
            elif part:
                pieces.append(self._parse_output(part))
        return pieces, None

    def _condition(self, action: list[_Token], depth: int) -> _Piece:
        if depth > _DEPTH:
            raise self._error(action[0], f"more than {_DEPTH} levels of if")
        condition = self._parse_expression(action[1:], action[0])
        then_body, terminator = self._body(depth)
        else_body: list[_Piece] = []
        if terminator is not None and terminator[0].text == "else":
            if len(terminator) > 1 and terminator[1].text == "if":
                nested = self._condition(terminator[1:], depth + 1)
                return _conditional(condition, then_body, [nested])
            self._require_no_arguments(terminator)
            else_body, terminator = self._body(depth)
        if terminator is None or terminator[0].text != "end":
            raise self._error(action[0], "the end of this if is missing")
        self._require_no_arguments(terminator)
        return _conditional(condition, then_body, else_body)

    def _require_no_arguments(self, action: list[_Token]) -> None:
        if len(action) > 1:
            raise self._error(action[1], "nothing can follow this")

    def _parse_output(self, action: list[_Token]) -> _Piece:
        term = self._parse_expression(action, action[0])
        return lambda scope: (_show(term(scope)),)

    # An action's tokens, as a pipeline of calls.

    def _parse_expression(self, tokens: Sequence[_Token], start: _Token) -> _Term:
        if not tokens:
            raise self._error(start, "a value is needed")
        term, rest = self._pipeline(tokens, 0)
        if rest:
            raise self._error(rest[0], "this parenthesis was not opened")
        return term

    def _pipeline(self, tokens: Sequence[_Token], depth: int) -> tuple[_Term, Sequence[_Token]]:
        """A pipeline, and what is left of the tokens from a closing parenthesis on."""
        piped: _Term | None = None
        while True:
            piped, tokens, last = self._command(tokens, piped, depth)
            if not tokens or tokens[0].text == ")":
                return piped, tokens
            if len(tokens) == 1:
                raise self._error(last, "nothing follows the last |")
            tokens = tokens[1:]  # past the |

    def _command(
        self, tokens: Sequence[_Token], piped: _Term | None, depth: int
    ) -> tuple[_Term, Sequence[_Token], _Token]:
        head, rest = tokens[0], tokens[1:]
        arguments: list[_Term] = []
        calls = head.kind == "word" and head.text not in {"true", "false"}
        if not calls:
            term, rest = self._operand(tokens, depth)
            arguments.append(term)
        while rest and rest[0].text not in {"|", ")"}:
            if not calls:
                raise self._error(rest[0], "only functions take arguments")
            term, rest = self._operand(rest, depth)
            arguments.append(term)
        if calls:
            all_arguments = arguments if piped is None else [*arguments, piped]
            return self._call(head, all_arguments), rest, head
        if piped is not None:
            raise self._error(head, "only functions accept a piped value")
        return arguments[0], rest, head

    def _operand(self, tokens: Sequence[_Token], depth: int) -> tuple[_Term, Sequence[_Token]]:
        token, rest = tokens[0], tokens[1:]
        if token.text == "(":
            if depth >= _DEPTH or not rest:
                raise self._error(
                    token, "this parenthesis is not closed, or there are too many levels"
                )
            inner, after = self._pipeline(rest, depth + 1)
            if not after:
                raise self._error(token, "this parenthesis is not closed")
            return inner, after[1:]
        if token.kind == "field":
            return self._field(token), rest
        return _constant(self._literal(token)), rest

    def _literal(self, token: _Token) -> str | int | bool:
        match token.kind:
            case "text":
                return self._unquote(token)
            case "raw":
                return token.text[1:-1]
            case "number":
                return int(token.text)
            case "word" if token.text in {"true", "false"}:
                return token.text == "true"
            case "word":
                raise self._error(token, "a call that is an argument needs parentheses")
            case _:
                raise self._error(token, "a value is needed")

    def _unquote(self, token: _Token) -> str:
        def unescape(escape: re.Match[str]) -> str:
            if escape[1] not in _ESCAPES:
                raise self._error(token, r"only the escapes \n \t \r \" and \\ are supported")
            return _ESCAPES[escape[1]]

        return re.sub(r"\\(.)", unescape, token.text[1:-1], flags=re.DOTALL)

    def _field(self, token: _Token) -> _Term:
        text, name = self._text, token.text
        if name in FIELDS:
            return lambda scope: scope.fields[name]
        parent, _, label = name.rpartition(".")
        if parent != LABELS:
            raise self._error(
                token, f"there is no such field; the fields are {', '.join(sorted(FIELDS))}"
            )

        def label_value(scope: TemplateScope) -> TemplateValue:
            labels = scope.fields[LABELS]
            if isinstance(labels, Mapping) and label in labels:
                return labels[label]
            raise BadTemplate(text, token.position, "the service has no such label")

        return label_value

    def _call(self, token: _Token, arguments: Sequence[_Term]) -> _Term:
        text, name = self._text, token.text
        if name in self._lookups:
            return self._parse_lookup(token, arguments)
        function = _FUNCTIONS.get(name)
        if function is None:
            function_names = ", ".join(sorted({*_FUNCTIONS, *self._lookups, "if"} - _CONTROL))
            raise self._error(
                token, f"there is no such function; the functions here are {function_names} and if"
            )

        def call(scope: TemplateScope) -> TemplateValue:
            values = [argument(scope) for argument in arguments]
            if sum(len(value) for value in values if isinstance(value, str)) > RESULT:
                raise BadTemplate(text, token.position, _TOO_LONG)
            try:
                return function(*values)
            except (_BadArguments, TypeError) as exc:
                reason = f"{name} cannot take these arguments"
                raise BadTemplate(text, token.position, reason) from exc

        return call

    def _parse_lookup(self, token: _Token, arguments: Sequence[_Term]) -> _Term:
        text, name = self._text, token.text
        if len(arguments) != 1:
            raise self._error(token, f"{name} takes one argument")

        def look_up(scope: TemplateScope) -> TemplateValue:
            key = arguments[0](scope)
            value = scope.lookups[name](key) if isinstance(key, str) else None
            if value is None:
                reason = f"the task has no {name} with this target"
                raise BadTemplate(text, token.position, reason)
            return value

        return look_up


def _verbatim(text: str) -> _Piece:
    return lambda _: (text,)


def _constant(value: str | int | bool) -> _Term:  # noqa: FBT001
    return lambda _: value


def _conditional(condition: _Term, then_body: list[_Piece], else_body: list[_Piece]) -> _Piece:
    def render_branch(scope: TemplateScope) -> Iterable[str]:
        pieces = then_body if condition(scope) else else_body
        return chain.from_iterable(piece(scope) for piece in pieces)

    return render_branch


# --- functions ----------------------------------------------------------------------------------


def _show(value: TemplateValue) -> str:
    """A value as Go prints it."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping):
        return f"map[{' '.join(f'{key}:{value[key]}' for key in sorted(value))}]"
    return str(value)


def _and(first: TemplateValue, *others: TemplateValue) -> TemplateValue:
    for value in (first, *others):
        if not value:
            return value
    return others[-1] if others else first


def _or(first: TemplateValue, *others: TemplateValue) -> TemplateValue:
    for value in (first, *others):
        if value:
            return value
    return others[-1] if others else first


def _not(value: TemplateValue) -> bool:
    return not value


def _eq(first: TemplateValue, second: TemplateValue, *others: TemplateValue) -> bool:
    return any(type(first) is type(other) and first == other for other in (second, *others))


def _ne(first: TemplateValue, second: TemplateValue) -> bool:
    return not _eq(first, second)


def _index(mapping: TemplateValue, key: TemplateValue) -> str:
    if not isinstance(mapping, Mapping) or not isinstance(key, str):
        raise _BadArguments
    return mapping.get(key, "")


def _join(separator: TemplateValue, *texts: TemplateValue) -> str:
    if not isinstance(separator, str) or not all(isinstance(text, str) for text in texts):
        raise _BadArguments
    if len(separator) * len(texts) > RESULT:
        raise _BadArguments
    return separator.join(str(text) for text in texts)


def _print(*values: TemplateValue) -> str:
    """Go's Sprint: a space between two of which neither is text."""
    output = ""
    for i, value in enumerate(values):
        needs_space = i > 0 and not isinstance(value, str) and not isinstance(values[i - 1], str)
        output += f"{' ' if needs_space else ''}{_show(value)}"
    return output


def _printf(form: TemplateValue, *values: TemplateValue) -> str:
    """Go's Sprintf, of which: %s %v %d %%."""
    if not isinstance(form, str):
        raise _BadArguments
    remaining = list(values)

    def substitute(verb: re.Match[str]) -> str:
        if verb[0] == "%%":
            return "%"
        if not remaining or (verb[0] == "%s" and not isinstance(remaining[0], str)):
            raise _BadArguments
        if verb[0] == "%d" and (
            not isinstance(remaining[0], int) or isinstance(remaining[0], bool)
        ):
            raise _BadArguments
        if verb[0] not in {"%s", "%v", "%d"}:
            raise _BadArguments
        return _show(remaining.pop(0))

    output = re.sub(r"%.?", substitute, form, flags=re.DOTALL)
    if remaining:
        raise _BadArguments
    return output


_FUNCTIONS: Final[dict[str, Callable[..., TemplateValue]]] = {
    "and": _and,
    "or": _or,
    "not": _not,
    "eq": _eq,
    "ne": _ne,
    "index": _index,
    "join": _join,
    "print": _print,
    "printf": _printf,
}
