"""The commands that change a service: what they store, how they wait, and what they print."""

import base64
import json
import re

import pytest

from tests.commands.service.helpers import (
    container_spec,
    create,
    health,
    run,
    spec,
    start,
    tasks,
    template,
    update,
)
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.registry import decoded_login
from tests.sim.cluster.users import service_spec

CREATE = "service create --no-resolve-image --name web"
UPDATE = "service update --no-resolve-image"
NO_ROOM = "no suitable node (insufficient resources on 1 node)"
EXIT_1 = "web.1 on n1: task: non-zero exit (1)"

# --- options ------------------------------------------------------------------------------------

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
    (["--limit-memory", "64m", "--memory-swap=-1", "--memory-swappiness=-1"], "Resources", {
        "Limits": {"MemoryBytes": 64 << 20}, "SwapBytes": -1, "MemorySwappiness": -1}),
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


def test_each_option_of_service_create_sets_its_field_of_dockers_api(cluster):
    cluster.ok("update", "--allow-privileged")
    for network in "ab":
        cluster.ok("network", "create", network)
    for flags, *expected in FLAGS:
        created = cluster.ok("service", "create", "-d", *flags, "serves:1", "sleep", "-v")
        cluster.delete(f"/services/{created.out.strip()}")
        sent = cluster.sent("POST /services/create")[-1].body
        assert sent["TaskTemplate"]["ContainerSpec"]["Args"] == ["sleep", "-v"]
        if len(expected) == 1:
            assert expected[0].items() <= sent.items(), flags
        elif expected[0] in _OUTSIDE:
            assert sent["TaskTemplate"][expected[0]] == expected[1], flags
        else:
            assert sent["TaskTemplate"]["ContainerSpec"][expected[0]] == expected[1], flags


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
def test_every_field_of_the_mount_option_reaches_the_spec(cluster, options, expected):
    create(cluster, f"--mount 'dst=/data,{options}'")
    assert container_spec(cluster)["Mounts"] == [{"Type": "volume", "Target": "/data"} | expected]


def test_env_option_overrides_the_env_file(cluster, tmp_path):
    (tmp_path / "env").write_text("# comment\nA=1\n\nB=2\n")
    create(cluster, "--env-file env -e B=3")
    assert container_spec(cluster)["Env"] == ["A=1", "B=3"]


def test_an_env_file_may_have_a_byte_order_mark_and_unset_names(cluster, tmp_path):
    (tmp_path / "env").write_text("A=1\r\nNOT_SET_HERE\r\n", encoding="utf-8-sig")
    create(cluster, "--env-file env")
    assert container_spec(cluster)["Env"] == ["A=1"]


def test_with_registry_auth_sends_only_the_login_for_the_images_registry(cluster, tmp_path):
    auth = base64.b64encode(b"me:secret").decode()
    config = {"auths": {"reg.example:5000": {"auth": auth}}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    cluster.env["DOCKER_CONFIG"] = str(tmp_path)
    private = create(cluster, "--with-registry-auth", image="reg.example:5000/x")
    public = create(cluster, "--with-registry-auth", name="public")
    assert decoded_login(cluster.world.view.service(private).registry_auth)["username"] == "me"
    assert not cluster.world.view.service(public).registry_auth


def test_update_adds_and_removes_list_items(cluster):
    create(cluster, "-e A=1 -e B=2 --mount dst=/x --constraint 'node.role == worker'")
    update(cluster, "--force")
    update(
        cluster,
        "--env-add B=3 --env-rm A --mount-rm /x --image serves:2 "
        "--constraint-rm node.role==worker --label-add k=v --force",
    )
    container = container_spec(cluster)
    assert (container["Image"], container["Env"]) == ("serves:2", ["B=3"])
    assert not container.get("Mounts")
    assert not template(cluster)["Placement"].get("Constraints")
    assert template(cluster)["ForceUpdate"] == 2
    assert spec(cluster)["Labels"] == {"k": "v"}


def test_update_changes_placement_preferences_and_generic_resources(cluster):
    create(
        cluster,
        "--placement-pref spread=node.labels.zone --placement-pref spread=node.labels.rack "
        "--generic-resource gpu=1 --generic-resource ssd=2",
    )
    update(
        cluster,
        "--placement-pref-rm spread=node.labels.zone --generic-resource-rm gpu "
        "--placement-pref-add spread=engine.labels.power --generic-resource-add ssd=3",
    )
    labels = ("node.labels.rack", "engine.labels.power")
    preferences = [{"Spread": {"SpreadDescriptor": label}} for label in labels]
    assert template(cluster)["Placement"] == {"Preferences": preferences}
    reserved = {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}}]}
    assert template(cluster)["Resources"]["Reservations"] == reserved


