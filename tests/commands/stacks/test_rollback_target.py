"""Which settings a rollback brings back, whatever was done by hand between the versions."""

import json
import re

import pytest
from swarmlet.state.stacks import deployments

from tests.commands.outages import crash_after, crash_for
from tests.sim.cluster.engine import LISTENS_AFTER
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.stories.test_old_disks import restore_disk

ROLLBACK = "compose -p shop rollback"
ROLLS_BACK = {"update_config": {"failure_action": "rollback"}}


def deploy(shop, image, status=0, **settings):
    shop.write({"services": {"web": {"image": image, "restart": "always"} | settings}})
    shop.run("compose -p shop up --wait", status)


@pytest.mark.parametrize("does_it_fail", [False, True])
def test_a_second_rollback_goes_further_back_although_somebody_has_scaled(shop, does_it_fail):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    deploy(shop, "crashes:1", 9)
    shop.run("service scale -d shop_web=3")
    if does_it_fail:
        crash_after(shop.cluster, "app:2", 2)
    assert "version 2" in shop.run(ROLLBACK, 9 if does_it_fail else 0).err
    assert "back at version 1" in shop.run(ROLLBACK).err
    assert shop.running_images("web") == ["app:1"] * 3


def test_a_rollback_over_two_versions_keeps_the_replica_count_set_between_them(shop):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    shop.run("service scale -d shop_web=3")
    shop.run("service update --no-resolve-image --image app:3 shop_web")
    shop.run(f"{ROLLBACK} --to 1")
    assert shop.running_images("web") == ["app:1"] * 3


def test_a_rollback_after_a_reverted_file_goes_back_past_the_identical_version(shop):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    deploy(shop, "crashes:1", 9)
    shop.run("service scale -d shop_web=3")
    deploy(shop, "app:2")
    assert "back at version 1" in shop.run(ROLLBACK).err
    assert shop.running_images("web") == ["app:1"]


def write_both(shop, web, db, **settings):
    services = {"web": {"image": web} | settings, "db": {"image": db}}
    shop.write({"services": {k: v | {"restart": "always"} for k, v in services.items()}})


def deploy_both(shop, web, db, status=0, **settings):
    write_both(shop, web, db, **settings)
    shop.run("compose -p shop up --wait", status)


def take(shop, steps):
    for step in steps:
        if isinstance(step, int):
            shop.cluster.sleep(step)
        else:
            shop.run(step)


@pytest.mark.parametrize(
    "steps",
    [
        ["service scale -d shop_web=3", 10],
        ["compose -p shop scale web=2"],
        ["service update -d --force shop_web", 10],
        ["service scale -d shop_web=2", 40, "compose -p shop stop web"],
        ["service scale -d shop_web=2", "service scale -d shop_web=0", 100],
    ],
    ids=["scaled", "scaled in a version", "restarted", "stopped", "scaled to zero"],
)
def test_a_rollback_skips_a_crashing_image_even_after_a_scaling_stop_or_restart(shop, steps):
    deploy_both(shop, "app:1", "app:1")
    crash_after(shop.cluster, "app:2", 40)
    deploy_both(shop, "app:2", "app:1")
    deploy_both(shop, "app:2", "app:3")
    take(shop, [100, *steps])
    deploy_both(shop, "app:4", "app:3")
    assert "shop_web gets its settings from before version 2" in shop.run(ROLLBACK).err
    assert shop.images() == {"web": "app:1", "db": "app:3"}


def deploy_before_a_database(shop, **settings):
    """Deploy app:2 as version 2, and at once a database whose update excuses its crashes."""
    for web, db in [("app:1", "app:1"), ("app:2", "app:1"), ("app:2", "app:3")]:
        deploy_both(shop, web, db, **settings)


@pytest.mark.parametrize(
    "steps",
    [[], ["service scale -d shop_web=2", 3], ["compose -p shop stop web"]],
    ids=["running", "scaled", "stopped"],
)
def test_a_rollback_fails_if_an_image_that_crashed_during_a_db_update_crashes_again(shop, steps):
    crash_after(shop.cluster, "app:2", 25)
    deploy_before_a_database(shop)
    take(shop, [25, *steps])
    deploy_both(shop, "app:4", "app:3")
    assert [entry["State"] for entry in shop.history()] == ["succeeded"] * 4
    result = shop.run(ROLLBACK, 9)
    assert "shop_web gets settings that had crashed or failed before" in result.err
    assert "did not return to version 3" in result.err


