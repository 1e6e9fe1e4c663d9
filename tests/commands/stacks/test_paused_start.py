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
    let_crash(shop, "app:1")
    assert "paused" in shop.run(line, 9).err


def let_crash(shop, image):
    shop.engine.programs[image] = "crashes"
    for container in shop.engine.containers.values():
        if container["Image"] == image:
            container["Program"] = "crashes"


def pause_alone(shop, **settings):
    """Pause the update of a stack's only service, which has no check, at the image app:2."""
    shop.write({"services": {"web": {"image": "app:1"} | settings}})
    shop.run(UP)
    shop.cluster.sleep(70)
    let_crash(shop, "app:2")
    shop.write({"services": {"web": {"image": "app:2"} | settings}})
    shop.run(UP, 9)
    shop.cluster.sleep(30)


@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_a_start_fails_if_a_paused_update_has_left_no_task_to_start(shop, mode):
    pause_alone(shop, restart="no", deploy={"mode": mode})
    assert "paused" in shop.run("start shop_web", 9).err


@pytest.mark.parametrize("line", ["start shop_web", "compose -p shop start --wait"])
@pytest.mark.parametrize(
    "settings", [{"restart": "no"}, {"restart": "always", "deploy": {"mode": "global"}}]
)
def test_a_start_fails_at_the_crash_of_the_version_that_a_pause_has_kept(shop, line, settings):
    pause_alone(shop, **settings)
    shop.run("compose -p shop stop")
    let_crash(shop, "app:1")
    assert "the update was paused" in shop.run(line, 9).err


def test_the_last_crash_of_the_version_that_a_pause_has_kept_is_an_outage(shop):
    pause_alone(shop, restart="no")
    shop.run("compose -p shop stop")
    let_crash(shop, "app:1")
    shop.run("start shop_web", 9)
    shop.cluster.sleep(100)
    assert "Other tasks: 1 failed" in shop.run("service why shop_web").out
    assert "outage: shop_web is down" in shop.cluster.run("status").out


def test_a_start_beside_a_paused_update_does_not_wait_for_room_for_ever(shop):
    pause_alone(shop, restart="always")
    shop.run("compose -p shop stop")
    shop.run("node update --availability drain n1")
    assert "no suitable node" in shop.run("start shop_web", 9).err


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_start_runs_no_ended_replica_again_while_a_pause_spares_the_others(shop, is_stopped):
    settings = {"restart": "on-failure", "ports": ["80:80"], "deploy": {"replicas": 3}}
    write(shop, "app:1", **settings)
    shop.run(UP)
    shop.cluster.sleep(70)
    write(shop, "completes:2", **settings)
    shop.run(UP, 9)
    shop.cluster.sleep(60)
    if is_stopped:
        shop.run("compose -p shop stop")
    spec = shop.spec("web")
    shop.run("compose -p shop start web", 9)
    shop.cluster.sleep(30)
    assert shop.running_images("web") == ["app:1"] * 2
    assert (shop.spec("web"), update_state(shop)) == (spec, "paused")


def test_a_start_beside_a_paused_update_accepts_more_replicas_than_places(shop):
    deploy = {"replicas": 2, "placement": {"max_replicas_per_node": 1}}
    for image in ("app:1", "unstartable:1"):
        shop.write({"services": {"web": {"image": image, "restart": "always", "deploy": deploy}}})
        shop.cluster.run("compose", "-p", "shop", "up", "-d")
        shop.cluster.sleep(70)
    assert update_state(shop) == "paused"
    shop.run("stop shop")
    shop.run("start shop")
    assert shop.running_images("web") == ["app:1"]


def test_a_start_fails_if_a_pause_keeps_it_from_running_an_ended_replica_again(shop):
    pause_alone(shop, restart="on-failure", deploy=START_FIRST)
    shop.engine.end(shop.containers("web")[0]["Id"], 0)
    shop.cluster.sleep(20)
    shop.run("stop shop")
    assert "the update was paused" in shop.run("compose -p shop start --wait", 9).err


def test_status_names_the_crash_of_the_old_version_in_a_slot_that_has_got_it_back(shop):
    shop.write({"services": {"web": {"image": "app:1", "restart": "no"}}})
    shop.run(UP)
    shop.cluster.sleep(70)
    shop.write({"services": {"web": {"image": "unstartable:1", "restart": "no"}}})
    shop.run(UP, 9)
    shop.cluster.sleep(30)
    shop.engine.end(shop.containers("web")[0]["Id"], 7)
    shop.cluster.sleep(100)
    assert "shop_web.1 on n1: task: non-zero exit (7)" in shop.run("service why shop_web").out