def test_update_removes_privilege_labels_from_service_and_containers(cluster):
    cluster.ok("update", "--allow-privileged")
    given = {"swarmlet.privileged": "true", "swarmlet.gpus": "all", "a": "b"}
    cluster.create(service_spec("web", "serves:1", 0, Labels=given, container={"Labels": given}))
    update(cluster, "--no-privileged --gpus ''")
    assert spec(cluster)["Labels"] == container_spec(cluster)["Labels"] == {"a": "b"}


def test_update_removes_capabilities_and_log_options_that_conflict_with_new_ones(cluster):
    container = {"CapabilityAdd": ["NET_ADMIN", "CAP_SYS_TIME"]}
    logging = {"LogDriver": {"Name": "json-file", "Options": {"max-file": "3"}}}
    cluster.create(service_spec("web", "serves:1", 0, container=container, template=logging))
    update(cluster, "--cap-drop=net_admin --log-driver=journald")
    assert container_spec(cluster)["CapabilityAdd"] == ["CAP_SYS_TIME"]
    assert template(cluster)["LogDriver"] == {"Name": "journald"}


def test_update_without_an_option_for_a_field_keeps_it(cluster):
    create(cluster, "--update-parallelism 2 --replicas 2")
    expected = spec(cluster)
    expected["TaskTemplate"]["ContainerSpec"]["Hostname"] = "h"
    update(cluster, "--hostname h")
    assert spec(cluster) == expected


def test_published_ports_are_removed_by_target(cluster):
    create(cluster, "-p 80 -p 53")
    update(cluster, "--publish-rm 80")
    assert [port["TargetPort"] for port in spec(cluster)["EndpointSpec"]["Ports"]] == [53]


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
def test_an_option_without_effect_is_warned_of(cluster, options, warned):
    create(cluster, "-p 8080:80")
    update(cluster, "--hostname h")
    result = cluster.ok("service", "update", "-d", *options.split(), "web")
    assert ("no effect" in result.err) is warned


@pytest.mark.parametrize("command", ["rollback", "update --rollback", "update --mount-rm=/data"])
def test_the_warnings_of_the_manager_are_printed(cluster, command):
    create(cluster, "--replicas 0 --mount type=bind,src=/a,dst=/data")
    update(cluster, "--mount-add src=data,dst=/data")
    result = cluster.ok("service", *command.split(), "-d", "web")
    assert re.fullmatch(r"warning: service web: .*/data.*\n", result.err)


def test_a_global_service_cannot_be_scaled(cluster, cli):
    create(cluster, "--mode global")
    result = cli("service", "scale", "web=2")
    assert result.status == 2
    assert "is global" in result.err


def test_service_rm_prints_the_removed_name(cluster, cli):
    create(cluster)
    assert cli("service", "rm", "web").out == "web\n"
    assert cluster.get("/services") == []


def test_inspect_pretty_leaves_out_what_is_not_set(cluster, cli):
    create(cluster)
    lines = cli("service", "inspect", "--pretty", "web").out.splitlines()
    assert "Image:        serves:1" in lines
    assert not [line for line in lines if line.endswith(":")]


# --- waits --------------------------------------------------------------------------------------


