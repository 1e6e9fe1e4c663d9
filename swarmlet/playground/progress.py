"""Progress lines on stderr, such as `` ✓ started 5 engines``."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.runtime import console


class StepReporter:
    """Receives the steps of a long operation. This base class prints nothing, for library use."""

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Run the step without reporting it."""
        yield


class ConsoleStepReporter(StepReporter):
    """Prints one line per step: on a terminal when the step starts, on a pipe when it ends."""

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Print the step that runs inside the context, with its outcome and duration."""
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
