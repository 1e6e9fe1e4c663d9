"""A volume that passes from one service to another never has both as its writers."""

import pytest

from tests.sim.cluster.engine import volumes_of

SLEEPS = {"x-swarmlet": {"scale": {"min": 0, "max": 1, "idle": "10m"}}}
UNDOES = {"update_config": {"failure_action": "rollback"}}


def database(volume="data", replicas=1, **keys):
    deploy = {"replicas": replicas}
    return {"image": "writes:1", "volumes": [f"{volume}:/data"], "deploy": deploy, **keys}


def file(**services):
    return {"services": services, "volumes": {"data": {}, "other": {}, "third": {}}}


def mounted(shop):
    """The volumes that each running service can write."""
    return {name: volumes_of(shop.containers(name)[0]) for name in shop.running()}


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


def test_services_swap_their_volumes_without_an_overlap(shop):
    shop.deploy(file(a=database(), b=database("other", image="serves:1", stop_grace_period="3s")))
    shop.deploy(file(a=database("other"), b=database(image="serves:1")))
    assert mounted(shop) == {"a": ["shop_other"], "b": ["shop_data"]}
    shop.run("stack rollback shop")
    assert mounted(shop) == {"a": ["shop_data"], "b": ["shop_other"]}


def test_services_that_update_in_steps_swap_their_volumes_only_once_they_are_stopped(
    shop, one_writer
):
    shop.deploy(file(a=database(replicas=2), b=database("other", replicas=2)))
    swapped = file(a=database("other", replicas=2), b=database(replicas=2))
    shop.run(shop.deploy(swapped, status=8).err.partition("run swarmlet ")[2].splitlines()[0])
    shop.deploy(swapped)
    assert mounted(shop) == {"a": ["shop_other"], "b": ["shop_data"]}
    one_writer.clear()  # the replicas of one service share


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
    shop.deploy(file(db=database(deploy=SLEEPS)))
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


def test_a_new_database_waits_for_one_that_comes_later_in_the_file(shop):
    shop.deploy(file(z=database()))
    shop.deploy(file(b=database(image="serves:1"), z=database("other")))
    assert shop.running() == ["b", "z"]


@pytest.fixture
def slow_holder(shop):
    """Service ``a`` writes to the volume and is slow to stop; ``b`` runs, and stops at once."""
    shop.deploy(file(a=database(), b=database("third", stop_grace_period="0s")))


def test_a_volume_passes_between_running_databases_and_back_in_a_rollback(shop, slow_holder):
    shop.deploy(file(a=database("other", stop_grace_period="0s"), b=database()))
    shop.run("stack rollback shop")
    assert shop.running() == ["a", "b"]


def test_a_database_keeps_its_old_volume_while_the_other_cannot_leave(shop, slow_holder):
    nowhere = "--constraint-add node.labels.gpu==yes"
    shop.run(f"service update --detach --mount-rm /data {nowhere} shop_a")
    shop.run("service update --detach --mount-add source=shop_data,target=/data shop_b")
    shop.cluster.sleep(60)
    assert shop.running() == ["a", "b"]
    assert "shop_a to give up volume" in shop.run("service ps --no-trunc shop_b").out
    shop.run("service update --constraint-rm node.labels.gpu==yes shop_a")
    shop.cluster.until(lambda: ["shop_data"] in [[*volumes_of(c)] for c in shop.containers("b")])


@pytest.mark.parametrize("deploy", [{}, SLEEPS], ids=["plain", "sleeps"])
def test_depends_on_cannot_start_a_database_before_the_other_has_left_its_volume(shop, deploy):
    shop.deploy(file(db=database(deploy=deploy)))
    upgrade = file(db=database("other", depends_on=["old"], deploy=deploy), old=database())
    assert "swarmlet service stop shop_db" in shop.deploy(upgrade, status=8).err
    shop.run("service stop shop_db")
    shop.deploy(upgrade)
    assert shop.running() == ["db", "old"]


@pytest.mark.parametrize("words", ["old", "--no-recreate"])
def test_up_does_not_start_a_database_beside_one_that_it_leaves_unchanged(shop, words):
    shop.write(file(db=database()))
    shop.run("compose -p shop up -d")
    shop.write(file(db=database("other"), old=database()))
    assert "does not update shop_db" in shop.run(f"compose -p shop up -d {words}", status=8).err
    shop.run("compose -p shop up -d db")
    shop.run(f"compose -p shop up -d {words}")
    assert shop.running() == ["db", "old"]


