r"""``--format`` templates: the language of :mod:`swarmlet.model.templates`, applied to any JSON.

It adds ``{{.}}``, ``\t``, ``\n``, and Docker's ``json``, ``upper``, ``lower`` and ``truncate``.
"""

import json
import math
import re
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from swarmlet.cli.errors import BadValue
from swarmlet.model.json_types import Json
from swarmlet.model.templates import FUNCTIONS, BadTemplate, Constant, TemplateParser, Term, Token
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line

#: The separator in ``{{join .Args ,}}``. Unlike Go, swarmlet 0.1 and 0.2 took it without quotes.
_BARE_SEPARATOR: Final = (
    r'(\{\{-?\s*join\s+\.[\w.-]*\s+|\|\s*join\s+)(?!["`(\s]|\.\w)([^\s|]+?)(?=\s*(?:-?\}\}|\|))'
)


class HeaderRow(dict[str, str]):
    """The column titles by field. The title of any other field is its name in capitals."""

    def __missing__(self, field: str) -> str:
        return field.upper()


class FormatTemplate:
    """A parsed ``--format`` template. Raises BadValue for invalid syntax."""

    def __init__(self, source: str) -> None:
        self._source = source.replace("\\t", "\t").replace("\\n", "\n")
        if "{{" not in source:
            raise _format_error(self._source, "it has no {{.Field}}")
        text = re.sub(_BARE_SEPARATOR, lambda match: match[1] + json.dumps(match[2]), self._source)
        with self._errors():
            self._pieces = _FormatParser(text).parse()

    def render(self, data: Json) -> str:
        """Fill in the template for one object. Control characters in its values are escaped."""
        with self._errors():
            return console.TrustedText("".join(t for piece in self._pieces for t in piece(data)))

    @contextmanager
    def _errors(self) -> Generator[None]:
        try:
            yield
        except (BadTemplate, json.JSONDecodeError) as exc:
            raise _format_error(self._source, str(exc)) from exc


class _FormatParser(TemplateParser):
    # Adds the lone dot, hyphens in fields, newlines in strings, and {{-.Name-}} (no trimming).
    token_pattern = re.compile(
        r"""(?P<space>\s+|(?<=\{\{)-(?!\d)|-(?=\}\})) | (?P<text>"(?:[^"\\]|\\.)*")
          | (?P<raw>`[^`]*`) | (?P<number>[-+]?[0-9]+(?![\w.])) | (?P<word>[A-Za-z_]\w*)
          | (?P<field>(?:\.[A-Za-z_](?:\w|-(?!\}\}))*)+|\.) | (?P<mark>[|()])""",
        re.VERBOSE,
    )
    argument_limit = math.inf

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.show = partial(_strict, _text)
        self.functions = {
            name: function if name in ("and", "or", "not") else partial(_strict, function)
            for name, function in {**FUNCTIONS, **_FORMAT_FUNCTIONS}.items()
        }

    def unquote(self, token: Token) -> str:
        return (
            str(json.loads(token.text, strict=False)) if token.kind == "text" else token.text[1:-1]
        )

    def call(self, token: Token, arguments: Sequence[Term]) -> Term:
        # Docker's functions take the value first, but a pipeline passes it last. Accept both.
        is_pair = token.text in ("join", "truncate") and len(arguments) == 2
        swaps = is_pair and not isinstance(arguments[0], Constant)
        return super().call(token, arguments[::-1] if swaps else arguments)

    def field(self, token: Token) -> Term:
        return partial(_get_field, token.text)


class _MissingField(NamedTuple):
    """The value of a field that the API omitted: false in a condition, an error anywhere else."""

    path: str
    reason: str

    def __bool__(self) -> bool:
        return False


def _strict(function: Callable[..., Json], *values: Json) -> Json:
    for value in values:
        if isinstance(value, _MissingField):
            raise _format_error(*value)
    return function(*values)


def _get_field(path: str, data: Json) -> Json:
    for key in filter(None, path.split(".")):
        if not isinstance(data, dict):
            return _MissingField(path, f"there is no field {key}")
        if key not in data and not isinstance(data, HeaderRow):
            if data and key[0].isupper():  # else it is a label, which may be absent
                return _MissingField(path, f"the fields are {', '.join(sorted(data))}")
            return ""
        data = data[key]
    return data


def _index(data: Json, *keys: Json) -> Json:
    for key in keys:
        if isinstance(data, dict | None) and isinstance(key, str):
            data = (data or {}).get(key, "")
        elif isinstance(data, list) and 0 <= key < len(data):
            data = data[key]
        else:
            raise TypeError
    return data


def _join(separator: str, first: Json, *others: Json) -> str:
    items = (i for value in (first, *others) for i in (value if type(value) is list else [value]))
    return str.join(separator, map(_text, items))


def _truncate(length: Json, value: Json) -> str:
    if not str(length).isdecimal():
        raise TypeError
    return _text(value)[: int(length)]


def _text(value: Json) -> str:
    if isinstance(value, str):
        return "\t".join("\n".join(map(one_line, p.split("\n"))) for p in value.split("\t"))
    return "" if value is None else json.dumps(value)


_FORMAT_FUNCTIONS: Final[dict[str, Callable[..., Json]]] = {
    "index": _index,
    "join": _join,
    "json": json.dumps,
    "lower": lambda value: _text(value).lower(),
    "truncate": _truncate,
    "upper": lambda value: _text(value).upper(),
}


def _format_error(source: str, reason: str) -> BadValue:
    advice = "use table, json, or a template such as '{{.Name}}\\t{{.Image}}'"
    return BadValue(f"--format does not understand {source!r}", why=reason, advice=advice)
