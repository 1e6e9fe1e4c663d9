"""Shared pytest hooks and fixtures, and the Hypothesis profiles (``HYPOTHESIS_PROFILE``)."""

import fcntl
import functools
import gc
import hashlib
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
from swarmlet.runtime import fallback, log

_QUIET = (HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much)

# The same examples in each run: a test that fails fails again. ``explore`` looks for new ones.
settings.register_profile(
    "seeded", max_examples=100, deadline=None, derandomize=True, suppress_health_check=_QUIET
)
settings.register_profile("thorough", settings.get_profile("seeded"), max_examples=300)
settings.register_profile(
    "explore", max_examples=20_000, deadline=None, suppress_health_check=_QUIET
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "seeded"))


# A shell starts its background jobs with SIGINT ignored, and so would everything that tests start:
# ^C could not be tested then (scripts/test runs pytest in the background, to clean up after it).
signal.signal(signal.SIGINT, signal.default_int_handler)

# No daemon that a test starts orders from a public CA.
os.environ["SWARMLET_DEFAULT_ACME_DIRECTORY"] = "internal"

# The report of a failed test then shows what a daemon would have logged.
log.LOGGER.setLevel("INFO")

# A deployment names its secrets by scrypt, at 40 ms each. Most tests have the same few secrets.
hashlib.scrypt = functools.cache(hashlib.scrypt)

# Modules and collected tests are millions of objects that never become garbage.
gc.set_threshold(20_000)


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
def pytest_runtest_call():
    """Let Ctrl-C end the run. A nursery wraps it, so pytest would fail one test and go on."""
    try:
        return (yield)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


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
