"""Runs tests in a copy of the checkout, so that an interrupted run leaves no guard taken out."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest
from scripts.guard_draws.guards import Guard, find_guards, reporting, without

_REPORTER: Final = "guard_reporter"

#: It opens the list once, since tests replace ``open``, change users and enter other roots.
_REPORTER_SOURCE: Final = """\
import os
_list = os.open({path!r}, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
_write, _environ, _reported = os.write, os.environ, set()
def report(guard):
    test = _environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0].partition("[")[0]
    if test and (guard, test) not in _reported:
        _reported.add((guard, test))
        _write(_list, f"{{guard}}\\t{{test}}\\n".encode())
"""


@contextmanager
def copy_of(checkout: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / "checkout"
        ignored = shutil.ignore_patterns(".venv", ".*_cache", "__pycache__")
        shutil.copytree(checkout, copy, symlinks=True, ignore=ignored)
        (copy / ".venv").symlink_to(sys.prefix)  # for the scripts that tests run
        yield copy


def record_refusals(copy: Path, listing: Path, options: Sequence[str]) -> int:
    """Run pytest, and add to the listing which guard refuses in which test. Returns its status."""
    (copy / f"{_REPORTER}.py").write_text(_REPORTER_SOURCE.format(path=str(listing)))
    for path in {guard.path for guard in find_guards(copy)}:
        (copy / path).write_text(reporting((copy / path).read_text(), path, _REPORTER))
    return _run_pytest(copy, ["-p", _REPORTER, *options], output=None)


def read_refusals(listing: Path) -> dict[str, list[str]]:
    """The tests of each guard's name, with those that are quick to run first."""
    rows = {tuple(line.split("\t")) for line in listing.read_text().splitlines()}
    tests: dict[str, list[str]] = {}
    for guard, test in sorted(rows, key=lambda row: (not row[1].startswith("tests/unit"), row)):
        tests.setdefault(guard, []).append(test)
    return tests


def is_noticed(copy: Path, guard: Guard, tests: Sequence[str]) -> bool:
    """Whether one of the tests fails without the guard, and passes with it."""
    file = copy / guard.path
    source = file.read_text()
    for test in tests:
        file.write_text(without(source, guard))
        status = _run_pytest(copy, ["-x", "--timeout=120", test])
        file.write_text(source)
        if status == pytest.ExitCode.TESTS_FAILED and not _run_pytest(copy, ["-x", test]):
            return True
    return False


def _run_pytest(copy: Path, options: Sequence[str], output: int | None = subprocess.DEVNULL) -> int:
    paths = filter(None, (str(copy), os.environ.get("PYTHONPATH")))
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=copy,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(paths), "PYTHONDONTWRITEBYTECODE": ""},
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        check=False,
    ).returncode
