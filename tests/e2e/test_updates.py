"""Service updates on real hosts: parallelism, order, failures and rollbacks."""

from datetime import datetime
from functools import partial
from itertools import accumulate

import pytest
from swarmlet.model.json_types import Json

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (3, 2)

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
    return cluster.client("m2").get("/services/web").get("UpdateStatus") or {}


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


def fewest_running(cluster: Cluster) -> int:
    """Return the lowest number of running containers since the first stop, by engine records.

    A count while it happens would see each host at another moment.
    """
    changes = []
    for container in cluster.containers("web", running=False):
        state = cluster.inspect(container["Host"], container["Id"])["State"]
        if state["Status"] != "created":
            changes.append((datetime.fromisoformat(state["StartedAt"]), 1))
        if state["Status"] == "exited":
            changes.append((datetime.fromisoformat(state["FinishedAt"]), -1))
    steps = [step for _, step in sorted(changes)]
    return min(list(accumulate(steps))[steps.index(-1) :])


def test_a_start_first_update_never_runs_fewer_than_the_replicas(cluster):
    deployed(cluster, 3, "--update-order=start-first", "--update-monitor=1s")
    cluster.docker("m2", "service", "update", "-d", "--env-add=COLOUR=blue", "web")
    wait_status(cluster, "completed")
    cluster.wait_containers("web", 3)
    assert fewest_running(cluster) >= 3
    assert all(environment(cluster))
    assert status(cluster)["Message"] == "update completed"


def test_start_first_works_on_every_node_of_a_global_service(cluster):
    # The stock client prints "converged" only if it polls while the update is monitored.
    cluster.create("web", "--mode=global", "--update-order=start-first", "--update-monitor=5s")
    cluster.wait_running("web", 5)
    done = cluster.docker("m1", "service", "update", "--env-add=COLOUR=blue", "web")
    assert "converged" in done.stdout
    cluster.wait_containers("web", 5)
    assert all(environment(cluster))


def test_parallel_and_batched_updates_both_replace_all_tasks(cluster):
    deployed(cluster, 4, "--update-parallelism=0", "--update-monitor=1s")
    cluster.docker("m1", "service", "update", "--env-add=COLOUR=blue", "web")
    wait_status(cluster, "completed")
    assert environment(cluster) == [True] * 4
    words = ("--update-parallelism=2", "--update-delay=1s", "--env-rm=COLOUR")
    cluster.docker("m3", "service", "update", *words, "web")
    wait_status(cluster, "completed")
    assert environment(cluster) == [False] * 4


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


def test_a_failing_update_rolls_back_by_itself(cluster):
    words = ("--update-failure-action=rollback", "--update-order=start-first")
    before = deployed(cluster, 3, *words, "--rollback-monitor=1s")
    cluster.docker("m1", "service", "update", "-d", BROKEN, "web")
    back = wait_status(cluster, "rollback_completed")
    assert back["Message"] == "rollback completed"
    assert cluster.started("web") == before  # not one container was touched
    spec = cluster.client("m1").get("/services/web")
    assert spec["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"][0] == "sh"
    assert "PreviousSpec" not in spec
    done = cluster.docker("m1", "service", "rollback", "-d", "web", check=False)
    assert "does not have a previous spec" in done.stderr


def test_swarmlet_service_update_reports_an_automatic_rollback(cluster):
    # The reason is in the status only until the rollback has ended.
    deployed(cluster, 1, "--update-failure-action=rollback", "--rollback-monitor=5s")
    done = cluster.swarmlet("m2", "service", "update", BROKEN, "web", check=False)
    assert done.returncode == 9
    assert "the update was rolled back: task " in done.stderr
    cluster.wait_running("web", 1)
    style = "{{.Who}} {{.From}}: {{.Change}}"
    history = cluster.swarmlet("m3", "service", "history", "web", "--format", style)
    assert history.stdout.splitlines() == [
        "the cluster : rolled back: Args",
        "root m2: Args",
        "root m1: created",
    ]


@pytest.mark.parametrize("words", [("rollback",), ("update", "--rollback")])
def test_a_manual_rollback_restores_the_previous_spec(cluster, words):
    # The stock client may fail unless it sees all tasks run before the rollback has ended.
    deployed(cluster, 2, "--update-monitor=1s", "--rollback-monitor=4s")
    cluster.docker("m1", "service", "update", "-d", "--env-add=COLOUR=blue", "web")
    wait_status(cluster, "completed")
    done = cluster.docker("m3", "service", *words, "web")
    assert "manually requested rollback" in done.stdout
    wait_status(cluster, "rollback_completed")
    assert environment(cluster) == [False] * 2
    cluster.docker("m1", "service", "rollback", "-d", "web")  # and forth again
    wait_status(cluster, "rollback_completed")
    assert environment(cluster) == [True] * 2


def test_service_update_with_force_replaces_every_task(cluster):
    before = deployed(cluster, 3, "--update-monitor=1s")
    cluster.docker("m1", "service", "update", "-d", "--label-add=a=b", "web")
    assert status(cluster) == {}
    assert cluster.started("web") == before
    cluster.docker("m1", "service", "update", "--force", "web")
    wait_status(cluster, "completed")
    cluster.wait_containers("web", 3)
    assert not cluster.started("web").keys() & before.keys()


def test_an_update_whose_task_fits_no_node_reports_the_reason(cluster):
    before = deployed(cluster, 2, "--update-order=start-first", "--update-monitor=1s")
    cluster.docker("m1", "service", "update", "-d", "--reserve-memory=900g", "web")
    eventually(
        lambda: "insufficient resources on 5 nodes" in status(cluster).get("Message", ""),
        "the update says what it waits for",
    )
    assert status(cluster)["State"] == "updating"
    assert cluster.started("web") == before
    cluster.docker("m1", "service", "update", "-d", "--reserve-memory=0", "web")
    eventually(lambda: cluster.started("web") == before, "all is as it was")
    cluster.wait_running("web", 2)


def test_a_rolling_update_continues_after_the_leader_is_killed(cluster):
    """The leader is killed twice during the update, which still stops one task at a time."""
    before = deployed(cluster, 6, "--update-monitor=1s", "--constraint=node.role==worker")
    cluster.docker("m1", "service", "update", "-d", "--env-add=COLOUR=blue", "web")

    def replaced(number: int) -> bool:
        running = (
            container for host in ("w1", "w2") for container in cluster.containers_on(host, "web")
        )
        return sum(container["Id"] not in before for container in running) >= number

    for number in (1, 3):
        eventually(partial(replaced, number), f"{number} tasks are new")
        leader = cluster.wait_leader("m1")
        cluster.playground.stop_daemon(leader, kill=True)
        other = cluster.other_managers(leader)[0]
        cluster.wait_leader(other, other_than=leader)
        cluster.playground.start_daemon(leader)
        cluster.wait_leader(leader)
    wait_status(cluster, "completed")
    cluster.wait_containers("web", 6)
    assert all(environment(cluster))
    assert fewest_running(cluster) >= 5
