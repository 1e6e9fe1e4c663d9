"""stop, start, restart and logs, and what a deployment says about them."""

import pytest

from tests.commands.stacks.releases import release
from tests.commands.stacks.shop import Shop, error_of
from tests.sim.cluster.users import service_spec


@pytest.fixture
def shop(cluster):
    shop = Shop(cluster)
    shop.deploy(release())
    shop.take_events()
    return shop


def test_a_stopped_stack_shows_as_stopped_and_comes_back(shop):
    shop.run("service scale shop_web=2")
    history = shop.run("stack history shop --format json").out
    stopped = shop.run("stop shop")
    assert stopped.out.split() == ["shop_web", "shop_migrate", "shop_worker"]
    assert stopped.err.endswith("service shop_worker: stopped\n")
    assert shop.running() == []
    assert shop.run("service ls").out.count("0/0 (stopped)") == 3
    assert shop.run("stack ls").out.split() == [
        "NAME",
        "SERVICES",
        "STATE",
        "shop",
        "3",
        "stopped",
    ]
    assert shop.run("service why shop_web").out.splitlines() == [
        "shop_web is stopped on purpose.",
        "To start it with 2 replicas: swarmlet service start shop_web",
    ]
    shop.run("start shop_web")
    assert shop.run("stack ls").out.endswith("2 stopped\n")
    assert "service shop_web: 2/2 converged" in shop.run("stack start shop").err
    assert shop.running() == ["web", "web", "worker"]
    assert shop.run("stack history shop --format json").out == history
    assert "migrate" not in shop.take_starts()


def test_stop_changes_nothing_if_one_of_its_names_is_unknown_or_ambiguous(shop):
    shop.run("service create -d --no-resolve-image --name shop app:1")
    with shop.unchanged():
        for line, status, advice in (
            ("stop shop_web shop", 2, "swarmlet service stop shop, or swarmlet stack stop shop"),
            ("stop shop_web worker", 3, "begins with its stack: shop_worker"),
            ("stack stop shop_web", 3, "it is a service: swarmlet service stop shop_web"),
            ("restart shop_web.1", 3, "swarmlet task restart shop_web.1"),
            (f"stop {shop.service('web')['ID'][:3]}", 3, "swarmlet service ls"),
        ):
            assert advice in shop.run(line, status).err
    assert shop.run("service stop shop").out == "shop\n"
    assert shop.run(f"stop {shop.service('web')['ID'][:12]}").out == "shop_web\n"


def test_a_sidecar_stops_and_starts_with_its_main_service_and_cannot_be_stopped_alone(shop):
    shop.run("service create --no-resolve-image --name log -l swarmlet.sidecar.of=shop_web app:1")
    assert "service stop shop_web" in shop.run("stop shop_worker log", 1).err
    assert not shop.cluster.world.view.stopped
    assert shop.run("restart log shop_web").out == "shop_web\n"
    shop.run("stop log shop_web")
    assert shop.running() == ["worker"]
    assert "with its main service shop_web" in shop.run("service why log").out
    shop.run("start log shop_web")
    assert shop.running() == ["log", "web", "worker"]


