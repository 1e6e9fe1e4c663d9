"""What each ``compose`` command sends, and what it leaves alone."""

import json
from itertools import cycle
from unittest import mock

import msgspec
import pytest
from swarmlet.cli.stacks import deploy
from swarmlet.cli.swarm_import.core.facts import DataPlace, ImportRecord
from swarmlet.cli.swarm_import.survey import RecordStore
from swarmlet.cli.task import one_off
from swarmlet.stack.compose.paths import MAX_STACK_NAME

from tests.fakes import swarm
from tests.fakes.api_server import Pieces


@pytest.fixture
def one_offs(monkeypatch):
    """The requests for one-offs, each of which ends with the status 7."""
    attend = mock.Mock(return_value=7)
    monkeypatch.setattr(one_off, "attend", attend)
    return lambda: [call.args[2] for call in attend.call_args_list]


@pytest.fixture
def running(compose, shop):
    compose("up -d")
    shop.take_events()


# -- up --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "created"),
    [
        ("up -d", "db web"),
        ("up db -d", "db"),
        ("up -d tools", "db tools"),
        ("up --wait --no-deps web", "web"),
        ("--profile tools up -d", "db web tools"),
    ],
)
def test_up_creates_the_named_services_after_their_dependencies(compose, shop, line, created):
    assert compose(line).out == ""
    assert shop.events == [f"create {name}" for name in created.split()]


@pytest.mark.usefixtures("running")
@pytest.mark.parametrize(
    ("line", "events"),
    [
        ("up -d", []),
        ("up -d --force-recreate web", ["update web"]),
        ("up -d --force-recreate --always-recreate-deps web", ["update db", "update web"]),
        ("up -d --scale web=3", ["update web"]),
    ],
)
def test_up_changes_only_what_is_asked(compose, shop, line, events):
    compose(line)
    assert shop.events == events


@pytest.mark.parametrize(
    ("progress", "is_refused"),
    [({}, True), ({"started": {"shop_db": []}}, False), ({"project": "blog"}, False)],
)
def test_up_does_not_start_on_the_first_copy_of_an_import(cli, compose, shop, progress, is_refused):
    store = RecordStore(cli.app().client, "engine")
    store.record = ImportRecord(project="shop", places={DataPlace("n1", "shop_data")})
    store.save()
    store.record = msgspec.structs.replace(store.record, **progress)
    store.save()
    assert ("import --undo" in compose("up -d", int(is_refused)).err) is is_refused
    assert bool(shop.events) is not is_refused


def test_the_replicas_of_a_service_that_scales_by_itself_cannot_be_set(compose, shop):
    settings = "services: {web: {deploy: {x-swarmlet: {scale: {min: 0, idle: 10m}}}}}"
    (shop.folder / "compose.swarmlet.yml").write_text(settings)
    assert "scales with its load" in compose("up -d --scale web=3", 2).err
    assert shop.events == []


@pytest.mark.usefixtures("running")
def test_no_recreate_and_dry_run_do_not_apply_a_changed_variable(compose, shop, monkeypatch):
    monkeypatch.setenv("COLOUR", "blue")
    compose("up -d --no-recreate")
    assert "shop_web  would be updated" in compose("up --dry-run").out
    assert shop.events == []


def test_only_services_that_the_files_lack_are_orphans(compose, shop):
    (shop.folder / "old.yml").write_text("services: {old: {image: 'db:17', restart: always}}")
    compose("-f compose.yml -f old.yml --profile tools up -d")
    shop.take_events()
    assert "shop_old  is not in the file" in compose("up -d db").err
    compose("up -d --remove-orphans db")
    assert shop.events == ["remove old"]


def test_the_file_for_the_cluster_counts_in_a_plain_up(compose, shop):
    (shop.folder / "compose.swarmlet.yml").write_text("services: {web: {deploy: {replicas: 3}}}")
    compose("up -d")
    assert shop.services["web"]["Spec"]["Mode"] == {"Replicated": {"Replicas": 3}}


def test_the_longest_name_of_a_project_leaves_room_for_its_paths(compose):
    compose(f"-p {'x' * MAX_STACK_NAME} up --dry-run")


def test_a_record_of_paths_that_is_hidden_from_a_viewer_is_not_taken_for_none(compose, shop):
    compose("up -d")
    for file in shop._files.values():
        file["Spec"]["Data"] = ""
    assert "does not tell which paths are data" in compose("up --dry-run", 1).err