def test_a_rollback_fails_if_a_removed_service_crashes_again_after_its_return(shop):
    crash_after(shop.cluster, "app:2", 25)
    deploy_before_a_database(shop)
    take(shop, [25, "service rm shop_web", 30])
    assert "shop_web gets settings that had crashed" in shop.run(ROLLBACK, 9).err


def test_a_rollback_fails_if_a_service_has_rolled_itself_back_to_crashing_settings(shop):
    crash_after(shop.cluster, "app:2", 25)
    deploy_before_a_database(shop, deploy=ROLLS_BACK)
    shop.cluster.sleep(25)
    deploy_both(shop, "crashes:1", "app:3", 9, deploy=ROLLS_BACK)
    shop.cluster.sleep(20)
    assert "did not return to version 3" in shop.run(ROLLBACK, 9).err


def test_the_error_and_status_leave_the_choice_of_a_version_to_the_user_after_a_failed_rollback(
    shop,
):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    shop.engine.programs["app:1"] = "crashes"
    for said in (shop.run(ROLLBACK, 9).err, shop.cluster.run("status").out):
        assert "another version from swarmlet compose -p shop history" in said
        assert re.findall(r"rollback --to (\w+)", said) == ["VERSION"]
    shop.run(f"{ROLLBACK} --to 2")
    assert shop.running_images("web") == ["app:2"]


IN_STEPS = {"replicas": 2, "labels": {"swarmlet.update.steps": "50%:manual,100%"}}


def release(shop, image):
    """Deploy an image as a canary, which runs beside the old tasks until it is promoted."""
    deploy(shop, image, deploy=IN_STEPS)
    assert len(set(shop.running_images("web"))) == 2


def fail_atomically(shop):
    shop.write(json.loads(shop.file.read_text()) | {"x-swarmlet": {"atomic": True}})
    return shop.run("compose -p shop up --wait", 9)


def test_a_rollback_does_not_wait_for_a_canary_that_already_runs_the_target_image(shop):
    deploy(shop, "app:1", deploy=IN_STEPS)
    release(shop, "app:2")
    shop.run("service promote --full shop_web")
    release(shop, "app:1")
    assert "back at version 1" in shop.run(f"{ROLLBACK} --to 1 --timeout 5m").err
    assert shop.running_images("web") == ["app:1"] * 2
    shop.cluster.sleep(100)
    assert shop.running_images("web") == ["app:1"] * 2
    assert shop.history()[0]["State"] == "succeeded"


@pytest.mark.parametrize("config", ["update_config", "rollback_config"])
@pytest.mark.parametrize("canary", ["app:1", "app:3"])
def test_a_rollback_to_an_older_version_during_a_canary_step_keeps_a_task_running(
    shop, canary, config
):
    settings = IN_STEPS | {"replicas": 1, config: {"order": "start-first"}}
    deploy(shop, "app:1", deploy=settings)
    deploy(shop, "app:2", deploy=settings)
    shop.run("service promote --full shop_web")
    deploy(shop, canary, deploy=settings)
    running = len(shop.containers("web"))
    shop.take_events()
    take(shop, [f"{ROLLBACK} --to 1 --timeout 5m", 100])
    for event in shop.take_events():
        running += {"start web": 1, "stop web": -1}.get(event, 0)
        assert running > 0
    assert running == 1
    assert shop.running_images("web") == ["app:1"]


def test_a_rollback_after_an_automatic_one_does_not_promote_the_release_that_it_skipped(shop):
    deploy_both(shop, "app:1", "app:1", deploy=IN_STEPS)
    deploy_both(shop, "app:2", "app:1", deploy=IN_STEPS)
    shop.cluster.sleep(400)  # so the next deployment builds on this one
    write_both(shop, "app:2", "crashes:1", deploy=IN_STEPS | {"replicas": 3})
    assert "the automatic rollback has left it out" in fail_atomically(shop).err
    assert shop.history()[0]["ReturnsTo"] == 2
    refused = shop.run(f"{ROLLBACK} --with-data --yes", 1).err
    assert "in version 2 of shop, shop_web had not finished its release" in refused
    shop.run(ROLLBACK)
    assert set(shop.running_images("web")) == {"app:1"}


