"""The simulated registries, image store and logs of containers."""

from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait


def test_a_node_gets_the_clusters_copy_of_an_image_whose_registry_has_failed(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.world.registry.push("reg.example/app:1")
    created = cluster.ok("service", "create", "--name", "web", "reg.example/app:1")
    assert "warning" not in created.err
    cluster.world.registry.failures["reg.example"] = (500, "connection refused")
    cluster.ok("service", "scale", "web=2")
    assert cluster.world.running("web") == list(cluster.machines.values())


def test_an_image_that_was_pushed_to_the_store_runs(cluster):
    pinned = wait(push_to_store, cluster.machines["n1"], "app:1")
    cluster.ok("service", "create", "--name", "web", "app:1")
    cluster.sleep(40)  # the store has swept once
    [container] = cluster.machines["n1"].engine.running("web")
    assert container["Image"].endswith(pinned.partition("@")[2])


def test_a_followed_log_has_what_a_container_prints_later(cluster):
    cluster.ok("service", "create", "--name", "web", "serves:1")
    command = cluster.start("service", "logs", "--raw", "-f", "web")
    cluster.until(lambda: command.out == "started\n")
    engine = cluster.machines["n1"].engine
    engine.logs.write(*engine.running("web"), "later\n")
    cluster.until(lambda: command.out == "started\nlater\n")