def test_a_project_whose_name_leaves_no_room_for_a_service_is_refused(compose, shop):
    (shop.folder / "compose.yml").write_text("services: {database: {image: 'db:17'}}")
    assert "swarmlet compose -p NAME" in compose(f"-p {'x' * 55} up -d", 8).err
    compose("-p s up --dry-run")


def test_a_service_with_a_dot_is_named_as_in_its_file(compose, shop):
    (shop.folder / "compose.yml").write_text("""
        services:
          a.db: {image: "db:17", restart: always}
          a.web: {image: "db:17", restart: always, depends_on: [a.db]}
    """)
    compose("up -d a.web")
    compose("stop a.db")
    assert shop.events == ["create a-db", "create a-web", "stop a-db"]


def test_a_service_with_too_long_a_name_is_named_as_in_its_file(compose, shop):
    name = "worker-" * 8 + "one"
    (shop.folder / "compose.yml").write_text(f"services: {{{name}: {{image: 'db:17'}}}}")
    compose(f"up -d {name}")
    compose(f"stop {name}")
    [created, stopped] = (event.split()[1] for event in shop.events)
    assert created == stopped
    assert len(f"shop_{created}") == 63


def test_without_wait_a_service_must_start_but_need_not_become_healthy(compose, shop):
    unhealthy = {"State": "starting", "Converged": False, "RunningTasks": 0, "UpdatedTasks": 0}
    shop.health["web"] = unhealthy | {"OtherTasks": {"starting": 1}}
    assert "shop_web was started, but does not serve yet" in compose("up -d").err
    compose("up --wait --wait-timeout 60", 9)
    shop.health["web"] = unhealthy | {"OtherTasks": {"preparing": 1}}
    compose("up -d --wait-timeout 60", 9)


def test_a_service_that_runs_only_between_its_crashes_has_not_converged(compose, shop):
    compose("up -d")
    crash = {"Task": "shop_web.1", "TaskID": "t1", "TaskState": "failed", "Cause": "failing"}
    crash |= {"Node": "wrk-1", "Message": "exit 1", "Times": 3}
    crashed = {"State": "starting", "Converged": False, "RunningTasks": 0, "Reasons": [crash]}
    states = cycle([crashed, {"Since": ""}, {"Since": ""}])
    shop.health = mock.Mock(get=lambda name, default: next(states) if name == "web" else default)
    assert "shop_web was started, but does not serve yet" in compose("up -d").err


@pytest.mark.parametrize(
    ("how", "status"), [({}, 0), ({"TaskState": "rejected"}, 9), ({"NeverStarted": True}, 9)]
)
def test_only_wait_fails_for_a_service_that_has_started_and_exited(compose, shop, how, status):
    end = {"Task": "shop_web.1", "TaskID": "t1", "TaskState": "failed", "Cause": "failed"} | how
    end |= {"Node": "wrk-1", "Message": "it went wrong", "Times": 1}
    shop.health["web"] = {"State": "failed", "Converged": False, "RunningTasks": 0}
    shop.health["web"] |= {"Reasons": [end], "Verdict": {"Failure": "its task has failed"}}
    assert "it went wrong" in compose("up -d", status).err
    compose("up --wait", 9)


def test_a_container_that_the_engine_refuses_again_and_again_has_not_started(compose, shop):
    compose("up -d")
    refusal = {"Task": "shop_web.1", "TaskID": "t1", "TaskState": "failed", "Cause": "failing"}
    refusal |= {"Node": "wrk-1", "Message": "no such file", "Times": 3, "NeverStarted": True}
    refused = {"State": "starting", "Converged": False, "RunningTasks": 0, "Reasons": [refusal]}
    states = cycle([refused, refused, refused | {"OtherTasks": {"starting": 1}}])
    shop.health = mock.Mock(get=lambda name, default: next(states) if name == "web" else default)
    assert "no such file" in compose("up -d --wait-timeout 60", 9).err


def test_ctrl_c_in_the_foreground_stops_the_services_in_order(compose, shop, monkeypatch):
    logs = mock.Mock(side_effect=KeyboardInterrupt)
    monkeypatch.setattr("swarmlet.cli.compose.foreground.show_service_logs", logs)
    compose("up", 130)
    assert shop.events[2:] == ["stop web", "stop db"]


# -- images ----------------------------------------------------------------------------------------


