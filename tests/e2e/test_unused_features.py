"""A cluster that runs an ordinary service has no library and no timer of any other feature."""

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
from tests.unit.node.test_manager_modules import OF_MANAGERS

HOSTS = (1, 1)
OPTIONS = PlaygroundOptions(daemon=(sys.executable, "-m", "tests.e2e.reporting_daemon", "daemon"))

LIBRARIES = {"acme", "josepy", "requests", "OpenSSL", "jinja2", "wsproto", "prometheus_client"}
LIBRARIES |= {"rich", "yaml", "swarmlet.cli"}

#: The packages and modules that must have no timer in an idle cluster. The watch over a
#: node's memory and disks is not among them: like the heartbeat, it is part of every node.
WITHOUT_TIMERS = (
    *("swarmlet.features.", "swarmlet.obs.", "swarmlet.api.auditor.", "swarmlet.api.tcp_server."),
    *("swarmlet.agent.logs.", "swarmlet.agent.viewer_sockets.", "swarmlet.node.daemon_ports."),
)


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
def test_no_library_of_an_unused_feature_is_loaded(used, host):
    assert not LIBRARIES.intersection(fetch_report(used, host)["modules"])


def test_worker_loads_nothing_of_a_manager(used):
    assert not OF_MANAGERS.intersection(fetch_report(used, "w1")["modules"])
    assert OF_MANAGERS.issubset(fetch_report(used, "m1")["modules"])


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_no_unused_feature_keeps_a_timer(used, host):
    def is_idle():
        timers = fetch_report(used, host)["timers"]
        assert timers  # such as the heartbeat's
        return not any(place.startswith(WITHOUT_TIMERS) for place in timers)

    eventually(is_idle, f"no feature has a timer on {host}; its log lists the timers")
