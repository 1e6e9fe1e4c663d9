"""stack deploy, ls, ps, services, rm, validate, config against a fake daemon."""

import json
from pathlib import Path

import msgspec
import pytest
from swarmlet.api.core.shapes import service_spec_to_json, strip_client_defaults
from swarmlet.cli.common.api_objects import ApiService, decode
from swarmlet.cli.service import wait
from swarmlet.cli.stacks.changes import preserve_unmanaged_fields, runs_again
from swarmlet.cli.stacks.deploy import describe_published_ports
from swarmlet.model.json_types import Json
from swarmlet.model.spec_diff import comparable
from swarmlet.model.specs import ServiceSpec

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Pieces
from tests.unit.stack.stacks import stack_of

SHOP = """
services:
  web: {image: "nginx:1.29", deploy: {replicas: 2}}
  db: {image: "postgres:17"}
"""
NAMESPACE = {"com.docker.stack.namespace": "shop"}


@pytest.fixture
def shop(tmp_path):
    path = tmp_path / "shop.yml"
    path.write_text(SHOP)
    return str(path)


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


def _running(api: FakeApi, *members: Json, age: float = 3) -> None:
    """Serve these services, with tasks that have run for ``age`` seconds."""
    api.on("GET /services", list(members))
    tasks = {m["ID"]: _tasks(m, age) for m in members}
    for member in members:
        api.on(f"GET /services/{member['ID']}", member)
        api.on(f"POST /services/{member['ID']}/update", {"Warnings": None})
        api.on(f"DELETE /services/{member['ID']}", None)
    api.on(f"DELETE /networks/{swarm.network('shop_default')['Id']}", (204, None))
    every = [task for member_tasks in tasks.values() for task in member_tasks]
    api.on(
        "GET /tasks",
        lambda r: tasks[r.filters["service"][0]] if "_up-to-date" in r.filters else every,
    )


def _tasks(member: Json, age: float = 3) -> list[Json]:
    count = member["Spec"]["Mode"]["Replicated"]["Replicas"]
    return [swarm.task(member, slot + 1, age=age) for slot in range(count)]


def _service_writes(api: FakeApi) -> list[Json]:
    return [r for r in api.requests if r.method == "POST" and not r.path.startswith("/swarmlet/")]


def _shop() -> tuple[Json, Json]:
    return _member("web", "nginx:1.29", replicas=2), _member("db", "postgres:17")


def test_deploy_creates_and_waits(api, cli, shop):
    web, db = _shop()
    _running(api, web, db)
    api.on("GET /services", [])
    created = iter([web, db])
    api.on("POST /services/create", lambda _: (201, {"ID": next(created)["ID"]}))
    result = cli("stack", "deploy", "--resolve-image", "never", "-c", shop, "shop")
    assert result.status == 0
    assert result.out == ""
    assert result.err.splitlines() == [
        "service shop_web  created",
        "service shop_db  created",
        "service shop_web: 2/2  running",
        "service shop_db: 1/1  running",
        "checking for 5 s that the tasks keep running",
        "service shop_web: 2/2 converged",
        "service shop_db: 1/1 converged",
        "shop: 2 services converged in 5 s",
    ]
    first, _ = api.sent("POST /services/create")
    assert first.body["Name"] == "shop_web"
    assert first.body["Labels"] == NAMESPACE | {"com.docker.stack.image": "nginx:1.29"}


@pytest.mark.parametrize("depends", ["", ", depends_on: {web: {condition: service_healthy}}"])
@pytest.mark.parametrize("image", ["nginx:1.29", "nginx:1.28"], ids=["unchanged", "updated"])
@pytest.mark.parametrize(
    ("options", "status"), [((), 0), (("--timeout=20s",), 9), (("--timeout=10m",), 9)]
)
def test_deploy_waits_for_an_unschedulable_replica_only_with_an_explicit_timeout(
    api, cli, shop, monkeypatch, *, depends, image, options, status
):
    Path(shop).write_text(SHOP.replace('"postgres:17"', f'"postgres:17"{depends}'))
    web, db = _member("web", image, replicas=2), _member("db", "postgres:17")
    if image != "nginx:1.29":
        web |= {"UpdateStatus": {"State": "completed"}, "PreviousSpec": web["Spec"]}
    no_place = swarm.reason("no-place", "shop_web.2", "no suitable node")
    _running(api, swarm.health(web, "waiting", no_place), swarm.health(db, "running"))
    monkeypatch.setattr(wait, "POLL", 5)
    result = cli("stack", "deploy", "--resolve-image=never", *options, "-c", shop, "shop")
    assert result.status == status, result.err
    assert "shop_web.2: no suitable node" in result.err
    assert ("shop_db depends on it and was not changed" in result.err) == bool(depends and status)