def test_rolling_back_only_the_database_leaves_another_services_canary_unpromoted(shop):
    deploy_both(shop, "app:1", "app:1", deploy=IN_STEPS)
    deploy_both(shop, "app:2", "app:1", deploy=IN_STEPS)
    deploy_both(shop, "app:2", "app:3", deploy=IN_STEPS)
    take(shop, [100, "service scale -d shop_web=4", 100])
    warning = "shop_web stays in step 1 of 1 (50%) of its release"
    assert warning in shop.run(f"{ROLLBACK} --to 2 --timeout 5m").err
    shop.cluster.sleep(100)
    assert shop.images()["db"] == "app:1"
    assert set(shop.running_images("web")) == {"app:1", "app:2"}


def test_a_rollback_that_names_an_unfinished_release_warns_that_all_replicas_get_it(shop):
    deploy(shop, "app:1", deploy=IN_STEPS)
    release(shop, "app:2")
    assert "release" not in shop.run(ROLLBACK).err
    warned = shop.run(f"{ROLLBACK} --to 2").err
    assert "shop_web had not finished its release in version 2; all replicas get it" in warned
    assert shop.running_images("web") == ["app:2"] * 2


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_rollback_leaves_out_a_release_that_is_older_than_the_history(
    shop, monkeypatch, is_automatic
):
    monkeypatch.setattr(deployments, "KEPT", 2)
    deploy_both(shop, "app:1", "app:1", deploy=IN_STEPS)
    deploy_both(shop, "app:2", "app:1", deploy=IN_STEPS)
    for db in ("app:2", "app:3", "app:4"):
        write_both(shop, "app:2", db, deploy=IN_STEPS)
        shop.run("compose -p shop up --wait db")
    assert shop.history()[-1]["Version"] > 2
    if is_automatic:
        write_both(shop, "app:3", "crashes:1", deploy=IN_STEPS)
        warned = fail_atomically(shop).err
    else:
        deploy_both(shop, "app:3", "app:4", deploy=IN_STEPS)
        warned = shop.run(ROLLBACK).err
    assert "had not finished its release in version 5; the rollback leaves it out" in warned
    assert shop.running_images("web") == ["app:1"] * 2


def test_a_rollback_says_how_to_end_a_release_if_the_history_has_only_unfinished_ones(
    shop, monkeypatch
):
    monkeypatch.setattr(deployments, "KEPT", 1)
    deploy(shop, "app:1", deploy=IN_STEPS)
    for image in ("app:2", "app:3", "app:4"):
        release(shop, image)
    assert "to end a release: swarmlet service rollback shop_web" in shop.run(ROLLBACK, 1).err
    shop.run("service rollback shop_web")
    assert shop.running_images("web") == ["app:1"] * 2


def test_a_second_rollback_does_not_bring_back_the_database_of_an_abandoned_canary(shop):
    for web, db in [("app:1", "app:1"), ("app:2", "app:2"), ("app:2", "app:3")]:
        deploy_both(shop, web, db, deploy=IN_STEPS)
    assert "back at version 1" in shop.run(ROLLBACK).err
    assert "as in version 1 already" in shop.run(ROLLBACK).err
    assert shop.images() == {"web": "app:1", "db": "app:1"}


def fail_beside_a_canary(shop):
    """Let the cluster roll back to version 2, whose release waits. Returns the warnings."""
    deploy_both(shop, "app:1", "app:1", deploy=IN_STEPS)
    deploy_both(shop, "app:2", "app:2", deploy=IN_STEPS)
    shop.cluster.sleep(400)  # so the next deployment builds on this one
    write_both(shop, "app:2", "crashes:1", deploy=IN_STEPS)
    return fail_atomically(shop).err


def test_a_rollback_that_leaves_a_canary_in_its_step_names_the_version_from_before_it(shop):
    for warned in (fail_beside_a_canary(shop), shop.run(ROLLBACK).err):
        assert "shop_web stays in step 1 of 1" in warned
        assert f"to undo its version 2 too: swarmlet {ROLLBACK} --to 1" in warned
    shop.run(f"{ROLLBACK} --to 1")
    assert shop.images() == {"web": "app:1", "db": "app:1"}


