"""Nobody waits for what is known: an outdated wait, a harmless command, or a stack too large."""

import pytest
from swarmlet.cli.stacks import turn
from swarmlet.model.api.plan_routes import TurnRequest

from tests.commands.compose.test_plans import Site
from tests.commands.stacks.shop import error_of
from tests.sim.cluster.engine import LISTENS_AFTER

CHECK = {"test": "check", "interval": "2s", "start_period": "5m"}
APP = {"image": "app:1", "pull_policy": "never"}
IN_ZONE = "node.labels.zone==a"


def with_database(image, **more):
    web = APP | {"depends_on": {"db": {"condition": "service_healthy"}}}
    return {"services": {"db": APP | {"image": image, "healthcheck": CHECK}, "web": web, **more}}


def never_healthy(shop, *options, **more):
    command = shop.start_deploying(with_database("deaf:1", **more), "--as-compose", *options)
    shop.cluster.until(lambda: shop.containers("db"))
    return command


@pytest.mark.parametrize(
    ("option", "state"), [("--no-atomic", "superseded"), ("--atomic", "failed")]
)
def test_a_deployment_that_only_waits_for_health_gives_way_to_its_correction(shop, option, state):
    mistake = never_healthy(shop, option)
    shop.deploy(with_database("app:1"), "--timeout=1m")
    assert shop.running() == ["db", "web"]
    assert "gave way to the next deployment" in error_of(shop.cluster.finish(mistake))
    assert shop.history()[-1]["State"] == state


@pytest.mark.parametrize(
    "fault",
    [{"image": "deaf:1"}, {"deploy": {"placement": {"constraints": ["node.role==worker"]}}}],
)
def test_a_detached_atomic_deployment_gives_way_too_and_is_taken_back_first(shop, fault):
    db = APP | {"healthcheck": CHECK}
    shop.deploy({"services": {"db": db | fault}}, "--atomic", "--detach")
    shop.deploy({"services": {"db": db}}, "--timeout=1m")
    assert [each["State"] for each in shop.history()] == ["succeeded", "succeeded", "failed"]


def test_a_rollback_that_only_waits_for_health_gives_way_to_a_deployment(shop):
    shop.deploy(with_database("app:2"))
    shop.deploy(with_database("app:3"))
    shop.engine.programs["app:2"] = "deaf"
    shop.run("stack rollback --detach shop")
    shop.deploy(with_database("app:1"), "--timeout=1m")
    assert shop.running_images("db") == ["app:1"]


def test_a_deployment_does_not_give_way_while_its_job_runs(shop):
    job = APP | {"deploy": {"mode": "replicated-job"}}
    never_healthy(shop, job=job)
    correction = shop.start_deploying(with_database("app:1", job=job))
    shop.cluster.sleep(40)
    assert shop.images()["db"] == "deaf:1"
    shop.engine.end(shop.containers("job")[0]["Id"], 0)
    shop.cluster.until(lambda: "web" in shop.running())
    correction.kill()


def test_a_deployment_that_waits_for_health_does_not_give_way_to_a_restart(shop):
    never_healthy(shop)
    assert "was busy" in error_of(shop.run("restart --timeout 40s shop", 9))


def test_a_deployment_that_waits_for_health_does_not_give_way_to_its_own_repetition(shop):
    file = with_database("deaf:1") | {"configs": {"site": {"content": "first"}}}
    file["services"]["web"] |= {"configs": ["site"]}
    first = shop.start_deploying(file, "--as-compose")
    shop.cluster.until(lambda: shop.containers("db"))
    assert "was busy" in error_of(shop.deploy(file, "--timeout=40s", status=9))
    assert "gave way" not in first.err


@pytest.mark.parametrize(
    "fault", [{"image": "deaf:1"}, {"deploy": {"placement": {"constraints": [IN_ZONE]}}}]
)
def test_repetitions_of_a_stuck_deployment_do_not_delay_its_correction(shop, fault):
    db = APP | {"healthcheck": CHECK}
    mistakes = []
    for _ in range(4):
        mistakes.append(shop.start_deploying({"services": {"db": db | fault}}))
        shop.cluster.sleep(10)
    shop.deploy({"services": {"db": db}}, "--timeout=20s")
    assert [shop.cluster.finish(each).status for each in mistakes] == [9] * 4