def start_until_checking(cluster, line):
    """Start a command, and return it when it begins to watch the tasks that run."""
    command = cluster.start(*line.split())
    cluster.until(lambda: "checking for" in command.err)
    return command


def crash(cluster):
    engine = cluster.machines["n1"].engine
    engine.end(engine.running("web")[0]["Id"], 1)


def test_create_prints_the_id_and_waits(cluster):
    cluster.world.registry.push("nginx:1.29")
    command = start_until_checking(cluster, "service create --name web --replicas 2 nginx:1.29")
    cluster.sleep(4.5)
    assert "converged" not in command.err
    cluster.sleep(1.5)
    assert (command.status, command.out) == (0, cluster.get("/services/web")["ID"] + "\n")
    assert command.err.splitlines()[-3:] == [
        "service web: 2/2  running",
        "checking for 5 s that the tasks keep running",
        "service web: 2/2 converged",
    ]
    assert "warning" not in command.err


def test_detached_create_does_not_wait(cluster):
    result = run(cluster, f"{CREATE} -d serves:1")
    assert (result.status, result.err) == (0, "")
    assert repr(result.requests[-1]) == "POST /services/create"


def test_scale_sends_the_replicas_and_waits_for_them(cluster, cli):
    create(cluster)
    result = cli("service", "scale", "web=2")
    assert result.out == "web scaled to 2\n"
    assert "service web: 2/2 converged" in result.err
    assert len(cluster.world.running("web")) == 2


def test_create_prints_each_progress_change_once_and_why_a_task_is_pending(cluster):
    start(cluster, "--reserve-cpu 2", name="other")
    cluster.world.registry.push("reg.example/app:1")
    cluster.world.registry.delays["reg.example"] = 2
    command = cluster.start(*f"{CREATE} --replicas 2 --reserve-cpu 2 reg.example/app:1".split())
    cluster.until(lambda: "1/2  1 pending" in command.err)
    [pending] = tasks(cluster, state="pending")
    cluster.delete("/services/other")
    lines = cluster.finish(command).err.splitlines()
    steps = [
        "service web: 0/2  1 pending · 1 preparing",
        "service web: 1/2  1 pending",
        "service web: 2/2  running",
        "checking for 5 s that the tasks keep running",
        "service web: 2/2 converged",
    ]
    assert [line for line in lines if line.startswith(tuple(steps))] == steps
    assert command.err.count(f"  web.{pending['Slot']}: {NO_ROOM}") == 1


def test_create_restarts_its_stability_check_when_a_task_stops_running(cluster):
    command = start_until_checking(cluster, f"{CREATE} --restart-delay 1s serves:1")
    cluster.sleep(2)
    crash(cluster)
    cluster.until(lambda: cluster.world.running("web"))
    cluster.sleep(4.5)
    assert not command.has_ended
    assert cluster.finish(command).status == 0


def test_the_timeout_names_the_task_and_its_error(cluster):
    options = "--timeout 60s --ready-timeout 5m --restart-delay 1s"
    command = cluster.start(*f"{CREATE} {options} crashes:1".split())
    cluster.until(lambda: command.err)
    command.suspend()  # so that its time runs out between two attempts
    cluster.sleep(60)
    cluster.until(lambda: cluster.world.running("web"))
    cluster.until(lambda: not cluster.world.running("web"))
    cluster.sleep(0.2)
    command.resume()
    result = cluster.finish(command)
    assert result.status == 9
    assert re.sub(r"\d+ times", "N times", result.err).splitlines()[-4:] == [
        "error: web did not converge within 60 s: 0 of 1 tasks run",
        f"  why:  {EXIT_1} (N times)",
        "  fix:  swarmlet service why web; the cluster keeps trying",
        "  code: not-converged   exit status 9",
    ]


