"""``compose rollback`` and ``history``: which version comes back, and what follows it."""

import pytest

MIGRATING = """
services:
  app:
    image: app:$V
    restart: always
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate: {image: "completes:$V", depends_on: [db]}
  db: {image: "app:$V", restart: always}
"""
UP = "up -d --pull never"
FIRST = {"app": "app:1", "db": "app:1", "migrate": "completes:1"}


@pytest.fixture
def deployed(compose, shop):
    shop.write(MIGRATING)
    compose(UP, env={"V": "1"})


@pytest.mark.usefixtures("deployed")
def test_a_rollback_skips_versions_that_only_reran_or_restarted_and_runs_no_job(compose, shop):
    for line in (UP, UP, "restart app"):
        compose(line, env={"V": "2"})
    shop.take_events()
    result = compose("rollback")
    assert "shop_migrate  is rolled back without a run" in result.err
    assert "back at version 1" in result.err
    assert shop.images() == FIRST
    assert shop.take_starts() == ["db", "app"]
    assert "rollback to 1" in compose("history").out


def test_a_rollback_returns_to_a_version_whose_up_succeeded_before_it_was_healthy(compose, shop):
    for service in ("'app:1'", "'slow:1', healthcheck: {test: check, interval: 1h}", "'app:3'"):
        shop.write(f"services: {{web: {{image: {service}}}}}")
        compose(UP)
    assert shop.history()[1]["State"] == "superseded"
    assert "would return to version 2" in compose("rollback --dry-run").err


def test_a_rollback_skips_a_version_whose_up_only_warned_that_it_is_unhealthy(compose, shop):
    for service in ("'app:1'", "'deaf:1', healthcheck: {test: check, interval: 2s}", "'app:3'"):
        shop.write(f"services: {{web: {{image: {service}}}}}")
        compose(UP)
    assert shop.history()[1]["State"] == "superseded"
    assert "would return to version 1" in compose("rollback --dry-run").err


@pytest.mark.usefixtures("deployed")
def test_a_rollback_lets_a_migration_end_and_then_starts_what_was_stopped_for_it(shop):
    cluster = shop.cluster
    shop.engine.programs["completes:2"] = "serves"
    cluster.start("compose", *UP.split(), env={"V": "2"})
    [migration] = cluster.until(lambda: shop.containers("migrate"))
    shop.take_events()

    first = cluster.start("compose", "rollback")
    cluster.until(lambda: "waits for the end of shop_migrate" in first.err)
    first.interrupt()
    assert "swarmlet work follow shop" in cluster.finish(first).err
    repeated = cluster.start("compose", "rollback")
    cluster.sleep(10)
    assert not shop.take_events()

    shop.engine.end(migration["Id"], 0)
    assert cluster.finish(repeated).status == 0, repeated.err
    assert shop.take_starts() == ["db", "app"]
    assert shop.images() == FIRST


@pytest.mark.usefixtures("running")
def test_an_image_that_was_rolled_back_returns_only_with_another_pull(compose, shop):
    shop.move_tag("app:latest", "2")
    for line in ("pull", "up -d", "rollback", "up -d"):
        compose(line)
    assert shop.version("web") == "1"
    compose("pull")
    compose("up -d")
    assert shop.version("web") == "2"


def test_after_a_failed_up_the_error_and_status_advise_the_same_compose_command(
    compose, shop, tmp_path, monkeypatch
):
    shop.write("services: {web: {image: 'app:1', restart: always}}")
    compose("up --wait --pull never")
    shop.write("services: {web: {image: 'crashes:1', restart: always}}")
    error = compose("up --wait --pull never", 9).err
    advice = "swarmlet compose -p shop rollback --to 1"
    for said in (error, shop.run("status", 9).out):
        assert advice in said
        assert "stack rollback" not in said
        assert "service rollback" not in said
    monkeypatch.chdir(tmp_path)  # the advice needs no Compose file
    shop.run(advice.removeprefix("swarmlet "))
    assert shop.images() == {"web": "app:1"}


def test_after_a_failed_first_up_the_advice_is_compose_down(compose, shop, tmp_path, monkeypatch):
    shop.write("services: {web: {image: 'crashes:1', restart: always}}")
    assert "swarmlet compose -p shop down" in compose("up --wait --pull never", 9).err
    monkeypatch.chdir(tmp_path)
    compose("-p shop down")
    assert shop.services() == []
