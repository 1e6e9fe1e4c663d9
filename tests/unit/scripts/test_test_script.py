"""scripts/test in a checkout with a few sample tests, and with a stub for scripts/install."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.needs import needs

ROOT = Path(__file__).resolve().parents[3]

MARKED = """
import pytest

def test_plain(): pass

@pytest.mark.real
def test_real(): pass

@pytest.mark.real
@pytest.mark.release
def test_release(): pass
"""

SKIPPED = """
import pytest

@pytest.mark.parametrize(
    "reason",
    ["needs traefik: see its manual", "does not apply", "it needs podman; get it", "needs traefik"],
)
def test_skips(reason):
    pytest.skip(reason)
"""

INTERRUPTED = """
import os, signal

def test_fails(): assert False

def test_presses_ctrl_c():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.killpg(0, signal.SIGINT)
"""


@pytest.fixture
def checkout(tmp_path):
    files = {
        "scripts/install": '#!/bin/sh\necho "install $*"',
        ".venv/bin/pytest": f'#!/bin/sh\nexec {sys.executable} -m pytest "$@"',
        ".venv/bin/id": '#!/bin/sh\necho "$PRETENDED_USER"',
        "pytest.ini": "[pytest]\naddopts = -p tests.tiers -rp\nmarkers =\n real\n release",
        "tests/__init__.py": "",
        "tests/unit/test_unit.py": MARKED,
        "tests/unit/test_skipped.py": SKIPPED,
        "tests/e2e/test_e2e.py": MARKED,
        "tests/sim/stories/test_story.py": "def test_plain(): pass",
    }
    for name in ("scripts/test", "tests/tiers.py", "tests/skips.py"):
        files[name] = (ROOT / name).read_text()
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    return tmp_path


def run_script(checkout: Path, *options: str, user: int = 1000, status: int = 0) -> str:
    environment = {
        "PATH": f"{checkout}/.venv/bin:/usr/bin:/bin",
        "PRETENDED_USER": str(user),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "xdist.plugin",
        "PYTEST_DEBUG_TEMPROOT": str(checkout),  # or it would clear away the files of other runs
        "SWARMLET_PLAYGROUND_DIR": str(checkout),  # so that it mounts nothing
    }
    command = [checkout / "scripts/test", "-n0", *options]
    done = subprocess.run(
        command,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        start_new_session=True,
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def passed(output: str) -> set[str]:
    return {" ".join(names) for names in re.findall(r"PASSED .*test_(\w+).py::test_(\w+)", output)}


def test_the_first_tier_needs_no_root_and_ends_by_saying_what_it_left_out(checkout):
    output = run_script(checkout, "-n1")
    assert output.startswith("install --dev --no-engine\n")
    assert passed(output) == {"unit plain", "story plain"}
    real, release, *skips = output.partition("This run left out:\n")[2].splitlines()
    assert real.endswith("sudo ./scripts/test --real")
    assert release.endswith("sudo ./scripts/test --release")
    assert skips == [
        "  2 skipped tests, which run with traefik",
        "  1 skipped test, which runs with podman",
    ]


def test_a_quick_run_leaves_out_the_simulation_and_says_so(checkout):
    output = run_script(checkout, "--quick")
    assert output.startswith("install --dev --no-engine\n")
    assert passed(output) == {"unit plain"}
    assert "This run left out:\n  the simulation" in output


def test_the_real_tier_has_the_marked_tests_and_those_on_real_hosts(checkout):
    output = run_script(checkout, "--real", user=0)
    assert output.startswith("install --test\n")
    assert passed(output) == {"unit real", "e2e plain", "e2e real"}


def test_the_real_tier_imports_no_module_without_its_pytest_marker(checkout):
    (checkout / "tests/unit/test_other.py").write_text("raise ImportError")
    assert "unit real" in passed(run_script(checkout, "--real", user=0))


def test_a_marked_test_that_the_real_tier_would_not_collect_runs_in_the_first_tier(checkout):
    (checkout / "tests/unit/test_imported.py").write_text("from test_unit import test_real")
    assert "imported real" in passed(run_script(checkout))


def test_a_release_run_has_the_marked_tests_and_repeats_the_stories(checkout):
    output = run_script(checkout, "--release", user=0)
    assert passed(output) == {"unit release", "e2e release", "story plain"}


def test_a_path_limits_the_run_and_a_failure_fails_it(checkout):
    (checkout / "tests/sim/test_failing.py").write_text("def test_fails(): assert False")
    output = run_script(checkout, "tests/sim", status=1)
    assert passed(output) == {"story plain"}
    assert "This run left out:\n  the tests of this tier that your paths" in output


def test_an_interrupted_run_reports_its_failures_so_far(checkout):
    (checkout / "tests/sim/test_interrupted.py").write_text(INTERRUPTED)
    assert "1 failed" in run_script(checkout, "tests/sim", status=130)


def test_help_describes_the_tiers_and_installs_nothing(checkout):
    assert run_script(checkout, "--help").startswith("Run one tier")


def test_the_real_tier_tells_an_ordinary_user_to_use_sudo(checkout):
    assert "sudo ./scripts/test --real" in run_script(checkout, "--real", status=1)


def test_two_tiers_at_once_are_refused(checkout):
    assert "Run one tier" in run_script(checkout, "--real", "--release", status=2)


@needs("root")
def test_after_a_run_as_root_the_caches_belong_to_the_owner_of_the_checkout(checkout):
    os.chown(checkout, 1000, 1000)
    run_script(checkout, "--real", user=0)
    for name in (".venv/bin", ".pytest_cache/v", "tests/unit/__pycache__"):
        assert (checkout / name).stat().st_uid == 1000, name
