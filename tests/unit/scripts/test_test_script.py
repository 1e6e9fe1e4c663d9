"""scripts/test in a checkout with a few sample tests, and with a stub for scripts/install."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]

#: For each folder of tests, the reasons of its skipped tests.
SKIPS = {
    "unit": ["needs traefik: see its manual", "this parameter does not apply"],
    "golden": [],
    "property": [],
    "sim": ["needs root"],
    "e2e": ["needs traefik", "it needs podman 5.4 or newer; install it"],
    "docker": [],
    "netns": [],
}

SAMPLE = """
import pytest

def test_passes():
    pass

@pytest.mark.parametrize("reason", {reasons})
def test_skips(reason):
    pytest.skip(reason)
"""


def run_script(checkout: Path, *options: str) -> list[str]:
    """Create the checkout, run scripts/test in it as a pretended root, and return its lines."""
    programs = {
        "scripts/install": 'echo "install $*"',
        ".venv/bin/pytest": f'exec {sys.executable} -m pytest "$@"',
        ".venv/bin/id": "echo 0",
    }
    files = {name: f"#!/bin/sh\n{command}\n" for name, command in programs.items()}
    files["conftest.py"] = (ROOT / "tests/skips.py").read_text()
    for folder, reasons in SKIPS.items():
        files[f"tests/{folder}/test_{folder}.py"] = SAMPLE.format(reasons=reasons)
    for name, text in files.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
        (checkout / name).chmod(0o755)
    script = shutil.copy(ROOT / "scripts/test", checkout / "scripts")
    # Its lowest priority would starve the background run on a busy machine.
    Path(script).write_text(Path(script).read_text().replace("  when_idle .venv", "  .venv"))
    environment = {
        "PATH": f"{checkout}/.venv/bin:/usr/bin:/bin",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "xdist.plugin,pytest_timeout",
        "SWARMLET_PLAYGROUND_DIR": str(checkout),  # so that it mounts nothing
    }
    done = subprocess.run(
        [script, *options], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


@pytest.mark.slow
def test_the_test_script_ends_with_a_count_of_tests_skipped_for_missing_requirements(tmp_path):
    lines = run_script(tmp_path, "-n1")
    assert lines[0] == "install --test"
    assert lines[-1] == (
        "4 tests were skipped for want of: traefik (2); podman 5.4 or newer (1); root (1)"
    )


def test_a_quick_run_installs_only_python_packages(tmp_path):
    lines = run_script(tmp_path, "--quick", "-n0")
    assert lines[0] == "install --dev --no-engine"
    assert lines[-1] == "1 test was skipped for want of: traefik (1)"


def test_the_test_script_prints_no_missing_requirements_for_other_skips(tmp_path):
    lines = run_script(tmp_path, "--quick", "-n0", "-k", "apply")
    assert " 1 skipped" in lines[-1]