def test_timeout_names_the_error_of_a_flapping_task(cluster):
    """The task happens to run when the time is up."""
    command = start_until_checking(cluster, f"{CREATE} --timeout 7s --restart-delay 1s serves:1")
    cluster.sleep(2)
    crash(cluster)
    result = cluster.finish(command)
    assert result.status == 9
    lines = result.err.splitlines()
    assert lines[-4:-2] == ["error: web did not keep running within 7 s", f"  why:  {EXIT_1}"]
    assert lines.count(f"  {EXIT_1}") == 1


def test_timeout_shorter_than_the_monitor_time_is_explained(cluster):
    result = run(cluster, f"{CREATE} --timeout 3s serves:1")
    assert result.status == 9
    assert "too short to check that they keep running" in result.err


def test_a_paused_update_ends_the_wait(cluster):
    start(cluster, "--update-failure-action pause")
    result = run(cluster, f"{UPDATE} --image crashes:1 web")
    assert result.status == 9
    assert re.search(r"the update was paused: task \S+ has failed", result.err)


def test_update_that_was_rolled_back_fails_the_command(cluster):
    """The service converges in the end, but on the old spec."""
    start(cluster, "--update-failure-action rollback")
    result = run(cluster, f"{UPDATE} --image crashes:1 web")
    assert result.status == 9
    assert re.search(r"the update was rolled back: task \S+ has failed", result.err)
    assert update_state(cluster) == "rollback_completed"


def update_state(cluster):
    return cluster.get("/services/web").get("UpdateStatus", {}).get("State")


def test_rollback_that_ends_before_the_first_poll_fails_the_update(cluster):
    """The error then quotes the failed task."""

    def poll_late(_command, request):
        if "health" in request.query:
            cluster.until(lambda: update_state(cluster) == "rollback_completed")

    start(cluster, "--update-failure-action rollback")
    result = run(cluster, f"{UPDATE} --image crashes:1 web", on_request=poll_late)
    assert result.status == 9
    assert "error: web did not converge: the update was rolled back" in result.err
    assert f"why:  {EXIT_1}" in result.err


def test_manual_rollback_succeeds(cluster):
    start(cluster)
    update(cluster, "--image serves:2")
    cluster.until(lambda: update_state(cluster) == "completed")
    cluster.ok("service", "rollback", "web")
    assert update_state(cluster) == "rollback_completed"
    assert [c["Image"] for c in cluster.machines["n1"].engine.running("web")] == ["serves:1"]


def test_wait_survives_a_restart_of_the_manager(cluster):
    command = start_until_checking(cluster, f"{CREATE} serves:1")
    wait(cluster.machines["n1"].stop_daemon)
    cluster.sleep(3)
    cluster.machines["n1"].power_on()
    result = cluster.finish(command)
    assert result.status == 0
    assert result.err.count("no answer at the moment") == 1


@pytest.mark.usefixtures("rare_polls")
def test_wait_fails_if_a_manager_keeps_refusing_to_read_without_a_quorum(cluster):
    """Today's managers answer from their own state then, with a warning."""
    command = start_until_checking(cluster, f"{CREATE} serves:1")
    refusal = (503, {"message": "no leader", "code": "no-quorum"})
    cluster.script(f"GET /services/{command.out.strip()}", refusal)
    cluster.sleep(30)
    assert not command.has_ended
    assert cluster.finish(command).status == 5


def test_a_global_service_without_a_node_does_not_wait_for_ever(cluster):
    result = run(cluster, f"{CREATE} --mode global --constraint node.role==worker serves:1")
    assert result.status == 0
    assert "no node can run it" in result.err


def test_create_with_zero_replicas_does_not_wait(cluster):
    """Services that swarm-cronjob starts have ``replicas: 0``."""
    result = run(cluster, f"{CREATE} --replicas 0 serves:1")
    assert result.status == 0
    assert sum("health" in request.query for request in result.requests) == 1


def test_ctrl_c_during_create_suggests_service_ps(cluster):
    command = start_until_checking(cluster, f"{CREATE} serves:1")
    command.interrupt()
    result = cluster.finish(command)
    assert result.status == 130
    assert "the change continues; follow it with: swarmlet service ps web" in result.err


