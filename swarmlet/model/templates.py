"""Docker's templates: the part of Go's text/template that specs, secrets and configs use.

It has fields of the task (``{{.Service.Name}}``), strings and numbers; functions, pipelines and
parentheses; ``if`` with ``else``; trimming and comments. Parsing rejects Go's other constructs,
with line and column. No error quotes the template, which may be a secret.

``--format`` of the command line extends :class:`TemplateParser`.
"""

import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

#: A value in a template. A mapping is a service's labels.
TemplateValue: TypeAlias = str | int | bool | Mapping[str, str]

#: Returns a variable, secret or config by name, or None if the task has none.
TemplateLookup: TypeAlias = Callable[[str], str | None]

#: The fields of a task. Each single label is a further field below ``LABELS``.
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

#: The maximum characters of a result, and of the arguments of one function: the size limit of a
#: config. Without it, a template could repeat a secret any number of times.
RESULT: Final = 1000 * 1024

#: The maximum nesting of parentheses and of ``if``.
_DEPTH: Final = 20

_SPACE: Final = " \t\r\n"


_TOO_LONG: Final = f"the result is longer than {RESULT} characters"


class BadTemplate(ValueError):
    """A template cannot be parsed or rendered. The message has the line, column and reason."""

    def __init__(self, text: str, position: int, reason: str) -> None:
        line = text.count("\n", 0, position) + 1
        column = position - (text.rfind("\n", 0, position) + 1) + 1
        super().__init__(f"template, line {line}, column {column}: {reason}")


class TemplateScope(NamedTuple):
    """The data for rendering: a value for each of :data:`FIELDS`, and the :data:`LOOKUPS`."""

    fields: Mapping[str, TemplateValue]
    lookups: Mapping[str, TemplateLookup] = {}


class Token(NamedTuple):
    """A word of an action. ``kind`` is its group in the parser's ``token_pattern``."""

    kind: str
    text: str
    position: int


#: A compiled expression: computes its value from the data that is rendered.
Term: TypeAlias = Callable[[Any], Any]

#: A compiled text, action or ``if`` block: yields its output for the data that is rendered.
_Piece: TypeAlias = Callable[[Any], Iterable[str]]


class Template:
    """A parsed template of a spec, secret or config. Raises BadTemplate for invalid syntax.

    ``lookups`` are the functions of :data:`LOOKUPS` that the template may call.
    """

    def __init__(self, text: str, lookups: frozenset[str] = frozenset()) -> None:
        self._text = text
        self._pieces = TemplateParser(text, lookups).parse()

    def render(self, scope: TemplateScope) -> str:
        """Return the output. Raises BadTemplate for a missing value or too long an output."""
        parts: list[str] = []
        remaining = RESULT
        for part in chain.from_iterable(piece(scope) for piece in self._pieces):
            remaining -= len(part)
            if remaining < 0:
                raise BadTemplate(self._text, 0, _TOO_LONG)
            parts.append(part)
        return "".join(parts)


# --- parsing ------------------------------------------------------------------------------------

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

#: The maximum tokens of one action: parsing is quadratic in them, and a pipeline nests its calls.
_TOKENS: Final = 200


