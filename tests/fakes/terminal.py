"""A pseudo-terminal for tests: reads what a program draws, sends keys, and resizes."""

import fcntl
import os
import pty
import select
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pyte

# Timeout in seconds for a screen to change.
PATIENCE = 60.0


class Seat:
    """A swarmlet command running on an emulated terminal."""

    def __init__(self, *args: str, size: tuple[int, int] = (120, 40), **env: str) -> None:
        self.near, far = pty.openpty()
        self.screen = pyte.Screen(*size)
        self._stream = pyte.ByteStream(self.screen)
        self.received = b""
        self._resize(far, size)
        self.modes = termios.tcgetattr(far)
        clean = {k: v for k, v in os.environ.items() if k not in ("NO_COLOR", "COLUMNS", "LINES")}
        self.process = subprocess.Popen(
            ["setsid", "--ctty", sys.executable, "-m", "swarmlet", *args],
            stdin=far, stdout=far, stderr=far, close_fds=True,
            env=clean | {"TERM": "xterm-256color", "PYTHONUTF8": "1"} | env,
        )  # fmt: skip
        self._far = far
        self._open: tuple[int, ...] = (self.near, far)

    def press(self, keys: str) -> None:
        os.write(self.near, keys.encode())

    def resize(self, columns: int, lines: int) -> None:
        self.screen.resize(lines, columns)
        self._resize(self._far, (columns, lines))

    def _resize(self, file: int, size: tuple[int, int]) -> None:
        columns, lines = size
        fcntl.ioctl(file, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))

    @property
    def text(self) -> str:
        """The text on the screen."""
        return "\n".join(line.rstrip() for line in self.screen.display)

    def sees(self, *words: str) -> str:
        """Wait until all these words are on the screen, and return its text."""
        return self.until(lambda text: all(word in text for word in words), words)

    def until(self, fits: Callable[[str], bool], what: Any = "") -> str:
        deadline = time.monotonic() + PATIENCE
        while not fits(self.text):
            gone = not self.look(1.0) and self.process.poll() is not None
            if gone or time.monotonic() > deadline:
                raise AssertionError(
                    f"waited for {what or fits}, this is what there was:\n{self.text}"
                )
        return self.text

    def look(self, seconds: float) -> bool:
        """Read output for at most ``seconds``; return whether there was any."""
        if not select.select([self.near], (), (), seconds)[0]:
            return False
        data = os.read(self.near, 65536)
        self.received += data
        self._stream.feed(data)
        return True

    def end(self) -> int:
        """Wait for the program to exit, read its last output, and return its status."""
        while self.process.poll() is None:
            self.look(0.1)
        while self.look(0):
            pass
        return self.process.returncode

    def hang_up(self) -> None:
        """Close the terminal."""
        for file in self._open:
            os.close(file)
        self._open = ()

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        self.hang_up()


@contextmanager
def seat(*args: str, size: tuple[int, int] = (120, 40), **env: str) -> Iterator[Seat]:
    """A program on a terminal while the context lasts."""
    person = Seat(*args, size=size, **env)
    try:
        yield person
    finally:
        person.close()
