"""Variables in texts, in every form of the Compose Specification. Pure.

``$NAME`` and ``${NAME}``, and with a word that may hold variables itself: ``${NAME:-word}`` is a
default, ``${NAME:?word}`` refuses to go on, ``${NAME:+word}`` stands in the place of a value.
Without the colon an empty value is a value. ``$$`` is a dollar sign, and so is a ``$`` that
neither a name nor a brace follows.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from swarmlet.model.sizes import quote_input
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostic, Diagnostics, StackError

#: Words within words; people write two.
MAX_DEPTH: Final = 10

#: Characters that the variables of one file may make; people fill in words.
MAX_FILLED: Final = 4 * 1024 * 1024
TOO_LONG: Final = f"too long: variables make more than {MAX_FILLED} characters here"

#: What the specification calls the name of the stack.
PROJECT_NAME: Final = "COMPOSE_PROJECT_NAME"

#: The places of a file that decide which volume a service gets.
_VOLUME_PLACE: Final = re.compile(r"volumes\..*\.(name|device)$|services\..*\.volumes\[")

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
_WORD: Final = re.compile(r"(:?)([-?+])")
#: What ends a variable in braces: pairs of braces in a default belong to it. Where they are no
#: pairs, only those of variables count.
_PAIRS: Final = (re.compile(r"\$\$|\$\{|\}"), re.compile(r"\$\$|\{|\}"))
#: Dollar signs in one text that may stand for themselves; then its rest does.
_MAX_STRAY_DOLLARS: Final = 20


class NoVariableError(ValueError):
    """A dollar sign that begins no variable: perhaps it stands for itself."""


def substitute(
    text: str,
    variables: Mapping[str, str],
    unset: Callable[[str], None],
    warnings: list[str] | None = None,
) -> str:
    """The text with its variables filled in. ``unset`` hears of each that is empty for want of one.

    Raises ValueError with words for a user. With ``warnings`` a dollar sign that begins no
    variable, or ``$NAME`` without braces that nobody set, stands for itself, and ``warnings`` gets
    the reason.
    """
    return _Substitution(variables, unset, warnings).expand(text, 0)


class _Substitution(NamedTuple):
    variables: Mapping[str, str]
    unset: Callable[[str], None]
    odd: list[str] | None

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
                if self.odd is None:
                    raise
                self.odd.append(str(exc))
                piece, end = "$", dollar + 1
            pieces.append(piece)
            length += len(piece)
            if length > MAX_FILLED:
                raise ValueError(TOO_LONG)
            if self.odd and len(self.odd) > _MAX_STRAY_DOLLARS:
                break
        return "".join((*pieces, text[end:]))

    def _piece(
        self, text: str, start: int, closings: Mapping[int, int], depth: int
    ) -> tuple[str, int]:
        """What the dollar sign before ``start`` stands for, and where the text goes on."""
        if text.startswith("$", start):
            return "$", start + 1
        if text.startswith("{", start):
            if (end := closings.get(start + 1)) is None:
                raise NoVariableError(f"{quote_input(text[start - 1 :])} has no closing brace")
            return self._expand_braced(text[start + 1 : end - 1], depth), end
        name = _NAME.match(text, start)
        if name is None:
            if self.odd is None:
                return "$", start
            raise _syntax_error(text[start - 1 :])
        if self.odd is not None and name[0] not in self.variables:
            raise NoVariableError(f"the variable {name[0]} is not set")
        return self._value(name[0]), name.end()

    def _value(self, name: str) -> str:
        if name not in self.variables:
            self.unset(name)
        return self.variables.get(name, "")

    def _expand_braced(self, inner: str, depth: int) -> str:
        """What stands for ``NAME``, or for ``NAME:-word`` and its like."""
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
    """For the index behind each brace that opens, the one behind the brace that closes it."""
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
    """A tree with its variables filled in; aliases stay shared.

    ``is_name_implied`` says that :data:`PROJECT_NAME` is the stack's name because nobody set it.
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
        """The filled node, made once however many aliases lead to it."""
        if id(old) not in self._cache:
            self._cache[id(old)] = self._interpolate(old, path)
        return self._cache[id(old)]

    def _interpolate(self, old: YamlNode, path: str) -> YamlNode:
        if isinstance(old.value, list):
            items = [self.node(child, f"{path}[{i}]") for i, child in enumerate(old.value)]
            return old.with_value(items)
        if isinstance(old.value, dict):
            # Extensions last: what of them is used by a service is named by its place there.
            order = sorted(old.value, key=lambda key: key.startswith("x-"))
            fields = {
                key: self.node(old.value[key], f"{path}.{key}" if path else key) for key in order
            }
            return old.with_value({key: fields[key] for key in old.value})
        if isinstance(old.value, str) and "$" in old.value:
            return self._text(old, old.value, path)
        return old

    def _text(self, old: YamlNode, text: str, path: str) -> YamlNode:
        def unset(name: str) -> None:
            message = f"the variable {name} is not set and counts as empty"
            self._findings.warn(old.mark, path, message)

        try:
            new = substitute(text, self._variables, unset)
        except ValueError as exc:
            self._findings.report(old.mark, path, str(exc))
            return YamlNode(old.mark, text, text, bad=True)
        self._length += len(new)
        if self._length > MAX_FILLED:
            raise StackError([Diagnostic(old.mark, path, TOO_LONG)])
        if self._is_name_implied and PROJECT_NAME in text and _VOLUME_PLACE.match(path):
            self._warn_of_unused_default(old, text, new, path)
        return YamlNode(old.mark, new, new, interpolated=True)

    def _warn_of_unused_default(self, node: YamlNode, text: str, filled: str, path: str) -> None:
        """Release 0.1.0 did not set the variable, so the same file named another volume."""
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
