"""A deployment does not bring back, unnoticed, an image or a secret that somebody has withdrawn."""

from pathlib import Path

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.images.local_engine import EngineCli

ANN = {"GIT_AUTHOR_NAME": "Ann"}
BOB = {"GIT_AUTHOR_NAME": "Bob"}
IMAGE_RETURNS = "gets an image again that was rolled back"
SECRET_RETURNS = "brings back a secret that Ann as "
WITH_SECRET = """
services: {web: {image: 'app:latest', restart: always, secrets: [key]}}
secrets: {key: {file: key.txt}}
"""
WITH_PASSWORDS = """
services:
  web:
    image: app:latest
    restart: always
    deploy: {x-swarmlet: {http: {hosts: [shop.test], port: 80, password: 'secret:key'}}}
secrets: {key: {file: key.txt}}
"""
WITH_CONFIG = WITH_SECRET.replace("secrets", "configs")
WITH_MOUNT = "services: {web: {image: 'app:latest', restart: always, volumes: ['./key.txt:/k:ro']}}"


@pytest.fixture
def bad_image(compose, shop, builder):
    """Deploys two builds, and returns the second. A further build gives a third image."""
    shop.write("services: {web: {build: ., restart: always}}")
    for _ in range(2):
        compose("up --wait --build")
        builder.pushed.clear()
    builder.commands.clear()
    return shop.images()["web"]


@pytest.mark.parametrize("rollback", ["compose rollback", "service rollback shop_web"])
def test_up_builds_an_image_again_once_after_its_last_build_was_rolled_back(
    compose, shop, builder, bad_image, rollback
):
    shop.run(rollback)
    assert "would be built" in compose("up --dry-run").out
    assert "the last build was rolled back" in compose("up -d").err
    compose("up -d")
    assert builder.built() == ["shop_web"]
    assert shop.images()["web"] == builder.pushed["shop_web:latest"] != bad_image


def test_up_rebuilds_an_image_that_was_rolled_back_during_its_update(compose, shop, builder):
    shop.write("services: {web: {build: ., restart: always}}")
    compose("up --wait")
    builder.pushed.clear()
    compose("up -d --build")
    shop.run("service rollback shop_web")
    assert len(shop.history()) == 2
    builder.pushed.clear()
    compose("up -d")
    assert shop.images()["web"] == builder.pushed["shop_web:latest"]


@pytest.mark.usefixtures("bad_image")
@pytest.mark.parametrize("is_rolled_back", [True, False])
def test_up_after_down_rebuilds_an_image_only_if_it_was_rolled_back(
    compose, builder, is_rolled_back
):
    if is_rolled_back:
        compose("rollback")
    for line in ("down", "down", "up -d", "down", "up -d"):
        compose(line)
    assert builder.built() == ["shop_web"] * is_rolled_back


@pytest.mark.usefixtures("bad_image")
def test_up_takes_an_image_that_was_built_after_the_rollback(compose, shop, builder):
    compose("rollback")
    compose("build")
    assert IMAGE_RETURNS not in compose("up -d").err
    assert builder.built() == ["shop_web"]
    assert shop.images()["web"] == builder.pushed["shop_web:latest"]


@pytest.mark.parametrize("line", ["compose up -d --no-build", "stack deploy -c compose.yml shop"])
def test_a_deployment_that_does_not_build_names_the_image_that_was_rolled_back(
    compose, shop, builder, bad_image, line
):
    compose("rollback")
    assert IMAGE_RETURNS in shop.run(f"{line} --dry-run").err
    assert IMAGE_RETURNS in shop.run(line).err
    assert (builder.built(), shop.images()["web"]) == ([], bad_image)


def test_a_machine_without_an_engine_can_still_deploy_an_image_that_was_rolled_back(
    compose, shop, bad_image, monkeypatch
):
    def no_engine(*_):
        raise CliError("neither docker nor podman is installed on this machine")

    compose("rollback")
    monkeypatch.setattr(EngineCli, "output", no_engine)
    assert IMAGE_RETURNS in compose("up -d").err
    assert shop.images()["web"] == bad_image


def test_a_second_pull_of_an_image_that_was_rolled_back_says_so(compose, shop):
    compose("up --wait")
    shop.move_tag("app:latest", "2")
    assert IMAGE_RETURNS not in compose("up --wait --pull always").err
    compose("rollback")
    assert IMAGE_RETURNS in compose("up -d --pull always").err


@pytest.fixture
def deploy(compose):
    """Deploys with one of several values in key.txt."""

    def run(value, person, options="", status=0, **how):
        Path("key.txt").write_text(f"staff:password-{value}\n")
        return compose(f"up -d {options}", status, env=person, **how).err

    return run


