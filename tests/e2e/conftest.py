"""Fixtures for end-to-end tests, whose hosts are network namespaces with real Docker Engines.

``make_playground(managers=3, workers=2)`` starts a cluster of the code under test, and takes it
down when the test ends. Its name includes the run and the process, so that names do not collide.
"""

import itertools
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

import pytest
from msgspec.structs import replace
from swarmlet.playground import empty_hosts, machine, provision
from swarmlet.playground.playground import Playground, PlaygroundOptions

from tests.e2e.cluster import Cluster, diagnosed
from tests.e2e.failure_report import cluster_events
from tests.e2e.laptop import Laptop
from tests.e2e.quick_playground import QuickPlayground

_numbers = itertools.count()

#: All playgrounds that this process has made. Those that are down have no logs.
_playgrounds = []

#: What hosts of a test may run on.
ENGINES = ("the machine's engine", "two engines")

#: Names a folder with another dockerd, its containerd and docker-proxy.
ENGINE_VARIABLE = "SWARMLET_TEST_ENGINE"

#: Compiling Docker's seccomp filter is 40 % of the cost of an exec or a health check. Playgrounds
#: with engine options of their own keep the filter, and so do the engines of tests/docker.
NO_SECCOMP = (f"--seccomp-profile={Path(__file__).with_name('no_seccomp.json')}",)

#: Replaces the daemon when SWARMLET_TEST_LAG is set.
LAGGING_DAEMON = (sys.executable, "-m", "tests.e2e.lagging_daemon", "daemon")


class MakePlayground(Protocol):
    """Makes a playground that lives as long as the fixture."""

    def __call__(
        self, *, managers: int = 3, workers: int = 2, options: PlaygroundOptions | None = None
    ) -> Playground: ...


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        item.add_marker("spoils_cluster")  # or what it has left would fail its neighbours too
        for playground in _playgrounds:
            if events := cluster_events(playground):
                report.sections.append((f"events of playground {playground.layout.name}", events))
    return report


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_teardown(item):
    """End the module's fixtures after a test that spoils them, so that the next gets new ones."""
    try:
        return (yield)
    finally:
        if item.get_closest_marker("spoils_cluster"):
            # pytest has no public call for this. The fixtures of the session stay.
            item.session._setupstate.teardown_exact(item.session)


def unique_name() -> str:
    """Return a name that no other test and no other run uses."""
    run = os.environ.get("SWARMLET_TEST_RUN", os.getpid())
    return f"t{run}-{os.environ.get('PYTEST_XDIST_WORKER', '')}{next(_numbers)}"


@pytest.fixture(scope="session")
def capable():
    """Skip the test, with the reason, if this machine cannot run a playground."""
    try:
        machine.check_requirements()
    except machine.CannotRunHere as exc:
        pytest.skip(f"{exc.message}; {exc.advice}")


def engines_of(which: str) -> dict[str, str]:
    """Return the hosts' engine programs for one of :data:`ENGINES`; skips if one is missing.

    With two engines, one manager and one worker get the second one.
    """
    if which == ENGINES[0]:
        return {}
    folder = os.environ.get(ENGINE_VARIABLE)
    if not folder:
        pytest.skip(f"needs a second Docker version in ${ENGINE_VARIABLE}: set it to its folder")
    return dict.fromkeys(("m1", "w1"), f"{folder}/dockerd")


def _create(managers: int, workers: int, options: PlaygroundOptions) -> Playground:
    options = replace(options, engine_args=options.engine_args or NO_SECCOMP)
    if options.daemon == provision.DAEMON and os.environ.get("SWARMLET_TEST_LAG"):
        options = replace(options, daemon=LAGGING_DAEMON)
    playground = QuickPlayground.create(
        unique_name(), managers=managers, workers=workers, options=options
    )
    _playgrounds.append(playground)
    return playground


def _maker(stack: ExitStack) -> MakePlayground:
    def make(
        *, managers: int = 3, workers: int = 2, options: PlaygroundOptions | None = None
    ) -> Playground:
        playground = _create(managers, workers, options or PlaygroundOptions())
        stack.callback(playground.down)
        return playground

    return make


@pytest.fixture
def make_playground(capable):
    """Make playgrounds for one test."""
    with ExitStack() as stack:
        yield _maker(stack)


@pytest.fixture
def make_laptop(make_playground, tmp_path):
    """Make a laptop, with this number of empty hosts."""
    try:
        machine.check_requirements(empty_hosts.PROGRAMS)
    except machine.CannotRunHere as exc:
        pytest.skip(exc.message)
    if not Path("/usr/bin/sudo").exists():
        pytest.skip("needs sudo")

    def make(hosts: int) -> Laptop:
        options = PlaygroundOptions(ssh=True)
        return Laptop(make_playground(managers=hosts, workers=0, options=options), tmp_path)

    return make


@pytest.fixture(scope="module")
def make_shared_playground(capable):
    """Make playgrounds for all tests of a module: only for tests that leave them as they were."""
    with ExitStack() as stack:
        yield _maker(stack)


@pytest.fixture(scope="module")
def hosts(request, make_shared_playground):
    """A cluster with patient timers, for all tests of a module.

    The module's ``HOSTS`` gives the numbers of managers and workers, and its optional ``OPTIONS``
    the other playground options.
    """
    managers, workers = request.module.HOSTS
    options = getattr(request.module, "OPTIONS", PlaygroundOptions())
    cluster = Cluster(make_shared_playground(managers=managers, workers=workers, options=options))
    with diagnosed(cluster.playground):
        if options.init:
            cluster.use_patient_timers()
        yield cluster


@pytest.fixture
def default_timers(request, hosts):
    """For a test in which a failure must be detected: a silent node is down within seconds."""
    hosts.use_default_timers()
    yield
    if not request.node.get_closest_marker("spoils_cluster"):
        hosts.use_patient_timers()


@pytest.fixture
def cluster(request, hosts):
    """The module's cluster. After the test, its services, networks and node labels are removed."""
    yield hosts
    if request.node.get_closest_marker("spoils_cluster"):
        return
    hosts.wait_all_ready()
    hosts.remove_all()
    hosts.reset_nodes()
    hosts.remove_networks()


@pytest.fixture
def defer():
    """Register calls that clean up after a test, however it ends."""
    with ExitStack() as stack:
        yield stack.callback
