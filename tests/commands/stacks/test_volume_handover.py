"""A volume that passes from one service to another never has both as its writers."""

import pytest

from tests.sim.cluster.engine import volumes_of


def database(volume="data", replicas=1, **keys):
    deploy = {"replicas": replicas}
    return {"image": "writes:1", "volumes": [f"{volume}:/data"], "deploy": deploy, **keys}


def file(**services):
    return {"services": services, "volumes": {"data": {}, "other": {}}}


@pytest.fixture(autouse=True)
def one_writer(shop, monkeypatch):
    """Let databases stop slowly, and fail the test if one starts on a volume that is in use."""
    shop.engine.shutdown_seconds = (8, 8)
    start = shop.engine._start
    shared = []

    def note_and_start(container):
        in_use = {name for other in shop.engine.running() for name in volumes_of(other)}
        shared.extend(in_use.intersection(volumes_of(container)))
        start(container)

    monkeypatch.setattr(shop.engine, "_start", note_and_start)
    yield shared
    assert not shared


def test_a_database_waits_until_the_one_that_was_scaled_to_0_has_stopped(shop):
    shop.deploy(file(db=database()))
    shop.run("service scale shop_db=0")
    shop.deploy(file(pg=database()))
    assert shop.running() == ["pg"]


def test_services_that_swap_their_volumes_do_not_wait_for_each_other_for_ever(shop, one_writer):
    shop.deploy(file(a=database(), b=database("other")))
    shop.deploy(file(a=database("other"), b=database()))
    shop.run("stack rollback shop")
    assert shop.running() == ["a", "b"]
    one_writer.clear()


@pytest.mark.parametrize("away", [{"volume": "other"}, {"replicas": 0}], ids=["moved", "scaled"])
def test_a_rollback_first_takes_the_volume_from_a_service_that_stays(shop, away):
    shop.deploy(file(db=database(), pg=database(**away, depends_on=["db"])))
    shop.deploy(file(pg=database()), "--prune")
    shop.run("stack rollback shop")
    assert "db" in shop.running()


@pytest.mark.parametrize("away", [{"volume": "other"}, {"replicas": 0}], ids=["moved", "scaled"])
def test_an_older_file_does_not_bring_a_database_back_beside_its_successor(shop, away):
    shop.deploy(file(db=database(**away), pg=database()))
    older = file(db=database())
    assert "shop_db would write to volume shop_data" in shop.deploy(older, status=8).err
    shop.deploy(older, "--prune", "--atomic")
    assert shop.running() == ["db"]


def test_a_service_that_already_shares_a_volume_is_deployed_without_the_other(shop, one_writer):
    shop.deploy(file(web=database(), worker=database()))
    shop.deploy(file(web=database(environment={"VERSION": "2"})))
    assert shop.running() == ["web", "worker"]
    one_writer.clear()


def test_the_rename_of_a_sleeping_database_needs_prune_since_it_could_wake(shop):
    scale = {"min": 0, "max": 1, "idle": "10m"}
    shop.deploy(file(db=database(deploy={"x-swarmlet": {"scale": scale}})))
    shop.run("service scale shop_db=0")
    assert "deploy with --prune" in shop.deploy(file(pg=database()), status=8).err


def test_an_application_restarts_while_its_worker_is_slow_to_leave_their_volume(shop, one_writer):
    worker = {"command": "work", "stop_grace_period": "10m"}
    shop.deploy(file(web=database(), worker=database(**worker)))
    shop.engine.shutdown_seconds = (300, 300)
    shop.run("service update --detach --mount-rm /data shop_worker")
    shop.cluster.sleep(5)
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.until(lambda: shop.containers("web"), within=60)
    one_writer.clear()


def test_an_application_may_join_the_volume_of_a_worker_that_has_left_the_file(shop, one_writer):
    shop.deploy(file(web=database("other"), worker=database(command="work")))
    shop.deploy(file(web=database()))
    assert shop.running() == ["web", "worker"]
    one_writer.clear()
