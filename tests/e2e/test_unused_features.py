"""A cluster that runs an ordinary service has no code and no timer of any other feature."""

import json
import os
import re
import signal
import sys

import pytest
from swarmlet.playground.playground import PlaygroundOptions
from swarmlet.tui.feed import fetch_board

from tests.e2e.cluster import eventually
from tests.e2e.reporting_daemon import MARK

pytestmark = [pytest.mark.netns, pytest.mark.docker]

HOSTS = (1, 1)
OPTIONS = PlaygroundOptions(daemon=(sys.executable, "-m", "tests.e2e.reporting_daemon", "daemon"))

LIBRARIES = {"acme", "josepy", "requests", "OpenSSL", "jinja2", "wsproto", "prometheus_client"}
LIBRARIES |= {"click", "rich", "asyncio", "http.client", "pickle", "lzma", "trio._dtls"}

#: Modules and packages of swarmlet that must not be loaded, each with its exceptions.
UNUSED = {
    "api.access": {"containers", "permissions", "policy"},
    "api.tcp_server": (),
    "cli": (),
    "client": (),
    "api.routes.container_gate": (),
    "control.certificates": {"status"},
    "control.migrator": (),
    "control.notifications": (),
    "control.policy_reports": (),
    "control.preemption": (),
    "control.rebalancer": (),
    "control.release_analysis": (),
    "control.request_analysis": (),
    "control.stack_policy": {"denials", "ownership"},
    "control.volumes.planner": (),
    "features.autoscaling": {"feature", "node"},
    "features.audit": {"feature", "node"},
    "features.certificates": {"feature", "node"},
    "features.daemon_ports": {"feature", "messages"},
    "features.images": {"feature", "messages", "node", "routes"},
    "features.logs": {"feature", "messages", "node", "task_stubs"},
    "features.notifications": {"feature", "node", "routes"},  # doctor requests the receivers
    "features.policies.routes": (),
    "features.problems.routes": (),  # the dashboard shows problems, and loads the rest
    "features.proxy": {"feature", "node", "core", "core.messages"},
    "features.route_status": {"feature", "node", "routes"},  # doctor requests the routes
    "features.stacks.grants": (),
    "features.stacks.routes": (),
    "features.placement.routes": (),
    "features.schedules.routes": (),
    "features.volumes.leader": (),
    "features.volumes.node": {"part"},
    "features.web": {"feature"},
    "model.policy_decision": (),
    "net.kernel.iptables_listing": (),
    "net.kernel.policy_flows": (),
    "net.kernel.refusals": (),
    "net.plan.network_policy": (),
    "net.plan.policy_chains": (),
    "security.host_certificates": (),
    "security.pem_bundles": (),
    "security.web_sessions": (),
}

#: The parts of a manager, each with the types and base classes that a worker has too.
OF_MANAGERS = {
    "consensus": (),
    "control": (),
    "manager": {"leader_task"},
    "state": {"formats", "ipam"},
}

#: The packages and modules that must have no timer in an idle cluster.
WITHOUT_TIMERS = (
    *("swarmlet.features.", "swarmlet.obs.", "swarmlet.api.auditor.", "swarmlet.api.tcp_server."),
    *("swarmlet.agent.logs.", "swarmlet.agent.viewer_sockets.", "swarmlet.node.daemon_ports."),
)


def is_among(module, packages):
    for name, exceptions in packages.items():
        if f"{module}.".startswith(prefix := f"swarmlet.{name}."):
            inner = module[len(prefix) :]
            return inner not in exceptions if inner else not exceptions
    return False


@pytest.fixture(scope="module")
def used(hosts):
    """The cluster after the everyday commands."""
    hosts.create("web", "--replicas=2", "--publish=8000:80", command=("httpd", "-f"))
    hosts.wait_running("web", 2)
    hosts.wait_serving("web", "m1", "w1")
    assert "2/2" in hosts.swarmlet("m1", "service", "ls").stdout
    hosts.swarmlet("m1", "service", "why", "web")
    fetch_board(hosts.client("m1"))
    for host in hosts.hosts:
        doctor = hosts.playground.run(host, sys.executable, "-m", "swarmlet", "doctor", check=False)
        assert "engine" in doctor.stdout, doctor.stderr
    for read in ("info", "ps", "network ls", "volume ls"):
        hosts.playground.run("w1", "docker", *read.split())
    assert "not a swarm manager" in hosts.swarmlet("w1", "service", "ls", check=False).stderr
    return hosts


def fetch_report(cluster, host):
    def reports():
        return re.findall(f"{MARK}(.*)\n", cluster.log(host))

    earlier = len(reports())
    os.kill(cluster.playground.host(host).daemon_pid, signal.SIGUSR1)
    return json.loads(eventually(lambda: reports()[earlier:], f"{host} reports")[0])


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_no_module_of_an_unused_feature_is_loaded(used, host):
    modules = fetch_report(used, host)["modules"]
    assert "swarmlet.features.certificates.feature" in modules
    unused = [name for name in modules if is_among(name, UNUSED) or name in LIBRARIES]
    assert not unused, f"import these as a LazyModule: {' '.join(unused)}"


def test_worker_loads_nothing_of_a_manager(used):
    modules = fetch_report(used, "w1")["modules"]
    assert not [name for name in modules if is_among(name, OF_MANAGERS) or name == "pysyncobj"]
    assert "swarmlet.consensus.driver" in fetch_report(used, "m1")["modules"]


def cryptography_modules(cluster, host):
    return {name for name in fetch_report(cluster, host)["modules"] if "cryptography" in name}


def test_worker_holds_no_cryptography_after_its_join(used):
    assert not cryptography_modules(used, "w1")
    assert "cryptography.x509" in cryptography_modules(used, "m1")


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_no_unused_feature_keeps_a_timer(used, host):
    def is_idle():
        timers = fetch_report(used, host)["timers"]
        assert timers  # such as the heartbeat's
        return not any(place.startswith(WITHOUT_TIMERS) for place in timers)

    eventually(is_idle, f"no feature has a timer on {host}; its log lists the timers")


def test_worker_holds_no_cryptography_after_a_restart_and_a_renewal(used):
    used.bounce_daemon("w1")
    used.wait_all_ready("m1", "w1")
    used.swarmlet("m1", "ca", "--rotate")
    assert "certificate-renewed" in used.log("w1")
    assert not cryptography_modules(used, "w1")