def test_a_correction_gets_its_own_time_before_it_gives_way_to_the_next_one(shop, monkeypatch):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 20)
    commands = [never_healthy(shop)]
    for image in ("slow:1", "app:1"):
        shop.cluster.sleep(10)
        commands.append(shop.start_deploying(with_database(image)))
    assert [shop.cluster.finish(each).status for each in commands] == [9, 0, 0]


def test_an_identical_deployment_does_not_end_one_whose_task_finds_no_node(shop):
    file = {"services": {"web": APP | {"deploy": {"placement": {"constraints": [IN_ZONE]}}}}}
    first = shop.start_deploying(file)
    shop.cluster.until(shop.services)
    watchdog = shop.start_deploying(file)
    shop.cluster.sleep(45)
    shop.run("node update --label-add zone=a n1")
    assert [shop.cluster.finish(each).status for each in (first, watchdog)] == [0, 0]


def test_a_deployment_without_a_node_gives_way_to_an_up_that_starts_a_stopped_service(shop):
    lost = APP | {"deploy": {"placement": {"constraints": [IN_ZONE]}}}
    shop.write({"services": {"web": APP, "lost": lost}})
    shop.run("compose -p shop up -d web")
    shop.run("stop shop_web")
    first = shop.cluster.start("compose", "-p", "shop", "up", "--wait", "lost")
    shop.cluster.until(lambda: "lost" in shop.services())
    shop.run("compose -p shop up --wait --wait-timeout 60 web")
    assert "another command waits" in error_of(shop.cluster.finish(first))


def test_a_stuck_deployment_gives_way_to_an_up_that_starts_a_service_which_it_holds_back(shop):
    def write(db):
        shop.write({"services": {"db": db, "web": APP | {"depends_on": ["db"]}}})

    write(APP)
    shop.run("compose -p shop up -d")
    shop.run("stop shop_web")
    write(APP | {"deploy": {"placement": {"constraints": [IN_ZONE]}}})
    first = shop.cluster.start("compose", "-p", "shop", "up", "--wait")
    shop.cluster.sleep(2)
    assert "was busy" in error_of(shop.run("compose -p shop up --wait --wait-timeout 40", 9))
    shop.run("compose -p shop up --wait --wait-timeout 60 --no-deps web")
    assert "another command waits" in error_of(shop.cluster.finish(first))


def queue_behind_slow_deployment(shop, *files):
    """Begin a good deployment, queue one for each file, and return their commands."""
    commands = []
    for file in ({"services": {"web": APP}}, *files):
        commands.append(shop.start_deploying(file))
        shop.cluster.sleep(1)
    assert all("waiting for" in command.err for command in commands[1:])
    return commands


def test_a_deployment_does_not_give_way_to_a_repetition_that_has_queued_with_it(shop):
    file = {"services": {"web": APP | {"deploy": {"placement": {"constraints": [IN_ZONE]}}}}}
    commands = queue_behind_slow_deployment(shop, file, file)
    shop.cluster.sleep(60)
    shop.run("node update --label-add zone=a n1")
    assert [shop.cluster.finish(each).status for each in commands] == [0, 0, 0]


def test_a_deployment_gives_way_to_a_revert_that_has_queued_with_it(shop):
    mistake = {"services": {"web": APP | {"image": "deaf:1", "healthcheck": CHECK}}}
    commands = queue_behind_slow_deployment(shop, mistake, {"services": {"web": APP}})
    shop.cluster.until(lambda: commands[-1].has_ended, within=90)
    assert [shop.cluster.finish(each).status for each in commands] == [0, 9, 0]
    assert shop.running_images("web") == ["app:1"]


@pytest.mark.parametrize("option", ["--atomic", "--no-atomic"])
def test_pruning_a_service_that_finds_no_node_ends_the_deployment_that_waits_for_it(shop, option):
    lost = APP | {"deploy": {"placement": {"constraints": [IN_ZONE]}}}
    first = shop.start_deploying({"services": {"web": APP, "lost": lost}})
    shop.cluster.until(lambda: shop.containers("web"))
    shop.deploy({"services": {"web": APP}}, "--prune", "--timeout=1m", option)
    assert shop.services() == ["web"]
    assert "another command waits" in error_of(shop.cluster.finish(first))


@pytest.mark.parametrize("option", ["--atomic", "--no-atomic"])
def test_a_deployment_that_prunes_does_not_give_way_to_its_own_repetition(shop, option):
    shop.deploy({"services": {"old": APP}})
    file = {"services": {"web": APP | {"deploy": {"placement": {"constraints": [IN_ZONE]}}}}}
    first = shop.start_deploying(file, "--prune", option)
    shop.cluster.until(lambda: "web" in shop.services())
    watchdog = shop.start_deploying(file, "--prune", "--atomic")
    shop.cluster.sleep(45)
    shop.run("node update --label-add zone=a n1")
    assert [shop.cluster.finish(each).status for each in (first, watchdog)] == [0, 0]


