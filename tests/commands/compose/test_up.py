"""What ``compose up`` starts, what it leaves alone, and how long it waits."""

import msgspec
import pytest
from swarmlet.cli import logs
from swarmlet.cli.common.log_lines import read_log_parts
from swarmlet.cli.swarm_import.core.facts import DataPlace, ImportRecord
from swarmlet.cli.swarm_import.survey import RecordStore
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.stack.compose.paths import MAX_STACK_NAME


@pytest.mark.parametrize(
    ("line", "created"),
    [
        ("up -d", "db web"),
        ("up db -d", "db"),
        ("up -d tools", "db tools"),
        ("up --wait --no-deps web", "web"),
        ("--profile tools up -d", "db tools web"),
    ],
)
def test_up_creates_the_named_services_after_their_dependencies(compose, shop, line, created):
    assert compose(line).out == ""
    first, *others = shop.take_starts()
    assert [first, *sorted(others)] == shop.services() == created.split()


@pytest.mark.usefixtures("running")
def test_up_starts_new_containers_only_for_the_services_that_its_options_ask_for(compose, shop):
    with shop.unchanged(but_history=True):
        compose("up -d")
    for line, starts in (
        ("up -d --force-recreate web", ["web"]),
        ("up -d --force-recreate --always-recreate-deps web", ["db", "web"]),
        ("up -d --scale web=3", ["web", "web"]),
    ):
        compose(line)
        assert shop.take_starts() == starts


@pytest.mark.parametrize(
    ("progress", "is_refused"),
    [({}, True), ({"started": {"shop_db": []}}, False), ({"project": "blog"}, False)],
)
def test_up_is_refused_while_an_import_has_made_only_a_first_copy_of_the_data(
    compose, shop, progress, is_refused
):
    with shop.cluster.app() as app:
        store = RecordStore(app.client, "engine")
        store.record = ImportRecord(project="shop", places={DataPlace("n1", "shop_data")})
        store.save()
        store.record = msgspec.structs.replace(store.record, **progress)
        store.save()
    assert ("import --undo" in compose("up -d db", int(is_refused)).err) is is_refused
    assert bool(shop.services()) is not is_refused


def test_the_replicas_of_a_service_that_scales_by_itself_cannot_be_set(compose, shop):
    settings = "services: {web: {deploy: {x-swarmlet: {scale: {min: 0, idle: 10m}}}}}"
    (shop.folder / "compose.swarmlet.yml").write_text(settings)
    assert "scales with its load" in compose("up -d --scale web=3", 2).err
    assert shop.services() == []


@pytest.mark.usefixtures("running")
def test_no_recreate_and_dry_run_do_not_apply_a_changed_variable(compose, shop):
    shop.cluster.env["COLOUR"] = "blue"
    with shop.unchanged(but_history=True):
        compose("up -d --no-recreate")
        assert "shop_web  would be updated" in compose("up --dry-run").out


def test_only_services_that_the_files_lack_are_orphans(compose, shop):
    (shop.folder / "old.yml").write_text("services: {old: {image: 'db:17', restart: always}}")
    compose("-f compose.yml -f old.yml --profile tools up -d")
    shop.take_events()
    assert "shop_old  is not in the file" in compose("up -d db").err
    compose("up -d --remove-orphans db")
    shop.cluster.until(lambda: "old" not in shop.running())
    assert shop.services() == ["db", "tools", "web"]
    assert shop.take_events() == ["stop old"]


def test_up_reads_compose_swarmlet_yml_without_being_told_to(compose, shop):
    (shop.folder / "compose.swarmlet.yml").write_text("services: {web: {deploy: {replicas: 3}}}")
    compose("up -d")
    assert shop.spec("web")["Mode"] == {"Replicated": {"Replicas": 3}}


@pytest.mark.usefixtures("with_data")
def test_a_project_with_the_longest_allowed_name_can_still_mount_its_paths(compose):
    compose(f"-p {'x' * MAX_STACK_NAME} up --dry-run")


@pytest.mark.usefixtures("with_data", "running")
def test_up_fails_for_a_viewer_who_cannot_read_the_record_of_mounted_paths(compose):
    viewer = Caller(role=ClientRole.VIEWER, name="ann")
    assert "a viewer may not read" in compose("up --dry-run", 7, caller=viewer).err


def test_a_project_whose_name_leaves_no_room_for_a_service_is_refused(compose, shop):
    shop.write("services: {database: {image: 'db:17'}}")
    assert "swarmlet compose -p NAME" in compose(f"-p {'x' * 55} up -d", 8).err
    compose("-p s up --dry-run")


def test_commands_accept_a_service_name_with_a_dot_as_the_file_spells_it(compose, shop):
    shop.write("""
        services:
          a.db: {image: "db:17", restart: always}
          a.web: {image: "db:17", restart: always, depends_on: [a.db]}
    """)
    compose("up -d a.web")
    compose("stop a.db")
    assert shop.take_events() == ["start a-db", "start a-web", "stop a-db"]