def test_a_service_does_not_wait_for_the_health_of_another_program_that_left_its_volume(shop):
    shop.deploy(file(web=database()))
    broken = database("other", image="unstartable:1")
    shop.deploy(file(web=broken, files=database(command="files")), status=9)
    shop.cluster.until(lambda: shop.running() == ["files"])
    assert "shop_files has taken over volume shop_data" in shop.run("service why shop_web").out


def test_a_failed_update_does_not_restart_the_old_database_on_a_volume_taken_over(shop):
    shop.deploy(file(db=database()))
    broken = database("other", image="unstartable:1")
    for _ in range(3):
        shop.deploy(file(db=broken, old=database(image="serves:1")), status=9)
        shop.cluster.sleep(60)
    assert shop.running() == ["old"]
    shop.run("stack rollback shop")
    assert shop.running() == ["db"]


def test_a_worker_that_cannot_start_falls_back_to_the_volume_that_it_shared(shop, one_writer):
    shop.deploy(file(web=database(), worker=database(command="work")))
    broken = database("other", command="work", image="unstartable:1")
    for version in "123":
        shop.deploy(file(web=database(environment={"V": version}), worker=broken), status=9)
        shop.cluster.until(lambda: shop.running() == ["web", "worker"])
    one_writer.clear()


def test_a_failed_database_is_not_rolled_back_to_a_volume_that_another_has_taken(shop):
    shop.deploy(file(db=database(deploy=UNDOES)))
    shop.deploy(file(db=database("other", deploy=UNDOES), old=database()))
    assert "taken over volume shop_data" in crash_and_inspect_db(shop)
    why = shop.run("service why shop_db").out
    assert "swarmlet stack rollback shop" in why
    assert "service rollback" not in why
    shop.run("stack rollback shop")
    assert shop.running() == ["db"]


def test_a_database_is_not_rolled_back_beside_one_that_started_while_it_was_stopped(shop):
    shop.deploy(file(db=database(deploy=UNDOES)))
    shop.run("service stop shop_db")
    shop.run("service create --name pg --mount source=shop_data,target=/data writes:1")
    shop.deploy(file(db=database("other", image="unstartable:1", deploy=UNDOES)), status=9)
    shop.cluster.sleep(60)
    assert shop.running() == ["pg"]
    assert "swarmlet service stop pg" in shop.run("stack rollback shop", status=1).err
    shop.run("service stop pg")
    shop.run("stack rollback shop")
    assert shop.running() == ["db"]


def test_a_rollback_does_not_create_a_pruned_database_beside_its_successor(shop):
    shop.deploy(file(db=database(), web=database("third")))
    shop.deploy(file(web=database("third")), "--prune")
    shop.run("service create --name pg --mount source=shop_data,target=/db serves:1")
    assert "has taken over volume" in shop.run("stack rollback shop", status=1).err


def test_a_deployment_warns_if_it_starts_a_stopped_database_beside_another(shop, one_writer):
    shop.deploy(file(db=database()))
    shop.run("service stop shop_db")
    shop.run("service create --name pg --mount source=shop_data,target=/data writes:1")
    assert "service pg also writes to volume shop_data" in shop.deploy(file(db=database())).err
    one_writer.clear()


def test_a_rollback_creates_a_pruned_service_beside_one_that_it_ran_with(shop, one_writer):
    shop.deploy(file(web=database(), worker=database()))
    shop.deploy(file(web=database()), "--prune")
    shop.run("stack rollback shop")
    assert shop.running() == ["web", "worker"]
    one_writer.clear()


@pytest.mark.parametrize("away", [{"volume": "other"}, {"replicas": 0}], ids=["moved", "scaled"])
def test_a_rollback_reunites_an_application_and_its_worker_on_a_volume(shop, one_writer, away):
    shop.deploy(file(web=database(), worker=database(command="work")))
    shop.deploy(file(web=database("other"), worker=database(command="work", **away)))
    shop.deploy(file(web=database("other"), worker=database(command="work")))
    shop.run("stack rollback --to 1 shop")
    assert shop.running() == ["web", "worker"]
    one_writer.clear()


def crash_and_inspect_db(shop):
    shop.engine.end(shop.containers("db")[0]["Id"], 1)
    shop.cluster.sleep(60)
    return shop.run("service inspect shop_db").out


