"""``service why`` and waits show failing health checks, and no line contradicts another."""

import math
import re

import pytest

from tests.commands.service.helpers import create, health, run, skip_time, start, tasks, update, why

CHECKED = "--health-cmd true --health-interval 1s"
PATIENT = f"{CHECKED} --health-retries 1000"
CHECK = "health check failed (exit code 1): connection refused"
CONSEQUENCE = "A task whose health check keeps failing after its start period is stopped."


def stop_listening(cluster):
    [container] = cluster.machines["n1"].engine.running("web")
    container["RunsSince"] = math.inf


def until_a_check_fails(cluster):
    cluster.until(lambda: health(cluster).get("FailingChecks"))


def until_update_is(cluster, state):
    cluster.until(
        lambda: cluster.get("/services/web").get("UpdateStatus", {}).get("State") == state
    )


def test_why_shows_the_failing_health_check_of_a_task_that_starts(cluster):
    create(cluster, PATIENT, image="deaf:1")
    until_a_check_fails(cluster)
    assert why(cluster) == [
        "web: 0 of 1 tasks run.",
        "Other tasks: 1 starting.",
        f"  web.1 on n1: {CHECK}",
        CONSEQUENCE,
    ]


def test_why_shows_a_failing_health_check_before_the_task_is_stopped(cluster):
    start(cluster, PATIENT)
    stop_listening(cluster)
    until_a_check_fails(cluster)
    assert why(cluster) == ["web: 1 of 1 tasks run.", f"  web.1 on n1: {CHECK}", CONSEQUENCE]


def test_the_failing_check_of_a_scheduled_job_is_shown(cluster):
    create(cluster, f"{PATIENT} --mode replicated-job --schedule '* * * * *'", image="deaf:1")
    until_a_check_fails(cluster)
    _, check, schedule, *_ = why(cluster)
    assert check == f"  web.0 on n1: {CHECK}"
    assert schedule.startswith("Schedule: ")


def test_why_prints_a_health_check_error_once_if_it_also_ended_the_previous_task(cluster):
    create(cluster, f"{CHECKED} --health-retries 15", image="deaf:1")
    cluster.until(lambda: tasks(cluster, state="failed"))
    until_a_check_fails(cluster)
    assert sum(line.startswith("  web.1") and CHECK in line for line in why(cluster)) == 1


def test_why_prints_a_failing_check_beside_another_failure_of_the_previous_task(cluster):
    start(cluster, PATIENT)
    engine = cluster.machines["n1"].engine
    engine.end(engine.running("web")[0]["Id"], 3)
    cluster.until(lambda: engine.running("web"))
    stop_listening(cluster)
    until_a_check_fails(cluster)
    assert [line for line in why(cluster) if line.startswith("  web.1")] == [
        "  web.1 on n1: task: non-zero exit (3)",
        f"  web.1 on n1: {CHECK}",
    ]


def test_timeout_of_service_create_shows_the_failing_health_check(cluster):
    result = run(cluster, f"service create -q --timeout 10s --name web {PATIENT} deaf:1")
    assert result.status == 9
    assert f"  why:  web.1 on n1: {CHECK}\n" in result.err


def test_a_waiting_command_calls_a_task_still_starting_until_its_check_passes(cluster):
    result = run(cluster, f"service create --timeout 10s --name web {PATIENT} deaf:1")
    assert f"  web.1 on n1: still starting ({CHECK})\n" in result.err


def test_successful_service_create_warns_of_a_failing_health_check(cluster):
    line = f"service create --name web --update-monitor 15s {PATIENT} serves:1"
    command = cluster.start(*line.split())
    cluster.until(lambda: "checking for" in command.err)
    stop_listening(cluster)
    assert f"warning: web.1 on n1: {CHECK}\n" in cluster.finish(command).err


def test_task_why_and_task_ls_show_the_failed_health_check(cluster, cli):
    create(cluster, PATIENT, image="deaf:1")
    until_a_check_fails(cluster)
    [container] = cluster.machines["n1"].engine.running("web")
    assert cli("task", "why", "web.1").out.endswith(
        f"  {CHECK}\nContainer {container['Id'][:12]}\n"
    )
    assert CHECK in cli("task", "ls").out


def test_task_ls_shows_the_failed_health_check_once_before_the_last_log_lines(cluster, cli):
    cluster.machines["n1"].engine.logs.greetings["deaf:1"] = "bye\n"
    create(cluster, f"{CHECKED} --restart-condition none", image="deaf:1")
    cluster.until(lambda: tasks(cluster, state="failed"))
    error = "task: non-zero exit (143): dockerexec: unhealthy container"
    assert f'"{CHECK}; {error}: bye"' in cli("task", "ls", "--no-trunc").out


def test_task_why_prints_state_duration_and_error(cluster, cli):
    create(cluster, "--restart-condition none", image="crashes:1")
    [task] = cluster.until(lambda: tasks(cluster, state="failed"))
    skip_time(cluster, 3 * 3600)
    output = cli("task", "why", task["ID"]).out
    assert "web.1" in output
    assert "It has been failed for 3 hours." in output
    assert "non-zero exit (1)" in output


