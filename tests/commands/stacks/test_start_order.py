"""``depends_on`` holds where no command starts the tasks: a boot, a drain and a recovery."""

import pytest

from tests.commands.outages import recover_on_n2, take_down
from tests.commands.stacks.shop import DEPLOY, Shop
from tests.sim.cluster.engine import service_of
from tests.sim.cluster.laptop.blocking import wait

CHECK = {"test": "check", "interval": "8s"}
NEEDS_DB = {"db": {"condition": "service_healthy"}}


def stack(app=(), **db):
    services = {
        "app": {"image": "app:1", "restart": "always", "depends_on": NEEDS_DB, **dict(app)},
        "db": {"image": "app:2", "restart": "always", "healthcheck": CHECK, **db},
    }
    return {"services": services}


def on(node):
    return {"deploy": {"placement": {"constraints": [f"node.hostname=={node}"]}}}


def deployed(cluster, file):
    shop = Shop(cluster)
    shop.deploy(file, "--as-compose")
    return shop


def assert_app_follows_db(shop, node):
    engine = shop.cluster.machines[node].engine
    shop.cluster.until(lambda: "shop_app" in map(service_of, engine.running()), within=60)
    assert [db["State"]["Health"]["Status"] for db in shop.containers("db")] == ["healthy"]


def cut_power(cluster, *, returning):
    for machine in cluster.machines.values():
        machine.power_off()
    cluster.sleep(1)
    for name in returning:
        cluster.machines[name].power_on()


def test_after_a_reboot_a_service_waits_for_its_database_and_says_so(cluster):
    shop = deployed(cluster, stack())
    wait(cluster.machines["n1"].shut_down)
    cut_power(cluster, returning=["n1"])
    cluster.until(lambda: shop.containers("db"))
    cluster.sleep(3)
    assert "it waits for shop_db" in cluster.run("service", "why", "shop_app").out
    assert_app_follows_db(shop, "n1")


def test_after_a_power_cut_a_service_waits_for_a_database_whose_node_boots_later(make_cluster):
    cluster = make_cluster(workers=1)
    shop = deployed(cluster, stack(on("n1"), **on("n2"), volumes=["./rows:/rows"]))
    cut_power(cluster, returning=["n1"])
    cluster.sleep(40)
    cluster.machines["n2"].power_on()
    assert_app_follows_db(shop, "n1")


def test_a_node_without_managers_waits_only_for_its_own_tasks(make_cluster):
    cluster = make_cluster(workers=1)
    needs = {"depends_on": NEEDS_DB | {"cache": {"condition": "service_started"}}}
    file = stack(on("n2") | needs, **on("n2"))
    file["services"]["cache"] = {"image": "app:1", **on("n1")}
    shop = deployed(cluster, file)
    cut_power(cluster, returning=["n2"])
    assert_app_follows_db(shop, "n2")


def test_a_service_stops_waiting_for_a_lost_database_after_a_time_limit(make_cluster, monkeypatch):
    monkeypatch.setattr("swarmlet.agent.tasks.start_gate.LONGEST_WAIT", 15)
    cluster = make_cluster(workers=1)
    shop = deployed(cluster, stack(on("n1"), **on("n2")))
    take_down(cluster, "n2")
    shop.engine.end(shop.containers("app")[0]["Id"], 1)
    cluster.sleep(10)
    assert not shop.running()
    cluster.until(lambda: shop.running() == ["app"], within=60)


@pytest.mark.parametrize("volumes", [[], ["./rows:/rows"]], ids=["plain", "with data"])
def test_a_drain_moves_a_service_after_its_database(make_cluster, volumes):
    cluster = make_cluster(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n1")
    shop = deployed(cluster, stack(volumes=volumes))
    cluster.ok("node", "update", "--availability=active", "n1")
    drain = cluster.start("node", "drain", "--wait", "n2")
    cluster.until(shop.engine.running)
    assert "its move waits for shop_db" in cluster.run("service", "why", "shop_app").out
    assert_app_follows_db(shop, "n1")
    assert cluster.finish(drain).status == 0, drain.err


def test_a_recovery_starts_a_service_only_after_a_database_that_lacked_its_data(make_cluster):
    cluster = make_cluster(spare=1)
    shop = deployed(cluster, stack())
    shop.run("service update --mount-add type=bind,src=/srv/rows,dst=/rows shop_db")
    recover_on_n2(cluster)
    cluster.sleep(5)
    assert "because it depends on shop_db" in cluster.run("status", on="n2").out
    shop.run("start --force --detach shop_db", on="n2")
    assert_app_follows_db(shop, "n2")


def test_a_backup_made_during_a_migration_recovers_the_old_version_and_runs_no_job(make_cluster):
    def release(version):
        needs = {"migrate": {"condition": "service_completed_successfully"}}
        file = stack({"image": f"app:{version}", "depends_on": needs})
        file["services"]["migrate"] = {"image": f"completes:{version}", "depends_on": NEEDS_DB}
        return file

    cluster = make_cluster(spare=1)
    shop = deployed(cluster, release(1))
    shop.engine.programs["completes:2"] = "serves"
    shop.start_deploying(release(2))
    cluster.until(lambda: shop.running() == ["db", "migrate"])
    recover_on_n2(cluster)
    assert_app_follows_db(shop, "n2")
    assert shop.running_images("app") == ["app:1"]
    assert ("start", "shop_migrate") not in cluster.machines["n2"].engine.journal

    cluster.ok(*DEPLOY, "shop", on="n2")
    assert shop.running_images("app") == ["app:2"]
    assert cluster.world.completions["shop_migrate"] == 2
