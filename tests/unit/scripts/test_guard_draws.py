"""A drawn guard counts as noticed only if a test fails without it, and passes with it."""

import pytest
from scripts.guard_draws.guards import find_guards
from scripts.guard_draws.trials import copy_of, is_noticed, read_refusals, record_refusals

SOURCE = """
def remove(name, is_used=False, is_last=False, is_foreign=False):
    if is_used:
        raise ValueError("used")
    if is_last:
        raise ValueError("last")
    if is_foreign:
        raise ValueError("foreign")
    if name:
        return name
"""

TESTS = """
import contextlib, pytest
from swarmlet.security.removal import remove

def test_used():
    with pytest.raises(ValueError):
        remove("a", is_used=True)

def test_last():
    with contextlib.suppress(ValueError):
        remove("a", is_last=True)

def test_broken():
    remove("a", is_last=True)
    assert False
"""


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p pytest_timeout")
    root = tmp_path / "checkout"
    (root / "swarmlet/security").mkdir(parents=True)
    (root / "swarmlet/__init__.py").touch()
    (root / "swarmlet/security/removal.py").write_text(SOURCE)
    (root / "test_removal.py").write_text(TESTS)
    return root


def test_a_guard_is_noticed_only_by_a_test_that_depends_on_it(checkout, tmp_path):
    listing = tmp_path / "refusals.tsv"
    with copy_of(checkout) as copy:
        record_refusals(copy, listing, [])
    tests = read_refusals(listing)
    guards = find_guards(checkout)
    assert [len(tests.get(guard.name, [])) for guard in guards] == [1, 2, 0]

    with copy_of(checkout) as copy:
        noticed = [is_noticed(copy, guard, tests.get(guard.name, [])) for guard in guards]
    assert noticed == [True, False, False]
    assert (checkout / "swarmlet/security/removal.py").read_text() == SOURCE
