"""What a daemon imports as a worker and as a manager, before any request."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys, trio, swarmlet.daemon
from swarmlet.node.manager_role import load_manager
print(*sys.modules)
trio.run(load_manager)
print(*sys.modules)
"""

OF_MANAGERS = {
    "pysyncobj",
    "swarmlet.consensus",
    "swarmlet.control.orchestrator",
    "swarmlet.features.https.certificates.leader",
    "swarmlet.features.volumes.leader",
    "swarmlet.manager.leader",
    "swarmlet.state.fsm",
}


@pytest.fixture(scope="module")
def loaded():
    """The names of the loaded modules, by role."""
    lines = subprocess.check_output([sys.executable, "-c", SCRIPT], text=True).splitlines()
    return dict(zip(("worker", "manager"), (set(line.split()) for line in lines), strict=True))


def test_a_worker_imports_what_it_needs_for_its_keys_and_nothing_of_a_manager(loaded):
    assert "cryptography.x509" in loaded["worker"]
    assert not loaded["worker"] & OF_MANAGERS


def test_a_manager_imports_at_its_start_what_it_needs_to_lead(loaded):
    assert loaded["manager"] >= OF_MANAGERS


def test_a_daemon_imports_no_other_event_loop_and_nothing_for_terminals(loaded):
    assert not loaded["manager"] & {"asyncio", "pygments", "rich"}


def test_libraries_of_optional_features_are_not_imported(loaded):
    assert not loaded["manager"] & {"acme", "click", "jinja2", "prometheus_client", "wsproto"}
