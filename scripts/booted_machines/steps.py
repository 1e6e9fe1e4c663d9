"""Runs commands and waits for conditions, with limits that suit emulated machines."""

import shlex
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

#: Seconds for any one step.
PATIENCE: Final = 1200.0

_POLL: Final = 3.0


class StepFailed(Exception):
    """A command failed, or a condition never came true."""


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {text}", flush=True)


def run(*command: str, stdin: str = "", environ: Mapping[str, str] | None = None) -> str:
    """Run a command, and return its output. Raises StepFailed."""
    try:
        done = subprocess.run(
            command,
            input=stdin,
            env=environ,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PATIENCE,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise StepFailed(f"{shlex.join(command)} did not end") from None
    if done.returncode:
        output = (done.stdout + done.stderr).strip()
        raise StepFailed(f"{Path(command[0]).name} ended with {done.returncode}: {output}")
    return done.stdout.strip()


def wait_until(claim: str, is_true: Callable[[], object], within: float = PATIENCE) -> None:
    """Wait for a condition. A step that fails in it means "not yet". Raises StepFailed."""
    deadline = time.monotonic() + within
    while True:
        reason = ""
        try:
            if is_true():
                return
        except StepFailed as error:
            reason = f": {error}"
        if time.monotonic() > deadline:
            raise StepFailed(f"after {within:.0f} s it is not true that {claim}{reason}")
        time.sleep(_POLL)
