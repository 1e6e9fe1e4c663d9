"""``service why`` and waits show failing health checks, and no line contradicts another."""

import pytest

from tests.fakes import swarm

CHECK = "health check failed (exit code 127): sh: curl: not found"
UNHEALTHY = f"{CHECK}; task: non-zero exit (143): dockerexec: unhealthy container"
FAILING_CHECK = swarm.reason("check-fails", "web.1", CHECK, state="starting")
FAILURE = swarm.reason("failing", "web.1", UNHEALTHY, state="failed")
CONSEQUENCE = "A task whose health check keeps failing after its start period is stopped."


def serve(api, state, *reasons, update=None, replicas=1, **health):
    web = swarm.service("web", replicas=replicas)
    if update:
        web["UpdateStatus"] = {"State": update, "Message": "its message"}
    shown = swarm.health(web, state, *reasons, **health)
    for name in ("web", web["ID"]):
        api.on(f"GET /services/{name}", shown)
    api.on("POST /services/create", {"ID": web["ID"]})


def why(cli):
    return cli("service", "why", "web").out.splitlines()


@pytest.mark.parametrize(("state", "running"), [("starting", 0), ("running", 1)])
def test_why_shows_a_failing_health_check_before_the_task_is_stopped(api, cli, state, running):
    serve(api, state, running=running, FailingChecks=[FAILING_CHECK])
    assert why(cli) == [f"web: {running} of 1 tasks run.", f"  web.1: {CHECK}", CONSEQUENCE]


def test_the_failing_check_of_a_scheduled_job_is_shown(api, cli):
    serve(api, "scheduled", FailingChecks=[FAILING_CHECK])
    assert why(cli)[1:] == [f"  web.1: {CHECK}"]


def test_why_prints_a_health_check_error_once_if_it_also_ended_the_previous_task(api, cli):
    serve(api, "starting", FAILURE, running=0, FailingChecks=[FAILING_CHECK])
    assert "\n".join(why(cli)).count(CHECK) == 1


def test_timeout_of_service_create_shows_the_failing_health_check(api, cli):
    serve(api, "starting", running=0, FailingChecks=[FAILING_CHECK])
    result = cli("service", "create", "-q", "--timeout", "5s", "--name", "web", "nginx")
    assert result.status == 9
    assert f"  why:  web.1: {CHECK}\n" in result.err


def test_successful_service_create_warns_of_a_failing_health_check(api, cli):
    serve(api, "running", FailingChecks=[FAILING_CHECK])
    assert f"warning: web.1: {CHECK}\n" in cli("service", "create", "--name", "web", "nginx").err


def test_a_paused_update_is_not_in_progress(api, cli):
    serve(api, "paused", update="paused")
    assert why(cli) == ["web: 1 of 1 tasks run.", "The update was paused: its message."]


def test_a_rollback_is_not_called_an_update(api, cli):
    serve(api, "updating", update="rollback_started", RolledBackByItself=True)
    assert why(cli) == ["web: 1 of 1 tasks run.", "It is being rolled back: its message."]


def test_why_reports_an_automatic_rollback_and_the_failure_that_caused_it(api, cli):
    serve(api, "running", FAILURE, update="rollback_completed", RolledBackByItself=True)
    assert why(cli) == [
        "web: 1 of 1 tasks run.",
        "Its last update was rolled back, so it has the version from before. The last failure was:",
        f"  web.1: {UNHEALTHY}",
    ]


@pytest.mark.parametrize(
    ("state", "health"),
    [
        ("starting", {"Notes": [{"Topic": "volume", "Message": "its move failed"}]}),
        ("starting", {"UnheardNodes": {"w9": 1}}),
    ],
)
def test_why_does_not_call_a_service_healthy_if_it_prints_a_warning(api, cli, state, health):
    serve(api, state, **health)
    text = "\n".join(why(cli))
    assert "no error" not in text
    assert "as asked" not in text


def test_task_why_and_task_ls_show_the_failed_health_check(api, cli):
    web = swarm.service("web")
    task = swarm.task(web, 1, "ready")
    task["Status"] |= {"FailedCheck": CHECK, "ContainerStatus": {"ContainerID": "c", "ExitCode": 0}}
    api.on(f"GET /tasks/{task['ID']}", task)
    api.on("GET /tasks", [task])
    assert cli("task", "why", task["ID"]).out.endswith(f"  {CHECK}\nContainer c\n")
    assert CHECK in cli("task", "ls").out


def test_task_ls_shows_the_failed_health_check_once_before_the_last_log_lines(
    api, cli, monkeypatch
):
    task = swarm.task(swarm.service("web"), 1, "failed", err="unhealthy")
    task["Status"]["FailedCheck"] = CHECK
    api.on("GET /tasks", [task])
    monkeypatch.setattr("swarmlet.cli.common.tasks.last_lines", lambda *_: ["bye"])
    assert f'"{CHECK}; unhealthy: bye"' in cli("task", "ls", "--no-trunc").out


def test_commands_show_the_managers_verdict_and_do_not_judge_again(api, cli):
    serve(api, "running", Verdict={"Failure": "it has no future"})
    assert why(cli) == ["web: 1 of 1 tasks run.", "It has no future."]
    result = cli("service", "create", "--name", "web", "nginx")
    assert result.status == 9
    assert "web did not converge: it has no future" in result.err
    serve(api, "running", update="completed", UpdatedTasks=0, Verdict={})
    assert cli("service", "create", "--name", "web", "nginx").status == 0
    serve(api, "running", update="completed", UpdatedTasks=0)  # swarmlet 0.4 has no verdict
    assert cli("service", "create", "--name", "web", "nginx").status == 9


def test_a_wait_names_the_budget_that_holds_the_update(api, cli):
    serve(api, "updating", update="updating", Verdict={"BudgetWait": "db needs it"})
    result = cli("service", "create", "--timeout", "1s", "--name", "web", "nginx")
    assert "service web: 0/1  db needs it\n" in result.err


@pytest.mark.parametrize(("errors", "lines"), [(["exit 1"], 1), (["exit 2"], 2), ([], 2)])
def test_a_failing_check_is_left_out_if_a_failure_has_the_same_error(api, cli, errors, lines):
    failure = FAILURE | {"Message": "some words", "CheckErrors": errors}
    check = FAILING_CHECK | {"Message": "other words", "CheckErrors": ["exit 1"]}
    serve(api, "starting", failure, running=0, FailingChecks=[check], Verdict={})
    assert sum(line.startswith("  web.1: ") for line in why(cli)) == lines


@pytest.mark.parametrize(
    ("fields", "is_advised"),
    [
        ({"Message": "other words", "LacksRoom": True}, True),
        ({"Message": "insufficient resources", "LacksRoom": False}, False),
        ({"Message": "no suitable node (insufficient resources on 1 node)"}, True),
        ({"Message": "no suitable node (unsupported platform on 1 node)"}, False),
    ],
)
def test_stop_first_is_advised_only_if_it_makes_room(api, cli, fields, is_advised):
    web = swarm.service("web", UpdateConfig={"Order": "start-first"})
    verdict = {"Verdict": {}} if "LacksRoom" in fields else {}  # swarmlet 0.4 sends neither
    reason = swarm.reason("no-place", "web.1") | fields
    api.on("GET /services/web", swarm.health(web, "updating", reason, **verdict))
    assert ("--update-order stop-first" in why(cli)[-1]) is is_advised