def test_a_stop_warns_of_a_node_that_it_cannot_reach(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok("service", "create", "--name=web", "--constraint=node.role==worker", "serves:1")
    cluster.machines["n2"].stand_still()
    cluster.until(cluster.world.view.down_nodes)
    assert "n2 is down, and may run web until it returns" in cluster.ok("stop", "web").err


def test_a_stopped_service_stays_stopped_when_updated_and_a_bad_update_fails_its_start(shop):
    shop.run("stop shop_web")
    for change in (
        "service scale shop_web=2",
        "service update --no-resolve-image --image crashes:1 shop_web",
    ):
        assert "stays stopped until: swarmlet service start shop_web" in shop.run(change).err
    assert shop.running() == ["worker"]
    assert "the update was rolled back" in shop.run("start shop_web", 9).err
    assert shop.running_images("web") == ["app:1", "app:1"]
    shop.run("stop shop_web")
    shop.run("start shop_web")  # that rollback is no failure of this start


def test_a_rollback_of_a_stopped_stack_does_not_wait_and_completes_when_the_stack_starts(shop):
    shop.deploy(release(web="app:2"))
    shop.run("stop shop")
    assert "when its stopped services start" in shop.run("stack rollback shop").err
    assert shop.running() == []
    shop.run("start shop")
    shop.cluster.until(lambda: shop.history()[0]["State"] == "succeeded")
    assert shop.running_images("web") == ["app:1"]


def test_a_wait_fails_if_somebody_stops_its_service(shop):
    restart = shop.cluster.start("restart", "shop_web")
    shop.cluster.until(shop.take_events)
    shop.run("stop shop_web")
    assert shop.cluster.finish(restart).status == 9
    assert "somebody has stopped it" in restart.err


def test_restart_replaces_tasks_starts_what_is_stopped_and_runs_no_job(shop):
    shop.run("stop shop_worker")
    shop.take_events()
    restarted = shop.run("restart shop")
    assert restarted.out.split() == ["shop_worker", "shop_web"]
    assert "shop_migrate: a job, which does not run again" in restarted.err
    assert shop.running() == ["web", "worker"]
    assert sorted(shop.take_starts()) == ["web", "worker"]
    assert "service update --force" in shop.run("restart shop_migrate", 1).err
    assert "was a restart" in shop.run("service rollback shop_web").err


def test_a_failed_restart_leaves_the_later_services_alone(shop):
    worker = shop.spec("worker")
    shop.engine.programs["app:1"] = "crashes"
    assert "not restarted: shop_worker" in shop.run("restart shop", 9).err
    assert shop.spec("worker") == worker


def test_restart_is_refused_while_an_update_is_paused(shop):
    shop.run("service update --no-resolve-image --image crashes:1 shop_worker", 9)
    with shop.unchanged():
        assert "shop_worker has a paused update" in shop.run("restart shop", 1).err


def test_restart_skips_the_canary_steps_and_is_refused_during_a_canary_release(shop):
    shop.deploy(release(labels="swarmlet.update.steps: '50%:manual,100%'"))
    shop.take_events()
    assert "service shop_web: 1/1 converged" in shop.run("restart shop_web").err
    assert shop.take_starts() == ["web"]
    shop.run("service update -d --no-resolve-image --image app:2 shop_web")
    assert "a release in progress" in shop.run("restart shop_web", 1).err


# --- what a deployment says ---


def test_a_deployment_starts_what_is_stopped_with_the_new_version_only(shop):
    shop.run("stop shop")
    planned = shop.deploy(release(), "--dry-run")
    assert "shop_worker was stopped by hand, and would be started" in planned.err
    known = {task["ID"] for task in shop.cluster.get("/tasks")}
    deployed = shop.deploy(release(web="app:2"))
    assert "warning: service shop_worker was stopped by hand, and is started" in deployed.err
    assert shop.running() == ["web", "worker"]
    tasks = shop.cluster.world.view.tasks_of_service(shop.service("web")["ID"])
    assert [task.spec.container.image for task in tasks if task.id not in known] == ["app:2"]


def test_a_deployment_fails_if_the_start_rolls_back_an_unchanged_service(shop):
    shop.run("stop shop_web")
    labels = "com.docker.stack.image=crashes:1"
    shop.run(f"service update --no-resolve-image --image crashes:1 --label-add {labels} shop_web")
    failed = shop.deploy(release(web="crashes:1"), status=9)
    assert "service shop_web  unchanged" in failed.err
    assert "the update was rolled back" in error_of(failed)


def test_a_deployment_lists_its_changes_and_the_manual_ones_it_undoes_without_values(shop):
    shop.run("service update --env-add TOKEN=hunter2 --args s3cret shop_web")
    shop.run("service scale shop_web=3")
    shop.run("restart shop_web")
    for options in (["--dry-run"], []):
        result = shop.deploy(release(web="app:2"), *options)
        lines = result.err.splitlines()
        assert "  changed: image app:1 → app:2, replicas 3 → 1; removed: Args, Env.TOKEN" in lines
        assert [line.partition("): ")[2] for line in lines if "by hand" in line] == [
            "changed: replicas 1 → 3",
            "added: Args, Env.TOKEN",
        ]
        assert "hunter2" not in result.out + result.err
        assert "s3cret" not in result.out + result.err
    assert "service shop_web  updated" in lines
    assert "by hand" not in shop.deploy(release(web="app:3")).err


def test_a_deployment_does_not_name_a_change_by_hand_that_was_already_rolled_back(shop):
    shop.run("service update --no-resolve-image --image crashes:1 shop_web", 9)
    assert "by hand" not in shop.deploy(release(web="app:2")).err


def test_a_deployment_says_that_it_undoes_a_rollback(shop):
    shop.deploy(release(web="app:2"))
    shop.run("service rollback shop_web")
    assert "): changed: image app:2 → app:1" in shop.deploy(release(web="app:2")).err


def test_a_deployment_fails_if_somebody_stops_one_of_its_services_meanwhile(shop):
    command = shop.start_deploying(release(migrate="serves:1"))
    [migration] = shop.cluster.until(lambda: shop.containers("migrate"))
    shop.run("stop shop_worker")
    shop.engine.end(migration["Id"], 0)
    assert "shop_worker: somebody has stopped it" in error_of(shop.cluster.finish(command))


# --- logs, and older managers ---


def test_logs_shows_services_and_stacks_together(shop):
    for name in ("other", "db"):
        shop.cluster.create(service_spec(name, "app:1"))

    def sources(line):
        return sorted(row.partition(".")[0] for row in shop.run(line).out.splitlines())

    assert sources("logs shop db") == ["db", "shop_migrate", "shop_web", "shop_worker"]
    assert sources("logs --last 2 shop db") == ["db", "shop_web"]


def test_stop_asks_for_an_upgrade_if_the_manager_is_too_old_to_stop_services(cluster):
    ident = cluster.post("/services/create", service_spec("web", "serves:1"))["ID"]
    cluster.script(f"POST /swarmlet/services/{ident}/stop", (404, {"message": "page not found"}))
    result = cluster.run("stop", "web")
    assert (result.status, result.out) == (16, "")
    assert "upgrade swarmlet on all managers" in result.err
