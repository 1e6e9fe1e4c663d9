"""Calls from the benchmark to its child processes: lines of JSON on stdin and stdout."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmlet.errors import SwarmletError
from swarmlet.playground import machine

ROOT = Path(__file__).resolve().parents[3]


class ChildExited(SwarmletError):
    """A child process of the benchmark exited unexpectedly."""


class ChildProcess:
    """A child process whose methods the benchmark calls; it must run :func:`serve`."""

    def __init__(self, argv: Sequence[str], log: Path) -> None:
        self.log = log
        with log.open("wb") as stderr:
            self._process = subprocess.Popen(
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                cwd=ROOT,
                start_new_session=True,  # no Ctrl-C, and a scheduling group of its own
            )
        self.pid = self._process.pid

    def call(self, method: str, *args: Any) -> Any:
        """Call a method in the process and return its result. Raises ChildExited."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), json.dumps([method, *args]).encode() + b"\n")
        if line := self._process.stdout.readline():
            return json.loads(line)
        tail = "\n".join(machine.tail(self.log))
        raise ChildExited(f"process {self.log.stem} has exited:\n{tail}")

    def kill(self) -> None:
        """Send SIGKILL and wait for the end."""
        with self._process:
            self._process.kill()


def serve(handle: Callable[..., Any]) -> None:
    """Answer calls in a thread. The process exits with its parent, however that ends."""

    def answer() -> None:
        try:
            # An unbuffered stream would drop the rest of a write that a signal cuts short.
            with open(sys.stdout.fileno(), "w", closefd=False) as answers:
                for line in sys.stdin:
                    print(json.dumps(handle(*json.loads(line))), file=answers, flush=True)
        except Exception:  # noqa: BLE001 - the parent shows the log
            sys.excepthook(*sys.exc_info())
        os._exit(1)

    threading.Thread(target=answer, daemon=True).start()