@pytest.mark.usefixtures("rare_polls")
def test_update_warns_if_it_has_completed_although_old_tasks_stay(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.machines["n1"].engine.images.add("rare:1")
    start(cluster, "--mode global --update-order start-first --update-failure-action continue")
    result = run(cluster, f"{UPDATE} --image rare:1 web")
    assert result.err.splitlines()[-1] == "warning: web: an earlier version still runs in 1 task"


@pytest.mark.usefixtures("rare_polls")
def test_update_fails_if_it_has_completed_with_only_old_tasks(cluster):
    start(cluster, "--update-order start-first --update-failure-action continue")
    result = run(cluster, f"{UPDATE} --image missing:1 web")
    assert result.status == 9
    assert "no task runs the new version" in result.err


# --- a replica without a node -------------------------------------------------------------------


@pytest.fixture
def full_node(cluster, rare_polls):
    """Two replicas of web run. A third fits only without the service "other"."""
    start(cluster, "--reserve-cpu 2", name="other")
    start(cluster, "--replicas 2 --reserve-cpu 1 --update-order stop-first")


@pytest.fixture
def short_of_one(cluster, full_node):
    """Web asks for a third replica, as did its previous version."""
    update(cluster, "--replicas 3")
    update(cluster, "--env-add A=a")
    cluster.until(lambda: update_state(cluster) == "completed")


def unplaced(cluster):
    [reason] = health(cluster)["Reasons"]
    return f"{reason['Task']}: {NO_ROOM}"


def test_update_without_a_timeout_does_not_wait_for_an_unschedulable_replica(cluster, short_of_one):
    result = cluster.ok("service", "update", "--env-add", "A=b", "web")
    *_, verdict, warning = result.err.splitlines()
    assert verdict == "service web: 2/3 converged"
    assert warning.startswith(f"warning: {unplaced(cluster)}")
    assert warning.endswith("; it starts when a node has room")


def test_update_fails_if_a_replica_that_it_adds_is_unschedulable(cluster, cli, full_node):
    result = cli("service", "update", "--replicas=3", "--env-add=A=b", "web")
    assert result.status == 9
    assert unplaced(cluster) in result.err


@pytest.mark.parametrize(
    "command", ["update --env-add=A=b web", "update --rollback web", "rollback web", "scale web=3"]
)
def test_timeout_exits_with_9_while_a_replica_is_unschedulable(cluster, cli, short_of_one, command):
    result = cli("service", *command.split(), "--timeout=60s")
    assert result.status == 9
    assert "web did not converge within 60 s: 2 of 3 tasks run" in result.err
    assert unplaced(cluster) in result.err


def test_update_succeeds_if_a_pending_replica_is_scheduled_before_the_timeout(
    cluster, short_of_one
):
    command = cluster.start("service", "update", "--timeout=2m", "--env-add=A=b", "web")
    cluster.sleep(60)
    cluster.delete("/services/other")
    result = cluster.finish(command)
    assert result.status == 0, result.err
    assert result.err.splitlines()[-1] == "service web: 3/3 converged"


@pytest.mark.usefixtures("rare_polls")
@pytest.mark.parametrize(("options", "status"), [((), 0), (("--timeout=60s",), 9)])
def test_promote_with_a_timeout_waits_for_an_unschedulable_replica(cluster, cli, options, status):
    """The new version reserves nothing, so only a replica of the old one lacks a node."""
    create(cluster, "--replicas 6 --reserve-cpu 2 --update-steps 10%:manual,20%:manual,100%")
    cluster.until(lambda: health(cluster)["RunningTasks"] == 2)
    update(cluster, "--reserve-cpu 0 --image serves:2")
    cluster.until(lambda: (health(cluster).get("Release") or {}).get("AwaitsPromotion"))
    result = cli("service", "promote", *options, "web")
    assert result.status == status, result.err
