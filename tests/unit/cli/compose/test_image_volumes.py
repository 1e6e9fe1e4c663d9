"""An image whose ``VOLUME``s cannot be read does not pass for one that has none."""

import pytest

from tests.fakes import swarm

ROUTE = "GET /swarmlet/images/volumes"
UNKNOWN = {"Volumes": None, "Reason": "the registry answers HTTP 429"}
DATA = {"Volumes": ["/data"]}


@pytest.fixture(autouse=True)
def _database(shop):
    use_image(shop, "db:17")


def use_image(shop, image):
    (shop.folder / "compose.yml").write_text(
        f"services: {{db: {{image: '{image}', restart: always}}}}"
    )


def targets(shop):
    return [mount["Target"] for mount in shop.container("db").get("Mounts", ())]


def answer(shop, *, at_once, after_pull):
    """Returns the images that are pulled from now on."""
    pulls = []

    def look_up(request):
        if "pull" not in request.query:
            return at_once
        pulls.append(request.query["image"])
        return after_pull

    shop.api.on(ROUTE, look_up)
    return pulls


def run_task(shop, state="running"):
    shop.api.on("GET /tasks", [swarm.task(shop.services["db"], 1, state)])


@pytest.mark.parametrize("at_once", [UNKNOWN, (503, {"message": "no leader"})])
def test_an_image_that_only_an_engine_can_read_is_pulled_for_its_volumes(shop, compose, at_once):
    pulls = answer(shop, at_once=at_once, after_pull=DATA)
    compose("up -d")
    assert targets(shop) == ["/data"]
    compose("up -d")
    assert targets(shop) == ["/data"]
    assert len(pulls) == 1


def test_an_image_that_exists_and_cannot_be_read_is_refused(shop, compose):
    answer(shop, at_once=UNKNOWN, after_pull=UNKNOWN)
    refusal = compose("up -d", 1).err
    assert "which volumes db:17 declares" in refusal
    assert "HTTP 429" in refusal
    assert shop.events == []


def test_an_upgrade_to_an_image_that_cannot_be_read_is_refused(shop, compose):
    shop.api.on(ROUTE, DATA)
    compose("up -d")
    shop.move_tag("db:18", "2")
    use_image(shop, "db:18")
    answer(shop, at_once=UNKNOWN, after_pull=UNKNOWN)
    compose("up -d", 1)
    assert shop.version("db") == "1"


def test_an_image_that_nobody_has_yet_is_deployed_with_a_warning(shop, compose):
    use_image(shop, "later:1")
    answer(shop, at_once=UNKNOWN, after_pull=UNKNOWN)
    assert "shop_db gets no volume for a VOLUME of later:1" in compose("up -d").err


def test_an_image_that_must_never_be_pulled_is_not_pulled_for_its_volumes(shop, compose):
    pulls = answer(shop, at_once=UNKNOWN, after_pull=DATA)
    compose("up -d --pull never")
    assert pulls == []


def test_no_empty_volume_covers_the_data_of_a_task_that_began_without_it(shop, compose):
    compose("up -d")  # this manager does not know the route
    shop.api.on(ROUTE, DATA)
    run_task(shop)
    assert "swarmlet cp shop_db:/data" in compose("up -d", 1).err
    assert targets(shop) == []
    compose("restart")

    run_task(shop, "shutdown")
    compose("up -d")
    assert targets(shop) == ["/data"]


def test_a_new_image_may_declare_a_volume_that_the_running_one_lacks(shop, compose):
    shop.api.on(ROUTE, lambda r: DATA if "db:18" in r.query["image"] else {"Volumes": []})
    compose("up -d")
    run_task(shop)
    shop.move_tag("db:18", "2")
    use_image(shop, "db:18")
    compose("up -d")
    assert targets(shop) == ["/data"]
