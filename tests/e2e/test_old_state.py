"""Managers that start from an older state: a copy of their disk, or a log that was set aside."""

import shutil

import pytest
from swarmlet.errors import AFTER_ROLLBACK

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

HOSTS = (1, 1)


def error_of(cluster: Cluster, host: str) -> str:
    return cluster.client(host).get("/info")["Swarm"]["Error"]


def container_ids(cluster: Cluster, host: str, service: str) -> set[str]:
    return {container["Id"] for container in cluster.containers_on(host, service)}


def test_a_sole_manager_restored_from_an_old_disk_stops_until_force_new_cluster(hosts, tmp_path):
    """The worker has seen a later state, so its containers stay until an operator decides."""
    cluster, on_worker = hosts, "--constraint=node.role==worker"
    directory = cluster.playground.layout.host("m1").state_dir
    cluster.create("early", HOST_NETWORK, on_worker)
    cluster.wait_running("early", 1)
    cluster.playground.stop_daemon("m1")
    shutil.copytree(directory, tmp_path / "copy")
    cluster.playground.start_daemon("m1")
    cluster.wait_connected()
    cluster.create("late", HOST_NETWORK, on_worker)
    cluster.wait_running("late", 1)
    early, late = (container_ids(cluster, "w1", name) for name in ("early", "late"))

    cluster.playground.stop_daemon("m1")
    shutil.rmtree(directory)
    shutil.copytree(tmp_path / "copy", directory)
    cluster.playground.start_daemon("m1")
    eventually(lambda: AFTER_ROLLBACK in error_of(cluster, "m1"), "m1 stops managing")
    assert "manager-stopped" in cluster.log("m1")
    cluster.bounce_daemon("m1")
    assert "node w1 has obeyed a later state" in error_of(cluster, "m1")
    assert "this manager has stopped" in cluster.docker("m1", "node", "ls", check=False).stderr
    assert container_ids(cluster, "w1", "late") == late

    cluster.swarmlet("m1", "init", "--force-new-cluster", "--yes")
    cluster.wait_connected()
    cluster.wait_no_containers("late")
    assert container_ids(cluster, "w1", "early") == early
    assert [error_of(cluster, host) for host in cluster.hosts] == ["", ""]
    cluster.remove("early")


@pytest.mark.spoils_cluster
def test_a_cluster_and_its_secret_can_be_restored_from_a_demoted_managers_raft_log(hosts):
    """The only other manager is lost after the demotion."""
    cluster = hosts
    directory = cluster.playground.layout.host("w1").state_dir
    cluster.docker("m1", "secret", "create", "word", "-", stdin="sesame")
    cluster.docker("m1", "node", "promote", "w1")
    cluster.docker("m1", "node", "demote", "w1")
    eventually(lambda: "log-set-aside" in cluster.log("w1"), "w1 sets its log aside")
    cluster.playground.kill("m1")

    cluster.playground.stop_daemon("w1")
    shutil.copytree(directory / "set-aside" / "1", directory, dirs_exist_ok=True)
    cluster.playground.start_daemon("w1")
    assert "set aside" in error_of(cluster, "w1")
    cluster.swarmlet("w1", "init", "--force-new-cluster", "--yes")

    cluster.wait_voters("w1", at="w1")
    cluster.create(
        "reader", HOST_NETWORK, "--secret=word", "--constraint=node.hostname==w1", host="w1"
    )
    cluster.wait_running("reader", 1, "w1")
    [reader] = container_ids(cluster, "w1", "reader")
    assert cluster.engine("w1", "exec", reader, "cat", "/run/secrets/word").stdout == "sesame"