def begin_release(shop, *options):
    """Deploy a version with a canary step of an hour, and return its file and its command."""
    deploy = {"replicas": 2, "labels": {"swarmlet.update.steps": "50%:1h,100%"}}
    shop.deploy({"services": {"web": APP | {"deploy": deploy}, "worker": APP}})
    file = {"services": {"web": APP | {"image": "app:2", "deploy": deploy}, "worker": APP}}
    command = shop.start_deploying(file, *options)
    shop.cluster.until(lambda: "app:2" in shop.running_images("web"))
    shop.cluster.sleep(10)
    return file, command


@pytest.mark.parametrize("option", ["--atomic", "--no-atomic"])
def test_an_identical_deployment_does_not_end_a_canary_release(shop, option):
    file, first = begin_release(shop, option)
    shop.deploy(file, "--detach")
    watchdog = shop.start_deploying(file)
    shop.cluster.sleep(10)
    shop.run("service promote --full shop_web")
    assert [shop.cluster.finish(each).status for each in (first, watchdog)] == [0, 0]


def test_a_release_whose_plan_has_given_way_to_a_restart_is_followed_to_its_end(shop):
    begin_release(shop)
    [release] = [w for w in shop.cluster.get("/swarmlet/work")["Work"] if w["State"] == "running"]
    shop.run("restart shop_worker")
    follower = shop.cluster.start("work", "follow", release["ID"])
    shop.run("service promote --full shop_web")
    assert shop.cluster.finish(follower).status == 0


def test_a_corrected_version_that_never_served_is_not_listed_as_a_success(shop):
    def up(image):
        shop.write({"services": {"db": APP | {"image": image, "healthcheck": CHECK}}})
        shop.run("compose -p shop up -d")

    up("deaf:1")
    [mistake] = shop.cluster.get("/swarmlet/work")["Work"]
    up("app:1")
    assert "before all services ran" in error_of(shop.run(f"work follow {mistake['ID']}", 9))


@pytest.mark.parametrize(
    ("repetitions", "status"),
    [(["up -d"], 0), (["up -d", "up --wait"], 0), (["up -d job"], 9), (["up -d --scale db=2"], 9)],
)
def test_a_slow_version_has_the_result_of_an_up_that_only_runs_its_job_again(
    shop, monkeypatch, repetitions, status
):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 90)
    job = APP | {"image": "completes:2", "deploy": {"mode": "replicated-job"}}
    shop.write({"services": {"db": APP | {"image": "slow:1", "healthcheck": CHECK}, "job": job}})
    shop.run("compose -p shop up -d")
    [slow] = shop.cluster.get("/swarmlet/work")["Work"]
    follower = shop.cluster.start("work", "follow", slow["ID"])
    for line in repetitions:
        shop.run(f"compose -p shop {line}")
    assert shop.cluster.finish(follower).status == status


def test_a_newly_pulled_image_does_not_give_way_to_an_up_that_would_keep_it(shop, monkeypatch):
    def write(version):
        other = {"image": "reg.test/app:1", "environment": [f"V={version}"]}
        db = {"image": "reg.test/slow:1", "healthcheck": CHECK}
        shop.write({"services": {"db": db, "other": other}})

    registry = shop.cluster.world.registry
    registry.push("reg.test/app:1")
    registry.push("reg.test/slow:1")
    monkeypatch.setitem(LISTENS_AFTER, "slow", 1)
    write(1)
    shop.run("compose -p shop up --wait")
    before = shop.images()["db"]
    registry.push("reg.test/slow:1")
    write(2)
    commands = []
    for options in (["other"], ["--pull", "always"], []):
        commands.append(shop.cluster.start("compose", "-p", "shop", "up", "--wait", *options))
        shop.cluster.sleep(1)
    shop.cluster.until(lambda: shop.images()["db"] != before)
    monkeypatch.setitem(LISTENS_AFTER, "slow", 50)
    assert [shop.cluster.finish(each).status for each in commands] == [0, 0, 0]