@pytest.mark.usefixtures("running")
@pytest.mark.parametrize(
    ("lines", "version"),
    [
        (["up -d"], "1"),
        (["down", "up -d"], "1"),
        (["pull"], "1"),
        (["pull db", "up -d"], "1"),
        (["pull", "restart"], "1"),
        (["pull", "up -d"], "2"),
        (["pull", "down", "up -d"], "2"),
        (["down", "pull", "up -d"], "2"),
        (["up -d --pull always"], "2"),
        (["down --rmi all", "up -d"], "2"),
    ],
)
def test_a_tag_that_has_moved_upgrades_nothing_before_a_pull(compose, shop, lines, version):
    shop.move_tag("app:latest", "2")
    for line in lines:
        compose(line)
    assert shop.version("web") == version


@pytest.mark.usefixtures("running")
def test_a_new_service_gets_the_image_that_others_of_its_tag_run(compose, shop):
    shop.move_tag("app:latest", "2")
    compose("up -d tools")
    assert shop.version("tools") == "1"


@pytest.mark.usefixtures("running")
def test_an_old_pull_does_not_take_a_later_deployment_back(cli, compose, shop):
    shop.move_tag("app:latest", "2")
    compose("pull")
    shop.move_tag("app:latest", "3")
    assert cli("stack", "deploy", "-c", "compose.yml", "shop").status == 0
    compose("up -d tools web")
    assert (shop.version("web"), shop.version("tools")) == ("3", "3")


@pytest.mark.usefixtures("running")
def test_a_pull_that_fails_for_one_image_changes_no_tag(compose, shop):
    shop.move_tag("app:latest", "2")
    shop.api.refuse("GET /distribution/db:17/json", 500, "no route")
    compose("pull", 1)
    compose("up -d")
    assert shop.version("web") == "1"
    compose("pull --ignore-pull-failures")
    compose("up -d")
    assert shop.version("web") == "2"


@pytest.mark.usefixtures("running")
def test_an_image_that_was_pushed_to_the_cluster_needs_no_pull(compose, shop):
    shop.api.on(
        "GET /swarmlet/images", [{"Repository": "app", "Tags": ["latest"], "Cached": False}]
    )
    shop.move_tag("app:latest", "2", Source="store")
    compose("up -d")
    assert shop.version("web") == "2"


@pytest.mark.parametrize(
    ("service", "line", "is_built"),
    [
        ("{build: .}", "up -d", True),
        ("{build: ., image: 'own:1'}", "up -d", True),
        ("{build: ., image: 'own:1'}", "up -d --no-build", False),
        ("{build: ., image: 'db:17'}", "up -d", False),
        ("{build: ., image: 'db:17'}", "up -d --build", True),
        ("{build: ., image: 'db:17', pull_policy: never}", "up -d", True),
    ],
)
def test_up_builds_what_it_cannot_pull(compose, shop, monkeypatch, service, line, is_built):
    (shop.folder / "compose.yml").write_text(f"services: {{web: {service}}}")
    build_images = mock.Mock(return_value={})
    monkeypatch.setattr(deploy, "build_images", build_images)
    assert "has no effect" not in compose(line).err
    assert bool(build_images.call_args.args[1].builds) == is_built


@pytest.mark.parametrize(
    ("policy", "line", "is_looked_up"),
    [
        ("never", "up -d", False),
        ("missing", "up -d --pull never", False),
        ("never", "up -d --pull missing", True),
    ],
)
def test_an_image_that_is_never_pulled_gets_no_digest(compose, shop, policy, line, is_looked_up):
    service = f"{{image: 'db:17', pull_policy: {policy}}}"
    (shop.folder / "compose.yml").write_text(f"services: {{web: {service}}}")
    compose(line)
    assert ("@" in shop.container("web")["Image"]) == is_looked_up


@pytest.mark.usefixtures("running")
def test_cp_says_how_to_edit_a_file_of_a_service_that_does_not_run(compose, shop):
    shop.api.on("GET /tasks", [])
    assert "--entrypoint tee db /data/conf <FILE" in compose("cp a db:/data/conf", 3).err


def test_build_passes_its_options_on_and_takes_the_bases_along(compose, shop, monkeypatch):
    (shop.folder / "compose.yml").write_text("""
        services:
          base: {build: base}
          other: {build: other}
          web: {build: {context: web, additional_contexts: {base: "service:base"}}}
    """)
    build_images = mock.Mock()
    monkeypatch.setattr("swarmlet.cli.compose.images.build_images", build_images)
    compose("build --no-cache --build-arg A=1 web")
    builds = build_images.call_args.args[1].builds
    assert list(builds) == ["shop_base", "shop_web"]
    assert builds["shop_base"].arguments == (
        "--build-arg=A=1",
        "--no-cache=true",
        str(shop.folder / "base"),
    )