def test_a_timeout_waits_for_all_replicas_of_a_service_that_was_once_rolled_back(api, cli, shop):
    web, db = _shop()
    web["UpdateStatus"] = {"State": "rollback_completed"}
    no_place = swarm.reason("no-place", "shop_web.2", "no suitable node")
    _running(api, swarm.health(web, "waiting", no_place, RolledBackByItself=True), db)
    result = cli("stack", "deploy", "--resolve-image=never", "--timeout=20s", "-c", shop, "shop")
    assert result.status == 9
    assert "shop_web did not converge within 20 s: 1 of 2 tasks run" in result.err


@pytest.mark.parametrize("options", [("-d",), ("-d", "--quiet"), ("--dry-run",)])
@pytest.mark.parametrize("manager_warns", [False, True])
def test_deploy_warns_if_a_mount_changes_to_another_volume(api, cli, shop, options, manager_warns):
    """The warning appears once, whether or not the manager sends it too."""
    Path(shop).write_text(
        "services: {db: {image: 'postgres:17', volumes: ['data:/data']}}\nvolumes: {data: {}}"
    )
    db = _member("db", "postgres:17")
    mount = {"Type": "volume", "Source": "app_data", "Target": "/data"}
    db["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = [mount]
    _running(api, db)
    warning = (
        "service shop_db: /data changes from volume app_data to volume shop_data; "
        "the data is not copied: if you still need it, mount it again"
    )
    api.on(f"POST /services/{db['ID']}/update", {"Warnings": [warning] if manager_warns else None})
    result = cli("stack", "deploy", "--resolve-image=never", *options, "-c", shop, "shop")
    assert result.status == 0, result.err
    assert result.err.splitlines().count(f"warning: {warning}") == 1


def test_deploy_reports_that_a_canary_release_awaits_promotion(api, cli, shop):
    web, db = _shop()
    web["UpdateStatus"] = {"State": "updating", "Message": "step 1 of 1 (5%) waits for promotion"}
    release = {"Blocked": False, "AwaitsPromotion": True}
    _running(api, swarm.health(web, "updating", running=2, Release=release), db)
    result = cli("stack", "deploy", "--resolve-image", "never", "-c", shop, "shop")
    assert result.status == 0
    assert result.err.splitlines()[-3:] == [
        "to go on with the release: swarmlet service promote shop_web",
        "service shop_db: 1/1 converged",
        "shop: waits for the promotion of shop_web",
    ]


def test_deploying_the_same_again_changes_nothing(api, cli, shop):
    """No update is sent, and tasks that have run for long need no monitor time."""
    _running(api, *_shop(), age=60)
    result = cli("stack", "deploy", "-c", shop, "shop")
    assert result.status == 0
    assert result.err.count("unchanged") == 2
    assert cli.now == 0
    assert not _service_writes(api)


@pytest.mark.parametrize(
    ("rerun", "effect"), [("always", "would run again"), ("on-change", "unchanged")]
)
def test_job_reruns_at_each_deployment_unless_rerun_is_on_change(api, cli, tmp_path, rerun, effect):
    path = tmp_path / "job.yml"
    path.write_text(
        "services: {web: {image: 'nginx:1.29', deploy: {mode: replicated-job, x-swarmlet: "
        f"{{job: {{rerun: {rerun}}}}}}}}}}}"
    )
    service = _member("web", "nginx:1.29")
    service["Spec"]["Labels"] = {**service["Spec"]["Labels"], "swarmlet.job.rerun": rerun}
    service["Spec"]["Mode"] = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
    api.on("GET /services", [service])
    result = cli("stack", "deploy", "--dry-run", "--resolve-image=never", "-c", str(path), "shop")
    assert result.out == f"service shop_web  {effect}\n"


def test_unchanged_deploy_still_checks_that_just_started_tasks_keep_running(
    api, cli, shop, monkeypatch
):
    """An interrupted deployment is often repeated at once."""
    # The age of tasks is real time, and must not pass the monitor time while this test runs.
    monkeypatch.setattr("swarmlet.cli.service.wait.MONITOR", 3600.0)
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 1000.0)
    _running(api, *_shop(), age=1)
    assert "keep running" in cli("stack", "deploy", "-c", shop, "shop").err


