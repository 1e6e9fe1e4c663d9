"""``compose`` run, stop, start, restart, down and rm, and what it shows."""

import json

import pytest
from swarmlet.model.one_offs import Detachment

# -- run -------------------------------------------------------------------------------------------


def test_run_before_up_starts_the_dependencies_and_not_the_service(compose, shop, one_offs):
    assert compose("run --rm -T -e A=1 web migrate -v", 7).out == ""
    shop.cluster.sleep(2)
    assert shop.services() == ["db", "web"]
    assert shop.take_events() == ["start db"]
    [request] = one_offs()
    assert (request.cmd, request.env) == (("migrate", "-v"), ("A=1",))
    assert "by hand" not in compose("up -d").err
    assert shop.take_events() == ["start web"]


def test_run_detaches_only_with_a_manager_that_would_not_drop_the_option(compose, shop, one_offs):
    compose("run -d --rm --name job web migrate", 7)
    assert one_offs()[0].detach == Detachment("job", auto_remove=True)
    shop.claim_version("0.6.0")
    with shop.unchanged():
        assert "older release" in compose("run -d web migrate", 16).err
    assert len(one_offs()) == 1


@pytest.mark.usefixtures("running")
def test_run_uses_new_variables_and_a_pulled_image_without_changing_the_service(
    compose, shop, one_offs
):
    newer = shop.move_tag("app:latest", "2")
    compose("pull")
    with shop.unchanged():
        compose("run web migrate", 7, env={"COLOUR": "blue"})
    container = one_offs()[0].task_template.container
    assert (container.image, container.env) == (newer, ("COLOUR=blue",))


def test_run_creates_no_service_on_an_older_manager_which_would_start_it(compose, shop):
    shop.claim_version("0.4.0")
    shop.write("services: {web: {image: 'db:17'}}")
    assert "older release" in compose("run web", 1).err
    assert shop.services() == []


@pytest.mark.usefixtures("with_data", "running")
def test_cp_says_how_to_edit_a_file_of_a_service_that_has_no_container(compose):
    compose("down")
    compose("create db")
    assert "--entrypoint tee db /data/conf <FILE" in compose("cp a db:/data/conf", 3).err


# -- stop, start, restart --------------------------------------------------------------------------


@pytest.mark.usefixtures("running")
def test_services_stop_before_their_dependencies_and_start_after_them(compose, shop):
    assert compose("stop").out + compose("start web").out == ""
    assert shop.take_events() == ["stop web", "stop db", "start db", "start web"]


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


@pytest.fixture
def has_edit(compose, shop):
    """Deploys a service, and edits its file. Tells whether the service has got other secrets."""
    shop.write(WITH_FILE)
    (shop.folder / "production.conf").write_text("first")
    shop.cluster.env["KEY"] = "first"
    compose("up -d")
    before = shop.container("web")["Secrets"]
    (shop.folder / "production.conf").write_text("second")
    return lambda: shop.container("web")["Secrets"] != before


@pytest.mark.parametrize("lines", [["restart web"], ["stop web", "start"]])
def test_start_and_restart_send_changed_mounted_files_but_apply_no_other_edit(
    compose, shop, has_edit, lines
):
    before = shop.container("web")["Configs"]
    shop.cluster.env["COLOUR"] = "blue"
    for line in lines:
        assert "--as-compose" not in compose(line).err
    assert has_edit()
    assert shop.container("web")["Configs"] == before
    assert shop.container("web")["Env"] == ["COLOUR=red"]


def test_restart_ignores_a_changed_mount_source_and_a_changed_secret_from_a_variable(
    compose, shop, has_edit
):
    (shop.folder / "development.conf").write_text("debug")
    shop.cluster.env["CONF"] = "development"
    shop.cluster.env["KEY"] = "second"
    compose("restart")
    assert not has_edit()


