"""Makes text from users, images, containers and registries harmless for a terminal. Pure."""

import re
from typing import Final

#: The characters that control a terminal: C0 controls except tab and newline, DEL, C1 controls,
#: line and paragraph separators, and bidirectional controls. Lone surrogates could be encoded as
#: any byte.
_CONTROL: Final = (
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)

#: Whole escape sequences: colours, cursor movements, titles and links.
_SEQUENCE: Final = r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\-_])"


def escape_controls(text: str) -> str:
    r"""Spell each control character as JSON does (``\u001b``). Lines and tabs stay."""
    if text.isprintable():
        return text
    return re.sub(_CONTROL, lambda match: f"\\u{ord(match[0]):04x}", text)


def one_line(text: str) -> str:
    """Replace each character that is not printable with a space, also newlines and tabs."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else " " for c in text)


def remove_escape_sequences(text: str) -> str:
    """Remove the sequences with which programs decorate their output. Other controls stay."""
    return re.sub(_SEQUENCE, "", text)