class TemplateParser:
    """Compiles a template to closures. A subclass can replace its fields, functions and output."""

    token_pattern: ClassVar[re.Pattern[str]] = _TOKEN
    #: The maximum characters in the arguments of one function.
    argument_limit: ClassVar[float] = RESULT

    def __init__(self, text: str, lookups: frozenset[str] = frozenset()) -> None:
        self._text = text
        self._lookups = lookups
        self._parts = self._split()
        self.functions = FUNCTIONS
        self.show = _show

    def parse(self) -> list[_Piece]:
        """Return the compiled pieces in order. Raises BadTemplate."""
        pieces, terminator = self._body(0)
        if terminator is not None:
            raise self._error(terminator[0], "there is no if to which this belongs")
        return pieces

    def _error(self, location: Token | int, reason: str) -> BadTemplate:
        return BadTemplate(
            self._text, location if isinstance(location, int) else location.position, reason
        )

    def _split(self) -> Iterator[str | list[Token]]:
        """Yield literal texts and actions in turn; an action is a list of tokens."""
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

    def _action(self, position: int) -> tuple[list[Token], int, bool]:
        """Return an action's tokens, its end position, and whether it trims the text after it."""
        text, tokens, start = self._text, list[Token](), position
        comment = _COMMENT.match(text, position)
        position = comment.end() if comment else position
        while True:
            if end := _TRIMMED_END.match(text, position):
                return tokens, end.end(), True
            if text.startswith("}}", position):
                return tokens, position + 2, False
            match = self.token_pattern.match(text, position)
            if match is None or comment:
                if position >= len(text):
                    raise self._error(start, "the closing }} is missing")
                raise self._error(position, "this is not supported in templates")
            if match.lastgroup != "space":
                tokens.append(Token(match.lastgroup or "", match[0], position))
            if len(tokens) > _TOKENS:
                raise self._error(start, f"more than {_TOKENS} words in one action")
            position = match.end()

    def _body(self, depth: int) -> tuple[list[_Piece], list[Token] | None]:
        """Parse up to the enclosing block's ``else`` or ``end``; also return that action."""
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

    def _condition(self, action: list[Token], depth: int) -> _Piece:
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

    def _require_no_arguments(self, action: list[Token]) -> None:
        if len(action) > 1:
            raise self._error(action[1], "nothing can follow this")

    def _parse_output(self, action: list[Token]) -> _Piece:
        term = self._parse_expression(action, action[0])
        return lambda scope: (self.show(term(scope)),)

    def _parse_expression(self, tokens: Sequence[Token], start: Token) -> Term:
        if not tokens:
            raise self._error(start, "a value is needed")
        term, rest = self._pipeline(tokens, 0)
        if rest:
            raise self._error(rest[0], "this parenthesis was not opened")
        return term

    def _pipeline(self, tokens: Sequence[Token], depth: int) -> tuple[Term, Sequence[Token]]:
        """Parse a pipeline; return it and the remaining tokens, from a closing parenthesis on."""
        piped: Term | None = None
        while True:
            piped, tokens, last = self._command(tokens, piped, depth)
            if not tokens or tokens[0].text == ")":
                return piped, tokens
            if len(tokens) == 1:
                raise self._error(last, "nothing follows the last |")
            tokens = tokens[1:]  # past the |

    def _command(
        self, tokens: Sequence[Token], piped: Term | None, depth: int
    ) -> tuple[Term, Sequence[Token], Token]:
        head, rest = tokens[0], tokens[1:]
        arguments: list[Term] = []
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
            return self.call(head, all_arguments), rest, head
        if piped is not None:
            raise self._error(head, "only functions accept a piped value")
        return arguments[0], rest, head

    def _operand(self, tokens: Sequence[Token], depth: int) -> tuple[Term, Sequence[Token]]:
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
            return self.field(token), rest
        return Constant(self._literal(token)), rest

    def _literal(self, token: Token) -> str | int | bool:
        match token.kind:
            case "text" | "raw":
                return self.unquote(token)
            case "number":
                return int(token.text)
            case "word" if token.text in {"true", "false"}:
                return token.text == "true"
            case "word":
                raise self._error(token, "a call that is an argument needs parentheses")
            case _:
                raise self._error(token, "a value is needed")

    def unquote(self, token: Token) -> str:
        """Return the value of a quoted or raw string. Raises BadTemplate for an unknown escape."""
        if token.kind == "raw":
            return token.text[1:-1]

        def unescape(escape: re.Match[str]) -> str:
            if escape[1] not in _ESCAPES:
                raise self._error(token, r"only the escapes \n \t \r \" and \\ are supported")
            return _ESCAPES[escape[1]]

        return re.sub(r"\\(.)", unescape, token.text[1:-1], flags=re.DOTALL)

    def field(self, token: Token) -> Term:
        """Compile a field such as ``.Task.Slot``. Raises BadTemplate if tasks have none such."""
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

    def call(self, token: Token, arguments: Sequence[Term]) -> Term:
        """Compile a function call. Raises BadTemplate for an unknown function."""
        text, name = self._text, token.text
        if name in self._lookups:
            return self._parse_lookup(token, arguments)
        function = self.functions.get(name)
        if function is None:
            function_names = ", ".join(sorted({*self.functions, *self._lookups}))
            raise self._error(
                token, f"there is no such function; the functions here are {function_names} and if"
            )

        def call(scope: object) -> object:
            values = [argument(scope) for argument in arguments]
            if sum(len(value) for value in values if isinstance(value, str)) > self.argument_limit:
                raise BadTemplate(text, token.position, _TOO_LONG)
            try:
                return function(*values)
            except TypeError as exc:
                reason = f"{name} cannot take these arguments"
                raise BadTemplate(text, token.position, reason) from exc

        return call

    def _parse_lookup(self, token: Token, arguments: Sequence[Term]) -> Term:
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


