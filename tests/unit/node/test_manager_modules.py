"""What a daemon imports as a worker, as a follower and as the leader, before any request."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys, trio
from swarmlet.node.manager_role import load_manager
print(*sys.modules)
trio.run(load_manager)
print(*sys.modules)
import swarmlet.manager.leader, swarmlet.features.stacks.leader, swarmlet.features.releases.leader
import swarmlet.features.placement.leader, swarmlet.features.schedules.leader
print(*sys.modules)
"""

START = """
from swarmlet.runtime import small_imports
with small_imports.skip_unused_imports(), small_imports.drop_documentation():
    import swarmlet.daemon
"""

LIBRARIES = "ast bz2 dis gzip lzma pickle platform structlog.stdlib tokenize tomllib trio._dtls"

#: Modules that no node loads before their first use.
OF_FEATURES = """
agent.logs.container_log agent.logs.files api.core.filters api.core.shapes api.routes.containers
api.routes.networks api.routes.services control.canaries control.job_runs control.migrator
control.preemption control.rebalancer control.stacks.rollback control.volumes.settings
engine.core.attachments net.kernel.firewall node.metrics
"""

#: Modules that only the leader needs.
OF_THE_LEADER = """
control.forwarding control.orchestrator control.scheduler control.updater manager.dispatcher
manager.leader model.proxies model.service_labels model.templates
"""


@pytest.fixture(scope="module")
def loaded():
    """The names of the loaded modules, by role."""
    command = [sys.executable, "-c", START + SCRIPT]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    modules = ({name.removeprefix("swarmlet.") for name in line.split()} for line in lines)
    return dict(zip(("worker", "follower", "leader"), modules, strict=True))


@pytest.mark.parametrize("role", ["worker", "follower", "leader"])
def test_unused_libraries_and_features_are_not_imported(loaded, role):
    assert not loaded[role] & {*LIBRARIES.split(), *OF_FEATURES.split()}


def test_follower_imports_nothing_of_the_leader(loaded):
    assert not loaded["follower"] & set(OF_THE_LEADER.split())
    assert {"control.scheduler", "manager.dispatcher"} <= loaded["leader"]


def test_follower_has_all_code_that_applies_the_log():
    """An import that fails while a command is applied would stop the manager."""
    script = """
import sys, swarmlet.state.fsm
print(*(name for name in sys.modules if name == "swarmlet.runtime.lazy"))"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert not done.stdout.strip(), "the modules of the state must not use a LazyModule"
