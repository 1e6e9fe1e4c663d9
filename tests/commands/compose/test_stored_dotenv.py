"""The ``.env`` in the cluster: checked when stored, shown to its deployers, and never quoted."""

from pathlib import Path

import pytest
from swarmlet.api.routes import secrets as config_routes
from swarmlet.model.access.roles import Caller, ClientRole

CONFIG = "shop.swarmlet.env"
PIPELINE = Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",), deploy_only=True)
DEPLOYER = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
BROKEN = [b"A=1\nDB_PASS=geh\xe4imhunter2\n", b"A=1\nDB PASS=hunter2\n"]


def store(shop, content, status=0):
    shop.write("services: {web: {image: 'app:1', env_file: .env}}")
    Path("prod.env").write_bytes(content)
    return shop.run(f"config create {CONFIG} prod.env", status)


@pytest.mark.parametrize("content", BROKEN)
def test_a_file_that_cannot_be_read_is_not_stored(shop, content):
    refusal = store(shop, content, 8).err
    assert "line 2" in refusal
    assert "hunter2" not in refusal
    assert shop.names("configs") == []
    shop.run("config create other prod.env")


@pytest.mark.parametrize("content", BROKEN)
def test_a_broken_file_that_0_6_has_stored_is_named_but_not_quoted(
    shop, compose, monkeypatch, content
):
    monkeypatch.setattr(config_routes, "unreadable_lines", lambda _: [])
    store(shop, content)
    refusal = compose("up -d", 8, caller=PIPELINE).err
    assert f"config {CONFIG}" in refusal
    assert "an admin must" in refusal
    assert "hunter2" not in refusal


@pytest.mark.parametrize(
    ("value", "status"),
    [
        *(("k$(Zq81hunter2", 0), ("k$hunter2", 0), ("k${hunter2}", 0), ("k${hunter2", 0)),
        *(("'hunter2", 0), ("${X:?hunter2}", 8)),
    ],
)
def test_a_message_about_a_value_names_only_its_variable(shop, compose, value, status):
    stored = store(shop, f"DB_PASS={value}\n".encode())
    deployed = compose("up -d", status, caller=PIPELINE)
    said = [line for line in deployed.err.splitlines() if "DB_PASS" in line]
    assert len(said) == 1
    assert "DB_PASS" in stored.err
    assert f"config {CONFIG}:1" in said[0]
    assert "hunter2" not in stored.err + deployed.out + deployed.err


@pytest.mark.parametrize("value", ["hunter2", "Hunter2/x:y z", "hunter2" * 9])
@pytest.mark.parametrize(
    "setting",
    [
        *("ports: ['${KEY}:80']", "mem_limit: '$KEY'", "networks: ['${KEY}']"),
        *("env_file: ['${KEY}']", "user: '${NONE:?needs ${KEY}}'"),
    ],
)
def test_an_error_in_the_stack_file_names_the_variable_in_place_of_its_value(
    shop, compose, setting, value
):
    store(shop, f"KEY={value}\nREPLICAS=1\n".encode())
    shop.write(f"services: {{web: {{image: 'app:1', {setting}}}}}")
    refusal = compose("up -d", 8, caller=PIPELINE).err
    assert "services.web." in refusal
    assert "hunter" not in refusal.lower()
    assert "REPLICAS" not in refusal


@pytest.mark.parametrize(
    "setting",
    [
        *("volumes: ['./${KEY}:/x']", "volumes: ['/${KEY}:/x']"),
        *("logging: {driver: '${KEY}'}", "cap_add: ['${KEY}']"),
    ],
)
def test_lines_about_paths_and_refusals_of_rights_name_the_variable_too(
    shop, compose, monkeypatch, setting
):
    shop.run("client create ci --role deployer --stack shop --deploy-only --out ../certs")
    monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)
    store(shop, b"KEY=HunterTwo\n")
    shop.write(f"services: {{web: {{image: 'app:1', {setting}}}}}")
    result = compose("up --dry-run", 0 if "./" in setting else 7, caller=PIPELINE)
    assert "${KEY}" in result.err
    assert "hunter" not in (result.out + result.err).lower()