def test_a_rollback_does_not_give_way_to_a_waiting_repetition_of_what_it_undoes(shop, monkeypatch):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 1)
    shop.deploy(with_database("slow:1"), "--as-compose")
    shop.cluster.sleep(65)
    monkeypatch.setitem(LISTENS_AFTER, "slow", 90)
    shop.start_deploying(with_database("deaf:1"))
    shop.cluster.sleep(3)
    watchdog = shop.start_deploying(with_database("deaf:1"))
    shop.cluster.sleep(10)
    shop.run("stack rollback shop")
    assert "later than this command" in error_of(shop.cluster.finish(watchdog))


def test_a_slow_deployment_does_not_give_way_to_an_up_of_one_of_its_services(shop):
    shop.write(with_database("slow:1"))
    whole = shop.cluster.start("compose", "-p", "shop", "up", "--wait")
    shop.cluster.until(lambda: shop.containers("db"))
    shop.run("compose -p shop up -d --no-deps web")
    assert shop.cluster.finish(whole).status == 0


def test_a_slow_deployment_does_not_give_way_to_a_command_of_an_older_release(shop, monkeypatch):
    first = never_healthy(shop, "--atomic")
    # It does not say whether it changes anything.
    monkeypatch.setattr(turn, "TurnRequest", lambda kind, **_: TurnRequest(kind=kind))
    shop.deploy(with_database("deaf:1"), "--timeout=40s", status=9)
    assert "gave way" not in first.err


def test_an_up_that_only_runs_a_job_again_does_not_reject_a_slower_release(cluster):
    site = Site(cluster)
    release = site.hold_before_its_first_change("compose", "up", "-d", env={"V": "2"})
    cluster.sleep(6)
    watchdog = site.up(1)
    site.end_migration()
    assert site.status_of(watchdog) == 0
    release.resume()
    site.end_migration()
    assert site.status_of(release) == 0, release.err
    assert site.versions() == {"web": 2, "worker": 2}


@pytest.mark.parametrize("options", [(), ("--wait",)])
def test_an_up_that_changes_nothing_does_not_wait_for_a_migration(cluster, options):
    site = Site(cluster)
    release = site.migrating(2)
    cluster.sleep(10)
    with site.unchanged():
        assert "1 service unchanged" in cluster.finish(site.up(2, *options, "worker")).err
    site.end_migration()
    assert site.status_of(release) == 0
    assert site.versions() == {"web": 2, "worker": 2}


def test_an_up_asks_for_one_preview_before_it_waits(cluster):
    site = Site(cluster)
    site.migrating(2)
    paths = []
    site.in_line(3, on_request=lambda _, request: paths.append(request.path))
    assert len([path for path in paths if path.endswith("/preview")]) == 1


def test_an_up_that_changes_nothing_yet_does_not_pass_the_deployment_that_it_reverts(cluster):
    site = Site(cluster)
    site.migrating(2)
    cluster.sleep(10)
    site.in_line(3)
    revert = site.up(2, "worker")
    cluster.until(lambda: "waiting for" in revert.err)
    site.end_migration()
    site.until_runs(migrate=3)
    site.end_migration()
    assert site.status_of(revert) == 0
    assert site.versions() == {"web": 3, "worker": 2}


def test_an_up_that_changes_nothing_waits_if_its_service_may_be_taken_back(cluster):
    site = Site(cluster)
    site.migrating(2, env={"ATOMIC": "true"})
    cluster.sleep(10)
    same = site.up(2, "worker")
    cluster.until(lambda: "waiting for" in same.err)
    site.end_migration(1)
    assert site.status_of(same) == 0
    assert site.versions()["worker"] == 2


def in_small_network(**replicas):
    """A stack in a network with five addresses."""
    services = {name: APP | {"deploy": {"replicas": count}} for name, count in replicas.items()}
    network = {"ipam": {"config": [{"subnet": "10.77.0.0/29"}]}}
    return {"services": services, "networks": {"default": network}}


def test_a_stack_with_more_services_than_addresses_is_refused_before_any_change(shop):
    shop.deploy(in_small_network(a=1, b=2))
    with shop.unchanged():
        refused = shop.deploy(in_small_network(a=1, b=2, c=1), status=1)
    assert "need 2 further addresses in network shop_default, which has 0 free" in refused.err
    shop.deploy(in_small_network(a=2, b=1), "--detach")


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_a_new_stack_that_cannot_fit_does_not_even_get_its_network(shop, options):
    with shop.unchanged():
        refused = shop.deploy(
            {"services": {"a": APP | {"deploy": {"replicas": 253}}}}, *options, status=1
        )
    assert "need 254 further addresses in network shop_default, which has 253 free" in refused.err
