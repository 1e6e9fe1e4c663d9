"""Starts swarmletd with the code and the clock that two files in the working directory name.

``code`` has the folder of the package. ``clock-offset`` has the seconds that are added to the
daemon's wall clock, and may change while it runs. The machine's clock is never set, so the engine
and the time stamps of the log stay right.
"""

import importlib
import os
import runpy
import sys
from pathlib import Path
from typing import Final

CODE: Final = "code"
CLOCK_OFFSET: Final = "clock-offset"

#: Takes the arguments of ``swarmlet``. With -P, this folder hides no module.
COMMAND: Final = (sys.executable, "-P", __file__)


def use_code(folder: Path) -> None:
    """Import swarmlet from the chosen place, here and in the programs that the daemon starts."""
    os.environ["PYTHONPATH"] = code = (folder / CODE).read_text()
    sys.path.insert(0, code)
    # A release has one, which Python runs only if it finds it at its start.
    if (additions := Path(code, "sitecustomize.py")).exists():
        runpy.run_path(str(additions))


def shift_clock(folder: Path) -> None:
    """Add the offset to each reading of the wall clock. Call before importing swarmlet."""
    is_release = Path(sys.path[0], "swarmlet", "clock.py").exists()
    clock = importlib.import_module("swarmlet.clock" if is_release else "swarmlet.runtime.clock")
    true_time, offset = clock.wall_clock, folder / CLOCK_OFFSET
    clock.wall_clock = lambda: true_time() + int(offset.read_bytes()) * 10**9


if __name__ == "__main__":
    use_code(Path.cwd())
    shift_clock(Path.cwd())
    runpy.run_module("swarmlet", run_name="__main__")
