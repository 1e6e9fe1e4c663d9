"""Repeating a failed deployment does not turn it into a success."""

import pytest
import trio

FILE = {"services": {"web": {"image": "app:1"}, "api": {"image": "app:2"}}}


@pytest.fixture
def crashes(shop):
    """Deploy a ``web`` that crashes 15 seconds after each start, until this scope is cancelled."""
    scope = trio.CancelScope()

    async def keep_crashing():
        with scope:
            while True:
                running = shop.containers("web")
                await trio.sleep(15 if running else 0.5)
                for container in running:
                    shop.engine.end(container["Id"], 3)

    shop.deploy(FILE)
    shop.cluster.world.nursery.start_soon(keep_crashing)
    shop.cluster.until(lambda: last_state(shop) == "failed", within=200)
    yield scope
    scope.cancel()


def last_state(shop):
    return shop.cluster.world.view.deployments["shop"][-1].state.value


def test_each_repetition_fails_while_the_service_keeps_crashing(shop, crashes):
    for _ in range(2):
        result = shop.deploy(FILE, "--timeout=90s", status=9)
        assert "shop_web" in result.err.partition("error:")[2]
        assert last_state(shop) == "failed"


def test_a_detached_repetition_is_not_recorded_as_a_success(shop, crashes):
    for _ in range(2):
        shop.deploy(FILE, "--detach")
        shop.cluster.sleep(90)
        assert last_state(shop) != "succeeded"


def test_a_repetition_succeeds_once_the_crashes_have_ended(shop, crashes):
    crashes.cancel()
    shop.deploy(FILE, "--timeout=90s")
    assert last_state(shop) == "succeeded"


def test_the_crashes_do_not_fail_the_release_of_another_service(shop, crashes):
    shop.deploy({"services": FILE["services"] | {"api": {"image": "app:3"}}}, "--timeout=90s")
    assert shop.running_images("api") == ["app:3"]
