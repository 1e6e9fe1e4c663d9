"""Other files and variables are lines of the plan; only an emptied required variable stops it."""

import os
import re
from pathlib import Path

import pytest
from swarmlet.cli import git

PROGRESS = re.compile(r"service \w+: \d|checking for ")
SECRET = {"PASSWORD": "hunter2"}
ROUTE = "services: {web: {deploy: {x-swarmlet: {http: {hosts: [shop.test], port: 80}}}}}"
MAINTENANCE = "services: {web: {environment: {MODE: maintenance}}}"


def app(**settings):
    return {"image": "app:latest", "restart": "always", **settings}


@pytest.fixture
def write(shop):
    """Writes a Compose file with the service ``web``."""
    return lambda **settings: shop.write({"services": {"web": app(**settings)}})


@pytest.fixture
def up(compose):
    """Runs ``up``, which must not warn, and returns the lines of its plan."""

    def run(before="", after="", **options):
        told = compose(f"{before} up --wait {after}", **options).err
        assert "warning" not in told
        lines = told.splitlines()[1:-1]
        return [line for line in lines if not PROGRESS.match(line)]

    return run


@pytest.fixture
def seen(shop):
    """The variables of a service's running container."""

    def variables(name="web"):
        [container] = shop.containers(name)
        pairs = container["Config"].get("Env") or ()
        return dict(pair.split("=", 1) for pair in pairs if "=" in pair)

    return variables


def naming(word, lines):
    return [line for line in lines if word in line]


# --- a pipeline deploys each commit ---


@pytest.fixture
def in_git(shop, monkeypatch):
    """Runs a command of Git in the project's folder."""
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    shop.cluster.env["PATH"] = os.environ["PATH"]

    def run(line):
        author = ("-c", "user.name=Ann", "-c", "user.email=ann@example.com")
        assert git.ask_git(str(shop.folder), *author, *line.split()) is not None

    run("init")
    return run


@pytest.fixture
def commit(in_git):
    def run():
        in_git("add --all")
        in_git("commit -m change")

    return run


def test_a_release_with_a_new_override_file_and_its_revert_are_deployed(
    write, up, seen, commit, in_git
):
    write(environment={"MODE": "normal"})
    commit()
    up()
    Path("compose.override.yml").write_text(MAINTENANCE)
    commit()
    assert naming("override", up()) == ["file compose.override.yml  is now read"]
    assert seen() == {"MODE": "maintenance"}
    in_git("revert --no-edit HEAD")
    assert up() == [
        "file compose.override.yml  is no longer read",
        "service shop_web  updated",
        "  changed: Env.MODE",
    ]
    assert seen() == {"MODE": "normal"}
    assert up() == []


@pytest.mark.parametrize("file", [".env", "app.env"])
def test_a_line_may_be_deleted_from_an_env_file(write, up, seen, file):
    write(env_file=file)
    Path(file).write_text("RELEASE=bad\nNEW_CHECKOUT=on\n")
    up()
    Path(file).write_text("RELEASE=good\n")
    assert up()[1:] == ["  changed: Env.RELEASE; removed: Env.NEW_CHECKOUT"]
    assert seen() == {"RELEASE": "good"}


def test_an_override_may_be_folded_into_the_main_file(write, up, seen):
    write()
    Path("compose.override.yml").write_text(MAINTENANCE)
    up()
    Path("compose.override.yml").unlink()
    write(environment={"MODE": "maintenance", "NEW": "1"})
    assert naming("override", up()) == ["file compose.override.yml  is no longer read"]
    assert seen() == {"MODE": "maintenance", "NEW": "1"}


def test_an_old_tag_of_git_is_deployed_with_one_line_about_it(write, up, seen, commit, in_git):
    for release in "12":
        write(environment={"RELEASE": release})
        commit()
    up()
    in_git("checkout HEAD~")
    [line] = naming("commit ", up())
    assert "is older than the running commit" in line
    assert seen() == {"RELEASE": "1"}


def test_a_renamed_compose_file_is_one_line_and_changes_no_service(shop, write, up):
    write()
    up()
    shop.file.rename("compose.yaml")
    with shop.unchanged():
        assert up() == ["file compose.yaml  is read in place of compose.yml"]


def test_a_variable_may_leave_the_file_and_the_dotenv_together(write, up, seen):
    write(environment={"OLD": "${OLD}"})
    Path(".env").write_text("OLD=1")
    up()
    write()
    Path(".env").write_text("")
    assert naming("OLD", up()) == ["  removed: Env.OLD"]
    assert seen() == {}


