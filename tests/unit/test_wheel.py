"""The wheel contains all of the package's files, and knows its version and its age."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from swarmlet import __version__
from swarmlet.cli.machines.bundle import read_build

from tests.releases import RELEASES, version_of

ROOT = Path(__file__).resolve().parents[2]


def test_every_file_of_the_package_is_in_the_wheel():
    package = ROOT / "swarmlet"
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    data = {path for glob in settings["package-data"]["swarmlet"] for path in package.glob(glob)}
    files = {path for path in package.rglob("*") if path.is_file()}
    assert {path for path in files - data if path.suffix not in {".py", ".pyc"}} == set()
    assert package / "cli/swarmletd.service" in data


def test_the_wheel_has_the_version_that_the_program_prints():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == __version__


@pytest.mark.real
def test_a_build_keeps_the_time_of_its_commit_also_through_a_source_archive(tmp_path):
    pytest.importorskip("setuptools", reason="needs setuptools")
    checkout = tmp_path / "checkout"
    for name in ("setup.py", "swarmlet/__init__.py", "swarmlet/cli/machines/build_times.py"):
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, checkout / name)
    (checkout / "setup.cfg").write_text(
        "[metadata]\nname = swarmlet\nversion = 1\n"
        "[options]\npackages = swarmlet, swarmlet.cli.machines\n"
    )

    def run(folder, *command):
        environ = os.environ | {"GIT_COMMITTER_DATE": "@1234 +0000"}
        subprocess.run(command, cwd=folder, env=environ, check=True, capture_output=True)

    run(checkout, "git", "init")
    run(checkout, "git", "add", ".")
    run(checkout, "git", "-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "-m", "a")
    run(checkout, sys.executable, "setup.py", "sdist", "--dist-dir", tmp_path)
    run(tmp_path, "tar", "xf", "swarmlet-1.tar.gz")
    run(tmp_path / "swarmlet-1", sys.executable, "setup.py", "build")
    assert read_build(tmp_path / "swarmlet-1/build/lib/swarmlet").times == (1234,)
    assert not (checkout / "swarmlet/.times").exists()


@pytest.mark.real  # it needs the git history
@pytest.mark.parametrize("commit", RELEASES)
def test_no_earlier_release_has_this_version(commit):
    """The version is how pip, doctor and the DNS server's supervisor detect an upgrade."""
    assert version_of(commit) != __version__
