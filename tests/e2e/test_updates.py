"""The stock client follows updates, pauses and rollbacks to their end."""

import pytest
from swarmlet.model.json_types import Json

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (1, 1)

#: A program that cannot start. One that merely exits soon would run for a moment, which is enough
#: for an update without a delay to go on to the next task.
BROKEN = "--args=/no/such/program"


def deployed(cluster: Cluster, replicas: int, *words: str) -> dict[str, str]:
    """Create ``web`` and wait until it runs; returns each container's start time."""
    cluster.create("web", f"--replicas={replicas}", HOST_NETWORK, *words)
    cluster.wait_running("web", replicas)
    cluster.wait_containers("web", replicas)
    return cluster.started("web")


def status(cluster: Cluster) -> Json:
    return cluster.client("m1").get("/services/web").get("UpdateStatus") or {}


def wait_status(cluster: Cluster, state: str) -> Json:
    return eventually(
        lambda: current if (current := status(cluster)).get("State") == state else None,
        f"the update of web is {state}",
        seen=lambda: (
            f"{status(cluster)}\n"
            + cluster.docker("m1", "service", "ps", "--no-trunc", "web", check=False).stdout
        ),
    )


def environment(cluster: Cluster) -> list[bool]:
    """For each running container, return whether it has the updated environment variable."""
    return [
        "COLOUR=blue" in cluster.inspect(container["Host"], container["Id"])["Config"]["Env"]
        for container in cluster.containers("web")
    ]


def test_start_first_works_on_every_node_of_a_global_service(cluster):
    # The stock client prints "converged" only if it polls while the update is monitored.
    cluster.create("web", "--mode=global", "--update-order=start-first", "--update-monitor=5s")
    cluster.wait_running("web", 2)
    done = cluster.docker("m1", "service", "update", "--env-add=COLOUR=blue", "web")
    assert "converged" in done.stdout
    cluster.wait_containers("web", 2)
    assert all(environment(cluster))
    history = cluster.swarmlet("m1", "service", "history", "web", "--format={{.Who}}")
    assert history.stdout.split() == ["root", "root"]


def test_a_failing_update_pauses_and_the_client_says_why(cluster):
    before = deployed(cluster, 3)
    done = cluster.docker("m1", "service", "update", BROKEN, "web", check=False)
    assert done.returncode == 1
    words = "update paused due to failure or early termination of task "
    assert f"service update paused: {words}" in done.stderr
    paused = wait_status(cluster, "paused")
    failed = paused["Message"].removeprefix(words).partition(":")[0]
    assert cluster.client("m1").get(f"/tasks/{failed}")["Status"]["State"] == "failed"
    assert "CompletedAt" not in paused
    assert len(cluster.started("web").items() & before.items()) == 2  # the rest was left alone

    cluster.docker("m1", "service", "update", "-d", "--args=sleep 100000", "--init", "web")
    wait_status(cluster, "completed")
    cluster.wait_running("web", 3)


@pytest.mark.parametrize("words", [("rollback",), ("update", "--rollback")])
def test_a_manual_rollback_restores_the_previous_spec(cluster, words):
    # The stock client may fail unless it sees all tasks run before the rollback has ended.
    deployed(cluster, 2, "--update-monitor=1s", "--rollback-monitor=4s")
    cluster.docker("m1", "service", "update", "-d", "--env-add=COLOUR=blue", "web")
    wait_status(cluster, "completed")
    done = cluster.docker("m1", "service", *words, "web")
    assert "manually requested rollback" in done.stdout
    wait_status(cluster, "rollback_completed")
    assert environment(cluster) == [False] * 2
    cluster.docker("m1", "service", "rollback", "-d", "web")  # and forth again
    wait_status(cluster, "rollback_completed")
    assert environment(cluster) == [True] * 2
