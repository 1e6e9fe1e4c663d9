"""Shared pytest hooks and fixtures, and the Hypothesis profiles (``HYPOTHESIS_PROFILE``)."""

import fcntl
import gc
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest
import swarmlet.node.manager_modules  # noqa: F401 - a mock clock would not wait for its import
import trio
from hypothesis import HealthCheck, settings
from swarmlet.errors import RestartNeeded
from swarmlet.runtime import fallback

from tests.e2e.sharing import sharers_of
from tests.skips import pytest_sessionfinish  # noqa: F401 (a hook)

_QUIET = (HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much)

# The same examples in each run: a test that fails fails again. ``explore`` looks for new ones.
settings.register_profile(
    "seeded", max_examples=100, deadline=None, derandomize=True, suppress_health_check=_QUIET
)
settings.register_profile(
    "explore", max_examples=20_000, deadline=None, suppress_health_check=_QUIET
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "seeded"))


# A shell starts its background jobs with SIGINT ignored, and so would everything that tests start:
# ^C could not be tested then (scripts/test runs pytest in the background, to clean up after it).
signal.signal(signal.SIGINT, signal.default_int_handler)

# No daemon that a test starts orders from a public CA.
os.environ["SWARMLET_DEFAULT_ACME_DIRECTORY"] = "internal"

# Modules and collected tests are millions of objects that never become garbage.
gc.set_threshold(20_000)

#: Modules that take long. They start first, so that all processes end at about the same time.
LONGEST = (
    "tests/e2e/test_setup.py",
    "tests/e2e/test_tutorial.py",
    "tests/e2e/test_failures.py",
    "tests/e2e/access/test_viewer_socket.py",
    "tests/e2e/test_updates.py",
    "tests/e2e/test_recovery.py",
    "tests/e2e/test_stack.py",
    "tests/e2e/test_membership.py",
    "tests/e2e/test_leave.py",
    "tests/e2e/test_events.py",
    "tests/e2e/test_schedules.py",
    "tests/e2e/test_survivor.py",
    "tests/e2e/test_audit.py",
    "tests/e2e/test_chaos.py",
    "tests/netns/test_encrypted.py",
    "tests/e2e/test_swarm_import.py",
    "tests/netns/test_change.py",
    "tests/e2e/test_upgrades.py",
    "tests/e2e/test_services.py",
    "tests/docker/test_worker.py",
    "tests/netns/test_changes_add_up.py",
    "tests/unit/net/test_resolver.py",
    "tests/unit/tui/test_terminal.py",
    "tests/e2e/test_released_backups.py",
)

#: Modules that install swarmlet by ssh. They take turns, because together they starve each other.
BY_SSH = (
    "tests/e2e/test_setup.py",
    "tests/e2e/test_traffic_check.py",
    "tests/e2e/test_upgrade_by_ssh.py",
    "tests/e2e/test_reboots.py",
    "tests/e2e/way_in/test_way_in.py",
)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Let one process fill the caches of pytest and Hypothesis while the others wait.

    In a fresh clone, that is two thirds of the work of collecting.
    """
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return (yield)
    with Path(__file__).open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fcntl.flock(lock, fcntl.LOCK_SH)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    """Give each module to one process, with those that share its cluster; the longest go first."""
    places = {}
    for item in items:
        path = item.nodeid.partition("::")[0]
        group = BY_SSH if path in BY_SSH else sharers_of(path)
        item.add_marker(pytest.mark.xdist_group(group[0].replace("/", "-")))
        rank = LONGEST.index(group[0]) if group[0] in LONGEST else len(LONGEST)
        places[item] = (rank, group[0], group.index(path))
    yield
    items.sort(key=places.get)


def pytest_collection_finish():
    gc.freeze()


@pytest.fixture(autouse=True)
def _no_restart_needed():
    """A failed import in one test is no problem of the daemons of later tests."""
    RestartNeeded.last_reason = ""
    RestartNeeded.cannot_start = False


@pytest.fixture(scope="session", autouse=True)
def _no_copies_left_in_memory(tmp_path_factory):
    """A write that a test makes fail goes to the machine's /run. Remove it at the end."""
    copies = fallback.mirror(tmp_path_factory.getbasetemp())
    yield
    shutil.rmtree(copies, ignore_errors=True)
    with suppress(OSError):
        os.removedirs(copies.parent)


@pytest.fixture
def unreadable():
    """A file whose reads fail with EIO, like a file on a failing disk."""
    return Path("/proc/self/mem")


@pytest.fixture(scope="module")
def inline_threads():
    """Run blocking calls on the event loop: a mock clock does not wait for a thread."""

    async def run_sync(call, *args, **_):
        await trio.lowlevel.checkpoint()
        return call(*args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trio.to_thread, "run_sync", run_sync)
        yield
