"""The timestamps by which ``upgrade`` tells which of two builds of one version is older.

``setup.py`` runs this file before any library is installed, so it uses only the standard library.
"""

import shutil
import subprocess
from pathlib import Path
from typing import Final

#: The file with the times, in a package that is outside its checkout: in a wheel, or on a machine.
TIMES_FILE: Final = ".times"


def package_files(package: Path) -> dict[str, Path]:
    """Return the files of a package, without bytecode and hidden files."""
    files = {path.relative_to(package.parent): path for path in sorted(package.rglob("*"))}
    return {
        name.as_posix(): path
        for name, path in files.items()
        if path.is_file() and not any(part.startswith((".", "__pycache__")) for part in name.parts)
    }


def read_times(package: Path) -> tuple[int, ...]:
    """Return the time of a package's last commit, then that of later edits; none if unknown."""
    if (package / TIMES_FILE).exists():
        times = (package / TIMES_FILE).read_text().split()
    else:
        times = _git(package, "log", "-1", "--no-show-signature", "--format=%ct").split()
        if times and _git(package, "status", "--porcelain"):
            files = package_files(package).values()
            times.append(str(max(path.stat().st_mtime_ns for path in files)))
    return tuple(map(int, times))


def write_times(times: tuple[int, ...], folder: Path) -> Path:
    """Write the file with the times into a folder, and return its path."""
    path = folder / TIMES_FILE
    path.write_text(" ".join(map(str, times)))
    return path


def _git(folder: Path, *words: str) -> str:
    """Return what git says about a folder; "" outside a checkout."""
    command = ["git", "--no-optional-locks", "-C", str(folder), *words, "--", "."]
    if shutil.which("git") is None:
        return ""
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout  # noqa: S603