def test_why_does_not_say_that_a_paused_update_is_in_progress(cluster):
    start(cluster, "--update-failure-action pause --update-order start-first")
    update(cluster, "--image missing:1")
    until_update_is(cluster, "paused")
    text = "\n".join(why(cluster))
    assert "web: 1 of 1 tasks run.\nThe update was paused: task " in text
    assert "in progress" not in text
    assert "being updated" not in text


@pytest.fixture
def bad_update(cluster):
    start(cluster, "--update-failure-action rollback --update-order stop-first")
    update(cluster, "--image crashes:1")


def test_a_rollback_is_not_called_an_update(cluster, bad_update):
    until_update_is(cluster, "rollback_started")
    text = "\n".join(why(cluster))
    assert " of 1 tasks run.\nIt is being rolled back: task " in text
    assert "being updated" not in text


def test_why_reports_an_automatic_rollback_and_the_failure_that_caused_it(cluster, bad_update):
    until_update_is(cluster, "rollback_completed")
    lines = why(cluster)
    assert lines[lines.index("web: 1 of 1 tasks run.") + 1 :][:2] == [
        "Its last update was rolled back, so it has the version from before. The last failure was:",
        "  web.1 on n1: task: non-zero exit (1)",
    ]


def test_a_wait_names_the_budget_that_holds_the_update(cluster):
    start(cluster, "--replicas 2 --min-available 2 --update-order stop-first")
    result = run(cluster, "service update --timeout 3s --image serves:2 web")
    reason = health(cluster)["Verdict"]["BudgetWait"]
    assert "must serve" in reason
    assert f"service web: 0/2  {reason}\n" in result.err


def test_why_prints_task_counts_and_the_schedulers_reason(cluster):
    start(cluster, "--replicas-max-per-node 1")
    update(cluster, "--replicas 2")
    cluster.until(lambda: health(cluster)["Reasons"])
    assert why(cluster) == [
        "web: 1 of 2 tasks run.",
        "Other tasks: 1 pending.",
        "  web.2: no suitable node (max replicas per node limit exceed)",
    ]


def test_why_names_the_requirement_that_no_node_meets(cluster):
    create(cluster, "--constraint node.labels.disk==ssd")
    cluster.until(lambda: health(cluster)["Reasons"])
    assert "    no node meets node.labels.disk==ssd" in why(cluster)


def test_equal_warnings_of_running_tasks_are_printed_once(cluster, cli):
    """Both ``service why`` and the end of a wait print them."""
    cluster.machines["n1"].engine.create_volume("data", {})
    start(cluster, "--replicas 2 --mount src=data,dst=/data,volume-opt=device=/a")
    remark = "volume data already exists with other options (device)"
    headline, remarked, *notes = why(cluster)
    assert remark not in "".join(notes)
    assert headline == "web: 2 of 2 tasks run."
    assert remarked.startswith(f"  web on n1: {remark}")
    assert cli("service", "scale", "web=2").err.count(remark) == 1


def test_sidecar_without_tasks_is_not_reported_as_running_as_asked(cluster):
    create(cluster, "--replicas 0", name="vpn")
    create(cluster, "--label swarmlet.sidecar.of=vpn")
    assert why(cluster)[0] == "web is without tasks, because vpn has none."


def test_why_mentions_tasks_on_a_node_that_is_down(make_cluster):
    cluster = make_cluster(workers=1)
    start(cluster, "--replicas 2")
    cluster.machines["n2"].power_off()
    cluster.until(lambda: health(cluster)["UnheardNodes"] and health(cluster)["Converged"])
    assert why(cluster) == [
        "web runs as asked: 2 of 2 tasks run.",
        "Node n2 is down, but may still run 1 task.",
        "When the node returns, one task remains in each slot.",
    ]


def test_why_counts_a_task_that_ended_as_one_that_does_not_run(cluster):
    create(cluster, "--restart-condition on-failure", image="completes:1")
    cluster.until(lambda: health(cluster)["State"] == "ended")
    assert why(cluster) == [
        "web: 0 of 1 tasks run.",
        "Other tasks: 1 complete.",
        "  web.1 ended with exit code 0; its restart condition is on-failure",
    ]


def test_why_names_the_port_that_a_start_first_update_waits_for(cluster):
    start(cluster, "--update-order start-first -p published=8080,target=80,mode=host")
    update(cluster, "--image serves:2")
    cluster.until(lambda: health(cluster)["Reasons"])
    cluster.sleep(2)
    headline, state, *rest = why(cluster)
    assert headline == "web: 1 of 1 tasks run."
    assert re.fullmatch(r"It is being updated: .*waiting for task \S+: no suitable node.*", state)
    assert rest[:3] == [
        "  web.1: no suitable node (host-mode port already in use on 1 node)",
        "Its update order is start-first: a new task needs room beside the old one.",
        "To stop the old task first: swarmlet service update --update-order stop-first web",
    ]


def test_why_does_not_advise_stop_first_if_constraints_exclude_all_nodes(cluster):
    start(cluster, "--update-order start-first")
    update(cluster, "--constraint-add node.role==worker")
    cluster.until(lambda: health(cluster)["Reasons"])
    text = "\n".join(why(cluster))
    assert "web: 1 of 1 tasks run." in text
    assert "web.1: no suitable node (scheduling constraints not satisfied on 1 node)" in text
    assert "stop-first" not in text