# -- run -------------------------------------------------------------------------------------------


def test_run_before_up_starts_the_dependencies_and_not_the_service(compose, shop, one_offs):
    assert compose("run --rm -T -e A=1 web migrate -v", 7).out == ""
    assert {name: each["Stopped"] for name, each in shop.services.items()} == {
        "db": False,
        "web": True,
    }
    [request] = one_offs()
    assert (request.cmd, request.env) == (("migrate", "-v"), ("A=1",))
    assert "by hand" not in compose("up -d").err
    assert shop.events[-1] == "start web"


@pytest.mark.usefixtures("running")
def test_run_has_the_edit_and_the_pull_that_the_service_lacks(compose, shop, one_offs, monkeypatch):
    shop.move_tag("app:latest", "2")
    compose("pull")
    monkeypatch.setenv("COLOUR", "blue")
    shop.api.requests.clear()
    compose("run web migrate", 7)
    container = one_offs()[0].task_template.container
    assert (container.image[-1], container.env) == ("2", ("COLOUR=blue",))
    assert shop.events == []
    assert shop.api.sent("POST /swarmlet/stacks/shop/deployments") == []


def test_an_older_manager_gets_no_service_that_it_would_start(compose, shop):
    shop.api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.4.0"}]})
    (shop.folder / "compose.yml").write_text("services: {web: {image: 'db:17'}}")
    assert "older release" in compose("run web", 1).err
    assert shop.events == []


# -- stop, start, restart --------------------------------------------------------------------------


@pytest.mark.usefixtures("running")
def test_services_stop_before_their_dependencies_and_start_after_them(compose, shop):
    assert compose("stop").out + compose("start web").out == ""
    assert shop.events == ["stop web", "stop db", "start db", "start web"]


WITH_FILE = """
services:
  web:
    image: app:latest
    restart: always
    environment: {COLOUR: "${COLOUR:-red}"}
    volumes: ["./${CONF:-production}.conf:/app.conf:ro"]
    configs: [site]
    secrets: [key]
configs: {site: {content: "${COLOUR:-red}"}}
secrets: {key: {environment: KEY}}
"""

CRASH = {"Task": "shop_web.1", "TaskID": "t1", "TaskState": "failed", "Cause": "failing"}
CRASH |= {"Node": "wrk-1", "Message": "exit 1", "Times": 3}
DOWN = {"Converged": False, "RunningTasks": 0}


@pytest.fixture
def has_edit(compose, shop, monkeypatch):
    """Deploys a service, and edits its file. Tells whether the service has got other secrets."""
    (shop.folder / "compose.yml").write_text(WITH_FILE)
    (shop.folder / "production.conf").write_text("first")
    monkeypatch.setenv("KEY", "first")
    compose("up -d")
    before = shop.container("web")["Secrets"]
    (shop.folder / "production.conf").write_text("second")
    return lambda: shop.container("web")["Secrets"] != before


def fail_until_updated(shop, health):
    shop.take_events()
    shop.health = mock.Mock(get=lambda _, default: default if shop.events else health)


@pytest.mark.parametrize("lines", [["restart web"], ["stop web", "start"]])
def test_a_new_start_takes_changed_files_but_no_other_edit(
    compose, shop, has_edit, monkeypatch, lines
):
    before = shop.container("web")["Configs"]
    monkeypatch.setenv("COLOUR", "blue")
    for line in lines:
        assert "--as-compose" not in compose(line).err
    assert has_edit()
    assert shop.container("web")["Configs"] == before
    assert shop.container("web")["Env"] == ["COLOUR=red"]


def test_restart_takes_no_other_path_and_no_secret_of_a_variable(
    compose, shop, has_edit, monkeypatch
):
    (shop.folder / "development.conf").write_text("debug")
    monkeypatch.setenv("CONF", "development")
    monkeypatch.setenv("KEY", "second")
    compose("restart")
    assert not has_edit()


@pytest.mark.parametrize("line", ["start", "restart"])
@pytest.mark.parametrize(
    "health", [{"State": "failed"}, {"State": "paused", "Reasons": [CRASH]}], ids=str
)
def test_a_service_that_is_down_gets_its_corrected_file(compose, shop, has_edit, line, health):
    fail_until_updated(shop, DOWN | health)
    compose(line)
    assert has_edit()


