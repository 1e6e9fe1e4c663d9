"""The scripts of a checkout, run as a user runs them: by their path, from anywhere."""

import subprocess
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"


def shebang(script: Path) -> bytes:
    with script.open("rb") as lines:
        return lines.readline()


PYTHON = sorted(
    path.name for path in SCRIPTS.iterdir() if path.is_file() and b"py" in shebang(path)
)


def test_the_simulator_needs_no_python_on_the_path(tmp_path):
    """The python3 of a machine lacks the packages that the checkout has."""
    command = [SCRIPTS / "simulate", "--help"]
    path = {"PATH": "/usr/bin:/bin"}
    done = subprocess.run(command, cwd=tmp_path, env=path, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    assert b"--seconds" in done.stdout


@pytest.mark.parametrize("script", PYTHON)
def test_every_python_script_runs_with_the_checkout_s_own_python(script):
    assert b'exec "$(dirname "$0")/../.venv/bin/python" "$0" "$@"' in shebang(SCRIPTS / script)