def test_a_rollback_keeps_a_release_that_was_promoted_after_an_automatic_rollback(shop):
    fail_beside_a_canary(shop)
    shop.run("service promote shop_web")
    deploy_both(shop, "app:2", "app:3", deploy=IN_STEPS)
    assert "back at version 4" in shop.run(ROLLBACK).err
    assert shop.images() == {"web": "app:2", "db": "app:2"}


def test_a_rollback_can_return_to_what_an_automatic_rollback_has_restored(shop):
    for image in ("app:1", "app:2"):
        shop.deploy({"services": {"web": {"image": image}}}, "--detach")
    shop.deploy({"services": {"web": {"image": "crashes:1"}}}, "--atomic", status=9)
    shop.deploy({"services": {"web": {"image": "app:3"}}})
    assert "back at version 4" in shop.run("stack rollback shop").err
    assert shop.images() == {"web": "app:1"}


def test_canary_settings_do_not_prevent_a_rollback_to_a_superseded_first_version(shop):
    shop.deploy({"services": {"web": {"image": "app:1", "deploy": IN_STEPS}}}, "--detach")
    shop.deploy({"services": {"web": {"image": "crashes:1"}}}, status=9)
    assert shop.history()[-1]["State"] == "superseded"
    assert "back at version 1" in shop.run("stack rollback shop").err
    assert shop.running_images("web") == ["app:1"] * 2


def test_a_repeated_rollback_does_not_bring_back_a_release_that_was_never_promoted(shop):
    deploy(shop, "app:1", deploy=IN_STEPS)
    release(shop, "app:2")
    assert "back at version 1" in shop.run(ROLLBACK).err
    assert "as in version 1 already" in shop.run(ROLLBACK).err
    assert shop.running_images("web") == ["app:1"] * 2


def test_a_failed_rollback_names_the_service_that_it_has_not_removed(shop):
    deploy(shop, "app:1")
    deploy_both(shop, "app:2", "app:3")
    shop.engine.programs["app:1"] = "crashes"
    assert "not removed: shop_db" in shop.run(ROLLBACK, 9).err
    assert "db" in shop.running()


@pytest.mark.parametrize(("program", "status"), [("slow", 0), ("crashes", 9)])
def test_a_rollback_waits_for_a_service_that_is_rolling_itself_back(
    shop, monkeypatch, program, status
):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 20)
    check = {"test": "true", "interval": "5s", "start_period": "1h"}
    deploy(shop, "slow:1", deploy=ROLLS_BACK, healthcheck=check)
    shop.cluster.sleep(70)
    deploy(shop, "app:2", deploy=ROLLS_BACK, healthcheck=check)
    shop.engine.programs["slow:1"] = program
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.until(lambda: shop.images() == {"web": "slow:1"})
    shop.run(ROLLBACK, status)
    assert ("1/1" in shop.run("stack services shop").out) == (status == 0)
    if status == 0:
        assert "as in version 1 already" in shop.run(f"{ROLLBACK} --to 1").err


def test_a_deployment_waits_while_a_rollback_tries_settings_that_had_crashed(shop):
    deploy_before_a_database(shop)
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.sleep(6)
    deploy_both(shop, "app:4", "app:3")
    rollback = shop.cluster.start(*ROLLBACK.split())
    shop.cluster.sleep(10)
    deploy_both(shop, "app:2", "app:4")
    assert shop.cluster.finish(rollback).status == 0


def test_a_restart_does_not_save_a_bad_version_of_a_service_that_rolls_itself_back(shop):
    deploy(shop, "app:1", deploy=ROLLS_BACK)
    crash_after(shop.cluster, "app:2", 25)
    deploy(shop, "app:2", deploy=ROLLS_BACK)
    take(shop, ["service update -d --force shop_web", 200])
    assert shop.history()[0]["State"] == "failed"
    shop.run(ROLLBACK)
    assert shop.images() == {"web": "app:1"}


