"""The chaos test's launcher starts a daemon with the selected code and clock offset."""

import subprocess

from tests.e2e.chaos import launcher

#: Prints the time, steps the clock, and prints the time again.
MAIN = f"""
from pathlib import Path
from swarmlet.clock import wall_clock

print(wall_clock())
Path("{launcher.CLOCK_OFFSET}").write_text("2")
print(wall_clock())
"""


def test_the_launcher_runs_the_selected_code_with_an_adjustable_clock(tmp_path):
    package = tmp_path / "release" / "swarmlet"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "clock.py").write_text("def wall_clock(): return 100 * 10**9")
    (package / "__main__.py").write_text(MAIN)
    (tmp_path / launcher.CODE).write_text(str(package.parent))
    (tmp_path / launcher.CLOCK_OFFSET).write_text("-40")
    printed = subprocess.check_output(launcher.COMMAND, cwd=tmp_path, text=True)
    assert printed.split() == [str(60 * 10**9), str(102 * 10**9)]