def test_earlier_rollback_does_not_fail_an_unchanged_deployment(api, cli, shop):
    web, db = _shop()
    web["UpdateStatus"] = {"State": "rollback_completed", "Message": "rollback completed"}
    _running(api, web, db)
    assert cli("stack", "deploy", "-c", shop, "shop").status == 0


def test_deploy_resumes_a_paused_update(api, cli, shop):
    """Users fix the cause, and deploy the same file again."""
    web, db = _shop()
    web["UpdateStatus"] = {"State": "paused", "Message": "update paused due to task x"}
    _running(api, web, db)
    assert cli("stack", "deploy", "-d", "-c", shop, "shop").status == 0
    assert api.sent(f"POST /services/{web['ID']}/update")
    assert not api.sent(f"POST /services/{db['ID']}/update")


def test_deploying_a_change_updates_that_service_only(api, cli, shop):
    web, db = _member("web", "nginx:1.28", replicas=2), _member("db", "postgres:17")
    _running(api, web, db)
    assert cli("stack", "deploy", "-d", "-c", shop, "shop").status == 0
    [sent] = _service_writes(api)
    assert sent.path == f"/services/{web['ID']}/update"
    assert sent.query == {"version": "11", "registryAuthFrom": "spec"}
    assert sent.body["TaskTemplate"]["ContainerSpec"]["Image"] == "nginx:1.29"


def test_deploy_retries_an_update_after_a_version_conflict(api, cli, shop):
    web, db = _member("web", "nginx:1.28", replicas=2), _member("db", "postgres:17")
    _running(api, web, db)
    answers = iter([(500, {"message": "update out of sequence", "code": "conflict"}), None])
    api.on(f"POST /services/{web['ID']}/update", lambda _: next(answers))
    assert cli("stack", "deploy", "-d", "-c", shop, "shop").status == 0


def test_image_keeps_its_digest_while_the_file_names_the_same_tag():
    before = _member("web", "nginx:1.29")["Spec"]
    before["TaskTemplate"]["ContainerSpec"]["Image"] = "nginx:1.29@sha256:abc"
    spec = _member("web", "nginx:1.29")["Spec"]
    assert preserve_unmanaged_fields(spec, before) == comparable(before)


#: A stack with partial sections that the server fills in, and zero values that it omits.
PARTIAL_SECTIONS = """
services:
  a:
    image: a
    ports: [80, {target: 81, mode: host}]
    healthcheck: {interval: 5s}
    volumes: [/x, {type: bind, source: /a, target: /b, bind: {create_host_path: false}}]
    secrets: [s]
    deploy:
      update_config: {parallelism: 2}
      rollback_config: {delay: 1s}
      restart_policy: {delay: 0s}
      resources: {limits: {cpus: "1"}}
  b:
    image: a
    stop_grace_period: 0s
    healthcheck: {retries: 0}
    depends_on: {c: {condition: service_completed_successfully}}
    deploy:
      replicas: 0
      update_config: {order: stop-first, failure_action: pause, delay: 0s, monitor: 0s}
      rollback_config: {}
      restart_policy: {max_attempts: 0}
  c: {image: a}
secrets: {s: {content: x}}
"""


def test_spec_returned_by_the_server_compares_equal_to_the_files():
    """Otherwise, deploying the same file again would update services."""
    for spec in stack_of(PARTIAL_SECTIONS).services:
        stored = strip_client_defaults(msgspec.convert(spec, ServiceSpec))
        shown = json.loads(msgspec.json.encode(service_spec_to_json(stored)))
        assert preserve_unmanaged_fields(spec, shown) == comparable(shown)


def test_second_deployment_keeps_parallelism_0():
    (spec,) = stack_of(
        "services: {a: {image: a, deploy: {update_config: {parallelism: 0}}}}"
    ).services
    assert preserve_unmanaged_fields(spec, spec)["UpdateConfig"] == {"Parallelism": 0}