def test_commands_accept_a_service_name_that_is_too_long_as_the_file_spells_it(compose, shop):
    name = "worker-" * 8 + "one"
    shop.write(f"services: {{{name}: {{image: 'db:17'}}}}")
    compose(f"up -d {name}")
    compose(f"stop {name}")
    [created, stopped] = (event.split()[1] for event in shop.take_events())
    assert created == stopped
    assert len(f"shop_{created}") == 63


def test_without_wait_a_service_need_not_become_healthy(compose, shop):
    shop.write("services: {web: {image: 'deaf:1', restart: always, healthcheck: {test: check}}}")
    assert "shop_web was started, but does not serve yet" in compose("up -d").err
    compose("up --wait --wait-timeout 25", 9)


def test_a_service_in_its_monitor_period_is_not_said_to_be_out_of_service(compose, shop):
    for image in ("app:1", "app:2"):
        watched = "deploy: {update_config: {monitor: 2m}}"
        shop.write(f"services: {{web: {{image: '{image}', restart: always, {watched}}}}}")
        result = compose("up -d")
    assert "shop_web was started, but its update has not ended yet" in result.err


def test_up_fails_if_a_service_cannot_start_even_without_the_wait_option(compose, shop):
    shop.write(
        "services: {web: {image: 'app:1', deploy: {placement: {constraints: [node.role==worker]}}}}"
    )
    assert "no suitable node" in compose("up -d --wait-timeout 25", 9).err


@pytest.mark.parametrize("takes_plans", [True, False])
def test_up_keeps_waiting_for_a_service_whose_image_is_still_being_pulled(
    compose, shop, takes_plans
):
    def slow_down_after_the_lookup(_request):
        shop.cluster.world.registry.delays["reg.test"] = 100

    if not takes_plans:
        shop.refuse_plans()
    shop.cluster.world.registry.push("reg.test/app:1")
    shop.cluster.script("POST /networks/create", slow_down_after_the_lookup)
    shop.write("services: {web: {image: 'reg.test/app:1', restart: always}}")
    assert "1 preparing" in compose("up -d --wait-timeout 25", 9).err


def test_a_service_that_runs_only_between_its_crashes_has_not_converged(compose, shop):
    shop.write("services: {web: {image: 'crashes:1', restart: always}}")
    assert "shop_web was started, but does not serve yet" in compose("up -d").err


@pytest.mark.parametrize(
    ("image", "status", "reason"),
    [("crashes:1", 0, "exit"), ("missing:1", 9, "denied"), ("unstartable:1", 9, "no such file")],
)
def test_a_service_that_has_started_and_exited_fails_up_only_with_the_wait_option(
    compose, shop, image, status, reason
):
    shop.write({"services": {"web": {"image": image}}})
    assert reason in compose("up -d", status).err
    compose("up --wait", 9)


def test_a_container_that_the_engine_refuses_again_and_again_has_not_started(compose, shop):
    shop.write("services: {web: {image: 'unstartable:1', restart: always}}")
    assert "no such file" in compose("up -d --wait-timeout 40", 9).err


def test_ctrl_c_in_the_foreground_stops_the_services_in_order(cluster, shop):
    command = cluster.start("compose", "up")
    cluster.until(lambda: command.out.count("started") == 2)
    command.interrupt()
    assert cluster.finish(command).status == 130
    assert shop.take_events() == ["start db", "start web", "stop web", "stop db"]


def test_the_foreground_shows_each_line_once_although_the_stream_lags(cluster, shop, monkeypatch):
    def read_with_lag(chunks):
        """The stream that is open by then delivers nothing more before it is cut."""
        was_behind = is_behind
        return (part for part in read_log_parts(chunks) if is_behind == was_behind)

    is_behind = False
    monkeypatch.setattr(logs, "read_log_parts", read_with_lag)
    shop.write("services: {tests: {image: 'app:1'}}")
    command = cluster.start("compose", "up", "--no-log-prefix")
    cluster.until(lambda: "started" in command.out)
    [container] = shop.containers("tests")
    shop.engine.logs.write(container, "same\nsame\n")
    cluster.until(lambda: command.out.count("same") == 2)
    is_behind = True
    shop.engine.logs.write(container, "same\nlast\n")
    shop.engine.end(container["Id"], 0)
    assert cluster.finish(command).out.split() == ["started", "same", "same", "same", "last"]


def test_sigterm_stops_the_services_of_an_attached_up_with_status_130(cluster, shop):
    command = cluster.start("compose", "up", "--no-attach", "web", "--no-attach", "db")
    cluster.until(lambda: "Ctrl-C stops" in command.err)
    command.terminate()
    assert cluster.finish(command).status == 130
    assert shop.running() == []


@pytest.mark.usefixtures("running")
def test_up_sends_no_version_request_to_a_manager_that_supports_plans(cluster):
    assert not cluster.sent("GET /version")
