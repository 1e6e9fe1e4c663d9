"""An image whose ``VOLUME``s cannot be read does not pass for one that has none."""

import pytest

from tests.commands.outages import refusing

PATH = "/swarmlet/images/volumes"
ROUTE = f"GET {PATH}"


@pytest.fixture
def registry(shop):
    use_image(shop, "db:17")
    shop.move_tag("db:17", "1", volumes=["/data"])
    shop.move_tag("db:18", "2", volumes=["/data"])
    return shop.cluster.world.registry


pytestmark = pytest.mark.usefixtures("registry")


def use_image(shop, image):
    shop.write({"services": {"db": {"image": image, "restart": "always"}}})


def targets(shop):
    [db] = shop.containers()
    return [mount["Destination"] for mount in db["Mounts"]]


def pulls_for_volumes(shop):
    return [request for request in shop.cluster.sent(ROUTE) if "pull" in request.query]


def test_an_image_that_only_an_engine_can_read_is_pulled_for_its_volumes(shop, compose, registry):
    registry.throttled = {"daemon"}
    for _ in range(2):
        compose("up -d")
        assert targets(shop) == ["/data"]


def test_an_unchanged_image_that_nobody_can_read_keeps_its_volumes_without_a_pull(
    shop, compose, registry
):
    registry.throttled = {"daemon"}
    compose("up -d")
    with refusing(shop.engine, "/images/.*/json", "it hangs"):
        assert shop.cluster.get(f"{PATH}?image={shop.images()['db']}")["Volumes"] is None
        assert "gets no volume" not in compose("up -d").err
    assert targets(shop) == ["/data"]
    assert len(pulls_for_volumes(shop)) == 1, "only that of the first deployment"


def test_a_failed_look_up_of_an_images_volumes_is_repeated_with_a_pull(shop, compose):
    def fail_without_pull(request):
        return None if "pull" in request.query else (500, {"message": "internal error"})

    shop.cluster.script(ROUTE, fail_without_pull)
    compose("up -d")
    assert targets(shop) == ["/data"]


def test_an_image_that_exists_and_cannot_be_read_is_refused(shop, compose, registry):
    registry.throttled = {"daemon", "engine"}
    refusal = compose("up -d", 1).err
    assert "which volumes db:17 declares" in refusal
    assert "toomanyrequests" in refusal
    assert shop.services() == []


def test_an_upgrade_to_an_image_that_cannot_be_read_is_refused(shop, compose, registry):
    compose("up -d")
    use_image(shop, "db:18")
    registry.throttled = {"daemon", "engine"}
    with shop.unchanged():
        compose("up -d", 1)
    assert shop.version("db") == "1"


def test_an_image_that_does_not_exist_yet_is_deployed_with_a_warning_about_its_volumes(
    shop, cluster
):
    use_image(shop, "later:1")
    command = cluster.start("compose", "up", "-d")
    cluster.until(shop.services)
    cluster.add_images("later:1")
    assert cluster.finish(command).status == 0
    assert "shop_db gets no volume for a VOLUME of later:1" in command.err


def test_an_image_that_must_never_be_pulled_is_not_pulled_for_its_volumes(shop, compose, registry):
    registry.throttled = {"daemon"}
    assert "shop_db gets no volume for a VOLUME of db:17" in compose("up -d --pull never", 9).err
    assert "db:17" not in shop.engine.images


def test_up_refuses_to_mount_a_new_empty_volume_over_the_data_of_a_running_task(shop, compose):
    shop.cluster.script(ROUTE, (404, {"message": "page not found"}))  # before an upgrade
    compose("up -d")
    shop.cluster.script(ROUTE, None)
    with shop.unchanged():
        assert "swarmlet cp shop_db:/data" in compose("up -d", 1).err
    compose("restart")
    assert targets(shop) == []

    compose("stop")
    compose("up -d")
    assert targets(shop) == ["/data"]


def test_a_new_image_may_declare_a_volume_that_the_running_one_lacks(shop, compose):
    shop.move_tag("db:17", "1")
    compose("up -d")
    use_image(shop, "db:18")
    compose("up -d")
    assert targets(shop) == ["/data"]
