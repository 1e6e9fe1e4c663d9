"""Earlier releases of swarmlet, taken from git: tests run them beside today's code."""

import compileall
import shutil
import subprocess
import zipfile
from io import BytesIO
from pathlib import Path
from typing import Final

import pytest

#: Their commits, each with the newest format of its log. A new release is one more line.
FORMATS: Final = {
    "919ad5dd888de4f6229fb7be76f5ba1a28981075": 5,  # 0.1.0
    "50e569b3bc77c8a61231a218cfcbb9d1ae428f83": 6,  # 0.2.0
}
RELEASES: Final = tuple(FORMATS)

#: Where the code under test is.
TODAY: Final = Path(__file__).parents[1]


def unpacked(commit: str, folder: Path) -> Path:
    """Unpack a release's package and docs from git into a folder; returns its PYTHONPATH.

    It runs with the libraries of this environment, so the extra ``dev`` keeps those that only a
    release needs. Skips where the history is missing.
    """
    if shutil.which("git") is None or _git("cat-file", "-e", f"{commit}^{{commit}}").returncode:
        pytest.skip(
            f"needs the git history: this checkout lacks the release {commit[:7]}; "
            "git fetch --unshallow completes a shallow clone"
        )
    archive = _git("archive", "--format=zip", commit, "swarmlet", "README.md", "docs")
    assert archive.returncode == 0, archive.stderr.decode()
    place = folder / commit[:7]
    with zipfile.ZipFile(BytesIO(archive.stdout)) as packed:
        packed.extractall(place)
    # Where Python writes no bytecode by itself, each start of a daemon would compile it all.
    compileall.compile_dir(place, quiet=1)
    return place


def _git(*words: str) -> subprocess.CompletedProcess[bytes]:
    """Run git here. The checkout may belong to another user than root, who runs the tests."""
    argv = ["git", "-c", "safe.directory=*", *words]
    return subprocess.run(argv, cwd=TODAY, capture_output=True, check=False)
