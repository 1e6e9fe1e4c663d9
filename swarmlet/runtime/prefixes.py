"""Finds the common prefix of several strings, character by character. Pure."""

from collections.abc import Sequence
from typing import TypeVar

_Text = TypeVar("_Text", str, bytes)


def common_prefix(texts: Sequence[_Text]) -> _Text:
    """The longest beginning that all texts share. There must be at least one."""
    first = texts[0]
    length = 0
    for letters in zip(*texts, strict=False):
        if len(set(letters)) > 1:
            break
        length += 1
    return first[:length]
