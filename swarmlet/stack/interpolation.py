"""Expands variables in text, in every form of the Compose Specification. Pure.

``$NAME`` and ``${NAME}`` are the value. ``${NAME:-word}`` has a default, ``${NAME:?word}`` fails if
unset, and ``${NAME:+word}`` replaces a set value; the word may contain variables. Without the
colon, an empty value counts as set. ``$$`` is a dollar sign, and so is a ``$`` that neither a name
nor a brace follows.
"""

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model.quantities import quote_input
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostic, Diagnostics, Lack, StackError, VariableUse

#: Maximum nesting of variables; real files use two levels.
MAX_DEPTH: Final = 10

#: Maximum characters that the variables of one file may expand to.
MAX_FILLED: Final = 4 * 1024 * 1024
TOO_LONG: Final = f"too long: variables make more than {MAX_FILLED} characters here"

#: The variable with the name of the stack.
PROJECT_NAME: Final = "COMPOSE_PROJECT_NAME"

#: The places of a file that decide which volume a service gets.
_VOLUME_PLACE: Final = re.compile(r"volumes\..*\.(name|device)$|services\..*\.volumes\[")

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
#: A variable, with its default if that is plain text; or an escaped dollar sign.
_REFERENCE: Final = re.compile(rf"\$\$|\$\{{?({_NAME.pattern})(?::?-([^${{}}]*)\}})?", re.ASCII)
_WORD: Final = re.compile(r"(:?)([-?+])")
#: Patterns that find the end of ``${…}``: balanced braces in a default belong to the default. If
#: the braces are unbalanced, only those of variables count.
_PAIRS: Final = (re.compile(r"\$\$|\$\{|\}"), re.compile(r"\$\$|\{|\}"))
#: After this many stray dollar signs, the rest of a text is taken literally.
_MAX_STRAY_DOLLARS: Final = 20


class NoVariableError(ValueError):
    """A dollar sign begins no valid variable, and may be meant literally."""


def substitute(
    text: str,
    variables: Mapping[str, str],
    unset: Callable[[str], None],
    warnings: list[str] | None = None,
) -> str:
    """Expand the variables in a text. ``unset`` is called with each variable that is not set.

    Raises ValueError with a message for the user. If ``warnings`` is given, a stray dollar sign or
    an unset ``$NAME`` without braces is kept literally, and the reason is appended to ``warnings``.
    """
    return _Substitution(variables, unset, warnings).expand(text, 0)


def variable_use(text: str, variables: Mapping[str, str], unset: Collection[str]) -> VariableUse:
    """Sort the variables that a text refers to into given and lacking ones.

    ``unset`` are those that :func:`substitute` has reported. The variable with the stack's name is
    left out, since it is always set.
    """
    given = []
    lacking = []
    for name, default in _REFERENCE.findall(text):
        if name in {"", PROJECT_NAME}:
            continue
        if name in unset:
            lacking.append((name, Lack.REQUIRED))
        elif not variables.get(name):
            lacking.append((name, _optional_lack(name, text, variables)))
        elif variables[name] != default:
            given.append(name)
    return VariableUse(given, lacking)


def _optional_lack(name: str, text: str, variables: Mapping[str, str]) -> Lack:
    takes_default = f"${{{name}:-" in text or (f"${{{name}-" in text and name not in variables)
    return Lack.DEFAULT if takes_default else Lack.OPTIONAL


