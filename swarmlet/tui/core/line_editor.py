"""A line of text that is being typed. Pure."""

from collections.abc import Callable
from typing import Final

import msgspec

from swarmlet.runtime.plain_text import one_line


class TextInput(msgspec.Struct, frozen=True):
    """The content of a one-line input field, split at the cursor."""

    before: str = ""
    after: str = ""

    @property
    def text(self) -> str:
        return self.before + self.after


def _delete_word(before: str) -> str:
    stripped = before.rstrip()
    return stripped[: stripped.rfind(" ") + 1]


#: Editing keys, as in shells. Each maps the text before and after the cursor to the new pair.
_KEYS: Final[dict[str, Callable[[str, str], tuple[str, str]]]] = {
    "left": lambda b, a: (b[:-1], b[-1:] + a),
    "right": lambda b, a: (b + a[:1], a[1:]),
    "home": lambda b, a: ("", b + a),
    "end": lambda b, a: (b + a, ""),
    "backspace": lambda b, a: (b[:-1], a),
    "delete": lambda b, a: (b, a[1:]),
    "space": lambda b, a: (f"{b} ", a),
    "ctrl-a": lambda b, a: ("", b + a),
    "ctrl-e": lambda b, a: (b + a, ""),
    "ctrl-k": lambda b, _: (b, ""),
    "ctrl-u": lambda _, a: ("", a),
    "ctrl-w": lambda b, a: (_delete_word(b), a),
}


def insert_text(field: TextInput, text: str) -> TextInput:
    return TextInput(field.before + one_line(text), field.after)


def handle_edit_key(field: TextInput, key: str) -> TextInput | None:
    """The input field after a key press; None if the key does not edit text."""
    if key in _KEYS:
        return TextInput(*_KEYS[key](field.before, field.after))
    return insert_text(field, key) if len(key) == 1 else None
