"""One command turns remote access or metrics on and off, on running daemons."""

import socket
import subprocess
import urllib.request

import pytest

from tests.e2e.cluster import Cluster, eventually

HOSTS = (1, 1)


def listens(cluster: Cluster, host: str, port: int) -> bool:
    with socket.socket() as client:
        client.settimeout(10)
        return client.connect_ex((cluster.address(host), port)) == 0


def test_remote_access_follows_the_setting_and_the_role(hosts, tmp_path):
    created = hosts.swarmlet("m1", "client", "create", "ci", "--out", str(tmp_path))
    assert "swarmlet update --remote-access" in created.stderr
    assert not listens(hosts, "m1", 2376)

    assert hosts.swarmlet("m1", "update", "--remote-access").stdout == (
        "Remote access is on at m1 (:2376).\n"
    )
    assert not listens(hosts, "w1", 2376)
    hosts.docker("m1", "node", "promote", "w1")
    remote = ("--certs", str(tmp_path), "-H", f"tcp://{hosts.address('w1')}:2376")
    eventually(
        lambda: hosts.swarmlet("m1", *remote, "node", "ls", check=False).returncode == 0,
        "the API of the promoted node",
    )

    closed = hosts.swarmlet("m1", *remote, "update", "--no-remote-access")
    assert closed.stdout == "Remote access is off at m1, w1.\n"
    assert not listens(hosts, "m1", 2376)
    assert not listens(hosts, "w1", 2376)
    hosts.docker("m1", "node", "demote", "w1")


@pytest.mark.spoils_cluster
def test_metrics_start_once_their_port_is_free_and_after_a_restart_without_a_leader(hosts):
    netns = f"--net=/var/run/netns/{hosts.playground.layout.host('w1').netns}"
    with subprocess.Popen(["nsenter", netns, "busybox", "httpd", "-f", "-p", "9377"]) as other:
        try:
            eventually(lambda: listens(hosts, "w1", 9377), "the other program")
            done = hosts.swarmlet("m1", "update", "--metrics", check=False)
        finally:
            other.kill()
    assert done.returncode == 1
    assert done.stdout == f"Metrics are on at m1 ({hosts.address('m1')}:9377).\n"
    assert "metrics on w1: cannot listen on" in done.stderr
    assert "w1 (" in hosts.swarmlet("m1", "update", "--metrics").stdout

    hosts.playground.stop_daemon("m1")
    hosts.bounce_daemon("w1")
    eventually(lambda: listens(hosts, "w1", 9377), "the metrics port of the worker")
    with urllib.request.urlopen(f"http://{hosts.address('w1')}:9377/metrics", timeout=10) as page:
        assert b"swarmlet_build_info" in page.read()