def test_tasks_that_run_are_spared_by_start_and_by_the_restart_of_a_paused_update(
    compose, shop, has_edit
):
    compose("start")
    shop.health["web"] = {"State": "paused", "Converged": False, "Reasons": [CRASH]}
    assert "to go on: swarmlet compose up -d" in compose("restart", 1).err
    assert not has_edit()


@pytest.mark.parametrize("line", ["restart", "start", "up -d --no-recreate"])
def test_a_taken_route_in_the_file_stops_only_a_command_that_applies_it(compose, shop, line):
    file = shop.folder / "compose.yml"
    text = "services: {web: {image: 'app:latest', restart: always, deploy: {labels: %s}}}"
    route = {"swarmlet.http.hosts": "shop.example.com", "swarmlet.http.port": "80"}
    file.write_text(text % {})
    compose("up -d")
    compose("stop")
    other = swarm.service("other")
    taken = {"Hosts": ["shop.example.com"], "RedirectFrom": [], "Path": "", "Port": 80}
    other["Endpoint"] = {"Routes": [taken | {"TLS": "auto", "URLs": ["https://shop.example.com"]}]}
    shop.api.on("GET /services", lambda request: shop.listed() + [other] * (not request.filters))
    file.write_text(text % route)
    compose(line)
    assert not route.keys() & shop.services["web"]["Spec"]["Labels"].keys()
    assert "other" in compose("up -d", 8).err


@pytest.mark.parametrize("line", ["restart", "start", "up -d --no-recreate"])
def test_a_taken_port_in_the_file_stops_only_a_command_that_applies_it(compose, shop, line):
    file = shop.folder / "compose.yml"
    text = "services: {web: {image: 'app:latest', restart: always, ports: ['%d:80']}}"
    file.write_text(text % 8081)
    compose("up -d")
    compose("stop")
    other = swarm.service("other")
    port = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080}
    other["Spec"]["EndpointSpec"] = other["Endpoint"] = {"Ports": [port]}
    shop.api.on("GET /services", lambda request: shop.listed() + [other] * (not request.filters))
    file.write_text(text % 8080)
    compose(line)
    assert shop.services["web"]["Spec"]["EndpointSpec"]["Ports"][0]["PublishedPort"] == 8081
    assert "is taken by other" in compose("up -d", 8).err


@pytest.mark.usefixtures("running")
def test_restart_takes_the_dependents_along_that_ask_for_it(compose, shop):
    compose("up -d tools")
    shop.take_events()
    compose("restart db")
    assert shop.take_events() == ["update db", "update web"]
    compose("restart --no-deps db")
    assert shop.events == ["update db"]


# -- down ------------------------------------------------------------------------------------------


def test_down_leaves_a_service_of_another_profile_only_while_it_runs(compose, shop):
    compose("--profile tools up -d")
    assert "still deployed: tools" in compose("down").err
    assert list(shop.services) == ["tools"]
    compose("stop tools")
    compose("down")
    assert shop.services == {}


@pytest.mark.usefixtures("running")
def test_rm_removes_only_what_has_ended(compose, shop):
    compose("stop web")
    compose("rm -f")
    assert list(shop.services) == ["db"]
    compose("rm -fs db")
    assert shop.services == {}


@pytest.mark.usefixtures("running")
def test_down_v_says_how_to_remove_the_data_of_mounted_folders(compose):
    assert "swarmlet volume rm shop_library-" in compose("down -v --yes").err


@pytest.mark.usefixtures("running")
def test_down_v_names_the_cluster_and_removes_only_what_compose_would(cli, compose, shop):
    mounted = {mount["Target"]: mount["Source"] for mount in shop.container("db")["Mounts"]}
    anonymous = mounted["/anonymous"].replace("{{.Task.Slot}}", "1")
    others = [mounted["/library"], "shared", "shop_data_old", f"{anonymous}-aside-1"]
    names = ["shop_data", anonymous, *others]
    shop.api.on("GET /swarmlet/volumes", {"Volumes": [{"Name": name} for name in names]})
    for name in names:
        shop.api.on(f"DELETE /swarmlet/stacks/shop/volumes/{name}", [])
    assert str(cli.socket) in compose("down -v", 7).err
    assert shop.events == []
    compose("down")
    assert str(cli.socket) in compose("down -v --yes").err
    paths = (request.path for request in shop.api.requests if request.method == "DELETE")
    removed = {path.rpartition("/")[2] for path in paths if "/volumes" in path}
    assert removed == {"shop_data", anonymous}


