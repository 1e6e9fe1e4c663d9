"""A small cluster of hollow nodes goes through the benchmark's scenarios. Times do not count."""

import pytest
from scripts.benchmarks.hollow import scenarios, stacks
from scripts.benchmarks.hollow.cluster import HollowCluster
from swarmlet.client.api import encode_filters
from swarmlet.model.basic_labels import DOWN_AFTER

from tests.needs import needs

pytestmark = pytest.mark.release

SIZE = scenarios.ClusterSize(nodes=12, tasks=24)


def running_tasks(cluster: HollowCluster) -> set[str]:
    tasks = cluster.api.get("/tasks", encode_filters(**{"desired-state": ["running"]}))
    return {task["ID"] for task in tasks if task["Status"]["State"] == "running"}


def test_tasks_are_replaced_by_an_update_and_survive_the_loss_of_the_leader():
    with HollowCluster.up() as cluster:
        swarm = cluster.api.get("/swarm")
        patient = swarm["Spec"] | {"Labels": {DOWN_AFTER.name: "6"}}  # for a busy test machine
        cluster.api.post("/swarm/update", patient, {"version": str(swarm["Version"]["Index"])})
        figures = [*scenarios.join(cluster, SIZE), *scenarios.start(cluster, SIZE, overlay=True)]
        started = running_tasks(cluster)
        figures += scenarios.clients(cluster, SIZE)
        figures += scenarios.garbage(cluster, SIZE)
        figures += scenarios.update(cluster, SIZE)
        updated = running_tasks(cluster)
        figures += scenarios.rotation(cluster, SIZE)
        assert not cluster.api.get("/swarm")["RootRotationInProgress"]
        figures += scenarios.failover(cluster, SIZE)

        assert len(started) == len(updated) == SIZE.tasks
        assert started.isdisjoint(updated)
        assert running_tasks(cluster) == updated
    values = {figure.name: figure.median for figure in figures}
    assert values["surplus entries"] == values["wrongly declared down"] == values["failed"] == 0


@needs("restic", "haproxy")
def test_a_stack_with_routes_and_backups_is_healthy_on_hollow_nodes():
    with HollowCluster.up() as cluster, stacks.user_of(cluster) as user:
        stacks.deploy(cluster, user, scenarios.ClusterSize(nodes=3, tasks=stacks.TASKS_OF_STACK))
        assert cluster.api.get("/swarmlet/problems") == []
        assert cluster.counters()["backups"] == stacks.VOLUMES_OF_STACK
