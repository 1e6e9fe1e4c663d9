"""Writes the age of the code into wheels and source archives. The rest is in pyproject.toml.

They have no Git history, so ``swarmlet upgrade`` could not tell a newer commit from an older one.
"""

import runpy
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

PACKAGE = Path(__file__).resolve().parent / "swarmlet"


def write_age(folder: str) -> None:
    """Give the copy of the package below a folder the times of the original."""
    module = runpy.run_path(str(PACKAGE / "cli/machines/build_times.py"))
    module["write_times"](module["read_times"](PACKAGE), Path(folder, PACKAGE.name))


class BuildWithAge(build_py):
    def run(self) -> None:
        super().run()
        if not self.editable_mode:  # that copies nothing, and runs in the checkout
            write_age(self.build_lib)


class SourceWithAge(sdist):
    """``uv build`` and ``python -m build`` make the wheel from a source archive."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        write_age(base_dir)


setup(cmdclass={"build_py": BuildWithAge, "sdist": SourceWithAge})