# -- what is shown ---------------------------------------------------------------------------------


@pytest.mark.usefixtures("running")
def test_ps_shows_the_present_container_of_each_replica(compose, shop):
    def task(name, slot, state, container="", **how):
        shown = swarm.task(shop.services[name], slot, state, **how)
        shown["Status"]["ContainerStatus"] = {"ContainerID": container, "ExitCode": 0}
        return shown

    tasks = [
        task("web", 1, "running", "c1"),
        task("web", 1, "shutdown", "c0", desired="shutdown", number=1),
        task("web", 2, "ready"),
        task("web", 2, "failed", "c2", desired="shutdown", number=1),
        task("db", 1, "complete", "c3", desired="shutdown"),
    ]
    shop.api.on("GET /tasks", tasks)
    rows = map(json.loads, compose("ps -a --format json").out.splitlines())
    assert [(row["Service"], row["State"]) for row in rows] == [
        ("db", "exited"),
        ("web", "running"),
        ("web", "restarting"),
    ]
    assert compose("ps -q").out == "c1\n"
    check = {"Task": "shop_web.1", "TaskID": tasks[0]["ID"], "TaskState": "running", "Times": 1}
    check |= {"Cause": "unhealthy", "Node": "wrk-1", "Message": ""}
    shop.health["web"] = {"FailingChecks": [check]}
    assert "(unhealthy)" in compose("ps").out
    assert compose("ps --services --filter status=exited").out == "db\n"
    assert compose("ps -q tools").out == ""
    tasks.append(task("web", 1, "pending", number=2) | {"CreatedAt": "2999-01-01T00:00:00Z"})
    assert compose("ps -q").out == "c1\n"


def test_logs_put_both_streams_on_stdout(compose, shop):
    line = {"Stream": 2, "Time": "", "Task": "t", "Text": "the password\n"}
    shop.api.on("GET /swarmlet/logs", Pieces([json.dumps({"Lines": [line]}).encode() + b"\n"]))
    assert compose("logs --no-log-prefix --tail 5 web").out == "the password\n"
    [request] = shop.api.sent("GET /swarmlet/logs")
    assert (request.query["service"], request.query["tail"]) == ("shop_web", "5")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("config -q", ""),
        ("config --services", "web db"),
        ("config --services tools", "db tools"),
        ("config --images", "app:latest db:17"),
        ("config --volumes", "data shared"),
        ("config --profiles", "tools"),
    ],
)
def test_config_lists_names_without_a_cluster(cli, shop, line, words):
    result = cli("-H", "unix:///none", "compose", *line.split())
    assert (result.status, result.out.split()) == (0, words.split())


def test_config_shows_the_files_as_compose_does_and_fails_for_a_mistake(cli, compose, shop):
    text = "name: Blog\nservices: {web: {image: '${COMPOSE_PROJECT_NAME}'}}"
    result = cli("compose", "-f", "-", "config", "--format", "json", stdin=text)
    assert json.loads(result.out) == {"name": "blog", "services": {"web": {"image": "blog"}}}
    (shop.folder / "compose.override.yml").write_text("services: {web: {imge: x}}")
    assert "compose.override.yml:1" in compose("config -q", 8).err


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("up -d wbe", 3, "did you mean web"),
        ("exec web sh", 3, "swarmlet compose up -d web"),
        ("start", 3, "the project shop is not deployed"),
        ("up --scale tools=2", 2, "tools is not among"),
        ("up --force-recreate --no-recreate", 2, "contradict"),
        ("-p Shop ps", 2, "lower-case"),
        (f"-p {'x' * 39} up", 2, "set COMPOSE_PROJECT_NAME"),
        ("-f none.yml up", 8, "none.yml"),
        ("--project-directory / up", 2, "has a compose.yaml"),
        ("run -v .:/x web", 16, "compose.swarmlet.yml"),
        ("run --service-ports web", 16, "has no --service-ports"),
        ("up --exit-code-from web", 16, "swarmlet compose run SERVICE"),
        ("create", 16, "swarmlet compose up -d SERVICE"),
        ("--dry-run down", 16, "only up has it"),
    ],
)
def test_a_mistake_or_a_refusal_names_a_way_and_changes_nothing(compose, shop, line, status, text):
    assert text in compose(line, status).err
    assert [request for request in shop.api.requests if request.method != "GET"] == []