def test_order_of_ports_is_ignored_in_comparisons():
    """Docker's client sorts them; others take the file's order."""
    web, dns, any_ = (
        {"PublishedPort": 80, "TargetPort": 8080},
        {"PublishedPort": 53},
        {"TargetPort": 9},
    )
    before = {"EndpointSpec": {"Ports": [web, dns, any_]}}
    assert comparable(before) == comparable({"EndpointSpec": {"Ports": [any_, dns, web]}})


def test_comparison_keeps_labels_and_zero_replicas_that_look_like_defaults():
    spec = {"Labels": {"Mode": "vip", "empty": ""}, "EndpointSpec": {"Mode": "vip"}, "X": 0}
    assert comparable(spec) == {"Labels": {"Mode": "vip", "empty": ""}}
    assert comparable({"Replicated": {"Replicas": 0}}) == {"Replicated": {"Replicas": 0}}


def test_services_removed_from_the_stack_file_are_listed_or_pruned(api, cli, shop):
    old = _member("old", "x")
    _running(api, *_shop(), old)
    assert "shop_old  is not in the file" in cli("stack", "deploy", "-d", "-c", shop, "shop").err
    assert not api.sent(f"DELETE /services/{old['ID']}")
    assert cli("stack", "deploy", "-d", "--prune", "-c", shop, "shop").status == 0
    assert api.sent(f"DELETE /services/{old['ID']}")
    api.on(f"DELETE /services/{old['ID']}", (404, {"message": "somebody else pruned it"}))
    assert cli("stack", "deploy", "-d", "--prune", "-c", shop, "shop").status == 0