def references(text: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name, the operator and the argument of each variable that a text refers to.

    The operator is ``-``, ``?``, ``+`` or "".
    """
    closings = _matching_braces(text)
    for match in _REFERENCE.finditer(text):
        if not match[1]:
            continue
        end = closings.get(match.start(1))
        if end and (form := _WORD.match(text, match.end(1))):
            yield match[1], form[2], text[form.end() : end - 1]
        else:
            yield match[1], "", ""


class _Substitution(NamedTuple):
    variables: Mapping[str, str]
    unset: Callable[[str], None]
    warnings: list[str] | None

    def expand(self, text: str, depth: int) -> str:
        if depth > MAX_DEPTH:
            raise ValueError(f"variables within variables, more than {MAX_DEPTH} deep")
        closings = _matching_braces(text) if "${" in text else {}
        pieces: list[str] = []
        end = length = 0
        while (dollar := text.find("$", end)) >= 0:
            pieces.append(text[end:dollar])
            try:
                piece, end = self._piece(text, dollar + 1, closings, depth)
            except NoVariableError as exc:
                if self.warnings is None:
                    raise
                self.warnings.append(str(exc))
                piece, end = "$", dollar + 1
            pieces.append(piece)
            length += len(piece)
            if length > MAX_FILLED:
                raise ValueError(TOO_LONG)
            if self.warnings and len(self.warnings) > _MAX_STRAY_DOLLARS:
                break
        return "".join((*pieces, text[end:]))

    def _piece(
        self, text: str, start: int, closings: Mapping[int, int], depth: int
    ) -> tuple[str, int]:
        """Expand the variable at ``start``, after its ``$``; return its value and end index."""
        if text.startswith("$", start):
            return "$", start + 1
        if text.startswith("{", start):
            if (end := closings.get(start + 1)) is None:
                raise NoVariableError(f"{quote_input(text[start - 1 :])} has no closing brace")
            return self._expand_braced(text[start + 1 : end - 1], depth), end
        name = _NAME.match(text, start)
        if name is None:
            if self.warnings is None:
                return "$", start
            raise _syntax_error(text[start - 1 :])
        if self.warnings is not None and name[0] not in self.variables:
            raise NoVariableError(f"the variable {name[0]} is not set")
        return self._value(name[0]), name.end()

    def _value(self, name: str) -> str:
        if name not in self.variables:
            self.unset(name)
        return self.variables.get(name, "")

    def _expand_braced(self, inner: str, depth: int) -> str:
        """Expand the inside of ``${…}``: ``NAME``, ``NAME:-word`` or another form."""
        name = _NAME.match(inner)
        form = _WORD.match(inner, name.end()) if name else None
        if name is None or (form is None and name.end() < len(inner)):
            raise _syntax_error(f"${{{inner}}}")
        if form is None:
            return self._value(name[0])
        value = self.variables.get(name[0])
        is_set = value is not None and (value != "" or not form[1])
        if is_set == (form[2] == "+"):
            word = self.expand(inner[form.end() :], depth + 1)
            if form[2] == "?":
                raise ValueError(f"the variable {name[0]} must be set{f': {word}' if word else ''}")
            return word
        return value or ""


def _matching_braces(text: str) -> dict[int, int]:
    """Map the index after each opening brace to the index after its closing brace."""
    ends: dict[int, int] = {}
    for braces in _PAIRS:
        open_: list[int] = []
        for brace in braces.finditer(text):
            if brace[0] != "}":
                open_ += [brace.end()] if brace[0] != "$$" else []
            elif open_:
                ends[open_.pop()] = brace.end()
    return ends


def _syntax_error(text: str) -> NoVariableError:
    return NoVariableError(
        f"{quote_input(text)} is no variable such as ${{NAME}} or ${{NAME:-default}}; "
        "write $$ for a dollar sign"
    )


def interpolate(
    root: YamlNode, variables: Mapping[str, str], findings: Diagnostics, *, is_name_implied: bool
) -> YamlNode:
    """Expand the variables in a tree; aliases stay shared.

    ``is_name_implied``: :data:`PROJECT_NAME` was not set, and defaults to the stack's name.
    """
    return _Interpolator(variables, findings, is_name_implied=is_name_implied).node(root, "")


class _Interpolator:
    def __init__(
        self, variables: Mapping[str, str], findings: Diagnostics, *, is_name_implied: bool
    ) -> None:
        self._variables = variables
        self._is_name_implied = is_name_implied
        self._findings = findings
        self._cache: dict[int, YamlNode] = {}
        self._length = 0

    def node(self, old: YamlNode, path: str) -> YamlNode:
        """The node with its variables expanded; cached, because aliases share nodes."""
        if id(old) not in self._cache:
            self._cache[id(old)] = self._interpolate(old, path)
        return self._cache[id(old)]

    def _interpolate(self, old: YamlNode, path: str) -> YamlNode:
        if isinstance(old.value, list):
            items = [self.node(child, f"{path}[{i}]") for i, child in enumerate(old.value)]
            return old.with_value(items)
        if isinstance(old.value, dict):
            # ``x-`` keys last, so that errors in an aliased part get the path where a service uses
            # it.
            order = sorted(old.value, key=lambda key: key.startswith("x-"))
            fields = {
                key: self.node(old.value[key], f"{path}.{key}" if path else key) for key in order
            }
            return old.with_value({key: fields[key] for key in old.value})
        if isinstance(old.value, str) and "$" in old.value:
            return self._text(old, old.value, path)
        return old

    def _text(self, old: YamlNode, text: str, path: str) -> YamlNode:
        missing: set[str] = set()

        def unset(name: str) -> None:
            missing.add(name)
            self._findings.warn_of_unset(old.mark, path, name)

        try:
            new = substitute(text, self._variables, unset)
        except ValueError as exc:
            self._findings.report(old.mark, path, str(exc))
            return YamlNode(old.mark, text, text, bad=True)
        emptied = self._findings.emptied
        missing |= {name for name, operator, _ in references(text) if not operator} & emptied
        use = variable_use(text, self._variables, missing)
        self._findings.variable_uses[old.mark.sort_key] = use
        self._length += len(new)
        if self._length > MAX_FILLED:
            raise StackError([Diagnostic(old.mark, path, TOO_LONG)])
        if self._is_name_implied and PROJECT_NAME in text and _VOLUME_PLACE.match(path):
            self._warn_of_unused_default(old, text, new, path)
        return YamlNode(old.mark, new, new, interpolated=True, template=text)

    def _warn_of_unused_default(self, node: YamlNode, text: str, filled: str, path: str) -> None:
        """Warn if COMPOSE_PROJECT_NAME, unset in swarmlet 0.1.0, now changes a volume's name."""
        others = {name: value for name, value in self._variables.items() if name != PROJECT_NAME}
        unset: list[str] = []
        try:
            former = substitute(text, others, unset.append)
        except ValueError:
            return
        if former != filled and PROJECT_NAME not in unset:
            message = (
                f"{PROJECT_NAME} is the name of the stack, but with swarmlet 0.1.0 it was unset "
                f"and this was {quote_input(former)}; to keep that volume, write its name here "
                "or set the variable"
            )
            self._findings.warn(node.mark, path, message)