@pytest.mark.parametrize("person", [ANN, BOB])
@pytest.mark.parametrize("file", [WITH_SECRET, WITH_PASSWORDS])
def test_a_secret_goes_back_with_one_warning_whoever_deploys_it(shop, deploy, file, person):
    shop.write(file)
    deploy(1, ANN)
    first = shop.spec("web")
    assert "brings back" not in deploy(2, ANN) + deploy(3, BOB)
    assert SECRET_RETURNS in deploy(1, person, "--dry-run")
    told = deploy(1, person)
    [line] = (line for line in told.splitlines() if "key.txt" in line)
    assert line.startswith(f"warning: key.txt {SECRET_RETURNS}")
    assert line.endswith("has replaced in version 2")
    assert "password-" not in told
    assert shop.spec("web") == first


@pytest.mark.parametrize(
    ("source", "subject"), [("environment: KEY", "variable KEY"), ("file: key.txt", "key.txt")]
)
def test_stack_deploy_also_warns_of_an_old_secret(shop, source, subject):
    def deploy(value):
        Path("key.txt").write_text(value)
        return shop.run("stack deploy -c compose.yml shop", env=ANN | {"KEY": value}).err

    shop.write(WITH_SECRET.replace("file: key.txt", source))
    deploy("old")
    assert f"  changed: {subject}\n" in deploy("new")
    assert f"{subject} {SECRET_RETURNS}" in deploy("old")


@pytest.mark.parametrize(
    ("file", "warnings"), [(WITH_SECRET, 1), (WITH_CONFIG, 0), (WITH_MOUNT, 0)]
)
def test_a_rollback_warns_of_an_old_secret_as_a_deployment_does(
    compose, shop, deploy, file, warnings
):
    shop.write(file)
    deploy(1, ANN, "--wait")
    deploy(2, ANN, "--wait")
    for line in ("rollback --dry-run", "rollback"):
        assert compose(line).err.count(f"warning: this rollback {SECRET_RETURNS}") == warnings
    assert "brings back" not in compose("rollback --to 2").err


@pytest.fixture
def rotated(shop, deploy):
    """Ann has changed the secret from 1 to 2. Returns the name of its first version."""
    shop.write(WITH_SECRET)
    deploy(1, ANN, "--wait")
    [first] = shop.container("web")["Secrets"]
    deploy(2, ANN, "--wait")
    return first["SecretName"]


@pytest.mark.usefixtures("rotated")
def test_a_renamed_service_gets_an_old_secret_with_a_warning(shop, deploy):
    shop.write(WITH_SECRET.replace("web", "app"))
    assert SECRET_RETURNS in deploy(1, BOB, "--remove-orphans")


def test_an_old_secret_is_noticed_after_its_services_were_removed(compose, shop, deploy):
    shop.write(WITH_SECRET.replace("{web:", "{db: {image: 'db:17', restart: always}, web:"))
    deploy(1, ANN, "--wait")
    deploy(2, ANN, "--wait")
    compose("rm -sf web")
    assert "warning" not in deploy(1, BOB, "db")
    assert SECRET_RETURNS in deploy(1, BOB)


@pytest.mark.parametrize("line", ["restart", "run web true"])
def test_a_restart_and_a_one_off_warn_of_an_old_secret_too(compose, rotated, one_offs, line):
    Path("key.txt").write_text("staff:password-1\n")
    assert SECRET_RETURNS in compose(line, 7 if "run" in line else 0).err
    for settings in one_offs():
        [secret] = settings.task_template.container.secrets
        assert secret.secret_name == rotated


@pytest.mark.parametrize("line", ["start", "up -d --no-recreate"])
def test_a_removed_secret_is_not_sent_again_if_no_service_gets_it(compose, shop, rotated, line):
    shop.run(f"secret rm {rotated}")
    Path("key.txt").write_text("staff:password-1\n")
    with shop.unchanged():
        assert "warning" not in compose(line).err


@pytest.mark.parametrize("file", [WITH_CONFIG, WITH_MOUNT])
def test_a_config_or_a_mounted_file_goes_back_like_any_other_change(shop, deploy, file):
    shop.write(file)
    deploy(1, ANN)
    first = shop.container("web")
    deploy(2, ANN)
    told = deploy(1, BOB)
    assert [line for line in told.splitlines() if "key" in line] == ["  changed: key.txt"]
    assert "warning" not in told
    assert shop.container("web") == first


def test_a_secret_that_was_rolled_back_may_be_tried_again_without_a_warning(compose, shop, deploy):
    shop.write(WITH_SECRET)
    for value in (1, 2, 3):
        deploy(value, ANN, "--wait")
    compose("rollback", env=ANN)
    assert "replaced in version 2" in deploy(1, BOB, "--dry-run")
    assert "warning" not in deploy(3, BOB)
