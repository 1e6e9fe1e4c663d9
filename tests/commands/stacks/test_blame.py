"""A version is not blamed for crashes while its stack's database is taken away."""

import pytest

from tests.cases import few_of
from tests.commands.outages import take_down
from tests.commands.stacks.shop import Shop
from tests.sim.cluster.engine import LISTENS_AFTER

CHECK = {"test": "true", "interval": "5s", "start_period": "1h"}
UP = "compose -p shop up -d"


@pytest.fixture
def shop(make_cluster, monkeypatch):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 20)
    return Shop(make_cluster(workers=2))


def write(shop, image, db_node="== n2"):
    def on(rule):
        return {"placement": {"constraints": [f"node.hostname {rule}"]}}

    db = {"image": "slow:1", "healthcheck": CHECK, "restart": "always", "deploy": on(db_node)}
    rolls_back = {"update_config": {"failure_action": "rollback"}}
    web = {"image": image, "restart": "always", "deploy": on("== n1") | rolls_back}
    shop.write({"services": {"db": db, "web": web}})


def deploy(shop, image, db_node="== n2"):
    write(shop, image, db_node)
    shop.run(UP)
    # The command stops waiting at about the time when the database serves.
    shop.cluster.until(lambda: shop.history()[0]["State"] != "converging")


def crash_web(shop, seconds):
    for _ in range(seconds // 3):
        for container in shop.containers("web"):
            shop.engine.end(container["Id"], 1)
        shop.cluster.sleep(3)


def state_of(shop, number):
    return shop.cluster.world.view.deployments["shop"][number - 1].state.value


def verdict_on(shop, number):
    """A version's state some minutes later, or "failed" if it has that state at any time."""
    for _ in range(40):
        if state_of(shop, number) == "failed":
            break
        shop.cluster.sleep(3)
    return state_of(shop, number)


def run_or_act(shop, step):
    if step == "lose n2":
        take_down(shop.cluster, "n2")
    elif step == "boot n2":
        shop.cluster.machines["n2"].power_on()
    elif step:
        shop.run(step)


@pytest.mark.parametrize("is_update", few_of([False, True], always=[True]))
@pytest.mark.parametrize(
    ("away", "back"),
    [
        ("compose -p shop stop db", "service start -d shop_db"),
        ("service scale -d shop_db=0", "service scale -d shop_db=1"),
        ("lose n2", "boot n2"),
        ("service rm shop_db", ""),
    ],
)
def test_a_version_outlasts_the_absence_of_its_database(shop, away, back, is_update):
    if is_update:
        deploy(shop, "app:1")
    deploy(shop, "app:2")
    run_or_act(shop, away)
    crash_web(shop, 90)
    run_or_act(shop, back)
    crash_web(shop, 30)
    assert verdict_on(shop, 1 + is_update) == "succeeded"
    assert shop.running_images("web") == ["app:2"]


@pytest.mark.parametrize(
    ("away", "back"),
    [("compose -p shop stop db", "service start -d shop_db"), ("lose n2", "boot n2")],
)
@pytest.mark.parametrize(("seconds", "state"), [(30, "succeeded"), (240, "failed")])
def test_a_version_is_not_blamed_while_a_database_is_away_that_has_yet_to_serve(
    shop, monkeypatch, away, back, seconds, state
):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 60)
    write(shop, "app:1")
    shop.run(UP)
    run_or_act(shop, away)
    crash_web(shop, 90)
    assert state_of(shop, 1) == "converging"
    run_or_act(shop, back)
    crash_web(shop, seconds)
    assert verdict_on(shop, 1) == state


@pytest.mark.parametrize("is_update", [False, True])
@pytest.mark.parametrize(("seconds", "state"), [(45, "succeeded"), (150, "failed")])
def test_a_version_is_blamed_only_if_it_still_crashes_long_after_its_database_has_moved(
    shop, is_update, seconds, state
):
    if is_update:
        deploy(shop, "app:1", "!= n1")
    deploy(shop, "app:2", "!= n1")
    [host] = [name for name in ("n2", "n3") if shop.cluster.machines[name].engine.running()]
    shop.run(f"node update --availability drain {host}")
    shop.cluster.sleep(2)
    crash_web(shop, seconds)
    assert verdict_on(shop, 1 + is_update) == state


def test_the_rollback_that_cures_a_service_does_not_blame_it_for_its_earlier_crashes(cluster):
    shop = Shop(cluster)
    for web, db in (("app:1", "app:1"), ("app:2", "app:1"), ("app:2", "app:2")):
        client = {"image": web, "restart": "always", "depends_on": ["db"]}
        shop.write({"services": {"web": client, "db": {"image": db, "restart": "always"}}})
        shop.run(UP)
    crash_web(shop, 120)
    shop.cluster.sleep(6)
    shop.run("compose -p shop rollback -y")
    assert [state_of(shop, number) for number in (2, 3, 4)] == ["succeeded", "failed", "succeeded"]
