"""What the command lines of all benchmarks share: checks, signals, and the machine's name."""

import argparse
import os
import platform
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from scripts.benchmarks.lab import say
from swarmlet.playground.machine import CannotRunHere, check_requirements


def positive(text: str) -> int:
    """Parse a command-line argument that counts something."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from 1 on")
    return int(text)


def result_file(text: str) -> Path:
    """Parse the name of a file for results. It is written last, when a mistake would lose them."""
    file = Path(text)
    if file.is_dir():
        raise argparse.ArgumentTypeError(f"{file} is a folder")
    if not file.parent.is_dir():
        raise argparse.ArgumentTypeError(f"the folder {file.parent} does not exist")
    return file


def machine() -> dict[str, Any]:
    """Return the processor, kernel, Python version and load of this machine."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.split(":")[1].strip() for line in lines if "model name" in line), "?")
    return {
        "cpu": model,
        "cores": os.cpu_count(),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load": round(os.getloadavg()[0], 1),
    }


def require_playground() -> None:
    """Exit with an error if no playground can run here."""
    try:
        check_requirements()
    except CannotRunHere as exc:
        say(f"error: {exc.message}\n  fix:  {exc.advice}")
        sys.exit(exc.exit_status)


def exit_on_signals() -> None:
    """Exit at SIGTERM or SIGINT, and ignore further ones while the playground is taken down."""
    numbers = (signal.SIGTERM, signal.SIGINT)

    def end(number: int, _frame: FrameType | None) -> None:
        for further in numbers:
            signal.signal(further, lambda *_: None)
        sys.exit(128 + number)

    for number in numbers:
        signal.signal(number, end)
