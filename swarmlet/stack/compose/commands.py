"""Splits a command that is one text into words, as Compose does."""

import re
from typing import Final

_PIECE: Final = re.compile(
    r"""(?P<gap>[ \t\r\n]+)
    | (?P<end>(?<![^ \t\r\n])[0-9]+>|[;&|<>])
    | "(?P<double>(?:[^"\\]++|\\.)*+)"
    | '(?P<single>[^']*+)'
    | (?P<escaped>\\.)
    | (?P<plain>`[^`]*+`|\$\([^)]*+\)|[^"'\\])
    | (?P<unclosed>.)""",
    re.DOTALL | re.VERBOSE,
)
_ESCAPED: Final = re.compile(r"\\(.)", re.DOTALL)
_CONTROLS: Final = {"n": "\n", "t": "\t"}


def split_as_compose(text: str) -> list[str]:
    """The words before the first operator of a shell. ``#`` is no comment. Raises ValueError."""
    words: list[list[str]] = [[]]
    for piece in _PIECE.finditer(text):
        match piece.lastgroup or "":
            case "unclosed":
                raise ValueError("a quote is not closed in this command")
            case "end":
                break
            case "gap":
                words.append([])
            case "double" | "escaped" as kind:
                words[-1].append(_ESCAPED.sub(_unescaped, piece[kind]))
            case kind:
                words[-1].append(piece[kind])
    return ["".join(pieces) for pieces in words if pieces]


def _unescaped(match: re.Match[str]) -> str:
    return _CONTROLS.get(match[1], match[1])