@pytest.mark.parametrize(("image", "is_refused"), [("postgres:17", True), ("postgis:17", False)])
def test_a_renamed_service_never_writes_beside_its_old_self(api, cli, image, is_refused):
    old = _member("db", "postgres:16")
    old["Spec"]["Mode"] = {"Replicated": {"Replicas": 1}}
    mount = {"Type": "volume", "Source": "shop_data", "Target": "/d"}
    old["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = [mount]
    _running(api, old)
    api.on("POST /services/create", (201, {"ID": "x"}))
    text = f"{{services: {{pg: {{image: '{image}', volumes: ['data:/d/']}}}}, volumes: {{data: }}}}"
    how = ("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop")
    result = cli(*how, "--dry-run", stdin=text)
    assert ("shop_pg would write to volume shop_data beside shop_db" in result.err) is is_refused
    assert result.status == (8 if is_refused else 0)
    assert cli(*how, "--prune", stdin=text).status == 0
    changes = [r.path for r in api.requests if r.method != "GET" and r.path.startswith("/services")]
    assert changes == [f"/services/{old['ID']}", "/services/create"]


def _publishing(name: str, port: int) -> Json:
    service = _member(name, "x")
    service["Spec"]["EndpointSpec"] = {"Ports": [{"TargetPort": 80, "PublishedPort": port}]}
    return service


def test_port_of_another_stack_is_refused_before_anything_is_created(api, cli):
    theirs = _publishing("web", 80)
    theirs["Spec"] |= {"Name": "other_web", "Labels": {}}
    api.on("GET /services", lambda r: [] if r.filters else [theirs])
    text = "services: {api: {image: x}, web: {image: x, ports: ['80:80']}}"
    result = cli("stack", "deploy", "-c", "-", "shop", stdin=text)
    assert result.status == 8
    assert "port 80/tcp of shop_web is taken by other_web" in result.err
    assert not _service_writes(api)


def test_a_port_moves_from_one_service_to_another(api, cli):
    """The old owner is changed first, whatever the order in the file."""
    old, web = _publishing("old", 80), _publishing("web", 443)
    _running(api, old, web)
    api.on("POST /services/create", (201, {"ID": "x"}))
    text = "services: {proxy: {image: x, ports: ['443:80']}, web: {image: x, ports: ['80:80']}}"
    how = ("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop")
    result = cli(*how, stdin=text)
    assert result.status == 8
    assert "port 80/tcp of shop_web is taken by shop_old, which --prune would remove" in result.err
    result = cli(*how, "--prune", stdin=text)
    assert result.status == 0, result.err
    changes = [r.path for r in api.requests if r.method != "GET" and r.path.startswith("/services")]
    assert changes == [
        f"/services/{old['ID']}", f"/services/{web['ID']}/update", "/services/create"
    ]  # fmt: skip


def test_invalid_stack_file_lists_all_problems_and_deploys_nothing(api, cli):
    text = "services:\n  web:\n    image: x\n    depend_on: [a]\n    uts: host\n"
    result = cli("stack", "deploy", "-c", "-", "shop", stdin=text)
    assert result.status == 8
    assert result.err.splitlines() == [
        "stdin:4:5: services.web.depend_on: unknown key; did you mean depends_on?",
        "    4 |     depend_on: [a]",
        "      |     ^^^^^^^^^",
        "stdin:5:5: services.web.uts: not supported: services have no such setting",
        "    5 |     uts: host",
        "      |     ^^^",
        "error: 2 problems, nothing was deployed.",
        "  fix:  correct the file; the lines above say where",
        "  code: invalid   exit status 8",
    ]
    assert {request.method for request in api.requests} == {"GET"}


def test_a_stack_that_does_not_converge_names_the_task(api, cli, shop):
    web, db = _shop()
    _running(api, web, db)
    bad = swarm.task(db, 1, "failed", err="KeyError: 'DATABASE_URL'", desired="shutdown")
    api.on("GET /tasks", lambda r: [bad] if r.filters["service"] == [db["ID"]] else _tasks(web))
    result = cli("stack", "deploy", "--timeout", "1.4s", "-c", shop, "shop")
    assert result.status == 9
    assert "error: shop_db did not converge within 2 s: 0 of 1 tasks run" in result.err
    assert "why:  shop_db.1 on wrk-1: KeyError: 'DATABASE_URL'" in result.err


ORDERED = """
services:
  web: {image: "nginx:1.29", depends_on: [db]}
  db: {image: "postgres:17"}
"""


def test_deploy_waits_for_dependencies_before_their_dependents(api, cli):
    """With ``--detach`` too, where only the last services are not waited for."""
    web, db = _member("web", "nginx:1.29"), _member("db", "postgres:17")
    _running(api, web, db)
    api.on("GET /services", [])
    starting = swarm.task(db, 1, "preparing"), swarm.task(db, 1, "starting")
    answers = iter([[starting[0]], [starting[1]]])
    api.on("GET /tasks", lambda _: next(answers))
    created = iter([db, web])
    api.on("POST /services/create", lambda _: (201, {"ID": next(created)["ID"]}))
    result = cli(
        "stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop", stdin=ORDERED
    )
    assert result.status == 0
    assert result.err.splitlines() == [
        "service shop_db  created",
        "service shop_db: 0/1  1 preparing",
        "service shop_db: 0/1  1 starting",
        "service shop_web  created",
        "follow it with: swarmlet stack ps shop",
    ]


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
    ids=["field", "text of 0.4"],
)
def test_failure_that_the_cluster_saw_first_shows_the_log_of_its_task_once(
    api, cli, attempts, shown, blame
):
    web, db = _member("web", "nginx:1.28"), _member("db", "postgres:17")
    _running(api, web, db)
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