def test_a_short_value_is_concealed_if_it_is_no_plain_word_or_number(shop, compose):
    store(shop, b"KEY=hunter2\n")
    shop.write("services: {web: {image: 'app:1', volumes: ['./${KEY}:/x']}}")
    said = compose("up --dry-run").err
    assert "./${KEY}" in said
    assert "hunter2" not in said


def test_short_values_and_those_that_the_file_shows_garble_no_message(shop, compose):
    store(shop, b"ONE=1\nHOST=web\nROLE=postgres\nWORD=converged\n")
    service = "{image: 'app:1', command: ['$ONE', '$HOST', '$ROLE'], env_file: .env}"
    shop.write(f"services: {{postgres-web1: {service}}}")
    said = compose("up --wait").err
    assert "shop_postgres-web1" in said
    assert "${" not in said


def test_the_log_of_a_failed_task_names_the_variable_too(shop):
    store(shop, b"DB_PASSWORD=hunter2\nWORD=password\nUSER=no\n")
    shop.write("services: {web: {image: 'app:1', env_file: .env}}")
    command = shop.cluster.start("compose", "up", "--wait")
    shop.cluster.until(lambda: shop.containers("web"))
    [web] = shop.containers("web")
    shop.engine.logs.write(web, "no answer from pg://u:hunter2@db\n")
    shop.engine.end(web["Id"], 1)
    assert "| no answer from pg://u:${DB_PASSWORD}@db" in shop.cluster.finish(command).err


def test_the_log_of_a_failed_rehearsal_names_the_variable_too(shop, compose):
    store(shop, b"DB_PASSWORD=hunter2\n")
    compose("up --wait")
    shop.engine.logs.greetings["crashes:1"] = "no answer from pg://u:hunter2@db\n"
    shop.write("services: {web: {image: 'crashes:1', env_file: .env}}")
    assert "| no answer from pg://u:${DB_PASSWORD}@db" in compose("up --rehearse", 9).err


@pytest.mark.parametrize("line", ["rollback --diff", "rollback"])
def test_a_rollback_shows_no_values_either(shop, compose, line):
    service = "{image: '${IMAGE}', environment: [A=$KEY], volumes: ['v:/v']}"
    for key, image in (("hunter1", "app:latest"), ("hunter2", "db:17")):
        shop.cluster.run("config", "rm", CONFIG)
        store(shop, f"KEY={key}\nIMAGE={image}\nVOLUME={image[:2]}-rows\n".encode())
        shop.write(f"services: {{web: {service}}}\nvolumes: {{v: {{name: $VOLUME}}}}")
        compose("up --wait")
    result = compose(line)
    said = result.out + result.err
    assert "rolled back: Env, Image, Mounts" in said
    assert "changes from volume ${VOLUME}" in said
    assert not [value for value in ("hunter", "db:17") if value in said]


def test_the_history_names_a_changed_file_and_the_stored_file_once(shop, compose):
    store(shop, b"KEY=hunter2\n")
    shop.write("services: {web: {image: '${IMAGE}', env_file: .env, volumes: ['./conf:/conf:ro']}}")
    for text, image in (("one", "app:1"), ("two", "db:17")):
        Path("conf").write_text(text)
        compose("up --wait", env={"IMAGE": image})
    shown = compose("history --diff 2", caller=PIPELINE).out
    assert "service shop_web  Image, mount /conf" in shown
    assert "db:17" not in shown
    assert shown.count(".env") == 1


@pytest.mark.parametrize("caller", [DEPLOYER, PIPELINE])
def test_a_deployer_of_the_stack_can_read_it_but_not_change_or_remove_it(cluster, shop, caller):
    store(shop, b"COLOUR=blue")
    assert "blue" in shop.run(f"config inspect --pretty {CONFIG}", caller=caller).out
    assert CONFIG in shop.run("config ls", caller=caller).out
    shop.run(f"config rm {CONFIG}", 7, caller=caller)
    shop.run("compose up -d", caller=caller)
    cluster.run("stack", "rm", "--yes", "shop", caller=caller)
    assert CONFIG in shop.names("configs")
