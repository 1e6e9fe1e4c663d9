"""Updates of a service: their order and pace, failures and rollbacks."""

from itertools import accumulate

import pytest

from tests.commands.scenarios.nodes import ask, daemon_stopped, wait_new_leader
from tests.commands.scenarios.services import containers, create, running, starts, tasks
from tests.sim.cluster.edges import returning

UPDATE = ("service", "update", "--no-resolve-image")


def status(cluster) -> dict:
    return cluster.get("/services/web").get("UpdateStatus") or {}


def wait_status(cluster, state: str) -> None:
    cluster.until(lambda: status(cluster).get("State") == state)


def images(cluster) -> list[str]:
    return [container["Image"] for container in running(cluster, "web")]


def fewest_running(cluster) -> int:
    """The lowest number of running containers since the first stop, by the engines' records."""
    states = [container["State"] for container in containers(cluster, "web")]
    changes = [(state["StartedAt"], 1) for state in states if state["Status"] != "created"]
    changes += [(state["FinishedAt"], -1) for state in states if state["Status"] == "exited"]
    steps = [step for _, step in sorted(changes)]
    return min(list(accumulate(steps))[steps.index(-1) :])


def test_a_start_first_update_never_runs_fewer_than_the_replicas(cluster):
    create(cluster, "web", "--replicas=3", "--update-order=start-first")
    cluster.ok(*UPDATE, "--image=serves:2", "web")
    wait_status(cluster, "completed")
    assert status(cluster)["Message"] == "update completed"
    assert images(cluster) == ["serves:2"] * 3
    assert fewest_running(cluster) == 3


def test_an_update_replaces_one_task_at_a_time(cluster):
    create(cluster, "web", "--replicas=4")
    before = starts(cluster, "web")
    cluster.ok(*UPDATE, "--env-add=COLOUR=blue", "web")
    wait_status(cluster, "completed")
    assert not starts(cluster, "web") & before
    specs = [task["Spec"]["ContainerSpec"] for task in tasks(cluster, "web", "running")]
    assert [spec["Env"] for spec in specs] == [["COLOUR=blue"]] * 4
    cluster.ok(*UPDATE, "--image=serves:2", "web")
    assert images(cluster) == ["serves:2"] * 4
    assert fewest_running(cluster) == 3


@pytest.mark.parametrize(("parallelism", "first_batch"), [(0, 4), (2, 2)])
def test_an_update_replaces_all_tasks_in_batches_of_its_parallelism(
    cluster, parallelism, first_batch
):
    create(
        cluster, "web", "--replicas=4", f"--update-parallelism={parallelism}", "--update-delay=30s"
    )
    cluster.ok(*UPDATE, "-d", "--image=serves:2", "web")
    cluster.sleep(25)
    assert images(cluster).count("serves:2") == first_batch
    wait_status(cluster, "completed")
    assert images(cluster) == ["serves:2"] * 4


def test_a_failing_update_rolls_back_by_itself_and_touches_no_container(cluster):
    create(
        cluster,
        "web",
        "--replicas=3",
        "--update-failure-action=rollback",
        "--update-order=start-first",
    )
    before = starts(cluster, "web")
    cluster.ok(*UPDATE, "-d", "--image=missing:1", "web")
    wait_status(cluster, "rollback_completed")
    assert status(cluster)["Message"] == "rollback completed"
    assert starts(cluster, "web") == before
    service = cluster.get("/services/web")
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == "serves:1"
    assert "PreviousSpec" not in service
    path = f"/services/web/update?rollback=previous&version={service['Version']['Index']}"
    assert "does not have a previous spec" in ask(cluster, "n1", "POST", path, service["Spec"]).body


def test_service_update_reports_an_automatic_rollback_and_the_history_lists_it(
    make_cluster, monkeypatch
):
    # Only a real socket tells who is at its other end.
    monkeypatch.setattr(
        "swarmlet.api.routes.service_history.identify_local_user", returning(("root", "", 0))
    )
    cluster = make_cluster(managers=2)
    create(cluster, "web", "--update-failure-action=rollback")
    result = cluster.run(*UPDATE, "--image=crashes:1", "web", on="n2")
    assert result.status == 9
    assert "the update was rolled back: task " in result.err
    cluster.until(lambda: images(cluster) == ["serves:1"])
    history = cluster.ok("service", "history", "web", "--format={{.Who}}|{{.From}}|{{.Change}}")
    rollback, update, creation = history.out.splitlines()
    assert rollback.startswith("the cluster||rolled back: ")
    assert update.startswith("root|n2|")
    assert creation == "root|n1|created"


def test_labels_update_settings_and_scaling_restart_no_task(cluster):
    create(cluster, "web", "--replicas=3")
    before = starts(cluster, "web")
    cluster.ok(*UPDATE, "--label-add=team=blue", "web")
    assert status(cluster) == {}
    cluster.ok(*UPDATE, "--update-parallelism=2", "web")
    cluster.ok("service", "scale", "web=4")
    assert cluster.get("/services/web")["Spec"]["Labels"] == {"team": "blue"}
    assert starts(cluster, "web") > before


def test_an_update_with_force_replaces_every_task(cluster):
    create(cluster, "web", "--replicas=3")
    before = starts(cluster, "web")
    cluster.ok(*UPDATE, "--force", "web")
    assert len(starts(cluster, "web") - before) == len(running(cluster, "web")) == 3
    wait_status(cluster, "completed")


def test_an_update_whose_task_fits_no_node_reports_the_reason(cluster):
    create(cluster, "web", "--replicas=2", "--update-order=start-first")
    before = starts(cluster, "web")
    cluster.ok(*UPDATE, "-d", "--reserve-memory=900g", "web")
    cluster.until(lambda: "insufficient resources on 1 node" in status(cluster).get("Message", ""))
    assert status(cluster)["State"] == "updating"
    cluster.ok(*UPDATE, "--reserve-memory=0", "web")
    assert starts(cluster, "web") == before


def test_an_update_goes_on_one_task_at_a_time_though_two_leaders_are_killed(make_cluster):
    cluster = make_cluster(managers=3, workers=1)
    create(cluster, "web", "--replicas=6", "--constraint=node.role==worker", "--update-delay=2s")
    cluster.ok(*UPDATE, "-d", "--image=serves:2", "web")
    for replaced in (1, 3):
        cluster.until(lambda count=replaced: images(cluster).count("serves:2") >= count)
        assert "serves:1" in images(cluster)
        leader = cluster.world.leader().name
        with daemon_stopped(cluster, leader, kill=True):
            wait_new_leader(cluster, leader)
    wait_status(cluster, "completed")
    assert images(cluster) == ["serves:2"] * 6
    assert fewest_running(cluster) == 5
