"""The life of a service: its commands, its restarts and its networks."""

import json

from tests.commands.scenarios.nodes import ask
from tests.commands.scenarios.services import (
    containers,
    create,
    running,
    starts,
    tasks,
    wait_one_in_each_slot,
    wait_places,
)


def test_a_service_is_created_scaled_shown_and_removed_through_any_manager(make_cluster):
    cluster = make_cluster(managers=2)
    create(cluster, "web", "--replicas=2", on="n2")
    assert len(running(cluster, "web")) == 2
    cluster.ok("service", "scale", "web=4", on="n2")
    assert len(running(cluster, "web")) == 4
    assert json.loads(cluster.ok("--format=json", "service", "ls").out)["Name"] == "web"
    assert "web.4" in cluster.ok("service", "ps", "web", on="n2").out
    again = cluster.run("service", "create", "--name=web", "serves:1")
    assert again.status == 4
    assert "web" in again.err
    assert cluster.run("service", "inspect", "nope").status == 3
    cluster.ok("service", "rm", "web")
    cluster.until(lambda: not containers(cluster, "web"))


def test_a_restarted_task_is_replaced_without_delay_and_the_others_stay(cluster):
    create(cluster, "web", "--replicas=3", "--restart-delay=1000s")
    before = starts(cluster, "web")
    cluster.start("task", "restart", "web.2")
    cluster.until(lambda: starts(cluster, "web") - before)
    wait_one_in_each_slot(cluster, "web", 3)
    [(ended, _)] = before - starts(cluster, "web")
    assert ended.startswith("/web.2.")


def test_the_restart_condition_and_max_attempts_limit_restarts(cluster):
    create(cluster, "once", "-d", "--restart-condition=none", image="crashes:1")
    create(cluster, "good", "-d", "--restart-condition=on-failure", image="completes:1")
    create(
        cluster, "thrice", "-d", "--restart-delay=0s", "--restart-max-attempts=2", image="crashes:1"
    )
    cluster.sleep(60)
    assert [task["Status"]["State"] for task in tasks(cluster, "thrice")] == ["failed"] * 3
    assert [task["Status"]["State"] for task in tasks(cluster, "good")] == ["complete"]
    [task] = tasks(cluster, "once")
    assert task["Status"]["State"] == "failed"
    assert task["Status"]["ContainerStatus"]["ExitCode"] == 1
    assert "non-zero exit (1)" in task["Status"]["Err"]


def test_five_ended_tasks_are_kept_and_older_ones_go_with_their_containers(cluster):
    seen = set()

    def has_had_ten_containers() -> bool:
        seen.update(container["Id"] for container in containers(cluster, "loop"))
        return len(seen) >= 10

    create(cluster, "loop", "-d", "--restart-delay=0s", image="crashes:1")
    cluster.until(has_had_ten_containers)
    cluster.until(lambda: len(tasks(cluster, "loop", "failed")) in {4, 5}, within=10)
    cluster.until(lambda: len(containers(cluster, "loop")) <= 6, within=10)


def test_a_task_reports_that_its_network_has_no_free_address(cluster):
    cluster.ok("network", "create", "--subnet=10.81.0.0/29", "tiny")
    create(cluster, "web", "-d", "--replicas=5", "--network=tiny")
    wait_places(cluster, "web", n1=4)
    shown = cluster.ok("service", "ps", "--no-trunc", "web").out
    assert "network tiny has no free address in 10.81.0.0/29" in shown


def test_a_network_cannot_be_removed_until_the_service_that_uses_it_is(cluster):
    cluster.ok("network", "create", "back")
    create(cluster, "web", "--network=back")
    assert (
        "network back is in use by service web"
        in ask(cluster, "n1", "DELETE", "/networks/back").body
    )
    cluster.delete("/services/web")
    cluster.delete("/networks/back")
    assert "back" not in cluster.ok("network", "ls").out


def test_a_service_changes_networks_by_name(cluster):
    def joined() -> set[str]:
        networks = cluster.get("/services/web")["Spec"]["TaskTemplate"]["Networks"]
        return {network["Target"] for network in networks}

    one = cluster.ok("network", "create", "one").out.strip()
    two = cluster.ok("network", "create", "two").out.strip()
    create(cluster, "web", "-d", "--network=one")
    cluster.ok("service", "update", "-d", "--network-add=two", "web")
    assert joined() == {one, two}
    cluster.ok("service", "update", "-d", "--network-rm=one", "web")
    assert joined() == {two}
