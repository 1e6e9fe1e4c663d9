"""Requests, waits and output of the commands that change a service, and of ``service why``."""

import base64
import json
from collections.abc import Callable

import pytest
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Request
from tests.unit.cli.conftest import Cli


def _created(api: FakeApi, tasks: Callable[[Json], list[Json]] | None = None, **how: Json) -> Json:
    """Serve a service that can be created and updated; by default, its tasks run at once."""
    web = swarm.service("web", **how)
    api.on("POST /services/create", (201, {"ID": web["ID"]}))
    api.on(f"GET /services/{web['ID']}", web)
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": None})
    count = how.get("replicas", 1)
    api.on("GET /tasks", (tasks or (lambda s: [swarm.task(s, i + 1) for i in range(count)]))(web))
    return web


def _spec(api: FakeApi) -> Json:
    return api.sent("POST /services/create")[0].body


def test_create_prints_the_id_and_waits(api, cli):
    web = _created(api, replicas=2)
    api.on("GET /distribution/nginx:1.29/json", {"Descriptor": {"digest": f"sha256:{'a' * 64}"}})
    result = cli("service", "create", "--name", "web", "--replicas", "2", "nginx:1.29")
    assert result.status == 0
    assert result.out == f"{web['ID']}\n"
    assert result.err.splitlines() == [
        "service web: 2/2  running",
        "checking for 5 s that the tasks keep running",
        "service web: 2/2 converged",
    ]
    assert 5 <= cli.now < 6


def test_create_polls_tasks_if_an_old_manager_reports_no_service_health(api, cli):
    web = _created(api)
    cli("service", "create", "nginx")
    assert api.sent("GET /tasks")[0].filters == {"service": [web["ID"]], "_up-to-date": ["true"]}


def test_detached_create_does_not_wait(api, cli):
    _created(api)
    assert cli("service", "create", "-d", "--no-resolve-image", "nginx").err == ""
    assert not api.sent("GET /tasks")


