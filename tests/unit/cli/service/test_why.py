"""``service why`` and waits with managers of other releases: without a verdict, or reworded."""

import pytest

from tests.fakes import swarm

CHECK = "health check failed (exit code 127): sh: curl: not found"
UNHEALTHY = f"{CHECK}; task: non-zero exit (143): dockerexec: unhealthy container"
FAILING_CHECK = swarm.reason("check-fails", "web.1", CHECK, state="starting")
FAILURE = swarm.reason("failing", "web.1", UNHEALTHY, state="failed")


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
def test_why_advises_stop_first_only_if_the_new_task_lacks_room_on_the_nodes(
    api, cli, fields, is_advised
):
    web = swarm.service("web", UpdateConfig={"Order": "start-first"})
    verdict = {"Verdict": {}} if "LacksRoom" in fields else {}  # swarmlet 0.4 sends neither
    reason = swarm.reason("no-place", "web.1") | fields
    api.on("GET /services/web", swarm.health(web, "updating", reason, **verdict))
    assert ("--update-order stop-first" in why(cli)[-1]) is is_advised
