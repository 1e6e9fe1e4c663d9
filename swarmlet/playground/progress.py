"""Lines that say what is being done: `` ✓ started 5 engines``, on stderr."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from swarmlet.runtime import console


class StepReporter(Protocol):
    """Told about each step of a long operation."""

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Announce a step, run it, and say how it went."""
        yield


class NullStepReporter:
    """Says nothing: for programs that use playgrounds."""

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Run the step."""
        yield


class ConsoleStepReporter:
    """One line a step. A terminal sees it appear when the step starts, a pipe when it ends."""

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Announce a step, run it, and say how it went."""
        started = time.monotonic()
        if console.is_terminal(err=True):
            console.echo(f" · {text} …", err=True, newline=False)
        try:
            yield
        except BaseException as exc:
            notes = getattr(exc, "__notes__", [])
            self._finish("\n".join([f" ✗ {text}", *notes]))
            raise
        self._finish(f" ✓ {text} ({time.monotonic() - started:.1f} s)")

    def _finish(self, line: str) -> None:
        clear = console.TrustedText("\r\x1b[K" if console.is_terminal(err=True) else "")
        console.echo(console.join(clear, line), err=True)


def pluralize(number: int, noun: str) -> str:
    """Return ``1 host``, ``2 hosts``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


__all__ = ["ConsoleStepReporter", "NullStepReporter", "StepReporter", "pluralize"]
