"""Replaces attributes of modules and classes for the time of a block."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def replaced(replacements: list[tuple[object, str, object]]) -> Iterator[None]:
    with ExitStack() as stack:
        for owner, name, value in replacements:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        yield
