"""Drains, reboots and Docker's client let the job of a deployment end."""

from unittest import mock

import pytest
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.objects import HostShutdown
from swarmlet.runtime.polling import poll_until

from tests.commands.stacks.shop import Shop
from tests.commands.stacks.test_start_order import on
from tests.sim.cluster.backups import DAY
from tests.sim.cluster.engine import service_of

WAY_OUT = "to cut it short: swarmlet stop shop_migrate"


def start_migration(cluster, *, db=(), migrate=()):
    """Deploy a stack whose migration runs until the test ends it."""
    shop = Shop(cluster)
    after_job = {"migrate": {"condition": "service_completed_successfully"}}
    services = {
        "db": {"image": "app:1", "restart": "always", **dict(db)},
        "mail": {"image": "app:1", "restart": "always"},
        "migrate": {"image": "app:2", "depends_on": ["db"], **dict(migrate)},
        "web": {"image": "app:1", "restart": "always", "depends_on": after_job},
    }
    command = shop.start_deploying({"services": services}, "--as-compose")
    cluster.until(lambda: {"db", "mail"} <= set(shop.running()))
    command.kill()
    return shop


def migrating_on_n2(make_cluster, **services):
    cluster = make_cluster(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n1")
    shop = start_migration(cluster, **services)
    cluster.until(lambda: "migrate" in services or shop.containers("migrate"))
    cluster.ok("node", "update", "--availability=active", "n1")
    cluster.until(lambda: shop.containers("migrate"))
    return shop


def running_on(shop, node):
    return sorted(map(service_of, shop.cluster.machines[node].engine.running()))


def end_migration(shop, node):
    shop.cluster.machines[node].engine.end(shop.containers("migrate")[0]["Id"], 0)


def count_runs(shop):
    journals = (machine.engine.journal for machine in shop.cluster.machines.values())
    return sum(journal.count(("start", "shop_migrate")) for journal in journals)


@pytest.mark.parametrize(
    "db",
    [{}, {"volumes": ["./rows:/rows"]}, {"deploy": {"mode": "global"}}],
    ids=["plain", "with data", "global"],
)
def test_a_drain_moves_neither_a_migration_nor_its_database_until_the_migration_has_ended(
    make_cluster, db
):
    shop = migrating_on_n2(make_cluster, db=db)
    drain = shop.cluster.start("node", "drain", "--wait", "n2")
    shop.cluster.sleep(15)
    assert running_on(shop, "n2") == ["shop_db", "shop_migrate"]
    assert f"the job shop_migrate keeps its node until it ends; {WAY_OUT}" in drain.err
    end_migration(shop, "n2")
    assert shop.cluster.finish(drain).status == 0, drain.err
    shop.run("work follow shop")
    assert count_runs(shop) == 1


def test_a_drain_waits_for_a_job_on_another_node_until_the_job_is_stopped_as_advised(make_cluster):
    shop = migrating_on_n2(make_cluster, migrate=on("n1"))
    line = f"shop_db.1 keeps its node until the end of shop_migrate; {WAY_OUT}"
    assert line in shop.run("node drain n2").err
    shop.cluster.sleep(15)
    assert running_on(shop, "n2") == ["shop_db"]
    assert line in " ".join(shop.run("service why shop_db").out.split())
    shop.cluster.world.time_skipped += DAY
    assert line in " ".join(shop.run("status", 9).out.split())
    shop.run("stop shop_migrate")
    shop.run("node drain --wait n2")
    assert count_runs(shop) == 1


def test_an_override_lets_a_drain_run_a_job_again_on_another_node(make_cluster):
    shop = migrating_on_n2(make_cluster)
    shop.run("node drain n2")
    shop.run("service override shop_migrate")
    shop.cluster.until(lambda: "shop_migrate" in running_on(shop, "n1"))


def test_a_rebalance_moves_neither_a_running_migration_nor_its_database(make_cluster):
    shop = migrating_on_n2(make_cluster)
    shop.cluster.start("rebalance")
    shop.cluster.until(lambda: running_on(shop, "n1"))
    assert running_on(shop, "n2") == ["shop_db", "shop_migrate"]


def test_the_move_of_a_databases_volume_waits_for_its_migration(make_cluster):
    shop = migrating_on_n2(make_cluster, db={"volumes": ["./rows:/rows"]})
    move = shop.cluster.start("volume", "move", shop.run("volume ls -q").out.strip(), "n1")
    shop.cluster.sleep(10)
    assert "shop_db" in running_on(shop, "n2")
    assert "the end of shop_migrate" in move.err
    end_migration(shop, "n2")
    assert shop.cluster.finish(move).status == 0, move.err


def test_a_databases_volume_is_not_restored_under_its_migration(cluster):
    shop = start_migration(cluster, db={"volumes": ["./rows:/rows"]})
    cluster.until(lambda: shop.containers("migrate"))
    (shop.folder / "dump").write_text("rows")
    volume = shop.run("volume ls -q").out.strip()
    restore = cluster.start("volume", "restore", "--yes", "--upload", "dump", volume)
    assert cluster.finish(restore).status != 0
    assert WAY_OUT in " ".join(restore.err.split())


def test_a_forced_volume_move_is_refused_while_a_migration_runs_on_the_database(make_cluster):
    shop = migrating_on_n2(make_cluster, db={"volumes": ["./rows:/rows"]})
    volume = shop.run("volume ls -q").out.strip()
    shop.cluster.machines["n1"].engine.create_volume(volume, {})
    move = shop.cluster.start("volume", "move", "--from", "n1", "--force", volume, "n1")
    assert shop.cluster.finish(move).status != 0
    assert WAY_OUT in " ".join(move.err.split())


def test_a_migration_waits_for_a_restore_of_its_database(cluster):
    shop = Shop(cluster)
    db = {"image": "app:1", "volumes": ["./rows:/rows"]}
    migrate = {"image": "app:2", "depends_on": ["db"], "deploy": {"mode": "replicated-job"}}
    shop.deploy({"services": {"db": db}}, "--as-compose")
    (shop.folder / "dump").write_text("rows")
    volume = shop.run("volume ls -q").out.strip()
    with mock.patch("swarmlet.control.volumes.planner._Planner._is_runnable", return_value=False):
        cluster.start("volume", "restore", "--yes", "--upload", "dump", volume)
        cluster.until(lambda: cluster.world.view.volumes.get(volume).requested)
        shop.start_deploying({"services": {"db": db, "migrate": migrate}})
        cluster.sleep(5)
        assert count_runs(shop) == 0
    shop.run("node update --label-add wakes=planner n1")
    cluster.until(lambda: count_runs(shop) == 1)


def test_a_databases_update_waits_for_a_job_that_depends_on_it_indirectly(cluster):
    shop = Shop(cluster)
    services = {
        "db": {"image": "app:1"},
        "pool": {"image": "app:1", "depends_on": ["db"]},
        "migrate": {"image": "app:2", "depends_on": ["pool"], "deploy": {"mode": "replicated-job"}},
    }
    shop.deploy({"services": services}, "--as-compose", "-d")
    cluster.until(lambda: shop.containers("migrate"))
    shop.start_deploying({"services": services | {"db": {"image": "app:3"}}})
    cluster.sleep(5)
    assert shop.images()["db"] == "app:1"
    end_migration(shop, "n1")
    cluster.until(lambda: shop.images()["db"] == "app:3")


def test_a_drain_does_not_wait_for_a_scheduled_job(shop):
    deploy = {"mode": "replicated-job", "labels": {"swarmlet.schedule": "* * * * *"}}
    shop.deploy({"services": {"export": {"image": "app:1", "deploy": deploy}}})
    shop.cluster.until(shop.running, within=70)
    shop.run("node drain --wait --timeout 30s n1")


def test_the_plan_of_a_reboot_waits_for_a_migration_instead_of_interrupting_it(make_cluster):
    plan = migrating_on_n2(make_cluster).run("node reboot --dry-run n2").out
    assert WAY_OUT in plan
    assert "interrupts shop_migrate" not in plan


def begin_shutdown(cluster, kind):
    shop = start_migration(cluster)
    cluster.until(lambda: shop.containers("migrate"))
    cluster.sleep(1)
    cluster.world.nursery.start_soon(cluster.machines["n1"].shut_down, kind)
    return shop


def test_a_plain_reboot_lets_a_migration_end_and_does_not_run_it_again(cluster):
    exited = set()

    async def wait_process_exit(_pid, container_id):
        await poll_until(lambda: container_id in exited, period=1)
        return True

    with mock.patch("swarmlet.agent.tasks.monitor.wait_process_exit", wait_process_exit):
        shop = begin_shutdown(cluster, HostShutdown.REBOOT)
        cluster.sleep(30)
    assert shop.running() == ["db", "mail", "migrate"]
    # The kernel reports the end of the process before the engine reports its exit code.
    job = shop.containers("migrate")[0]["Id"]
    exited.add(job)
    cluster.sleep(2)
    cluster.machines["n1"].engine.end(job, 0)
    cluster.until(lambda: cluster.machines["n1"].shutdown is None)
    cluster.machines["n1"].power_on()
    cluster.until(lambda: shop.running() == ["db", "mail", "web"], within=60)
    assert count_runs(shop) == 1


def test_a_job_that_hangs_delays_a_plain_reboot_for_a_limited_time(cluster, monkeypatch):
    monkeypatch.setattr("swarmlet.agent.tasks.shutdown.JOB_TIMEOUT", 5)
    shop = begin_shutdown(cluster, HostShutdown.REBOOT)
    cluster.until(lambda: not shop.running(), within=60)


def test_a_machine_that_is_switched_off_waits_for_no_job(cluster):
    shop = begin_shutdown(cluster, HostShutdown.POWER_OFF)
    cluster.until(lambda: not shop.running(), within=60)


def test_dockers_deployment_of_an_unchanged_file_lets_a_job_run_on(cluster):
    shop = start_migration(cluster)
    [container] = cluster.until(lambda: shop.containers("migrate"))
    job = shop.service("migrate")
    del job["Spec"]["Labels"][DEPENDS_ON.name]
    job["Spec"]["TaskTemplate"]["ContainerSpec"]["Privileges"] = {"NoNewPrivileges": False}
    cluster.post(f"/services/{job['ID']}/update?version={job['Version']['Index']}", job["Spec"])
    cluster.sleep(15)
    assert [each["Id"] for each in shop.containers("migrate")] == [container["Id"]]


@pytest.mark.parametrize(
    "change", ["--image app:3", "--force", "--constraint-add node.role==manager"]
)
def test_an_update_that_changes_a_running_job_replaces_it(cluster, change):
    shop = start_migration(cluster)
    cluster.until(lambda: shop.containers("migrate"))
    shop.run(f"service update -d {change} shop_migrate")
    cluster.until(lambda: count_runs(shop) == 2)


def test_a_deployment_and_its_dry_run_say_that_a_job_runs_without_its_schedule(shop):
    def file(labels):
        job = {"image": "completes:1", "deploy": {"mode": "replicated-job", "labels": labels}}
        return {"services": {"purge": job}}

    shop.deploy(file({"swarmlet.schedule": "@daily"}))
    assert "job shop_purge would run at once" in shop.deploy(file({}), "--dry-run").err
    assert "job shop_purge runs at once" in shop.deploy(file({})).err
    assert shop.take_starts() == ["purge"]