FLAGS = [
    (["--name", "web"], {"Name": "web"}),
    (["--mode", "global"], {"Mode": {"Global": {}}}),
    (["--replicas", "3"], {"Mode": {"Replicated": {"Replicas": 3}}}),
    (["--label", "a=b", "-l", "c"], {"Labels": {"a": "b", "c": ""}}),
    (["-e", "A=b=c"], "Env", ["A=b=c"]),
    (["--container-label", "a=b"], "Labels", {"a": "b"}),
    (["--privileged", "--gpus", "2"], "Labels", {
        "swarmlet.privileged": "true", "swarmlet.gpus": "2"}),
    (["--device", "/dev/fuse", "--device", "/dev/a:/dev/b:r", "--shm-size", "1g"], "Labels", {
        "swarmlet.devices": "/dev/fuse,/dev/a:/dev/b:r", "swarmlet.shm-size": "1g"}),
    (["--user", "nobody"], "User", "nobody"),
    (["-u", "nobody", "--group", "a", "--group", "b"], "Groups", ["a", "b"]),
    (["-w", "/srv", "--oom-score-adj", "-5"], "OomScoreAdj", -5),
    (["-t", "--log-driver", "json-file", "--log-opt", "max-size=1m"], "LogDriver", {
        "Name": "json-file", "Options": {"max-size": "1m"}}),
    (["--workdir", "/srv"], "Dir", "/srv"),
    (["--hostname", "h"], "Hostname", "h"),
    (["--entrypoint", "sh -c 'a b'"], "Command", ["sh", "-c", "a b"]),
    (["--stop-signal", "SIGQUIT"], "StopSignal", "SIGQUIT"),
    (["--stop-grace-period", "1m30s"], "StopGracePeriod", 90_000_000_000),
    (["--init"], "Init", True),
    (["--no-init"], "Init", False),
    (["--read-only"], "ReadOnly", True),
    (["--cap-add", "net_admin"], "CapabilityAdd", ["CAP_NET_ADMIN"]),
    (["--cap-drop", "ALL"], "CapabilityDrop", ["ALL"]),
    (["--ulimit", "nofile=1024:2048"], "Ulimits", [
        {"Name": "nofile", "Soft": 1024, "Hard": 2048}]),
    (["--sysctl", "net.core.somaxconn=1"], "Sysctls", {"net.core.somaxconn": "1"}),
    (["--dns", "1.1.1.1", "--dns-search", "x"], "DNSConfig", {
        "Nameservers": ["1.1.1.1"], "Search": ["x"]}),
    (["--host", "db:10.0.0.5"], "Hosts", ["10.0.0.5 db"]),
    (["--no-healthcheck"], "Healthcheck", {"Test": ["NONE"]}),
    (["--health-cmd", "true", "--health-interval", "5s"], "Healthcheck", {
        "Test": ["CMD-SHELL", "true"], "Interval": 5_000_000_000}),
    (["--mount", "type=bind,src=/a,dst=/b,ro"], "Mounts", [
        {"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": True}]),
    (["--mount", "type=tmpfs,target=/t,tmpfs-size=1M,tmpfs-mode=1777"], "Mounts", [
        {"Type": "tmpfs", "Target": "/t",
         "TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 0o1777}}]),
    (["--limit-cpu", ".5", "--limit-memory", "64m", "--limit-pids", "9"], "Resources", {
        "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 9}}),
    (["--limit-memory", "64m", "--memory-swap", "1g", "--memory-swappiness", "0"], "Resources", {
        "Limits": {"MemoryBytes": 64 << 20}, "SwapBytes": 1 << 30, "MemorySwappiness": 0}),
    (["--memory-swap=-1", "--memory-swappiness=-1"], "Resources", {
        "SwapBytes": -1, "MemorySwappiness": -1}),
    (["--reserve-cpu", "1", "--reserve-memory", "1g"], "Resources", {
        "Reservations": {"NanoCPUs": 1_000_000_000, "MemoryBytes": 1 << 30}}),
    (["--generic-resource", "gpu=2", "--generic-resource", "ssd=1"], "Resources", {
        "Reservations": {"GenericResources": [
            {"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}},
            {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 1}}]}}),
    (["--constraint", "node.role == worker"], "Placement", {
        "Constraints": ["node.role == worker"]}),
    (["--placement-pref", "spread=node.labels.zone", "--replicas-max-per-node", "2"], "Placement", {
        "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}], "MaxReplicas": 2}),
    (["--restart-condition", "on-failure", "--restart-delay", "0s"], "RestartPolicy", {
        "Condition": "on-failure", "Delay": 0}),
    (["--update-parallelism", "2", "--update-order", "start-first"], {
        "UpdateConfig": {"Parallelism": 2, "Order": "start-first"}}),
    (["--rollback-failure-action", "continue"], {
        "RollbackConfig": {"FailureAction": "continue", "Parallelism": 1}}),
    (["--update-parallelism", "0", "--update-delay", "1s"], {
        "UpdateConfig": {"Parallelism": 0, "Delay": 1_000_000_000}}),
    (["-p", "published=8080,target=80,mode=host"], {"EndpointSpec": {"Ports": [
        {"Protocol": "tcp", "TargetPort": 80, "PublishMode": "host", "PublishedPort": 8080}]}}),
    (["-p", "8080:80/udp"], {"EndpointSpec": {"Ports": [
        {"Protocol": "udp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}]}}),
    (["-p", "80-81:80-81", "-p", "8080:80"], {"EndpointSpec": {"Ports": [
        {"Protocol": "tcp", "TargetPort": t, "PublishedPort": p, "PublishMode": "ingress"}
        for p, t in ((80, 80), (81, 81), (8080, 80))]}}),
    (["-p", "target=80-81,mode=host"], {"EndpointSpec": {"Ports": [
        {"Protocol": "tcp", "TargetPort": t, "PublishMode": "host"} for t in (80, 81)]}}),
    (["--endpoint-mode", "dnsrr"], {"EndpointSpec": {"Mode": "dnsrr"}}),
    (["--network", "a", "--network", "name=b,alias=x,alias=y"], "Networks", [
        {"Target": "a"}, {"Target": "b", "Aliases": ["x", "y"]}]),
]  # fmt: skip
_OUTSIDE = ("LogDriver", "Resources", "Placement", "RestartPolicy", "Networks")


@pytest.mark.parametrize("case", FLAGS, ids=lambda case: " ".join(case[0]))
def test_flags_become_dockers_fields(api, cli, case):
    _created(api)
    result = cli("service", "create", "-d", *case[0], "nginx", "sleep", "-v")
    assert result.status == 0, result.err
    spec = _spec(api)
    assert spec["TaskTemplate"]["ContainerSpec"]["Args"] == ["sleep", "-v"]
    if len(case) == 2:
        assert case[1].items() <= spec.items()
    elif case[1] in _OUTSIDE:
        assert spec["TaskTemplate"][case[1]] == case[2]
    else:
        assert spec["TaskTemplate"]["ContainerSpec"][case[1]] == case[2]


def test_env_option_overrides_the_env_file(api, cli, tmp_path):
    _created(api)
    file = tmp_path / "env"
    file.write_text("# comment\nA=1\n\nB=2\n")
    cli("service", "create", "-d", "--env-file", str(file), "-e", "B=3", "nginx")
    assert _spec(api)["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=1", "B=3"]


def test_with_registry_auth_sends_only_the_login_for_the_images_registry(
    api, cli, tmp_path, monkeypatch
):
    _created(api)
    auth = base64.b64encode(b"me:secret").decode()
    config = {"auths": {"reg.example:5000": {"auth": auth}}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    cli("service", "create", "-d", "--with-registry-auth", "reg.example:5000/x")
    cli("service", "create", "-d", "--with-registry-auth", "nginx")
    first, second = api.sent("POST /services/create")
    login = json.loads(base64.urlsafe_b64decode(first.headers["X-Registry-Auth"]))
    assert login["username"] == "me"
    assert "X-Registry-Auth" not in second.headers


def _update(api: FakeApi, cli: Cli, *args: str, **spec: Json) -> Json:
    web = _created(api, **spec)
    result = cli("service", "update", "-d", *args, "web")
    assert result.status == 0, result.err
    [sent] = api.sent(f"POST /services/{web['ID']}/update")
    assert sent.query["version"] == "11"
    return sent.body


def test_update_adds_and_removes_list_items(api, cli):
    container = {"Image": "nginx", "Env": ["A=1", "B=2"], "Mounts": [{"Target": "/x"}]}
    placement = {"Constraints": ["node.role == worker"]}
    template = {"ContainerSpec": container, "Placement": placement, "ForceUpdate": 3}
    body = _update(
        api,
        cli,
        *("--env-add", "B=3", "--env-rm", "A", "--mount-rm", "/x", "--image", "nginx:2"),
        *("--constraint-rm", "node.role==worker", "--label-add", "k=v", "--force"),
        TaskTemplate=template,
    )
    updated = body["TaskTemplate"]
    assert updated["ContainerSpec"] == {"Image": "nginx:2", "Env": ["B=3"], "Mounts": []}
    assert updated["Placement"] == {"Constraints": []}
    assert updated["ForceUpdate"] == 4
    assert body["Labels"] == {"k": "v"}


def test_update_changes_placement_preferences_and_generic_resources(api, cli):
    def over(*labels: str) -> Json:
        return {"Preferences": [{"Spread": {"SpreadDescriptor": label}} for label in labels]}

    def reserved(**numbers: int) -> Json:
        resources = [{"DiscreteResourceSpec": {"Kind": k, "Value": n}} for k, n in numbers.items()]
        return {"Reservations": {"GenericResources": resources}}

    template = {
        "ContainerSpec": {"Image": "nginx"},
        "Placement": over("node.labels.zone", "node.labels.rack"),
        "Resources": reserved(gpu=1, ssd=2),
    }
    body = _update(
        api,
        cli,
        *("--placement-pref-rm", "spread=node.labels.zone"),
        *("--placement-pref-add", "spread=engine.labels.power"),
        *("--generic-resource-rm", "gpu", "--generic-resource-add", "ssd=3"),
        TaskTemplate=template,
    )["TaskTemplate"]
    assert body["Placement"] == over("node.labels.rack", "engine.labels.power")
    assert body["Resources"] == reserved(ssd=3)


def test_update_removes_privilege_labels_from_service_and_containers(api, cli):
    given = {"swarmlet.privileged": "true", "swarmlet.gpus": "all", "a": "b"}
    body = _update(
        api,
        cli,
        *("--no-privileged", "--gpus", ""),
        Labels=given,
        TaskTemplate={"ContainerSpec": {"Image": "nginx", "Labels": given}},
    )
    assert body["Labels"] == body["TaskTemplate"]["ContainerSpec"]["Labels"] == {"a": "b"}


def test_update_without_an_option_for_a_field_keeps_it(api, cli):
    body = _update(api, cli, "--hostname", "h", UpdateConfig={"Parallelism": 2})
    assert body["UpdateConfig"] == {"Parallelism": 2}
    assert body["Mode"] == {"Replicated": {"Replicas": 1}}


def test_published_ports_are_removed_by_target(api, cli):
    ports = {"Ports": [{"TargetPort": 80, "Protocol": "tcp"}, {"TargetPort": 53}]}
    body = _update(api, cli, "--publish-rm", "80", EndpointSpec=ports)
    assert [p["TargetPort"] for p in body["EndpointSpec"]["Ports"]] == [53]


def test_scale_sends_the_replicas_and_waits_for_them(api, cli):
    web = _created(api, replicas=2)
    result = cli("service", "scale", "web=2")
    assert result.out == "web scaled to 2\n"
    assert "service web: 2/2 converged" in result.err
    [sent] = api.sent(f"POST /services/{web['ID']}/update")
    assert sent.body["Mode"] == {"Replicated": {"Replicas": 2}}


def test_a_global_service_cannot_be_scaled(api, cli):
    _created(api, replicas=None, tasks=lambda _: [])
    result = cli("service", "scale", "web=2")
    assert result.status == 2
    assert "is global" in result.err


def test_rollback_asks_for_the_previous_spec(api, cli):
    web = _created(api)
    assert cli("service", "rollback", "-d", "web").status == 0
    [sent] = api.sent(f"POST /services/{web['ID']}/update")
    assert sent.query == {"version": "11", "rollback": "previous"}


def test_create_prints_each_progress_change_once_and_why_a_task_is_pending(api, cli):
    web = swarm.service("web", replicas=2)
    _created(api, replicas=2)
    why = "no suitable node (insufficient resources on 2 nodes)"
    cycles = [
        [],
        [swarm.task(web, 1, "preparing")],
        [swarm.task(web, 1, "preparing")],
        [swarm.task(web, 1), swarm.task(web, 2, "pending", host="", err=why)],
    ]
    polls: list[int] = []

    def tasks(_: Request) -> Json:
        polls.append(1)
        if len(polls) > len(cycles):
            return [swarm.task(web, 1), swarm.task(web, 2)]
        return cycles[len(polls) - 1]

    api.on("GET /tasks", tasks)
    result = cli("service", "create", "--no-resolve-image", "--replicas", "2", "nginx")
    assert result.err.splitlines() == [
        "service web: 0/2  2 waiting",
        "service web: 0/2  1 preparing · 1 waiting",
        "service web: 1/2  1 pending",
        f"  web.2: {why}",
        "service web: 2/2  running",
        "checking for 5 s that the tasks keep running",
        "service web: 2/2 converged",
    ]


def test_create_restarts_its_stability_check_when_a_task_stops_running(api, cli):
    web = _created(api)
    polls: list[int] = []

    def tasks(_: Request) -> Json:
        polls.append(1)
        return [swarm.task(web, 1, "starting" if len(polls) == 10 else "running")]

    api.on("GET /tasks", tasks)
    assert cli("service", "create", "nginx").status == 0
    assert cli.now > 6.5


def test_the_timeout_names_the_task_and_its_error(api, cli):
    def failing(web: Json) -> list[Json]:
        return [
            swarm.task(web, 1, "failed", err="exit 1", age=9, desired="shutdown", number=n)
            for n in range(3)
        ]

    _created(api, failing)
    result = cli("service", "create", "--timeout", "3s", "nginx")
    assert result.status == 9
    assert result.err.splitlines()[-4:] == [
        "error: web did not converge within 3 s: 0 of 1 tasks run",
        "  why:  web.1 on wrk-1: exit 1 (3 times)",
        "  fix:  swarmlet service why web; the cluster keeps trying",
        "  code: not-converged   exit status 9",
    ]


def test_a_paused_update_ends_the_wait(api, cli):
    web = _created(api)
    web["UpdateStatus"] = {"State": "paused", "Message": "task x failed"}
    result = cli("service", "update", "--image", "bad", "web")
    assert result.status == 9
    assert "the update was paused: task x failed" in result.err


def test_update_that_was_rolled_back_fails_the_command(api, cli):
    """The service converges in the end, but on the old spec."""
    web = _created(api)
    why = "update rolled back due to failure or early termination of task x"
    polls: list[int] = []

    def service(_: Request) -> Json:
        polls.append(1)
        going = {"State": "rollback_started", "Message": why}
        done = {"State": "rollback_completed", "Message": "rollback completed"}
        return {**web, "UpdateStatus": going if len(polls) < 9 else done}

    api.on(f"GET /services/{web['ID']}", service)
    result = cli("service", "update", "--image", "bad", "web")
    assert result.status == 9
    assert "the update was rolled back: task x has failed" in result.err
    assert len(polls) == 9


def test_rollback_that_ends_before_the_first_poll_fails_the_update(api, cli):
    """The error then quotes the failed task."""
    web = _created(api, replicas=2)
    web["UpdateStatus"] = {"State": "rollback_completed", "Message": "rollback completed"}
    running = [swarm.task(web, 1, number=1), swarm.task(web, 2)]
    failed = swarm.task(web, 1, "failed", err="task: non-zero exit (1)", desired="shutdown")
    api.on("GET /tasks", lambda r: running if "_up-to-date" in r.filters else [*running, failed])
    result = cli("service", "update", "--image", "bad", "web")
    assert result.status == 9
    assert "error: web did not converge: the update was rolled back" in result.err
    assert "why:  web.1 on wrk-1: task: non-zero exit (1)" in result.err


def test_manual_rollback_succeeds(api, cli):
    web = _created(api)
    web["UpdateStatus"] = {"State": "rollback_completed", "Message": "rollback completed"}
    web["PreviousSpec"] = web["Spec"]
    assert cli("service", "rollback", "web").status == 0


def test_wait_survives_a_leader_election(api, cli):
    web = _created(api)
    polls: list[int] = []

    def service(_: Request) -> Json:
        polls.append(1)
        gone = (503, {"message": "no leader", "code": "no-quorum"})
        return gone if 2 <= len(polls) <= 9 else web

    api.on(f"GET /services/{web['ID']}", service)
    result = cli("service", "create", "nginx")
    assert result.status == 0
    assert result.err.count("no answer at the moment") == 1


def test_wait_fails_after_a_long_loss_of_quorum(api, cli):
    web = _created(api)
    refused = (503, {"message": "no leader", "code": "no-quorum"})
    api.on(f"GET /services/{web['ID']}", refused)
    result = cli("service", "create", "nginx")
    assert result.status == 5
    assert cli.now > 30


def test_a_global_service_without_a_node_does_not_wait_for_ever(api, cli):
    _created(api, replicas=None, tasks=lambda _: [])
    result = cli("service", "create", "--mode", "global", "nginx")
    assert result.status == 0
    assert "no node can run it" in result.err


def test_create_with_zero_replicas_does_not_wait(api, cli):
    """Services that swarm-cronjob starts have ``replicas: 0``."""
    _created(api, replicas=0, tasks=lambda _: [])
    before = cli.now
    assert cli("service", "create", "--replicas", "0", "nginx").status == 0
    assert cli.now - before < 1


def test_ctrl_c_during_create_suggests_service_ps(api, cli, monkeypatch):
    _created(api, replicas=1, tasks=lambda _: [])

    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "_sleep", interrupt)
    result = cli("service", "create", "--name", "web", "nginx")
    assert result.status == 130
    assert "the change continues; follow it with: swarmlet service ps web" in result.err


def test_why_prints_task_counts_and_the_schedulers_reason(api, cli):
    web = _created(api, replicas=2)
    why = "no suitable node (scheduling constraints not satisfied on 2 nodes)"
    api.on("GET /tasks", [swarm.task(web, 1), swarm.task(web, 2, "pending", host="", err=why)])
    assert cli("service", "why", "web").out.splitlines() == [
        "web: 1 of 2 tasks run.",
        "Other tasks: 1 pending.",
        f"  web.2: {why}",
    ]


def test_equal_warnings_of_running_tasks_are_printed_once(api, cli):
    """Both ``service why`` and the end of a wait print them."""
    web = _created(api, replicas=2)
    remark = "volume data already exists with other options (device)"
    remarks = [{"Node": "wrk-1", "Message": remark}] * 2
    shown = swarm.health(web, "running", running=2, Remarks=remarks)
    api.on("GET /services/web", shown)
    api.on(f"GET /services/{web['ID']}", shown)
    assert cli("service", "why", "web").out.splitlines() == [
        "web runs as asked: 2 of 2 tasks run.",
        f"  web on wrk-1: {remark}",
    ]
    assert cli("service", "scale", "web=2").err.count(remark) == 1


def test_sidecar_without_tasks_is_not_reported_as_running_as_asked(api, cli):
    web = _created(api, replicas=0)
    web["Spec"]["Labels"] = {"swarmlet.sidecar.of": "vpn"}
    api.on("GET /services/web", swarm.health(web, "running", running=0))
    assert cli("service", "why", "web").out == "web is without tasks, because vpn has none.\n"


def test_why_mentions_tasks_on_a_node_that_is_down(api, cli):
    web = _created(api, replicas=1)
    api.on("GET /services/web", swarm.health(web, "running", UnheardNodes={"w9": 1}))
    assert cli("service", "why", "web").out.splitlines() == [
        "web runs as asked: 1 of 1 tasks run.",
        "Node w9 is down, but may still run 1 task.",
        "When the node returns, one task remains in each slot.",
    ]


def test_why_tells_what_an_update_waits_for(api, cli):
    web = _created(api)
    words = "update in progress; waiting for task x: no suitable node"
    web["UpdateStatus"] = {"State": "updating", "Message": words}
    assert f"It is being updated: {words}." in cli("service", "why", "web").out


def test_task_why_prints_state_duration_and_error(api, cli):
    web = _created(api)
    api.on("GET /services", [web])
    task = swarm.task(web, 1, "failed", err="exit 3", age=3 * 3600)
    api.on(f"GET /tasks/{task['ID']}", task)
    output = cli("task", "why", task["ID"]).out
    assert "web.1" in output
    assert "It has been failed for 3 hours." in output
    assert "exit 3" in output


def test_service_rm_prints_the_removed_name(api, cli):
    api.on("DELETE /services/web", None)
    assert cli("service", "rm", "web").out == "web\n"


def test_inspect_pretty_leaves_out_what_is_not_set(api, cli):
    _created(api)
    lines = cli("service", "inspect", "--pretty", "web").out.splitlines()
    assert "Image:        nginx:1.29" in lines
    assert not [line for line in lines if line.endswith(":")]


def test_timeout_names_the_error_of_a_flapping_task(api, cli):
    """The task happens to run when the time is up."""
    web = _created(api)
    polls: list[int] = []

    def tasks(_: Request) -> Json:
        polls.append(1)
        bad = swarm.task(web, 1, "failed", err="exit 3", age=9, desired="shutdown")
        state = "starting" if len(polls) % 10 == 1 else "running"
        return [bad, swarm.task(web, 1, state, number=1)]

    api.on("GET /tasks", tasks)
    result = cli("service", "create", "--timeout", "9s", "nginx")
    assert result.status == 9
    assert result.err.splitlines()[-4:-2] == [
        "error: web did not keep running within 9 s",
        "  why:  web.1 on wrk-1: exit 3",
    ]
    assert result.err.splitlines().count("  web.1 on wrk-1: exit 3") == 1


def test_timeout_shorter_than_the_monitor_time_is_explained(api, cli):
    _created(api)
    result = cli("service", "create", "--timeout", "2s", "nginx")
    assert result.status == 9
    assert "too short to check that they keep running" in result.err


def test_why_names_the_constraints_that_no_node_meets(api, cli):
    web = _created(api)
    placement = web["Spec"]["TaskTemplate"].setdefault("Placement", {})
    placement["Constraints"] = ["node.role==worker"]
    words = "no suitable node (scheduling constraints not satisfied on 1 node)"
    api.on("GET /tasks", [swarm.task(web, 1, "pending", host="", err=words)])
    assert "Its constraints: node.role==worker.\n" in cli("service", "why", "web").out


# --- managers that report the health of a service -----------------------------------------------

NO_ROOM = "no suitable node (max replicas per node limit exceed)"


def test_why_counts_a_task_that_ended_as_one_that_does_not_run(api, cli):
    bk = _created(api)
    bk["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "on-failure"}
    ended = swarm.reason("ended", "web.1", state="complete")
    more = {"OtherTasks": {"complete": 1}, "EndedTasks": 1}
    api.on("GET /services/web", swarm.health(bk, "ended", ended, running=0, **more))
    assert cli("service", "why", "web").out.splitlines() == [
        "web: 0 of 1 tasks run.",
        "Other tasks: 1 complete.",
        "  web.1 ended with exit code 0; its restart condition is on-failure",
    ]


def test_why_names_the_port_that_a_start_first_update_waits_for(api, cli):
    web = _created(api)
    web["Spec"]["UpdateConfig"] = {"Order": "start-first"}
    words = "no suitable node (host-mode port already in use on 1 node)"
    waits = swarm.reason("no-place", "web.1", words)
    api.on("GET /services/web", swarm.health(web, "updating", waits))
    assert cli("service", "why", "web").out.splitlines() == [
        "web: 1 of 1 tasks run.",
        "It is being updated.",
        f"  web.1: {words}",
        "Its update order is start-first: a new task needs room beside the old one.",
        "To stop the old task first: swarmlet service update --update-order stop-first web",
    ]


def test_why_does_not_advise_stop_first_if_constraints_exclude_all_nodes(api, cli):
    web = _created(api)
    web["Spec"]["UpdateConfig"] = {"Order": "start-first"}
    words = "no suitable node (scheduling constraints not satisfied on 1 node)"
    waits = swarm.reason("no-place", "web.1", words)
    api.on("GET /services/web", swarm.health(web, "updating", waits))
    assert cli("service", "why", "web").out.splitlines()[-1] == f"  web.1: {words}"


def _short_of_one(api: FakeApi, *, replicas_before: int = 3) -> Json:
    """Serve a service whose update is complete, and whose third replica has no node."""
    web = _created(api, replicas=3)
    before = {"Mode": {"Replicated": {"Replicas": replicas_before}}}
    web |= {"UpdateStatus": {"State": "completed"}, "PreviousSpec": before}
    shown = swarm.health(web, "waiting", swarm.reason("no-place", "web.3", NO_ROOM), running=2)
    api.on("GET /services/web", shown)
    api.on(f"GET /services/{web['ID']}", shown)
    return shown


def test_update_without_a_timeout_does_not_wait_for_an_unschedulable_replica(api, cli):
    _short_of_one(api)
    result = cli("service", "update", "--env-add", "A=b", "web")
    assert result.status == 0, result.err
    assert result.err.splitlines()[-2:] == [
        "service web: 2/3 converged",
        f"warning: web.3: {NO_ROOM}; it starts when a node has room",
    ]


def test_update_warns_if_it_has_completed_although_old_tasks_stay(api, cli):
    """This happens after a start-first update with the failure action ``continue``."""
    web = _created(api, replicas=3)
    shown = swarm.health(web, "running", running=3)
    shown["Health"]["UpdatedTasks"] = 1
    api.on(f"GET /services/{web['ID']}", shown)
    result = cli("service", "update", "--env-add", "A=b", "web")
    assert result.err.splitlines()[-1] == "warning: web: an earlier version still runs in 2 tasks"


def test_update_fails_if_it_has_completed_with_only_old_tasks(api, cli):
    web = _created(api, replicas=3)
    shown = swarm.health(web, "running", running=3) | {"UpdateStatus": {"State": "completed"}}
    shown["Health"]["UpdatedTasks"] = 0
    api.on(f"GET /services/{web['ID']}", shown)
    result = cli("service", "update", "--env-add", "A=b", "web")
    assert result.status == 9
    assert "no task runs the new version" in result.err


def test_update_fails_if_a_replica_that_it_adds_is_unschedulable(api, cli):
    _short_of_one(api, replicas_before=2)
    result = cli("service", "update", "--replicas=3", "web")
    assert result.status == 9
    assert f"web.3: {NO_ROOM}" in result.err


@pytest.mark.parametrize(
    "command", ["update --env-add=A=b web", "update --rollback web", "rollback web", "scale web=3"]
)
def test_timeout_exits_with_9_while_a_replica_is_unschedulable(api, cli, command):
    _short_of_one(api)
    result = cli("service", *command.split(), "--timeout=20s")
    assert result.status == 9
    assert "web did not converge within 20 s: 2 of 3 tasks run" in result.err
    assert f"web.3: {NO_ROOM}" in result.err


def test_update_succeeds_if_a_pending_replica_is_scheduled_before_the_timeout(api, cli):
    web = _short_of_one(api)
    whole = swarm.health(web, "running", running=3)
    api.on(f"GET /services/{web['ID']}", lambda _: web if cli.now < 10 else whole)
    result = cli("service", "update", "--timeout=20s", "--env-add=A=b", "web")
    assert result.status == 0, result.err
    assert result.err.splitlines()[-1] == "service web: 3/3 converged"


@pytest.mark.parametrize(("options", "status"), [((), 0), (("--timeout=20s",), 9)])
def test_promote_with_a_timeout_waits_for_an_unschedulable_replica(api, cli, options, status):
    web = _short_of_one(api)
    web["UpdateStatus"] = {"State": "updating", "Message": "step 2 of 2 (50%) waits for promotion"}
    web["Health"] |= {"State": "updating", "Release": {"Blocked": False, "AwaitsPromotion": True}}
    assert cli("service", "promote", *options, "web").status == status


@pytest.mark.parametrize("command", ["rollback", "update --rollback", "update --env-add=A=b"])
def test_the_warnings_of_the_manager_are_printed(api, cli, command):
    web = _created(api)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": ["service web: /data changes"]})
    result = cli("service", *command.split(), "-d", "web")
    assert result.err == "warning: service web: /data changes\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ('volume-opt=type=nfs,"volume-opt=o=addr=nas,soft",volume-label=a=1,volume-label=b=2',
         {"VolumeOptions": {"DriverConfig": {"Options": {"type": "nfs", "o": "addr=nas,soft"}},
                            "Labels": {"a": "1", "b": "2"}}}),
        ("ReadOnly=yes", {"ReadOnly": True}),
        ("type=bind,src=/a,bind-recursive=disabled,bind-create-src",
         {"Type": "bind", "Source": "/a",
          "BindOptions": {"NonRecursive": True, "CreateMountpoint": True}}),
    ],
)  # fmt: skip
def test_every_field_of_the_mount_option_reaches_the_spec(api, cli, options, expected):
    _created(api)
    cli("service", "create", "-d", "--mount", f"dst=/data,{options}", "nginx")
    mounts = _spec(api)["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert mounts == [{"Type": "volume", "Target": "/data"} | expected]


@pytest.mark.parametrize(("field", "reason"), [("ro=ture", "true or false"), ('"ro', "quotes")])
def test_a_mistyped_field_of_a_mount_is_refused(cli, field, reason):
    assert reason in cli("service", "create", "--mount", f"dst=/data,{field}", "nginx").err


def test_update_removes_capabilities_and_log_options_that_conflict_with_new_ones(api, cli):
    container = {"Image": "nginx", "CapabilityAdd": ["NET_ADMIN", "CAP_SYS_TIME"]}
    logging = {"Name": "json-file", "Options": {"max-file": "3"}}
    web = _created(api, TaskTemplate={"ContainerSpec": container, "LogDriver": logging})
    cli("service", "update", "-d", "--cap-drop=net_admin", "--log-driver=journald", "web")
    template = api.sent(f"POST /services/{web['ID']}/update")[0].body["TaskTemplate"]
    assert template["ContainerSpec"]["CapabilityAdd"] == ["CAP_SYS_TIME"]
    assert template["LogDriver"] == {"Name": "journald"}


@pytest.mark.parametrize(
    ("options", "warned"),
    [
        ("--publish-rm=8080", True),
        ("--publish-rm=published=8080,target=80", False),
        ("--label-rm=a", True),
        ("--rollback --replicas=2", True),
        ("--rollback", False),
    ],
)
def test_an_option_without_effect_is_warned_of(api, cli, options, warned):
    _created(api, EndpointSpec={"Ports": [{"PublishedPort": 8080, "TargetPort": 80}]})
    result = cli("service", "update", "-d", *options.split(), "web")
    assert ("no effect" in result.err) is warned


def test_an_env_file_may_have_a_byte_order_mark_and_unset_names(api, cli, tmp_path):
    _created(api)
    (tmp_path / "env").write_text("A=1\r\nNOT_SET_HERE\r\n", encoding="utf-8-sig")
    cli("service", "create", "-d", f"--env-file={tmp_path}/env", "nginx")
    assert _spec(api)["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=1"]