def test_a_rollback_warns_if_a_service_had_rolled_itself_back_from_the_target(shop):
    deploy(shop, "app:1", deploy=ROLLS_BACK)
    deploy(shop, "crashes:1", 9, deploy=ROLLS_BACK)
    deploy(shop, "app:4", deploy=ROLLS_BACK)
    warned = shop.run(f"{ROLLBACK} --to 2").err
    assert "shop_web was rolled back from its settings of version 2" in warned
    assert shop.images() == {"web": "app:1"}


def end_runs(shop, count, status):
    """Let the container of web end some times, each after ten seconds."""
    for _ in range(count):
        shop.cluster.until(lambda: shop.containers("web"))
        shop.cluster.sleep(10)
        shop.engine.end(shop.containers("web")[0]["Id"], status)


@pytest.mark.parametrize("first_crashes", [0, 1])
def test_a_failed_restart_is_not_blamed_on_a_worker_that_has_long_ended_well(shop, first_crashes):
    shop.write({"services": {"web": {"image": "app:1", "restart": "always"}}})
    shop.run("compose -p shop up -d")
    end_runs(shop, first_crashes, 1)
    end_runs(shop, 8, 0)
    crash_after(shop.cluster, "app:1", 2)
    take(shop, ["service update -d --force shop_web", 100])
    assert [entry["State"] for entry in shop.history()] == ["succeeded"]


def test_a_rollback_restores_a_good_image_that_crashed_once_during_a_db_update(shop):
    deploy_before_a_database(shop)
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.sleep(6)
    deploy_both(shop, "app:4", "app:3")
    assert "so a task must first run for" in shop.run(ROLLBACK).err
    assert shop.images() == {"web": "app:2", "db": "app:3"}

    deploy_both(shop, "app:4", "app:3")
    assert "crashed" not in shop.run(ROLLBACK).err
    assert shop.images() == {"web": "app:2", "db": "app:3"}


@pytest.mark.parametrize(
    "restart", ["compose -p shop restart web", "service update -d --force shop_web"]
)
def test_a_rollback_fails_if_a_crashing_image_was_restarted_and_never_marked_failed(shop, restart):
    crash_after(shop.cluster, "app:2", 25)
    deploy_before_a_database(shop)
    take(shop, [55, restart, 200])
    deploy_both(shop, "app:4", "app:3")
    assert "shop_web gets settings that had crashed" in shop.run(ROLLBACK, 9).err


def test_a_rollback_ends_although_a_schedule_restarts_the_service_every_minute(shop):
    every_minute = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "* * * * *"}
    deploy_before_a_database(shop, deploy={"labels": every_minute})
    shop.cluster.sleep(15)
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.sleep(6)
    deploy_both(shop, "app:4", "app:3", deploy={"labels": every_minute})
    assert "must first run for 60s" in shop.run(ROLLBACK).err


def test_a_rollback_restores_a_proven_image_even_if_its_last_restart_failed(shop):
    deploy_both(shop, "app:1", "app:1")
    deploy_both(shop, "app:2", "crashes:1", 9)
    deploy_both(shop, "app:2", "app:3")
    shop.cluster.sleep(100)
    crash_after(shop.cluster, "app:2", 3)
    take(shop, ["service update -d --force shop_web", 30])
    assert shop.service("web")["UpdateStatus"]["State"] == "paused"
    deploy_both(shop, "app:4", "app:3")
    planned = shop.run(f"{ROLLBACK} --dry-run")
    assert "would return to version 3" in planned.err
    assert "app:4 → app:2" in planned.out


def test_a_rollback_restores_an_image_that_crashed_at_first_and_has_just_recovered(shop):
    deploy_both(shop, "app:1", "app:1")
    crash_for(shop.cluster, "app:2", 60)
    deploy_both(shop, "app:2", "app:4", 9)
    shop.cluster.sleep(60)
    shop.run("service update --force shop_web")
    deploy_both(shop, "app:2", "app:3")
    deploy_both(shop, "app:4", "app:3")
    shop.run(ROLLBACK)
    assert shop.images() == {"web": "app:2", "db": "app:3"}


def test_a_rollback_passes_over_a_crashing_image_that_the_named_version_has_only_labelled(shop):
    deploy(shop, "app:1")
    crash_after(shop.cluster, "app:2", 40)
    deploy(shop, "app:2")
    deploy(shop, "app:2", deploy={"labels": {"owner": "ann"}})
    shop.cluster.sleep(100)
    deploy(shop, "app:4")
    warned = shop.run(f"{ROLLBACK} --to 3").err
    assert "shop_web gets its settings from before version 2" in warned
    warned = shop.run(f"{ROLLBACK} --to 2", 9).err
    assert "version 2 had failed" in warned
    assert "does not get them" not in warned
    assert shop.images() == {"web": "app:2"}