@pytest.mark.parametrize("line", ["start", "restart"])
@pytest.mark.parametrize(("restart", "state"), [("'no'", "failed"), ("always", "paused")])
def test_a_service_that_is_down_gets_the_corrected_version_of_its_mounted_file(
    compose, shop, line, restart, state
):
    shop.write(WITH_FILE.replace("always", restart))
    shop.cluster.env["KEY"] = "first"
    settings = shop.folder / "production.conf"
    settings.write_text("first")
    compose("up -d")
    if state == "paused":
        shop.engine.programs[shop.running_images("web")[0].partition("@")[0]] = "crashes"
        shop.run("service update --env-add A=1 --update-order=stop-first shop_web", 9)
        shop.engine.programs.clear()
        for container in shop.engine.containers.values():
            container["Program"] = None
    else:
        shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.until(lambda: health(shop)["State"] == state and not health(shop)["RunningTasks"])
    before = shop.container("web")["Secrets"]
    settings.write_text("corrected")
    compose(line)
    assert shop.container("web")["Secrets"] != before
    assert shop.running() == ["web"]


def health(shop):
    return shop.cluster.get("/services/shop_web?health=true")["Health"]


def test_start_and_a_restart_during_a_paused_update_leave_running_tasks_alone(
    compose, shop, has_edit
):
    [first] = shop.containers()
    compose("start")
    shop.run(
        "service update --image crashes:1 --update-order=start-first --health-cmd=check shop_web", 9
    )
    assert "to go on: swarmlet compose -p shop up -d" in compose("restart", 1).err
    assert not has_edit()
    assert first["State"]["Running"]


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("--route a.test,port=80", "deploy: {x-swarmlet: {http: {hosts: a.test, port: 80}}}"),
        ("--publish 8080:80", "ports: ['8080:80']"),
    ],
    ids=["route", "port"],
)
def test_a_port_or_route_of_another_service_fails_only_a_command_that_would_apply_it(
    compose, shop, theirs, ours
):
    text = "services: {web: {image: 'app:latest', restart: always, %s}}"
    shop.write(text % "ports: ['8081:80']")
    compose("up -d")
    before = shop.service("web")["Endpoint"]
    shop.run(f"service create -d --name other {theirs} app:1")
    shop.write(text % ours)
    for line in ("restart", "start", "up -d --no-recreate"):
        compose("stop")
        compose(line)
        assert shop.service("web")["Endpoint"] == before
        assert "web" in shop.running()
    assert "is taken by other" in compose("up -d", 8).err


@pytest.mark.usefixtures("running")
def test_restart_also_restarts_the_dependents_that_have_restart_true(compose, shop):
    compose("up -d tools")
    shop.take_events()
    compose("restart db")
    assert shop.take_starts() == ["db", "web"]
    compose("restart --no-deps db")
    assert shop.take_starts() == ["db"]


# -- down ------------------------------------------------------------------------------------------


def test_down_leaves_a_service_of_another_profile_only_while_it_runs(compose, shop):
    compose("--profile tools up -d")
    assert "still deployed: tools" in compose("down").err
    assert shop.services() == ["tools"]
    compose("stop tools")
    compose("down")
    assert shop.services() == []


@pytest.mark.usefixtures("running")
def test_rm_removes_a_running_service_only_with_the_stop_option(compose, shop):
    compose("stop web")
    compose("rm -f")
    assert shop.services() == ["db"]
    compose("rm -fs db")
    assert shop.services() == []


@pytest.mark.usefixtures("with_data", "running")
def test_down_v_says_how_to_remove_the_data_of_mounted_folders(compose):
    assert "swarmlet volume rm shop_library-" in compose("down -v --yes").err


@pytest.mark.usefixtures("with_data", "running")
def test_down_v_names_the_cluster_and_removes_only_what_compose_would(compose, shop):
    [db] = shop.containers("db")
    mounted = {mount["Destination"]: mount["Name"] for mount in db["Mounts"]}
    similar = ["shop_data_old", f"{mounted['/anonymous']}-aside-1"]
    for name in similar:
        shop.engine.create_volume(name, {"com.docker.stack.namespace": "shop"})
    socket = str(shop.cluster.machines["n1"].socket)
    with shop.unchanged():
        assert socket in compose("down -v", 7).err
    compose("down")
    assert set(shop.engine.volumes) == {*mounted.values(), *similar}
    assert socket in compose("down -v --yes").err
    assert set(shop.engine.volumes) == {mounted["/library"], "shared", *similar}


# -- what is shown ---------------------------------------------------------------------------------


