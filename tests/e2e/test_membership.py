"""Nodes get new addresses, lose their identity file, or find their port taken."""

import subprocess
from functools import partial

import pytest
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import Json
from swarmlet.playground.images import BUSYBOX

from tests.e2e.cluster import Cluster, eventually

HOSTS = (3, 1)


def swarm(cluster: Cluster, host: str) -> Json:
    return cluster.client(host).get("/info")["Swarm"]


def test_the_cluster_recovers_when_all_managers_change_their_ip_addresses_at_once(cluster):
    """Only the worker keeps its address, so the managers find each other through it."""
    cluster.wait_connected()
    for host in cluster.managers:
        cluster.wait_all_ready(at=host)
    for host in cluster.managers:
        cluster.playground.renumber(host)
    for host in cluster.managers:
        eventually(partial(cluster.is_located, host), f"{host} knows all new addresses")
    cluster.wait_connected()


def test_a_manager_without_its_identity_does_not_start_and_loses_nothing(cluster):
    """Once its identity file is restored, the node is a manager again."""
    playground = cluster.playground
    pem = playground.layout.host("m3").state_dir / "identity" / "node.pem"
    kept = pem.read_bytes()
    playground.stop_daemon("m3")
    pem.unlink()
    with pytest.raises(SwarmletError) as caught:
        playground.start_daemon("m3")
    assert "node.pem" in str(getattr(caught.value, "why", caught.value))
    pem.write_bytes(kept)
    playground.start_daemon("m3")
    cluster.wait_connected()
    assert cluster.voters() == {"m1", "m2", "m3"}


@pytest.mark.spoils_cluster
def test_a_join_that_cannot_listen_leaves_no_trace(cluster):
    """The port is in use. The error names it, and the host stays outside of any cluster."""
    cluster.docker("w1", "swarm", "leave")
    argv = ["--token", cluster.token(), "--advertise-addr", cluster.address("w1")]
    before = len(cluster.client("m1").get("/nodes"))
    taken = cluster.playground.command_on("w1", [str(BUSYBOX), "nc", "-l", "-p", "7946"])
    with subprocess.Popen(taken[0], env=taken[1]) as holder:
        try:
            listening = ["sh", "-c", "grep -q ':1F0A' /proc/net/tcp /proc/net/tcp6"]
            eventually(
                lambda: cluster.playground.run("w1", *listening, check=False).returncode == 0,
                "the port is taken",
            )
            done = cluster.swarmlet(
                "w1",
                "join",
                *argv,
                "--listen-addr=0.0.0.0:7946",
                cluster.address("m1"),
                check=False,
            )
        finally:
            holder.kill()
    assert done.returncode != 0
    assert "cannot listen on 0.0.0.0:7946" in done.stderr
    assert len(cluster.client("m1").get("/nodes")) == before
    cluster.bounce_daemon("w1")
    assert swarm(cluster, "w1")["LocalNodeState"] == "inactive"
    cluster.swarmlet("w1", "join", *argv, cluster.address("m1"))
    cluster.wait_all_ready()