def test_an_atomic_deployment_says_which_service_its_rollback_has_taken_further_back(shop):
    deploy(shop, "app:1")
    deploy(shop, "crashes:1", 9)
    shop.write({"services": {"web": {"image": "unstartable:1"}}, "x-swarmlet": {"atomic": True}})
    warned = shop.run("compose -p shop up --wait", 9).err
    assert shop.images() == {"web": "app:1"}
    assert "the automatic rollback has given shop_web earlier settings" in warned
    assert "shop_web gets" not in warned


def test_a_rollback_warns_if_a_service_has_no_settings_that_have_worked(shop):
    crash_after(shop.cluster, "app:2", 40)
    deploy_both(shop, "app:2", "app:1")
    deploy_both(shop, "app:2", "app:3")
    shop.cluster.sleep(200)
    deploy_both(shop, "app:4", "app:3")
    warned = shop.run(ROLLBACK, 9).err
    assert "shop_web gets settings that had failed or not come up" in warned


@pytest.mark.parametrize("steps", [[], ["compose -p shop stop web"]], ids=["running", "stopped"])
def test_a_rollback_restores_an_image_that_has_run_well_since_its_update_paused(shop, steps):
    deploy_both(shop, "app:1", "app:1")
    deploy_both(shop, "app:2", "app:1")
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.sleep(100)
    assert shop.service("web")["UpdateStatus"]["State"] == "paused"
    shop.write({"services": {"db": {"image": "app:3", "restart": "always"}}})
    take(shop, ["compose -p shop up --wait", *steps])
    deploy_both(shop, "app:4", "app:3")
    shop.run(ROLLBACK)
    assert shop.images() == {"web": "app:2", "db": "app:3"}


def test_a_rollback_restores_a_worker_that_failed_at_first_and_now_exits_with_0(shop):
    def write(image, db):
        goes_on = {"update_config": {"failure_action": "continue"}}
        web = {"image": image, "restart": "always", "deploy": goes_on}
        shop.write({"services": {"web": web, "db": {"image": db, "restart": "always"}}})

    for image in ("app:1", "app:2"):
        write(image, "app:1")
        shop.run("compose -p shop up -d")
    end_runs(shop, 9, 1)
    assert shop.history()[0]["State"] == "failed"
    end_runs(shop, 2, 0)
    write("app:2", "app:3")
    shop.run("compose -p shop up --wait db")
    end_runs(shop, 1, 0)
    write("app:4", "app:3")
    shop.run("compose -p shop up --wait")
    shop.run(ROLLBACK)
    assert shop.images() == {"web": "app:2", "db": "app:3"}


def test_the_repetition_of_a_failed_rollback_fails_while_the_crashes_go_on(shop):
    goes_on = {"update_config": {"failure_action": "continue"}}
    deploy(shop, "app:1", deploy=goes_on)
    deploy(shop, "app:2", deploy=goes_on)
    shop.engine.programs["app:1"] = "crashes"
    for _ in range(2):
        shop.run(f"{ROLLBACK} --to 1", 9)


def test_a_rollback_fails_if_the_managers_disk_is_restored_while_it_runs(shop):
    deploy(shop, "app:1")
    deploy(shop, "app:2")
    shop.cluster.sleep(3)
    manager = shop.cluster.machines["n1"]
    earlier = manager.disk.image()
    held = []

    def hold_when_it_follows(command, request):
        if "/deployments/" in request.path and not held:
            held.append(request)
            command.suspend()

    command = shop.cluster.start(*ROLLBACK.split(), on_request=hold_when_it_follows)
    shop.cluster.until(lambda: held)
    wait(restore_disk, shop.cluster.world, manager, earlier)
    manager.power_on()
    shop.cluster.sleep(30)
    command.resume()
    result = shop.cluster.finish(command)
    assert (result.status, shop.images()) == (9, {"web": "app:2"})
    assert "no longer in the stack's history" in result.err