def test_changed_and_renamed_files_of_a_mount_are_named_as_the_user_knows_them(shop, write, up):
    write(volumes=["./site.conf:/etc/default.conf:ro", "./dist:/www:ro"])
    Path("dist").mkdir()
    Path("dist/app.1.js").touch()
    Path("site.conf").write_text("first")
    up()
    Path("site.conf").write_text("second")
    assert up() == ["service shop_web  updated", "  changed: site.conf"]
    assert "mount /etc/default.conf" in shop.run("stack history shop").out
    Path("dist/app.1.js").rename("dist/app.2.js")
    assert "  changed: dist" in up()


# --- what was set once does not become required ---


@pytest.mark.parametrize(
    ("environment", "variables", "result"),
    [
        ({"DEBUG": "${DEBUG:-0}"}, {}, ("returns to its default", {"DEBUG": "0"})),
        ({"DEBUG": "${DEBUG:-}"}, {"DEBUG": ""}, ("returns to its default", {"DEBUG": ""})),
        ({"DEBUG": "${DEBUG}"}, {"DEBUG": ""}, ("no longer has a value", {"DEBUG": ""})),
        ({"DEBUG": "${DEBUG:+on}"}, {}, ("no longer has a value", {"DEBUG": ""})),
        (["DEBUG"], {}, ("no longer has a value", {})),
    ],
)
def test_a_switch_is_turned_off_with_one_line(write, up, seen, environment, variables, result):
    loss, left = result
    write(environment=environment)
    up(env={"DEBUG": "1"})
    assert up(env=variables) == [f"variable DEBUG  {loss}", "service shop_web  updated"]
    assert seen() == left
    assert up(env=variables) == []


def test_a_file_for_maintenance_may_be_left_out_again(write, up, seen):
    write(environment={"MODE": "normal"})
    Path("more.yml").write_text(MAINTENANCE)
    up("-f compose.yml -f more.yml")
    assert naming("more.yml", up("-f compose.yml")) == ["file more.yml  is no longer read"]
    assert seen() == {"MODE": "normal"}


def test_replicas_and_a_label_return_to_their_defaults(shop, write, up):
    write(deploy={"replicas": "${N:-1}"}, labels={"build": "${BUILD:-local}"})
    up(env={"N": "2", "BUILD": "17"})
    assert naming("variable", up()) == [
        "variable BUILD  returns to its default",
        "variable N  returns to its default",
    ]
    [container] = shop.containers("web")
    assert container["Config"]["Labels"]["build"] == "local"


def test_a_one_off_runs_although_its_dependency_had_an_optional_variable(
    compose, up, seen, one_offs
):
    up(env={"COLOUR": "blue"})
    Path("compose.override.yml").write_text("services: {tools: {depends_on: [web]}}")
    assert "variable COLOUR  returns to its default" in compose("run tools true", 7).err
    assert len(one_offs()) == 1


@pytest.mark.parametrize("file", [".env", "prod.env", "settings"])
def test_a_source_of_variables_that_is_no_longer_read_is_named(write, up, seen, file):
    write(environment={"LEVEL": "${LEVEL:-info}"})
    Path(file).write_text("LEVEL=debug")
    up(f"--env-file {file}")
    Path(file).unlink()
    [line] = naming("is no longer read", up())
    assert file in line
    assert seen() == {"LEVEL": "info"}


def test_an_optional_env_file_that_is_gone_is_named(write, up, seen):
    write(env_file=[{"path": "local.env", "required": False}])
    Path("local.env").write_text("A=1")
    up()
    Path("local.env").unlink()
    assert naming("local.env", up()) == ["file local.env  is no longer read"]
    assert seen() == {}


def test_a_forgotten_file_that_ends_a_route_gives_one_warning(compose, write, up):
    write()
    Path("compose.swarmlet.yml").write_text(ROUTE)
    compose("up -d")
    Path("compose.swarmlet.yml").unlink()
    for line in ("up --dry-run", "up -d"):
        lines = compose(line).err.splitlines()
        assert "file compose.swarmlet.yml  is no longer read" in lines
        assert naming("warning", lines) == [
            "warning: with this deployment, the route shop.test of shop_web ends"
        ]
        assert not naming("http", lines)


def test_start_first_with_a_volume_is_a_warning_only_when_its_service_changes(compose, write, up):
    settings = {"volumes": ["./data:/d"], "deploy": {"update_config": {"order": "start-first"}}}
    for version in "12":
        write(environment={"VERSION": version}, **settings)
        [warning] = naming("warning", compose("up --wait").err.splitlines())
        assert "services.web.deploy.update_config.order: updates stop first" in warning
        up()
        assert "warning" not in compose("pull").err


