"""The CA is replaced while nodes fail, certificates expire, and an identity is copied."""

from swarmlet.runtime.clock import SECOND

from tests.commands.scenarios.nodes import (
    boot,
    daemon_stopped,
    info,
    join,
    listed_nodes,
    power_off,
    refusal,
    times_logged,
    wait_down,
    wait_new_leader,
    wait_ready,
    wait_removed,
)
from tests.commands.scenarios.services import (
    containers,
    create,
    running,
    starts,
    tasks,
    wait_places,
)
from tests.sim.cluster.disk import write_image
from tests.sim.cluster.laptop.blocking import wait


def nodes_behind(cluster) -> set[str]:
    """The nodes whose certificates are not yet from the cluster's current CA."""
    wanted = cluster.get("/swarm")["TLSInfo"]
    nodes = listed_nodes(cluster)
    return {name for name, node in nodes.items() if node["Description"]["TLSInfo"] != wanted}


def test_a_cluster_whose_certificates_expired_while_it_was_stopped_comes_back(make_cluster):
    cluster = make_cluster(managers=3, workers=1)
    create(cluster, "web", "--mode=global")
    before = starts(cluster, "web")
    for machine in cluster.machines.values():
        wait(machine.stop_daemon)
    cluster.world.time_skipped += 200 * 24 * 3600 * SECOND
    boot(cluster, *cluster.machines)
    wait_ready(cluster)
    cluster.until(
        lambda: all(times_logged(cluster, name, "certificate-renewed") for name in cluster.machines)
    )
    assert len(tasks(cluster, "web", "running")) == 4
    assert starts(cluster, "web") == before


def test_a_cloned_node_runs_nothing_and_reports_how_to_recover(make_cluster):
    cluster = make_cluster(workers=2)
    create(cluster, "web", "--mode=global")
    [original] = starts(cluster, "web", "n2")
    with daemon_stopped(cluster, "n3", kill=True) as directory:
        write_image(directory, cluster.machines["n2"].disk.image())
    cluster.until(lambda: "leave --force" in info(cluster, "n3")["Error"])
    wait_places(cluster, "web", n1=1, n2=1)
    message = f"refused a copy of this node at {cluster.machines['n3'].address}"
    cluster.until(lambda: message in listed_nodes(cluster)["n2"]["Status"].get("Message", ""))

    cluster.ok("leave", "--force", on="n3")
    wait_down(cluster, "n3")
    cluster.ok("node", "rm", "n3")
    join(cluster, "n3")
    wait_ready(cluster)
    assert starts(cluster, "web", "n2") == {original}


def test_a_ca_rotation_survives_a_lost_leader_and_waits_for_a_down_node(make_cluster):
    cluster = make_cluster(managers=3, workers=1, spare=1)
    create(cluster, "web", "--mode=global")
    old_root = cluster.ok("ca").out
    power_off(cluster, "n4")
    wait_down(cluster, "n4")
    untouched = starts(cluster, "web")

    cluster.ok("ca", "--rotate", "--detach")
    with daemon_stopped(cluster, "n1", kill=True):
        wait_new_leader(cluster, "n1")
    wait_ready(cluster, "n1", "n2", "n3")
    cluster.until(lambda: nodes_behind(cluster) == {"n4"})
    assert cluster.get("/swarm")["RootRotationInProgress"]
    assert cluster.ok("ca").out == old_root
    join(cluster, "n5")
    assert cluster.run("ca", "--rotate", "--timeout=2s").status == 9
    cluster.until(lambda: nodes_behind(cluster) == {"n4"})
    assert "waiting for n4 (down)" in refusal(cluster, "ca", "--wait", "--timeout=1ms")

    cluster.ok("node", "rm", "n4")
    cluster.until(lambda: not cluster.get("/swarm")["RootRotationInProgress"])
    cluster.until(lambda: not nodes_behind(cluster))
    assert cluster.ok("ca").out != old_root
    assert untouched <= starts(cluster, "web")

    boot(cluster, "n4")
    wait_removed(cluster, "n4")
    cluster.ok("leave", on="n4")
    join(cluster, "n4")
    wait_places(cluster, "web", n1=1, n2=1, n3=1, n4=1, n5=1)


def test_a_removed_node_that_missed_two_rotations_says_so_and_keeps_its_containers(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "web", "--mode=global")
    with daemon_stopped(cluster, "n2", kill=True):
        cluster.ok("node", "rm", "--force", "n2")
        cluster.ok("ca", "--rotate")
        cluster.ok("ca", "--rotate")
    cluster.until(lambda: "leave --force" in info(cluster, "n2")["Error"])
    cluster.sleep(5)
    assert running(cluster, "web", "n2")
    cluster.ok("leave", "--force", on="n2")
    assert not containers(cluster, "web", "n2")
    join(cluster, "n2")
    wait_ready(cluster)
