"""When a wait without ``--timeout`` gives up, and when it goes on."""

import pytest

from tests.commands.service.helpers import create, health, run, start, update

pytestmark = pytest.mark.usefixtures("rare_polls")

CREATE = "service create --no-resolve-image --name web"
ON_SSD = "--constraint node.labels.disk==ssd"
NO_SSD = (
    "no suitable node (scheduling constraints not satisfied on 1 node); "
    "no node meets node.labels.disk==ssd"
)


def test_a_task_without_a_node_ends_the_wait_and_names_the_constraint(cluster):
    result = run(cluster, f"{CREATE} {ON_SSD} serves:1")
    assert result.status == 9
    assert "web made no progress for 120 s" in result.err
    assert f"web.1: {NO_SSD}" in result.err


def test_ps_no_trunc_names_the_unmet_constraint(cluster, cli):
    create(cluster, ON_SSD)
    cluster.until(lambda: health(cluster)["Reasons"])
    assert f'"{NO_SSD}"' in cli("service", "ps", "--no-trunc", "web").out


def test_a_timeout_replaces_the_progress_deadline(cluster):
    command = cluster.start(*f"{CREATE} --timeout=1h {ON_SSD} serves:1".split())
    cluster.sleep(160)
    cluster.ok("node", "update", "--label-add", "disk=ssd", "n1")
    assert cluster.finish(command).status == 0


@pytest.mark.parametrize(("change", "status"), [("--force", 0), ("--reserve-cpu 3", 9)])
def test_promote_waits_through_a_long_canary_step_unless_it_is_blocked(
    cluster, cli, change, status
):
    """The second step needs two new tasks, and the node has four processors."""
    start(cluster, "--replicas 4 --update-steps 25%:manual,50%:11m,100%")
    update(cluster, change)
    cluster.until(lambda: (health(cluster).get("Release") or {}).get("AwaitsPromotion"))
    result = cli("service", "promote", "web")
    assert result.status == status, result.err
    assert "step 2 of " in result.err
    assert ("made no progress" in result.err) == bool(status)


@pytest.mark.parametrize("image", ["crashes:1", "completes:1"])
def test_a_crash_loop_ends_the_wait(cluster, image):
    result = run(cluster, f"{CREATE} --restart-condition any --restart-delay 25s {image}")
    assert result.status == 9
    assert "web did not converge: its tasks keep ending" in result.err


def test_a_slow_start_after_one_failure_is_waited_for(cluster):
    """The first pull fails, and the second takes minutes."""
    command = cluster.start(*f"{CREATE} reg.example/app:1".split())
    registry = cluster.world.registry
    registry.delays["reg.example"] = 200
    cluster.until(lambda: "No such image" in command.err, 250)
    registry.push("reg.example/app:1")
    assert cluster.finish(command).status == 0


def test_waiting_for_a_task_that_never_listens_fails(cluster):
    result = run(cluster, f"{CREATE} --route shop.test,port=80 --ready-timeout 30s deaf:1")
    assert result.status == 9
    assert "web made no progress" in result.err
    assert "it does not listen at port 80" in result.err


def test_a_command_waits_until_the_update_itself_gives_up_on_tasks_that_never_listen(cluster):
    options = "--replicas 3 --ready-timeout 30s --update-failure-action continue"
    start(cluster, f"--route shop.test,port=80 --update-order start-first {options}")
    result = run(cluster, "service update --image deaf:1 web")
    assert "it does not listen at port 80" in result.err
    assert "web did not converge: " in result.err
    assert "made no progress" not in result.err