@pytest.mark.parametrize(("replicas", "ending"), [(1, "-1"), (2, "-2")])
def test_the_plan_gives_an_anonymous_volume_its_real_name(compose, shop, write, replicas, ending):
    write(volumes=["/d", "/e"], scale=replicas)
    compose("up --wait")
    write(volumes=["/e"], scale=replicas)
    [changed] = naming("/d changes", compose("up --wait").err.splitlines())
    assert f"{ending} to no volume" in changed
    shop.write({"services": {"site": app()}})
    [left] = naming("left behind", compose("up -d --remove-orphans").err.splitlines())
    assert left.endswith(ending)
    assert "{{" not in changed + left


def test_pruning_names_the_file_that_had_the_service(shop, write, up):
    write()
    Path("compose.override.yml").write_text("services: {cache: {image: 'db:17', restart: always}}")
    up()
    Path("compose.override.yml").unlink()
    assert "file compose.override.yml  is no longer read" in up(after="--remove-orphans")
    assert shop.services() == ["web"]


def test_pruning_names_the_variable_that_had_chosen_a_profile(shop):
    file = {"services": {"web": {"image": "app:1"}, "db": {"image": "app:1", "profiles": ["own"]}}}
    Path(".env").write_text("COMPOSE_PROFILES=own")
    shop.deploy(file)
    Path(".env").unlink()
    assert "variable COMPOSE_PROFILES  no longer has a value" in shop.deploy(file, "--prune").err
    assert shop.services() == ["web"]


def test_a_volume_that_is_left_behind_is_one_line(shop, up):
    for name in ("first", "second"):
        shop.write({"services": {"web": app(volumes=[f"{name}:/data"])}, "volumes": {name: {}}})
        lines = up()
    [line] = naming("shop_first", lines)
    assert "the data is not copied" in line


@pytest.mark.parametrize(
    ("volumes", "summary"),
    [([], []), (["rows:/d"], []), (["./db:/e"], ["  changed: Mounts"])],
)
def test_another_mount_is_told_without_the_files_and_labels_that_come_with_it(
    shop, write, up, volumes, summary
):
    write(volumes=["./data:/d"])
    up()
    shop.write({"services": {"web": app(volumes=volumes)}, "volumes": {"rows": {}}})
    lines = up()
    assert len(naming("/d changes from", lines)) == 1
    assert [line for line in lines if line.startswith("  ")] == summary


def test_the_plan_names_the_files_key_and_not_the_label_that_records_it(shop, write, up):
    write()
    up()
    write(container_name="site")
    assert naming("added: container_name", up())


def test_a_dry_run_names_the_service_that_is_no_longer_in_the_file(compose, shop, write, up):
    write()
    up()
    shop.write({"services": {"site": app()}})
    assert "shop_web  is not in the file" in compose("up --dry-run").err


def test_the_policy_none_ends_backups_and_so_is_a_warning(compose, shop, write, up):
    write(volumes=["./data:/d"])
    up()
    write(volumes=["./data:/d"], deploy={"x-swarmlet": {"volumes": {"policy": "none"}}})
    assert "shop_web will not be backed up" in compose("up --dry-run").err


# --- a required variable ---


@pytest.mark.parametrize(
    "settings",
    [
        {"environment": {"PASSWORD": "${PASSWORD}"}},
        {"environment": ["URL=postgres://shop:$PASSWORD@db"]},
        {"command": "serve --password=${PASSWORD}"},
        {"env_file": "app.env"},
        {"configs": ["site"]},
    ],
)
def test_a_required_variable_is_emptied_only_if_the_command_says_so(compose, shop, up, settings):
    Path("app.env").write_text("KEY=${PASSWORD}")
    configs = {"site": {"content": "password ${PASSWORD}"}}
    shop.write({"services": {"web": app(**settings)}, "configs": configs})
    up(env=SECRET)
    before = shop.container("web")
    with shop.unchanged():
        refusal = compose("up -d --yes", 7).err
        assert "would leave PASSWORD empty for shop_web" in refusal
        assert "put PASSWORD= before the command" in refusal
        assert "hunter2" not in refusal
        assert "warning" not in refusal
        shop.run("stack deploy -c compose.yml shop", 7)
        assert "the deployment would stop" in compose("up --dry-run").err
    assert "variable PASSWORD  no longer has a value" in up(env={"PASSWORD": ""})
    assert shop.container("web") != before
    compose("up -d")


@pytest.mark.parametrize("before", ["${PASSWORD}", "literal"])
def test_a_password_is_not_emptied_by_a_new_name_for_its_variable(
    compose, shop, write, up, seen, before
):
    write(environment={"PASSWORD": before})
    up(env=SECRET)
    write(environment={"PASSWORD": "${DB_PASSWORD}", "EXTRA": "${EXTRA}"})
    with shop.unchanged():
        lines = compose("up -d", 7, env=SECRET).err.splitlines()
    assert naming("would leave DB_PASSWORD empty for", lines)
    [warning] = naming("warning", lines)
    assert "EXTRA is not set" in warning
    compose("up --wait", env={"DB_PASSWORD": ""})
    assert seen()["PASSWORD"] == ""


