"""Decodes a terminal's input into keys, pastes and clicks, from chunks of any size. Pure.

The sequences are those of xterm, which all current terminals use, and of Linux's console.
"""

import re
from typing import Final

import msgspec

from swarmlet.tui.core.state import KeyPressed, Pasted


class MouseEvent(msgspec.Struct, frozen=True):
    """A click, or a turn of the wheel (``up``, ``down``), on a cell."""

    button: str
    x: int
    y: int


InputEvent = KeyPressed | MouseEvent | Pasted

ESC: Final = 0x1B
_PASTE: Final = b"\x1b[200~"
_PASTED: Final = b"\x1b[201~"
#: Characters of a paste that are kept; it goes into a one-line field.
PASTE_LIMIT: Final = 4096

#: A whole control sequence, and the beginning of one.
_SEQUENCE: Final = re.compile(
    rb"\x1b(?:\[\[([A-E])|\[([<=>?]?)([0-9;:]*)[ -/]*([@-Z\\-~])|O([ -~]))"
)
_INCOMPLETE: Final = re.compile(rb"\x1b(?:\[\[?|\[[<=>?]?[0-9;:]{0,32}[ -/]{0,4}|O)?")

_LETTERS: Final = {
    "A": "up", "B": "down", "C": "right", "D": "left", "H": "home", "F": "end",
    "P": "f1", "Q": "f2", "R": "f3", "S": "f4", "Z": "backtab", "M": "enter",
}  # fmt: skip
_NUMBERS: Final = {
    1: "home", 2: "insert", 3: "delete", 4: "end", 5: "pgup", 6: "pgdn", 7: "home", 8: "end",
    11: "f1", 12: "f2", 13: "f3", 14: "f4", 15: "f5", 17: "f6", 18: "f7", 19: "f8", 20: "f9",
    21: "f10", 23: "f11", 24: "f12",
}  # fmt: skip
_CONTROLS: Final = {0x00: "ctrl-space", 0x08: "backspace", 0x09: "tab", 0x0A: "enter",
                    0x0D: "enter", 0x20: "space", 0x7F: "backspace"}  # fmt: skip
#: Modifiers by their bit.
_MODIFIERS: Final = ((4, "ctrl-"), (2, "alt-"), (1, "shift-"))
#: Mouse buttons by code. Other buttons, and releases, are ignored.
_BUTTONS: Final = {0: "left", 64: "up", 65: "down"}


class InputDecoder:
    """Decodes terminal input into events, and buffers incomplete sequences."""

    def __init__(self) -> None:
        self._buffer = b""
        self._in_paste = False

    @property
    def waiting(self) -> bool:
        """Whether the buffer holds an incomplete sequence, which may be a lone Esc key."""
        return bool(self._buffer) and not self._in_paste

    def feed(self, data: bytes) -> list[InputEvent]:
        """Add input bytes, and return the events that are complete."""
        self._buffer += data
        events: list[InputEvent] = []
        while self._buffer:
            event, consumed = self._decode_paste() if self._in_paste else self._next_event()
            if not consumed:
                break
            self._buffer = self._buffer[consumed:]
            if event is not None:
                events.append(event)
        return events

    def flush(self) -> list[InputEvent]:
        """After a timeout, emit a lone Esc as a key, and drop any other incomplete sequence."""
        if not self.waiting:
            return []
        pending = self._buffer
        self._buffer = b""
        return [KeyPressed("esc")] if pending == b"\x1b" else []

    def _next_event(self) -> tuple[InputEvent | None, int]:
        """Decode the next event, and count its bytes; the count is 0 if it is incomplete."""
        buffer = self._buffer
        if buffer[0] != ESC:
            return self._decode_character()
        if match := _SEQUENCE.match(buffer):
            self._in_paste = match[0] == _PASTE
            return _decode_sequence(match), match.end()
        if incomplete := _INCOMPLETE.fullmatch(buffer):
            return None, 0
        if buffer[1] == ESC:
            return KeyPressed("esc"), 1
        if 0x20 < buffer[1] < 0x7F and buffer[1] not in b"[O":
            return KeyPressed(f"alt-{chr(buffer[1])}"), 2
        incomplete = _INCOMPLETE.match(buffer)
        return None, max(1, incomplete.end() if incomplete else 1)

    def _decode_character(self) -> tuple[InputEvent | None, int]:
        first = self._buffer[0]
        if first in _CONTROLS:
            return KeyPressed(_CONTROLS[first]), 1
        if first < 0x20:
            return KeyPressed(f"ctrl-{chr(first + 0x60)}"), 1
        size = _utf8_length(first)
        if len(self._buffer) < size:
            return None, 0
        try:
            text = self._buffer[:size].decode()
        except UnicodeDecodeError:
            return None, 1
        return (KeyPressed(text) if text.isprintable() else None), size

    def _decode_paste(self) -> tuple[InputEvent | None, int]:
        end = self._buffer.find(_PASTED)
        if end < 0:
            return None, 0
        self._in_paste = False
        text = self._buffer[:end].decode(errors="replace")
        return Pasted(" ".join(text.split())[:PASTE_LIMIT]), end + len(_PASTED)


def _utf8_length(first_byte: int) -> int:
    """The length in bytes of the UTF-8 character that begins with this byte."""
    if first_byte < 0x80:
        return 1
    if first_byte < 0xE0:
        return 2
    return 3 if first_byte < 0xF0 else 4


def _decode_sequence(match: re.Match[bytes]) -> InputEvent | None:
    console, private, numbers, final, single = (part.decode() for part in match.groups(b""))
    if console:
        return KeyPressed(f"f{ord(console) - ord('A') + 1}")
    if single:
        return KeyPressed(_LETTERS[single]) if single in _LETTERS else None
    values = [int(number or 0) for number in re.split("[;:]", numbers)]
    if private == "<" and len(values) == 3:
        code, column, row = values
        is_press = final == "M"
        button = _BUTTONS.get(code) if is_press else None
        return MouseEvent(button, column - 1, row - 1) if button else None
    name = _NUMBERS.get(values[0]) if final == "~" else _LETTERS.get(final)
    if name is None or private:
        return None
    modifiers = values[1] - 1 if len(values) > 1 else 0
    prefix = "".join(word for bit, word in _MODIFIERS if modifiers & bit)
    return KeyPressed(prefix + name)
