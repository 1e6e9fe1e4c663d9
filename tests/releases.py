"""Earlier releases of swarmlet, taken from git: tests run them beside today's code."""

import compileall
import fcntl
import shutil
import subprocess
import sys
import tomllib
import zipfile
from io import BytesIO
from pathlib import Path
from typing import Final

import pytest
from swarmlet.runtime import system_calls

#: Their commits, each with the newest format of its log. A new release is one more line.
FORMATS: Final = {
    "919ad5dd888de4f6229fb7be76f5ba1a28981075": 5,  # 0.1.0
    "50e569b3bc77c8a61231a218cfcbb9d1ae428f83": 6,  # 0.2.0
    "2e0fdd0476159ef50edef1eda12dee7b1d71dbbd": 7,  # 0.3.0
    "e00b8cc7ddc778037c63c4270597af567f787511": 8,  # 0.4.0
    "779cb5bda858429297afacfa9182f6f2a1b3aef2": 9,  # 0.5.0
    "9c55acbe4f8fad73f5e6ab35df68cf7d91600d54": 10,  # 0.6.0
}
RELEASES: Final = tuple(FORMATS)

#: Where the code under test is.
TODAY: Final = Path(__file__).parents[1]

#: Releases are unpacked and compiled once, for all tests.
_CACHE: Final = TODAY / ".pytest_cache" / "releases"

#: The releases take these from Python, and conda-forge's lacks them.
_ADD_MISSING_CALLS: Final = """
import os
if not hasattr(os, "pidfd_open"):
    import signal, socket, system_calls
    os.memfd_create = system_calls.memfd_create
    os.pidfd_open = lambda pid, _flags=0: system_calls.pidfd_open(pid)  # trio gives flags
    signal.pidfd_send_signal = system_calls.pidfd_send_signal
    socket.TCP_NOTSENT_LOWAT = system_calls.TCP_NOTSENT_LOWAT
"""


def unpacked(commit: str, folder: Path) -> Path:
    """Put a release's package and docs into a folder; returns its PYTHONPATH.

    It runs with the libraries of this environment, so the extra ``dev`` keeps those that only a
    release needs. Skips where the history is missing.
    """
    _require_history(commit)
    cached = _CACHE / f"{commit}-{sys.implementation.cache_tag}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with cached.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.exists():
            _unpack(commit, cached.with_suffix(".new")).rename(cached)
    return shutil.copytree(cached, folder / commit[:7], dirs_exist_ok=True)


def version_of(commit: str) -> str:
    """The version of a release. Skips where the history is missing."""
    _require_history(commit)
    project = tomllib.loads(_git("show", f"{commit}:pyproject.toml").stdout.decode())
    return project["project"]["version"]


def find_commit(name: str) -> str:
    """The full hash of a commit, a branch or a tag; "" if this checkout lacks it."""
    if shutil.which("git") is None:
        return ""
    return _git("rev-parse", "--verify", "--quiet", f"{name}^{{commit}}").stdout.decode().strip()


def _require_history(commit: str) -> None:
    if not find_commit(commit):
        pytest.skip(
            f"needs the git history: this checkout lacks the release {commit[:7]}; "
            "git fetch --unshallow completes a shallow clone"
        )


def _unpack(commit: str, place: Path) -> Path:
    archive = _git("archive", "--format=zip", commit, "swarmlet", "README.md", "docs")
    assert archive.returncode == 0, archive.stderr.decode()
    with zipfile.ZipFile(BytesIO(archive.stdout)) as packed:
        packed.extractall(place)
    shutil.copy(system_calls.__file__, place)
    (place / "sitecustomize.py").write_text(_ADD_MISSING_CALLS)
    # Where Python writes no bytecode by itself, each start of a daemon would compile it all.
    compileall.compile_dir(place, quiet=1)
    return place


def _git(*words: str) -> subprocess.CompletedProcess[bytes]:
    """Run git here. The checkout may belong to another user than root, who runs the tests."""
    argv = ["git", "-c", "safe.directory=*", *words]
    return subprocess.run(argv, cwd=TODAY, capture_output=True, check=False)