@pytest.mark.parametrize("deploy", [{}, SLEEPS], ids=["plain", "sleeps"])
def test_a_service_is_rolled_back_to_a_volume_that_another_always_had(shop, one_writer, deploy):
    web = database(deploy=deploy)
    shop.deploy(file(web=web, worker=database(deploy=UNDOES)))
    broken = database("other", image="unstartable:1", deploy=UNDOES)
    shop.deploy(file(web=web, worker=broken), status=9)
    shop.cluster.until(lambda: shop.running() == ["web", "worker"])
    one_writer.clear()


def test_an_application_is_rolled_back_to_the_volume_of_its_finished_migration(shop):
    migrate = database(command="migrate", deploy={"restart_policy": {"condition": "none"}})
    shop.deploy(file(migrate=migrate))
    shop.engine.end(shop.containers("migrate")[0]["Id"], 0)
    shop.cluster.sleep(10)
    shop.deploy(file(migrate=migrate, web=database(deploy=UNDOES)), "--detach")
    shop.cluster.sleep(120)
    broken = database("other", image="unstartable:1", deploy=UNDOES)
    shop.deploy(file(migrate=migrate, web=broken), "--detach")
    shop.cluster.sleep(120)
    assert shop.running() == ["web"]


def test_the_way_back_from_a_paused_update_first_stops_a_successor_made_by_hand(shop):
    shop.deploy(file(db=database()))
    shop.deploy(file(db=database("other")))
    shop.run("service create --name pg --mount source=shop_data,target=/data writes:1")
    shop.engine.end(shop.containers("db")[0]["Id"], 1)
    shop.cluster.sleep(60)
    advice = "swarmlet service stop pg && swarmlet service rollback shop_db"
    assert advice in shop.run("service why shop_db").out
    shop.run("service stop pg")
    shop.run("service rollback shop_db")
    assert shop.running() == ["db"]


def test_a_failed_update_does_not_restart_the_old_database_on_the_volume_of_a_sleeping_one(shop):
    shop.deploy(file(db=database()))
    upgrade = file(db=database("other", image="unstartable:1"), old=database(deploy=SLEEPS))
    shop.deploy(upgrade, status=9)
    shop.deploy(upgrade, status=9)
    shop.run("service scale shop_old=0")
    shop.cluster.sleep(300)
    assert not shop.running()


def test_an_application_wakes_while_its_worker_is_slow_to_leave_their_volume(shop, one_writer):
    worker = {"command": "work", "stop_grace_period": "10m"}
    shop.deploy(file(web=database(deploy=SLEEPS), worker=database(**worker)))
    shop.run("service scale shop_web=0")
    shop.cluster.sleep(30)
    shop.engine.shutdown_seconds = (300, 300)
    shop.run("service update --detach --mount-rm /data shop_worker")
    shop.cluster.sleep(5)
    shop.run("service scale --detach shop_web=1")
    shop.cluster.until(lambda: shop.containers("web"), within=60)
    one_writer.clear()


def postgres(volume="data", command="postgres", **keys):
    return database(volume, command=command, environment={"PGDATA": "/data"}, **keys)


def test_only_one_of_two_postgres_servers_that_are_deployed_together_starts(shop):
    shop.deploy(file(a=postgres(), b=postgres(command="postgres -c jit=off")), "--detach")
    shop.cluster.sleep(60)
    assert len(shop.running()) == 1


def test_a_second_replica_of_postgres_does_not_start_on_the_volume_of_the_first(shop):
    shop.deploy(file(db=postgres()))
    shop.run("service scale --detach shop_db=2")
    shop.cluster.sleep(60)
    assert len(shop.containers("db")) == 1


def test_a_start_first_update_of_postgres_ends_without_an_overlap(shop):
    deploy = {"update_config": {"order": "start-first"}}
    shop.deploy(file(db=postgres(deploy=deploy)))
    shop.deploy(file(db=postgres(command="postgres -c jit=off", deploy=deploy)))
    assert shop.containers("db")[0]["Config"]["Cmd"] == ["postgres", "-c", "jit=off"]


def test_a_stop_and_a_start_end_a_start_first_update_of_postgres_without_a_policy(shop):
    deploy = {"update_config": {"order": "start-first"}, "labels": ["swarmlet.volumes.policy=none"]}
    shop.deploy(file(db=postgres(deploy=deploy)))
    newer = file(db=postgres(command="postgres -i", deploy=deploy))
    assert "stop the service and start it again" in shop.deploy(newer, "--timeout=1m", status=9).err
    shop.run("service stop shop_db")
    shop.run("service start shop_db")
    assert [each["Config"]["Cmd"] for each in shop.containers("db")] == [["postgres", "-i"]]
