"""Makes text from users, images, containers and registries harmless for a terminal. Pure."""

import codecs
import re
from typing import Final

#: The characters that control a terminal: C0 controls except tab and newline, DEL, C1 controls,
#: line and paragraph separators, and bidirectional controls. Lone surrogates could be encoded as
#: any byte.
_CONTROL: Final = (
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)

#: Whole escape sequences: colours, cursor movements, titles, links, and short ones like ``ESC =``.
_SEQUENCE: Final = r"\x1b(?:\[[0-?]*[ -/]*[@-~]|[]PX^_][^\x07\x1b]*(?:\x07|\x1b\\)|[ -/]*[0-~])"

#: The control sequences that a log's lines may keep on a terminal: colours and tabs.
COLOUR_OR_TAB: Final = re.compile(r"(\x1b\[[0-9;]*m|\t)")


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


def shown_text(line: str, *, colours: bool = False) -> str:
    """The text of a log line as shown and searched. A progress bar keeps only its last state."""
    line = line.rstrip("\r\n")
    if line.isprintable():
        return line
    states = reversed(line.split("\r"))
    line = next((state for state in states if remove_escape_sequences(state).strip()), "")
    parts = COLOUR_OR_TAB.split(line)
    parts[::2] = [one_line(remove_escape_sequences(part)) for part in parts[::2]]
    return "".join(part for part in parts if colours or not part.startswith("\x1b"))


def file_encoding(data: bytes) -> str:
    """The encoding of a text file: UTF-8, or UTF-16 as editors and shells of Windows write it."""
    return "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"


def file_text(data: bytes) -> str:
    """The text of a file, with the same line ends whichever editor has saved it."""
    return re.sub(r"\r\n?", "\n", data.decode(file_encoding(data), errors="replace"))
