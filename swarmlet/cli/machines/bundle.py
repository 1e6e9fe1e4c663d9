"""Packs the client's own files and the locked libraries for a machine, which needs no registry.

A library is copied from the client's installation if that has the locked version and fits the
machine. The others are downloaded here by pip, and checked against the hashes of the lock.
"""

import hashlib
import io
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import threading
import zipfile
from collections.abc import Iterator, Sequence
from functools import cache
from importlib import metadata, util
from pathlib import Path
from typing import Final, NamedTuple

import swarmlet
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines.build_times import TIMES_FILE, package_files, read_times, write_times
from swarmlet.cli.machines.core.facts import Build, PythonPlatform
from swarmlet.cli.machines.ssh import last_line

_PACKAGE: Final = Path(swarmlet.__file__).parent
_LOCK: Final = Path(__file__).with_name("requirements.lock")

#: The minor versions of glibc that the old names of manylinux stand for.
_LEGACY_PLATFORMS: Final = {"manylinux1": 5, "manylinux2010": 12, "manylinux2014": 17}

_PACKING: Final = threading.Lock()


class Requirement(NamedTuple):
    """A library in the lock. ``text`` is its whole entry, with the hashes."""

    name: str
    version: str
    text: str


def locked_requirements() -> list[Requirement]:
    entries = re.finditer(r"^([\w.-]+)==(\S+)(?:.*\\\n)*.*", _LOCK.read_text(), re.MULTILINE)
    return [Requirement(entry[1], entry[2], entry[0]) for entry in entries]


@cache
def read_build(package: Path = _PACKAGE) -> Build:
    """Return the build in the folder of a package, by default the client's own."""
    files, digest = package_files(package), hashlib.sha256()
    for name, path in files.items():
        digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
    version = re.findall(r'__version__ = "(.*)"', (package / "__init__.py").read_text())
    return Build("".join(version), digest.hexdigest()[:10], read_times(package))


def pack(platform: PythonPlatform) -> bytes:
    """Return a compressed tar archive of a ``site-packages`` folder. Raises CliError."""
    with _PACKING:
        return _pack(platform)


@cache
def _pack(platform: PythonPlatform) -> bytes:
    files = package_files(_PACKAGE)
    missing: list[Requirement] = []
    for requirement in locked_requirements():
        if installed := installed_files(requirement, platform):
            files |= installed
        else:
            missing.append(requirement)
    archive = io.BytesIO()
    with (
        tempfile.TemporaryDirectory() as folder,
        tarfile.open(fileobj=archive, mode="w:gz", compresslevel=3, dereference=True) as tar,
    ):
        files[f"swarmlet/{TIMES_FILE}"] = write_times(read_build().times, Path(folder))
        files |= _download(missing, platform, Path(folder)) if missing else {}
        for name, path in (*files.items(), *_bytecode(files, platform)):
            entry = tarfile.TarInfo(name)
            status = path.stat()
            # Bytecode is valid for a source file with this time.
            entry.size, entry.mtime = status.st_size, int(status.st_mtime)
            with path.open("rb") as file:
                tar.addfile(entry, file)
    return archive.getvalue()


def _bytecode(files: dict[str, Path], platform: PythonPlatform) -> Iterator[tuple[str, Path]]:
    """Yield the client's bytecode if the machine can use it, which spares it the compilation."""
    if platform.python == sysconfig.get_python_version():
        for name, path in files.items():
            cached = Path("__pycache__", f"{path.stem}.{sys.implementation.cache_tag}.pyc")
            if path.suffix == ".py" and (path.parent / cached).is_file():
                yield (Path(name).parent / cached).as_posix(), path.parent / cached


def installed_files(requirement: Requirement, platform: PythonPlatform) -> dict[str, Path]:
    """Return the files of the client's copy of a library; none if a machine cannot use it."""
    try:
        library = metadata.distribution(requirement.name)
    except metadata.PackageNotFoundError:
        return {}
    listed = {file.as_posix(): Path(str(file.locate())) for file in library.files or ()}
    files = {
        name: path
        for name, path in listed.items()
        if not name.startswith(("..", "/")) and path.suffix != ".pyc" and path.is_file()
    }
    tags = re.findall(r"^Tag: (\S+)", library.read_text("WHEEL") or "", re.MULTILINE)
    is_pure = not any(name.endswith((".so", ".dylib", ".pyd")) for name in files)
    fits = is_pure or any(tag_fits(tag, platform) for tag in tags)
    has_code = any(name.endswith(".py") for name in files)
    return files if library.version == requirement.version and fits and has_code else {}


def platform_tags(platform: PythonPlatform) -> list[str]:
    """Return the platforms of the wheels that run on a machine, newest first."""
    glibc = re.fullmatch(r"glibc 2\.(\d+).*", platform.libc)
    if glibc is None:
        return [f"musllinux_1_{minor}_{platform.architecture}" for minor in (2, 1)]
    names = [f"manylinux_2_{minor}" for minor in range(int(glibc[1]), 4, -1)]
    names += [name for name, minor in _LEGACY_PLATFORMS.items() if minor <= int(glibc[1])]
    return [f"{name}_{platform.architecture}" for name in names]


def tag_fits(tag: str, platform: PythonPlatform) -> bool:
    """Whether a binary wheel with a tag such as ``cp311-abi3-manylinux_2_28_x86_64`` runs there."""
    parts = re.fullmatch(r"cp3(\d+)-(\w+)-(\S+)", tag)
    if parts is None or not set(parts[3].split(".")) & set(platform_tags(platform)):
        return False
    minor = int(platform.python.partition(".")[2])
    return int(parts[1]) <= minor if parts[2] == "abi3" else parts[2] == f"cp3{minor}"


def _download(
    requirements: Sequence[Requirement], platform: PythonPlatform, folder: Path
) -> dict[str, Path]:
    """Download and unpack the wheels of libraries for a machine; returns their files."""
    (folder / "lock.txt").write_text("\n".join(entry.text for entry in requirements))
    command = [*_pip_command(), "download", "--quiet", "--no-input", "--no-deps"]
    command += ["--disable-pip-version-check", "--require-hashes", "--only-binary=:all:"]
    command += [f"--python-version={platform.python}", "--implementation=cp"]
    command += [f"--platform={tag}" for tag in platform_tags(platform)]
    command += [f"--dest={folder}", f"--requirement={folder / 'lock.txt'}"]
    pip = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if pip.returncode:
        raise CliError(
            f"cannot download {', '.join(entry.name for entry in requirements)} for Python "
            f"{platform.python} on {platform.architecture}",
            why=last_line(pip.stderr),
            advice="let pip on this computer reach a package index; if there are no wheels for "
            "such machines, install swarmlet there by hand (docs/installing.md)",
        )
    unpacked = folder / "unpacked"
    for wheel in folder.glob("*.whl"):
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(unpacked)  # noqa: S202 - its hash is in the lock
    return {p.relative_to(unpacked).as_posix(): p for p in unpacked.rglob("*") if p.is_file()}


def _pip_command() -> list[str]:
    """Return a command that runs pip. The environments of uv and pipx may have none."""
    if util.find_spec("pip") is None:
        for wheel in Path(sysconfig.get_path("stdlib"), "ensurepip/_bundled").glob("pip-*.whl"):
            return [sys.executable, f"{wheel}/pip"]
        if program := shutil.which("pip3"):
            return [program]
    return [sys.executable, "-m", "pip"]
