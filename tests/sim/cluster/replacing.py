"""Replaces attributes of modules and classes for the time of a block."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def replaced(replacements: list[tuple[object, str, object]]) -> Iterator[None]:
    originals = []
    try:
        for owner, name, value in replacements:
            originals.append((owner, name, getattr(owner, name)))
            setattr(owner, name, value)
        yield
    finally:
        for owner, name, value in reversed(originals):
            setattr(owner, name, value)