class Constant:
    def __init__(self, value: str | int | bool) -> None:  # noqa: FBT001
        self.value = value

    def __call__(self, _scope: object) -> str | int | bool:
        return self.value


def _conditional(condition: Term, then_body: list[_Piece], else_body: list[_Piece]) -> _Piece:
    def render_branch(scope: TemplateScope) -> Iterable[str]:
        pieces = then_body if condition(scope) else else_body
        return chain.from_iterable(piece(scope) for piece in pieces)

    return render_branch


# --- functions ----------------------------------------------------------------------------------


# A function raises TypeError for arguments that it cannot take.


def _show(value: object) -> str:
    """Format a value as Go prints it."""
    if isinstance(value, list):
        return f"[{' '.join(map(_show, value))}]"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping):
        return f"map[{' '.join(f'{key}:{_show(value[key])}' for key in sorted(value))}]"
    return "<nil>" if value is None else str(value)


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


def _eq(first: TemplateValue, second: TemplateValue, *others: TemplateValue) -> bool:
    return any(type(first) is type(other) and first == other for other in (second, *others))


def _ne(first: TemplateValue, second: TemplateValue) -> bool:
    return not _eq(first, second)


def _index(mapping: TemplateValue, key: TemplateValue) -> str:
    if not isinstance(mapping, Mapping) or not isinstance(key, str):
        raise TypeError
    return mapping.get(key, "")


def _join(separator: TemplateValue, *texts: TemplateValue) -> str:
    if not isinstance(separator, str) or not all(isinstance(text, str) for text in texts):
        raise TypeError
    if len(separator) * len(texts) > RESULT:
        raise TypeError
    return separator.join(str(text) for text in texts)


def _print(*values: TemplateValue) -> str:
    """Go's Sprint: concatenate values, with a space between two that are both not strings."""
    output = ""
    for i, value in enumerate(values):
        needs_space = i > 0 and not isinstance(value, str) and not isinstance(values[i - 1], str)
        output += f"{' ' if needs_space else ''}{_show(value)}"
    return output


def _printf(form: TemplateValue, *values: TemplateValue) -> str:
    """Go's Sprintf, with only the verbs %s, %v, %d and %%."""
    if not isinstance(form, str):
        raise TypeError
    remaining = list(values)

    def substitute(verb: re.Match[str]) -> str:
        if verb[0] == "%%":
            return "%"
        if not remaining or (verb[0] == "%s" and not isinstance(remaining[0], str)):
            raise TypeError
        if verb[0] == "%d" and (
            not isinstance(remaining[0], int) or isinstance(remaining[0], bool)
        ):
            raise TypeError
        if verb[0] not in {"%s", "%v", "%d"}:
            raise TypeError
        return _show(remaining.pop(0))

    output = re.sub(r"%.?", substitute, form, flags=re.DOTALL)
    if remaining:
        raise TypeError
    return output


FUNCTIONS: Final[Mapping[str, Callable[..., object]]] = {
    "and": _and,
    "or": _or,
    "not": operator.not_,
    "eq": _eq,
    "ne": _ne,
    "index": _index,
    "join": _join,
    "print": _print,
    "printf": _printf,
}