def test_ps_shows_the_present_container_of_each_replica(compose, shop):
    shop.write("""
        services:
          db: {image: "completes:1"}
          tools: {image: "app:1", profiles: [tools]}
          web:
            image: app:1
            healthcheck: {test: check, interval: 1s, retries: 1}
            deploy: {replicas: 2, restart_policy: {delay: 1h}}
    """)
    compose("up -d")
    compose("restart web")
    first, second = sorted(shop.containers("web"), key=lambda container: container["Name"])
    shop.engine.end(second["Id"], 1)
    shop.cluster.sleep(2)
    rows = map(json.loads, compose("ps -a --format json").out.splitlines())
    assert [(row["Service"], row["State"]) for row in rows] == [
        ("db", "exited"),
        ("web", "running"),
        ("web", "restarting"),
    ]
    running, waiting = compose("ps -q").out.split()
    assert running == first["Id"]
    assert waiting == second["Id"]
    assert compose("ps --services --filter status=exited").out == "db\n"
    assert compose("ps -q tools").out == ""
    first["Program"] = "deaf"
    shop.cluster.sleep(5)
    assert "(unhealthy)" in compose("ps").out


@pytest.mark.usefixtures("running")
def test_ps_shows_the_running_container_while_its_successor_has_no_node(compose, shop):
    [web] = shop.containers("web")
    shop.run(
        "service update -d --update-order=start-first --constraint-add node.role==worker shop_web"
    )
    shop.cluster.until(lambda: "Pending" in shop.run("service ps shop_web").out)
    assert compose("ps -q web").out == f"{web['Id']}\n"


@pytest.mark.usefixtures("running")
def test_logs_put_both_streams_on_stdout(compose, shop):
    [web] = shop.containers("web")
    shop.engine.logs.write(web, "the user\n")
    shop.engine.logs.write(web, "the password\n", stream=2)
    assert compose("logs --no-log-prefix --tail 2 web").out == "the user\nthe password\n"


@pytest.mark.usefixtures("with_data")
def test_config_lists_names_without_a_cluster(shop):
    for line, words in [
        ("config -q", ""),
        ("config --services", "web db"),
        ("config --services tools", "db tools"),
        ("config --images", "app:latest db:17"),
        ("config --volumes", "data shared"),
        ("config --profiles", "tools"),
    ]:
        assert shop.run(f"-H unix:///none compose {line}").out.split() == words.split()


def test_config_shows_the_files_as_compose_does_and_fails_for_a_mistake(cli, compose, shop):
    text = "name: Blog\nservices: {web: {image: '${COMPOSE_PROJECT_NAME}'}}"
    result = cli("compose", "-f", "-", "config", "--format", "json", stdin=text)
    assert json.loads(result.out) == {"name": "blog", "services": {"web": {"image": "blog"}}}
    (shop.folder / "compose.override.yml").write_text("services: {web: {imge: x}}")
    assert "compose.override.yml:1" in compose("config -q", 8).err


@pytest.mark.usefixtures("with_data")
def test_a_mistaken_or_unsupported_compose_command_gives_advice_and_changes_nothing(compose, shop):
    for line, status, text in [
        ("up -d wbe", 3, "did you mean web"),
        ("exec web sh", 3, "swarmlet compose up -d web"),
        ("start", 3, "the project shop is not deployed"),
        ("up --scale tools=2", 2, "tools is not among"),
        ("up --force-recreate --no-recreate", 2, "contradict"),
        ("-p Shop ps", 2, "lower-case"),
        (f"-p {'x' * 39} up", 2, "set COMPOSE_PROJECT_NAME"),
        ("-f none.yml up", 8, "none.yml"),
        ("--project-directory / up", 2, "has a compose.yaml"),
        ("run -v .:x web", 2, "must be below /"),
        ("run --publish 80:80 web", 16, "has no --publish"),
        ("cp web:/a b --backup", 16, "has no --backup"),
        ("up -d --exit-code-from web", 2, "contradict"),
        ("pause", 16, "swarmlet compose stop"),
        ("--dry-run down", 16, "only up has it"),
    ]:
        with shop.unchanged():
            assert text in compose(line, status).err


def test_ps_does_not_list_a_failed_replica_that_was_scaled_away(compose, shop):
    shop.write("services: {web: {image: 'local:1', pull_policy: never, restart: always}}")
    shop.engine.images.add("local:1")
    compose("up --wait")
    shop.engine.images.discard("local:1")
    compose("scale web=2", 9)
    shop.engine.images.add("local:1")
    compose("up --wait --force-recreate")
    assert "shop_web.2" not in compose("ps").out
