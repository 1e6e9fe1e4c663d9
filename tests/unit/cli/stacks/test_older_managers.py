"""What ``stack deploy`` makes of the answers of earlier releases."""

import pytest
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Pieces

NAMESPACE = {"com.docker.stack.namespace": "shop"}


def _member(name: str, image: str, **how: Json) -> Json:
    """A service of the stack as the API returns it, with defaults filled in."""
    service = swarm.service(f"shop_{name}", image=image, **how)
    service["Spec"]["Labels"] = NAMESPACE | {"com.docker.stack.image": image}
    service["Spec"]["TaskTemplate"] = {
        "ContainerSpec": {"Image": image, "Labels": NAMESPACE, "Isolation": "default"},
        "Placement": {},
        "Networks": [{"Target": swarm.network("shop_default")["Id"], "Aliases": [name]}],
        "ForceUpdate": 0,
        "Runtime": "container",
    }
    return service


def _serve(api: FakeApi, *members: Json) -> None:
    api.on("GET /services", list(members))
    for member in members:
        api.on(f"GET /services/{member['ID']}", member)
        api.on(f"POST /services/{member['ID']}/update", {"Warnings": None})


ORDERED = """
services:
  web: {image: "nginx:1.29", depends_on: [db]}
  db: {image: "postgres:17"}
"""


def _serve_log(api, task, text):
    api.on(f"GET /tasks/{task['ID']}", task)
    line = f"2026-01-01T00:00:00Z com.docker.swarm.task.id={task['ID']} {text}\n".encode()
    api.on(f"GET /tasks/{task['ID']}/logs", Pieces([b"\2\0\0\0" + len(line).to_bytes(4) + line]))


@pytest.mark.parametrize(
    ("attempts", "shown"),
    [
        ([("failed", 30), ("failed", 20), ("shutdown", 10), ("running", 5)], ["failed 20"]),
        ([("complete", 20), ("shutdown", 10)], ["complete 20"]),
        ([("failed", 90), ("shutdown", 20), ("running", 5)], ["shutdown 20"]),
        ([("failed", 90), ("running", 5)], []),
    ],
)
@pytest.mark.parametrize(
    "blame",
    [{"Message": "shop_web is fine", "FailedService": "shop_db"}, {"Message": "shop_db: x"}],
    ids=["field of 0.5", "text of 0.4"],
)
def test_failure_that_the_cluster_saw_first_shows_the_log_of_its_task_once(
    api, cli, attempts, shown, blame
):
    web, db = _member("web", "nginx:1.28"), _member("db", "postgres:17")
    _serve(api, web, db)
    tasks = {"shop_web": [swarm.task(web, 1, "failed", desired="shutdown")], "shop_db": []}
    for state, age in attempts:
        desired = "running" if state == "running" else "shutdown"
        tasks["shop_db"].append(swarm.task(db, 1, state, age=age, desired=desired, number=age))
        _serve_log(api, tasks["shop_db"][-1], f"{state} {age}")
    api.on("GET /tasks", lambda r: [t for name in r.filters["service"] for t in tasks[name]])
    crash = swarm.reason("failing", "shop_db.1", "exit (1)", state="failed")
    _serve_log(api, tasks["shop_db"][0] | {"ID": crash["TaskID"]}, "seen by the wait")
    api.on(f"GET /services/{db['ID']}", swarm.health(db, "failing", crash, running=0))
    failed = {"State": "failed", "Version": 2, "StartedAt": swarm.ago(60), **blame}
    path = "/swarmlet/stacks/shop/deployments"
    api.on(f"POST {path}", {"ID": "d"})
    api.on(f"POST {path}/d", {})
    api.on(f"GET {path}/d", failed)
    api.refuse(f"GET {path}", 500, "the rollback is no part of this test")
    words = ("--atomic", "--resolve-image", "never", "-c", "-", "shop")
    result = cli("--quiet", "stack", "deploy", *words, stdin=ORDERED)
    assert result.status == 9
    assert [line[4:] for line in result.err.splitlines() if line.startswith("  | ")] == shown
    assert "  why:  shop_db.1: exit (1)\n" in result.err


NEVER_REACHED = """
services:
  web:
    image: nginx:1.29
    deploy: {restart_policy: {max_attempts: 3, delay: 2s, window: 5s}}
"""


def test_an_older_managers_warning_is_skipped_only_if_the_file_has_already_caused_it(api, cli):
    line = (
        "warning: stdin:5:67: services.web.deploy.restart_policy.window: "
        "the limit of 3 restarts is never reached: "
    )
    result = cli("stack", "validate", "-c", "-", stdin=NEVER_REACHED)
    assert result.status == 0
    assert result.err.startswith(line)
    words = result.err.splitlines()[0].partition("window: ")[2]
    warnings = [f"TaskTemplate.RestartPolicy.Window: {words}", "UpdateConfig.Order: other"]
    api.on("POST /services/create", (201, {"ID": "x", "Warnings": warnings}))
    deploy = ("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop")
    warned = [
        text for text in cli(*deploy, stdin=NEVER_REACHED).err.splitlines() if "warning" in text
    ]
    assert [text.partition("reached")[0] for text in warned] == [
        line.partition("reached")[0],
        "warning: UpdateConfig.Order: other",
    ]
