"""Which of the client's libraries are copied to a machine."""

import os
import subprocess
import tomllib
from pathlib import Path

import pytest
from swarmlet.cli.machines import bundle
from swarmlet.cli.machines.core.facts import PythonPlatform
from swarmlet.cli.machines.remote import unpack

DEBIAN = PythonPlatform("3.12", "x86_64", "glibc 2.36")
LOCKED = {requirement.name: requirement for requirement in bundle.locked_requirements()}


@pytest.mark.parametrize(
    ("tag", "fits"),
    [
        ("cp312-cp312-manylinux_2_28_x86_64", True),
        ("cp311-abi3-manylinux2014_x86_64", True),
        ("cp313-abi3-manylinux2014_x86_64", False),
        ("cp311-cp311-manylinux_2_28_x86_64", False),
        ("cp312-cp312-manylinux_2_39_x86_64", False),
        ("cp312-cp312-manylinux_2_28_aarch64", False),
        ("cp312-cp312-macosx_11_0_x86_64", False),
        ("cp312-cp312-linux_x86_64", False),
    ],
)
def test_binary_wheel_must_fit_python_architecture_and_libc(tag, fits):
    assert bundle.tag_fits(tag, DEBIAN) == fits


def test_only_pure_libraries_of_the_locked_version_go_to_another_architecture():
    other = DEBIAN._replace(architecture="riscv64")
    assert "pysyncobj/syncobj.py" in bundle.installed_files(LOCKED["pysyncobj"], other)
    assert bundle.installed_files(LOCKED["msgspec"], other) == {}
    assert bundle.installed_files(LOCKED["trio"]._replace(version="0.1"), other) == {}


def test_each_locked_library_has_its_hashes():
    assert len(LOCKED) > 20
    assert all(
        entry.text.splitlines()[-1].strip().startswith("--hash=") for entry in LOCKED.values()
    )


def test_wheel_contains_the_scripts_and_the_lock():
    root = Path(__file__).parents[4]
    settings = tomllib.loads((root / "pyproject.toml").read_text())
    patterns = settings["tool"]["setuptools"]["package-data"]["swarmlet"]
    packed = {path for pattern in patterns for path in (root / "swarmlet").glob(pattern)}
    folder = root / "swarmlet/cli/machines"
    assert {path for path in folder.glob("*.*") if path.suffix != ".py"} <= packed


def test_builds_are_ordered_by_their_commits_then_by_their_edits(tmp_path):
    package = tmp_path / "swarmlet"
    package.mkdir()

    def git(*words, time=0):
        environ = os.environ | {"GIT_COMMITTER_DATE": f"@{time} +0000"}
        user = ("-c", "user.name=a", "-c", "user.email=a@example.com")
        subprocess.run(["git", *user, *words], cwd=tmp_path, env=environ, check=True)

    def write(text):
        (package / "__init__.py").write_text(f'__version__ = "1.2.3"  # {text}')
        return bundle.read_build.__wrapped__(package)

    git("init", "-q")
    assert write("first").times == ()
    git("add", ".")
    git("commit", "-qm", "first", time=100)
    first, edited = write("first"), write("second")
    git("commit", "-qam", "second", time=200)
    second = write("second")
    assert first.times < edited.times < second.times
    assert (second.version, second.digest) == ("1.2.3", edited.digest)
    assert first.digest != second.digest


def test_installed_version_knows_its_build_and_is_made_again_after_damage(tmp_path, monkeypatch):
    init = bundle._PACKAGE / "__init__.py"
    build = bundle.read_build()._replace(times=(5, 6))
    monkeypatch.setattr(bundle, "read_build", lambda: build)
    monkeypatch.setattr(bundle, "package_files", lambda _: {"swarmlet/__init__.py": init})
    monkeypatch.setattr(bundle, "locked_requirements", list)
    archive, folder = bundle._pack.__wrapped__(DEBIAN), tmp_path / "version"
    monkeypatch.undo()
    unpack.install(archive, folder)
    [package] = folder.glob("lib/*/site-packages/swarmlet")
    assert bundle.read_build(package).times == (5, 6)
    for file in (package / "__init__.py", folder / "bin/python"):
        assert unpack.is_intact(folder)
        file.unlink()
        assert not unpack.is_intact(folder)
        unpack.install(archive, folder)
        assert file.exists()
