"""The wheel contains all of the package's files, and has the right version."""

import tomllib
from pathlib import Path

import pytest
from swarmlet import __version__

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


@pytest.mark.parametrize("commit", RELEASES)
def test_no_earlier_release_has_this_version(commit):
    """The version is how pip, doctor and the DNS server's supervisor detect an upgrade."""
    assert version_of(commit) != __version__
