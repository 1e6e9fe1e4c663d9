"""A stop and a start neither resume a paused update, nor fail by the crash that has paused it."""

import pytest

UP = "compose -p shop up --wait"
START_FIRST = {"replicas": 2, "update_config": {"order": "start-first"}}
CHECK = {"test": "true", "interval": "5s", "start_period": "1h"}


def write(shop, image, **settings):
    web = {"image": image, "restart": "always", "healthcheck": CHECK} | settings
    front = {"image": "app:1", "depends_on": {"web": {"condition": "service_healthy"}}}
    shop.write({"services": {"web": web, "front": front}})


def pause(shop, **settings):
    write(shop, "app:1", **settings)
    shop.run(UP)
    shop.cluster.sleep(70)
    write(shop, "crashes:1", **settings)
    shop.run(UP, 9)
    shop.cluster.sleep(30)


def update_state(shop):
    return shop.service("web")["UpdateStatus"]["State"]


@pytest.mark.parametrize("line", ["compose -p shop start", "start shop", "start shop_web"])
def test_replicas_that_a_paused_update_did_not_replace_start_with_the_old_image(shop, line):
    pause(shop, deploy=START_FIRST)
    shop.run("compose -p shop stop")
    result = shop.run(line)
    assert "an earlier version still runs in 2 tasks" in result.err
    assert shop.running_images("web") == ["app:1"] * 2
    assert ("front" in shop.running()) == ("shop_web" not in line)
    assert update_state(shop) == "paused"


@pytest.mark.parametrize("line", ["start", "up -d --no-recreate"])
def test_start_and_no_recreate_leave_a_paused_update_paused(shop, line):
    pause(shop, deploy=START_FIRST)
    containers = shop.containers("web")
    shop.run(f"compose -p shop {line}")
    assert (shop.containers("web"), update_state(shop)) == (containers, "paused")


@pytest.mark.parametrize("line", ["compose -p shop start", "start shop_web"])
def test_a_start_fails_if_the_tasks_of_a_paused_update_crash_again(shop, line):
    pause(shop, deploy=START_FIRST)
    shop.run("compose -p shop stop")
    shop.engine.programs["app:1"] = "crashes"
    for container in shop.engine.containers.values():
        container["Program"] = "crashes"
    assert "paused" in shop.run(line, 9).err
