"""A command shows a crash loop, and ends at a failure, while other steps of its work still wait."""

import pytest

from tests.commands.stacks.shop import error_of
from tests.sim.cluster.engine import LISTENS_AFTER

APP = {"image": "app:1", "pull_policy": "never", "restart": "always"}
JOB = {"image": "app:2", "pull_policy": "never", "deploy": {"mode": "replicated-job"}}
CHECK = {"test": "true", "interval": "5s", "start_period": "1h"}
LOG = "DATABASE_URL is not set"


@pytest.fixture(autouse=True)
def _last_words(shop):
    for image in ("crashes:1", "app:3"):
        shop.engine.logs.greetings[image] = f"{LOG}\n"


def start_up(shop, services, *options, **top_level):
    shop.write({"services": services, **top_level})
    return shop.cluster.start("compose", "-p", "shop", "up", *(options or ["--wait"]))


def with_migration(version, worker):
    settings = {"environment": [f"V={version}"]}
    needs = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    return {
        "migrate": JOB | settings,
        "web": APP | needs | settings,
        "worker": APP | {"image": worker},
    }


def end_migration(shop):
    shop.engine.end(shop.cluster.until(lambda: shop.containers("migrate"))[0]["Id"], 0)


def deploy_proven_version(shop, worker):
    command = start_up(shop, with_migration(1, worker))
    end_migration(shop)
    assert shop.cluster.finish(command).status == 0
    shop.cluster.sleep(70)


def failure_within_a_minute(shop, command):
    shop.cluster.until(lambda: command.has_ended, within=60)
    assert command.result.status == 9, command.err
    assert shop.containers("migrate")
    return command.result


@pytest.mark.parametrize("worker", ["unstartable:1", "crashes:1"])
def test_a_detached_up_ends_at_a_failed_update_beside_a_migration(shop, worker):
    deploy_proven_version(shop, "app:1")
    command = start_up(shop, with_migration(2, worker), "-d")
    assert "the deployment goes on" in error_of(failure_within_a_minute(shop, command))


def test_a_detached_up_only_warns_of_a_new_service_that_has_exited_beside_a_migration(shop):
    services = with_migration(1, "crashes:1")
    services["worker"]["restart"] = "no"
    command = start_up(shop, services, "-d")
    shop.cluster.sleep(40)
    end_migration(shop)
    assert shop.cluster.finish(command).status == 0


def test_following_a_deployment_ends_at_a_failure_beside_its_migration(shop):
    start_up(shop, with_migration(1, "unstartable:1"))
    shop.cluster.until(lambda: shop.containers("migrate"))
    failed = failure_within_a_minute(shop, shop.cluster.start("work", "follow", "shop"))
    assert "goes on, but shop_worker has failed" in error_of(failed)


def test_following_a_deployment_shows_a_crash_loop_that_its_migration_may_yet_end(shop):
    start_up(shop, with_migration(1, "crashes:1"))
    shop.cluster.until(lambda: shop.containers("migrate"))
    follower = shop.cluster.start("work", "follow", "shop")
    shop.cluster.until(lambda: LOG in follower.err, within=60)
    assert not follower.has_ended


def test_a_rollback_and_its_follower_end_at_a_failure_while_a_step_waits_for_a_job(shop):
    deploy_proven_version(shop, "app:3")
    start_up(shop, with_migration(2, "app:4"))
    shop.cluster.sleep(70)
    shop.engine.programs["app:3"] = "crashes"
    rollback = shop.cluster.start("stack", "rollback", "shop")
    shop.cluster.until(lambda: "is rolled back" in rollback.err)
    for command in (shop.cluster.start("work", "follow", "shop"), rollback):
        failed = failure_within_a_minute(shop, command)
        assert "goes on, but shop_worker has failed" in error_of(failed)
        assert LOG in failed.err
    end_migration(shop)
    shop.cluster.until(lambda: shop.containers("web"))


def test_an_atomic_up_ends_when_its_rollback_fails_while_that_waits_for_a_job(shop):
    deploy_proven_version(shop, "app:3")
    shop.engine.programs["app:3"] = "crashes"
    command = start_up(shop, with_migration(2, "crashes:1"), **{"x-swarmlet": {"atomic": True}})
    failed = failure_within_a_minute(shop, command)
    assert "the rollback of shop goes on, but shop_worker has failed" in error_of(failed)


def test_a_rollback_and_its_follower_show_a_crash_loop_while_a_step_waits_for_health(
    shop, monkeypatch
):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 1)
    for version in (3, 4):
        settings = {"environment": [f"V={version}"]}
        services = {
            "db": APP | settings | {"image": "slow:1", "healthcheck": CHECK},
            "web": APP | settings | {"depends_on": {"db": {"condition": "service_healthy"}}},
            "worker": APP | {"image": f"app:{version}"},
        }
        shop.cluster.finish(start_up(shop, services))
    monkeypatch.setitem(LISTENS_AFTER, "slow", 200)
    shop.engine.programs["app:3"] = "crashes"
    rollback = shop.cluster.start("stack", "rollback", "shop")
    shop.cluster.until(lambda: "is rolled back" in rollback.err)
    follower = shop.cluster.start("work", "follow", "shop")
    shop.cluster.until(lambda: LOG in rollback.err and LOG in follower.err, within=60)
    assert shop.history()[0]["State"] == "applying"


def test_a_service_may_crash_until_a_later_step_has_brought_what_it_lacks(shop):
    def services(version):
        settings = {"environment": [f"V={version}"]}
        slowly = {"replicas": 2, "update_config": {"delay": "2m"}}
        return {
            "db": APP | settings | {"healthcheck": CHECK, "deploy": slowly},
            "api": APP | settings | {"depends_on": {"db": {"condition": "service_healthy"}}},
        }

    shop.cluster.finish(start_up(shop, services(1)))
    shop.engine.programs["app:3"] = "crashes"
    command = start_up(shop, services(2) | {"worker": APP | {"image": "app:3"}})
    shop.cluster.until(lambda: shop.container("api")["Env"] == ["V=2"], within=400)
    del shop.engine.programs["app:3"]
    for container in shop.engine.containers.values():
        container["Program"] = None
    assert shop.cluster.finish(command).status == 0