@pytest.mark.parametrize("options", [(), ("--quiet",)])
def test_failed_dependency_shows_its_log_and_leaves_dependents_unchanged(api, cli, options):
    web, db = _member("web", "nginx:1.28"), _member("db", "postgres:17")
    db["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "none"}
    _running(api, web, db)
    bad = swarm.task(db, 1, "failed", err="task: non-zero exit (1)")
    api.on("GET /tasks", lambda r: [bad] if r.filters.get("service") == [db["ID"]] else [])
    _serve_log(api, bad, "no space left")
    text = ORDERED.replace('17"}', '17", deploy: {restart_policy: {condition: none}}}')
    words = ("--resolve-image", "never", "-c", "-", "shop")
    result = cli(*options, "stack", "deploy", *words, stdin=text)
    assert result.status == 9
    assert "  | no space left" in result.err.splitlines()
    assert "shop_web depends on it and was not changed" in result.err
    assert not api.sent(f"POST /services/{web['ID']}/update")


def test_a_dry_run_says_what_would_be_done_and_does_nothing(api, cli):
    web, old = _member("web", "nginx:1.28"), _member("old", "x")
    _running(api, web, old)
    text = (
        "services:\n  web: {image: 'nginx:1.29'}\n  new: {image: a, networks: [n]}\nnetworks: {n: }"
    )
    options = ("stack", "deploy", "--resolve-image", "never", "--prune", "-c", "-", "shop")
    assert cli(*options, "--dry-run", stdin=text).out.splitlines() == [
        "network shop_n  would be created",
        "service shop_web  would be updated, its tasks would be replaced",
        "service shop_new  would be created",
        "service shop_old  would be removed",
    ]
    assert cli(*options, "--diff", stdin=text).out.splitlines()[2:8] == [
        "  Labels.com.docker.stack.image",
        '    - "nginx:1.28"',
        '    + "nginx:1.29"',
        "  TaskTemplate.ContainerSpec.Image",
        '    - "nginx:1.28"',
        '    + "nginx:1.29"',
    ]
    assert {request.method for request in api.requests} == {"GET"}


def test_forbidden_privileges_are_dropped_with_a_warning(api, cli):
    """Docker Swarm ignores them too."""
    _running(api, _member("web", "x"))
    text = "services: {web: {image: x, privileged: true, shm_size: 64m}}"
    options = ("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop")
    assert "service shop_web runs without privileged" in cli(*options, stdin=text).err
    [sent] = _service_writes(api)
    assert sent.body["TaskTemplate"]["ContainerSpec"]["Labels"]["swarmlet.shm-size"] == "64m"
    assert "swarmlet.privileged" not in sent.body["TaskTemplate"]["ContainerSpec"]["Labels"]


@pytest.mark.parametrize(
    ("status", "message", "ports", "labels"),
    [
        (404, "there is no stack shop", "'[::1]:80:80'", {"address": "::1"}),
        (404, "page not found", "'[2a00::1]:80:80'", {"ipv6": "false"}),
        (404, "page not found", "'[::1]:80:80'", {"address": "::1"}),  # which it refuses
        (501, "older", "'[::1]:80:80', '0.0.0.0:80:80'", {"ipv6": "false"}),
        (501, "older", "'[::1]:80:80', '127.0.0.1:80:80'", {"address": "127.0.0.1"}),
    ],
)
def test_older_managers_get_no_ipv6_address(api, cli, status, message, ports, labels):
    _running(api, _member("web", "x"))
    api.refuse("GET /swarmlet/stacks/shop/deployments", status, message)
    options = ("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop")
    result = cli(*options, stdin=f"services: {{web: {{image: x, ports: [{ports}]}}}}")
    [sent] = _service_writes(api)
    own = {k.split(".")[-1]: v for k, v in sent.body["Labels"].items() if "publish" in k}
    assert own == labels
    assert ("then deploy again" in result.err) is (labels != {"address": "::1"})


def test_stack_ls_services_and_ps_list_the_stack(api, cli):
    _running(api, *_shop())
    assert cli("stack", "ls").out.splitlines() == ["NAME   SERVICES", "shop   2"]
    assert [line.split()[1] for line in cli("stack", "services", "shop").out.splitlines()] == [
        "NAME",
        "shop_db",
        "shop_web",
    ]
    assert [line.split()[1] for line in cli("stack", "ps", "shop").out.splitlines()] == [
        "NAME",
        "shop_db.1",
        "shop_web.1",
        "shop_web.2",
    ]


@pytest.mark.parametrize("verb", ["ps", "services", "rm"])
def test_an_unknown_stack_is_exit_status_3(cli, verb):
    result = cli("stack", verb, "nope")
    assert result.status == 3
    assert "there is no stack nope" in result.err


def test_stack_rm_needs_yes_on_a_pipe(api, cli):
    _running(api, *_shop())
    result = cli("stack", "rm", "shop")
    assert result.status == 7
    assert "add --yes" in result.err
    assert not [r for r in api.requests if r.method == "DELETE"]


def test_rm_waits_until_the_last_container_stopped(api, cli):
    web, db = _shop()
    _running(api, web, db)
    answers = iter([[swarm.task(web, 1), swarm.task(db, 1, "shutdown")], []])
    api.on("GET /tasks", lambda _: next(answers))
    result = cli("stack", "rm", "--yes", "shop")
    assert result.status == 0
    assert result.out == "shop\n"
    assert result.err.splitlines() == [
        "Removing service shop_db",
        "Removing service shop_web",
        "stack shop: 1 task still stopping",
        "Removing network shop_default",
    ]


def test_rm_does_not_wait_for_a_node_that_is_down(api, cli):
    web, db = _shop()
    _running(api, web, db)
    api.on("GET /tasks", [swarm.task(web, 1)])
    api.on("GET /nodes", [swarm.node("mgr-1", state="down"), swarm.node("wrk-1", state="down")])
    result = cli("stack", "rm", "--yes", "shop")
    assert result.status == 0
    assert cli.now == 0


NETWORKS = """
services:
  web: {image: "nginx:1.29", networks: [front, theirs]}
networks:
  front: {internal: true}
  theirs: {external: true}
"""


def test_networks_come_before_services_and_are_named_by_identifier(api, cli):
    front, theirs = swarm.network("shop_front"), swarm.network("theirs")
    api.on("GET /networks/theirs", theirs)
    api.on("POST /networks/create", (201, {"Id": front["Id"], "Warning": "it rains"}))
    api.on("POST /services/create", (201, {"ID": "x"}))
    result = cli(
        *("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop"), stdin=NETWORKS
    )
    assert result.status == 0, result.err
    assert result.err.splitlines()[:3] == [
        "warning: it rains",
        "network shop_front  created",
        "service shop_web  created",
    ]
    [request] = api.sent("POST /networks/create")
    assert (request.body["Name"], request.body["Internal"]) == ("shop_front", True)
    [sent] = api.sent("POST /services/create")
    assert sent.body["TaskTemplate"]["Networks"] == [
        {"Target": front["Id"], "Aliases": ["web"]},
        {"Target": theirs["Id"], "Aliases": ["web"]},
    ]


def test_deploy_names_all_missing_external_objects(api, cli):
    result = cli("stack", "deploy", "-c", "-", "shop", stdin=NETWORKS)
    assert result.status == 3
    assert "network theirs does not exist, nothing was deployed" in result.err
    text = NETWORKS.replace("theirs]", "theirs], secrets: [key], configs: [page]")
    text += "secrets: {key: {external: true}}\nconfigs: {page: {external: true}}\n"
    result = cli("stack", "deploy", "-c", "-", "shop", stdin=text)
    assert "network theirs, secret key, config page do not exist, nothing was" in result.err
    assert "swarmlet network create theirs, swarmlet secret create key FILE" in result.err
    assert not _service_writes(api)


def test_existing_network_with_other_settings_is_kept_with_a_warning(api, cli):
    text = NETWORKS.replace("theirs", "back").replace("external", "attachable")
    nets = [swarm.network("shop_front"), swarm.network("shop_back") | {"Attachable": True}]
    api.on("GET /networks", nets)
    api.on("POST /services/create", (201, {"ID": "x"}))
    result = cli(
        *("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "shop"), stdin=text
    )
    assert result.status == 0
    assert "warning: network shop_front keeps its settings" in result.err
    assert "shop_back" not in result.err


def test_rm_removes_networks_after_services(api, cli):
    web, _ = _shop()
    network = swarm.network("shop_default")
    _running(api, web)
    api.refuse(
        f"DELETE /networks/{network['Id']}", 400, "in use by service other", code="precondition"
    )
    refused = cli("stack", "rm", "--yes", "--detach", "shop")
    assert refused.status == 1
    assert "in use by service other" in refused.err
    api.on("GET /services", [])
    api.on(f"DELETE /networks/{network['Id']}", (204, None))
    assert cli("stack", "rm", "--yes", "shop").err == "Removing network shop_default\n"
    paths = [r.path for r in api.requests if r.method == "DELETE"]
    history, removal = "/swarmlet/stacks/shop/deployments", f"/networks/{network['Id']}"
    assert paths == [f"/services/{web['ID']}", history, removal, history, removal]


NEVER_REACHED = """
services:
  web:
    image: nginx:1.29
    deploy: {restart_policy: {max_attempts: 3, delay: 2s, window: 5s}}
"""


def test_a_restart_limit_that_is_never_reached_is_warned_of_once(api, cli):
    """The warning has its position in the file, and the daemon's copy is skipped."""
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


def test_validate_and_config_need_no_daemon(cli, api, shop):
    assert cli("stack", "validate", shop).err == "valid: 2 services\n"
    assert cli("stack", "validate", "-c", shop).err == "valid: 2 services\n"
    assert cli("stack", "validate").status == 2
    assert "  web:\n    image: nginx:1.29\n" in cli("stack", "config", "-c", shop).out
    specs = json.loads(cli("--format", "json", "stack", "config", "-c", shop, "shop").out)
    assert [s["Name"] for s in specs] == ["shop_web", "shop_db"]
    assert not api.requests


def test_a_schedule_without_a_place_is_told_before_any_service_is_changed(cli, api, tmp_path):
    file = tmp_path / "data.yml"
    file.write_text("""\
services:
  web: {image: a}
  db: {image: a, volumes: ["rows:/d"], deploy: {x-swarmlet: {backup: {schedule: "@daily"}}}}
volumes: {rows: {}}
""")
    checked = cli("stack", "validate", str(file))
    assert "needs swarmlet.backup.to, unless the cluster's backups are on" in checked.err
    assert checked.status == 0
    api.on("GET /services", [])
    api.on("GET /swarmlet/cluster-backups", {"Place": ""})
    refused = cli("stack", "deploy", "-c", str(file), "shop")
    assert "shop_db: label swarmlet.backup.schedule needs swarmlet.backup.to" in refused.err
    assert {request.method for request in api.requests} == {"GET"}
    api.on("GET /swarmlet/cluster-backups", {"Place": "/backups"})
    assert "needs" not in cli("stack", "deploy", "--dry-run", "-c", str(file), "shop").err


def test_validate_says_where_the_default_volume_policy_cannot_apply(cli, tmp_path):
    file = tmp_path / "data.yml"
    file.write_text("""\
services:
  db: {image: a, volumes: ["rows:/d"]}
  web: {image: a, volumes: ["media:/d"], deploy: {replicas: 2}}
  cache: {image: a, volumes: ["media:/d"], deploy: {x-swarmlet: {volumes: {policy: none}}}}
  left: {image: a, volumes: ["both:/d"], deploy: {placement: {constraints: [node.role==worker]}}}
  right: {image: a, volumes: ["both:/d"], deploy: {placement: {constraints: [node.role!=worker]}}}
volumes: {rows: {}, media: {}, both: {}}
""")
    done = cli("stack", "validate", str(file))
    replicas, parted, verdict = done.err.splitlines()
    assert "services.web.volumes: several replicas are not kept with their volumes" in replicas
    assert "stack_left and stack_right do not share volume stack_both" in parted
    assert (done.status, verdict) == (0, "valid: 5 services")


def test_deploy_lists_the_ports_that_are_published_on_every_node():
    """Consecutive ports form a range, and ports in host mode are omitted."""
    ports = [
        *({"TargetPort": 80, "PublishedPort": port} for port in (8001, 8000, 8002)),
        {"TargetPort": 53, "PublishedPort": 53, "Protocol": "udp"},
        {"TargetPort": 81, "PublishedPort": 81, "PublishMode": "host"},
    ]
    web = swarm.service("shop_web") | {"Endpoint": {"Ports": ports}}
    assert [*describe_published_ports([decode(web, ApiService)])] == [
        "shop_web is published on ports 8000-8002, 53/udp of every node"
    ]


def test_stack_files_can_be_a_comma_list_and_use_the_stacks_name(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.yml").write_text("services: {web: {image: x}}")
    Path("b.yml").write_text("services: {web: {hostname: '${COMPOSE_PROJECT_NAME}-web'}}")
    assert "hostname: shop-web" in cli("stack", "config", "-c", "a.yml,b.yml", "shop").out
    unnamed = cli("stack", "config", "-c", "a.yml", "-c", "b.yml")
    assert "COMPOSE_PROJECT_NAME is not set" in unnamed.err
    Path("a.yml,b.yml").write_text("services: {one: {image: y}}")
    assert "one:" in cli("stack", "config", "-c", "a.yml,b.yml").out


@pytest.mark.parametrize(("enable", "runs"), [("true", False), ("false", True)])
def test_a_deploy_does_not_run_a_cronjob(enable, runs):
    labels = {"swarm.cronjob.enable": enable, "swarm.cronjob.schedule": "@hourly"}
    assert (
        runs_again(decode({"Mode": {"ReplicatedJob": {}}, "Labels": labels}, ServiceSpec)) is runs
    )
