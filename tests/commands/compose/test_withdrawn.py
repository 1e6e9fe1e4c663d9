"""A deployment does not bring back, unnoticed, an image or a secret that somebody has withdrawn."""

from pathlib import Path

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.model.access.roles import Caller, ClientRole

ANN = {"GIT_AUTHOR_NAME": "Ann"}
BOB = {"GIT_AUTHOR_NAME": "Bob"}
IMAGE_RETURNS = "gets an image again that was rolled back"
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
def test_a_deployment_that_does_not_build_warns_of_the_image_that_was_rolled_back(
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


def test_a_second_pull_of_an_image_that_was_rolled_back_gives_a_warning(compose, shop):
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


@pytest.mark.parametrize("file", [WITH_SECRET, WITH_PASSWORDS])
def test_a_colleagues_old_copy_of_a_secret_is_deployed_only_if_that_is_confirmed(
    shop, deploy, file
):
    shop.write(file)
    for value in (1, 2, 3):
        deploy(value, ANN)
    with shop.unchanged():
        for value in (1, 2):
            refusal = deploy(value, BOB, status=7)
            assert "your key.txt is as it was before Ann as " in refusal
            assert "changed it in version 3" in refusal
        assert "needs --accept-inputs" in deploy(1, BOB, "--dry-run")
    rotated = shop.spec("web")
    deploy(1, BOB, "--accept-inputs")
    assert shop.spec("web") != rotated


@pytest.mark.parametrize(
    ("source", "subject"), [("environment: KEY", "variable KEY"), ("file: key.txt", "key.txt")]
)
def test_stack_deploy_also_refuses_a_colleagues_old_secret(shop, source, subject):
    def deploy(value, person, status=0):
        Path("key.txt").write_text(value)
        return shop.run("stack deploy -c compose.yml shop", status, env=person | {"KEY": value}).err

    shop.write(WITH_SECRET.replace("file: key.txt", source))
    deploy("old", ANN)
    deploy("new", ANN)
    assert f"your {subject} is as it was" in deploy("old", BOB, 7)


@pytest.fixture
def rotated(shop, deploy):
    """Ann has changed the secret from 1 to 2. Returns the name of its first version."""
    shop.write(WITH_SECRET)
    deploy(1, ANN, "--wait")
    [first] = shop.container("web")["Secrets"]
    deploy(2, ANN, "--wait")
    return first["SecretName"]


@pytest.mark.usefixtures("rotated")
def test_a_renamed_service_does_not_get_a_colleagues_old_secret(shop, deploy):
    shop.write(WITH_SECRET.replace("web", "app"))
    deploy(1, BOB, "--remove-orphans", status=7)


@pytest.fixture
def two_users(shop):
    shop.write("""
    x-app: &app {image: 'app:latest', restart: always}
    services: {web: {<<: *app, secrets: [key]}, worker: {<<: *app, secrets: [key]}, db: *app}
    secrets: {key: {file: key.txt}}
    """)


@pytest.mark.usefixtures("two_users")
def test_a_rotation_stays_protected_after_its_services_were_removed(compose, deploy):
    deploy(1, ANN, "--wait")
    deploy(2, ANN, "--wait")
    compose("rm -sf web worker")
    deploy(1, BOB, "db")
    deploy(1, BOB, status=7)
    deploy(2, BOB)


@pytest.mark.usefixtures("two_users")
def test_a_colleague_who_completes_a_rotation_still_may_not_undo_it(deploy):
    deploy(1, ANN)
    deploy(2, ANN, "web")
    deploy(2, BOB)
    assert "before Ann" in deploy(1, BOB, status=7)
    deploy(1, ANN)


@pytest.mark.usefixtures("rotated")
def test_compose_scale_takes_the_option_that_its_refusal_names(compose, shop):
    Path("key.txt").write_text("staff:password-1\n")
    assert "--accept-inputs" in compose("scale web=2", 7, env=BOB).err
    compose("scale --accept-inputs web=2", env=BOB)
    assert len(shop.running_images("web")) == 2


@pytest.mark.usefixtures("rotated")
def test_a_later_change_of_ones_own_does_not_hide_a_colleagues_rotation(deploy):
    deploy(3, BOB)
    assert "before Ann" in deploy(1, BOB, status=7)
    deploy(2, BOB)


@pytest.mark.parametrize(
    ("line", "status"), [("up -d", 7), ("restart", 0), ("start", 0), ("run web true", 7)]
)
def test_an_old_copy_neither_restores_a_removed_secret_nor_keeps_a_service_from_starting(
    compose, shop, rotated, one_offs, line, status
):
    shop.run(f"secret rm {rotated}")
    compose("stop")
    present = shop.container("web")["Secrets"]
    Path("key.txt").write_text("staff:password-1\n")
    told = compose(line, status, env=BOB).err
    assert ("the cluster's present value is used" in told) == (line != "up -d")
    assert shop.container("web")["Secrets"] == present
    assert rotated not in shop.names("secrets")
    for settings in one_offs():
        [secret] = settings.task_template.container.secrets
        assert secret.secret_name == present[0]["SecretName"]


def test_a_colleague_may_deploy_the_present_or_a_new_value_of_a_secret(shop, deploy):
    shop.write(WITH_SECRET)
    deploy(1, ANN)
    deploy(2, ANN)
    assert "as it was" not in deploy(2, BOB) + deploy(3, BOB)


@pytest.mark.parametrize(
    ("file", "person", "is_warned"),
    [
        (WITH_SECRET, ANN, True),
        (WITH_CONFIG, BOB, True),
        (WITH_MOUNT, BOB, True),
        (WITH_CONFIG, ANN, False),
        (WITH_MOUNT, ANN, False),
    ],
)
def test_reverting_ones_own_secret_or_a_config_or_a_mounted_file_is_not_refused(
    shop, deploy, file, person, is_warned
):
    shop.write(file)
    deploy(1, ANN)
    first = shop.container("web")
    deploy(2, ANN)
    assert ("is as it was before Ann" in deploy(1, person)) == is_warned
    assert shop.container("web") == first


def test_a_user_named_like_the_account_may_revert_their_own_secret(shop, deploy):
    shop.write(WITH_SECRET)
    client = Caller(role=ClientRole.ADMIN, name="Ann")
    for value in (1, 2):
        deploy(value, ANN, caller=client)
    assert "before Ann changed it" in deploy(1, BOB, status=7, caller=client)
    deploy(1, ANN, caller=client)


def test_a_colleague_may_retry_a_rolled_back_secret_but_not_deploy_an_older_one(
    compose, shop, deploy
):
    shop.write(WITH_SECRET)
    for value in (1, 2, 3):
        deploy(value, ANN, "--wait")
    compose("rollback", env=ANN)
    assert "changed it in version 2" in deploy(1, BOB, status=7)
    assert "as it was" not in deploy(3, BOB)