@pytest.fixture
def with_password(write, up):
    write(environment={"PASSWORD": "${PASSWORD}"})
    up(env=SECRET)


@pytest.mark.usefixtures("with_password")
@pytest.mark.parametrize("line", ["up --wait --accept-inputs", "scale --accept-inputs web=1"])
def test_the_option_of_earlier_scripts_still_lets_a_variable_become_empty(compose, shop, line):
    assert "PASSWORD is not set" in compose(line).err
    assert shop.container("web")["Env"] == ["PASSWORD="]


@pytest.mark.usefixtures("with_password")
def test_a_variable_stays_required_after_other_commands_and_a_rollback(compose, shop, up, seen):
    for line in ("restart", "up -d --no-recreate", "stop", "start"):
        compose(line)
    shop.run("service update --env-add A=1 shop_web")
    compose("up -d", 7)
    up(env={"PASSWORD": ""})
    shop.run("stack rollback --to 1 shop")
    compose("up -d", 7)
    assert seen() == SECRET


@pytest.mark.usefixtures("with_password")
def test_a_dotenv_that_passes_on_an_unset_variable_does_not_say_that_it_is_meant(compose, shop):
    Path(".env").write_text("PASSWORD=${CI_PASSWORD}")
    assert "would leave PASSWORD empty" in compose("up -d", 7).err
    compose("up -d", env={"PASSWORD": ""})
    assert shop.container("web")["Env"] == ["PASSWORD="]


@pytest.mark.usefixtures("with_password")
def test_a_renamed_service_needs_the_variable_too(compose, shop):
    shop.write(shop.file.read_text().replace("web", "app"))
    with shop.unchanged():
        assert "PASSWORD empty for shop_app" in compose("up -d --remove-orphans", 7).err


@pytest.mark.usefixtures("with_password")
def test_a_variable_stays_required_where_the_file_moves_it(compose, write):
    write(environment={"DB_PASSWORD": "${PASSWORD}"})
    assert "PASSWORD empty for shop_web" in compose("up -d", 7).err


@pytest.mark.usefixtures("with_password")
def test_a_service_that_does_not_use_the_variable_is_deployed_without_it(compose, shop, seen):
    Path("compose.override.yml").write_text("services: {db: {image: 'db:17', restart: always}}")
    compose("up --wait db")
    assert shop.running() == ["db", "web"]
    assert seen() == SECRET


@pytest.mark.usefixtures("with_password")
def test_after_down_nothing_runs_so_an_unset_variable_is_only_a_warning(compose, seen):
    compose("down")
    assert "PASSWORD is not set and counts as empty" in compose("up --wait").err
    assert seen() == {"PASSWORD": ""}


@pytest.mark.parametrize(
    ("settings", "change"),
    [
        ({"environment": {"X": "$X"}}, "--env-rm X"),
        ({"labels": {"x": "$X"}}, "--container-label-rm x"),
    ],
)
def test_a_value_that_another_client_has_taken_away_is_not_required(
    compose, shop, write, up, settings, change
):
    write(**settings)
    up(env={"X": "1"})
    shop.run(f"service update {change} shop_web")
    compose("up -d")


def test_a_service_without_a_record_keeps_the_value_that_its_containers_have(compose, shop, write):
    write(environment={"PASSWORD": "${PASSWORD}"})
    shop.refuse_plans()
    compose("up -d", env=SECRET)
    assert "PASSWORD empty for shop_web" in compose("up -d", 7).err


def test_an_argument_of_a_build_is_required_only_for_a_build_and_before_it(compose, shop, builder):
    build = {"context": ".", "args": {"TOKEN": "${TOKEN}"}}
    web = {"build": build, "restart": "always", "environment": ["MODE"]}
    shop.write({"services": {"web": web}})
    compose("up -d", env={"TOKEN": "1"})
    compose("up -d", env={"MODE": "other"})
    assert "TOKEN empty for shop_web" in compose("up -d --build", 7).err
    assert builder.built() == ["shop_web"]


def test_a_restart_is_not_refused_for_an_edit_of_the_file_that_it_does_not_apply(
    compose, write, up
):
    write()
    up()
    write(privileged=True)
    for line in ("up -d", "run web true"):
        assert "does not allow" in compose(line, 1).err
    for line in ("restart", "stop", "start", "up -d --no-recreate"):
        compose(line)
