"""Plans beside running jobs, releases in steps, sidecars, removals and deployers."""

from unittest import mock

import pytest
import trio
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.runtime.pacing import run_steps

from tests.commands.compose.test_plans import FILE, Site
from tests.commands.stacks.shop import error_of

JOB = "services: {job: {image: 'app:1', deploy: {mode: replicated-job, labels: {%s}}}}"


@pytest.fixture
def site(cluster):
    return Site(cluster)


def test_status_still_reports_an_unfinished_deployment_after_compose_run(site, monkeypatch):
    monkeypatch.setattr("swarmlet.cli.task.one_off.attend", mock.Mock(return_value=0))
    site.migrating(2)
    site.end_migration(1)
    site.until_runs(web=1)
    one_off = site.cluster.start("compose", "run", "web", "sh", env={"V": "2"})
    site.end_migration()
    assert site.status_of(one_off) == 0, one_off.err
    assert site.versions() == {"web": 1, "worker": 2}
    assert "but not shop_web" in site.run("status", 9).out


def test_a_deployment_succeeds_if_services_are_created_while_its_progress_is_computed(
    shop, monkeypatch
):
    async def after_other_tasks(steps):
        await trio.sleep(1)
        return await run_steps(steps)

    monkeypatch.setattr("swarmlet.features.stacks.plans.run_steps", after_other_tasks)
    shop.deploy("services: {a: {image: 'app:1'}, b: {image: 'app:1', depends_on: [a]}}")
    assert shop.running() == ["a", "b"]


def test_sigterm_ends_a_queued_command_with_status_143_and_frees_its_place_in_the_queue(site):
    first = site.migrating(2)
    first.interrupt()
    site.cluster.finish(first)
    waiting = site.in_line(3)
    waiting.terminate()
    assert site.status_of(waiting) == 143
    assert "waiting" not in site.run("work ls").out


def test_sigterm_ends_a_command_with_status_143_and_its_deployment_goes_on(site):
    command = site.migrating(2)
    command.terminate()
    assert site.status_of(command) == 143
    assert "goes on in the cluster" in command.err
    site.end_migration()
    site.until_runs(web=2)


def test_a_manual_update_warns_that_a_running_deployment_may_undo_it(site):
    site.migrating(2)
    told = site.run("service update -d --env-add DEBUG=1 shop_web").err
    assert "has yet to write service shop_web, and may undo this change" in told
    assert "service start" not in told, "that would run the old program during the migration"
    assert "undo" not in site.run("service update -d --env-add DEBUG=1 shop_worker").err


@pytest.mark.parametrize("line", ["stop shop", "compose down"])
def test_a_deployment_ended_by_stop_or_down_does_not_say_that_services_start_again(site, line):
    command = site.migrating(2)
    site.run(line)
    assert site.status_of(command) == 9
    assert "starts again" not in command.err


def test_two_stops_of_a_whole_stack_at_once_both_succeed(site):
    site.engine.shutdown_seconds = (5, 5)
    first = site.cluster.start("compose", "stop")
    site.cluster.sleep(1)
    assert "this ends" not in site.run("compose stop").err
    assert site.status_of(first) == 0, first.err
    assert site.running() == []


def test_a_repeated_restart_does_not_warn_that_it_undoes_a_change_by_hand(site):
    for _ in range(2):
        told = site.run("compose restart worker").err
        assert "added:" not in told
        assert "loses" not in told


def test_a_deployment_that_waits_for_a_job_goes_on_once_the_job_is_stopped_as_advised(site):
    site.migrating(2)
    correction = site.up(3, "--replace")
    site.cluster.until(lambda: "to cut it short: swarmlet stop shop_migrate" in correction.err)
    site.engine.shutdown_seconds = (3, 3)
    site.run("stop --timeout 20s shop_migrate")
    site.until_runs(migrate=3)
    site.end_migration()
    assert site.status_of(correction) == 0, correction.err
    assert site.versions() == {"web": 3, "worker": 3}


@pytest.mark.parametrize("atomic", ["false", "true"])
def test_an_unrelated_job_does_not_keep_a_service_stopped_after_a_failed_migration(site, atomic):
    export = "  export: {<<: *app, deploy: {mode: replicated-job}}\n"
    site.write(FILE.replace("  worker:", f"{export}  worker:"))
    site.migrating(2, env={"ATOMIC": atomic})
    site.until_runs(export=2)
    site.end_migration(1)
    site.until_runs(web=1, export=2)


def test_a_deployment_changes_the_labels_of_a_running_job_after_the_job_has_ended(shop):
    shop.deploy(JOB % "", "--detach")
    [job] = shop.cluster.until(shop.containers)
    command = shop.start_deploying(JOB % "swarmlet.schedule: '0 3 * * *'")
    shop.cluster.sleep(2)
    shop.engine.end(job["Id"], 0)
    assert shop.cluster.finish(command).status == 0
    assert "swarmlet.schedule" in shop.spec("job")["Labels"]


@pytest.mark.parametrize("line", ["restart shop", "compose restart"])
def test_a_queued_restart_is_refused_if_the_deployment_before_it_has_begun_a_canary_release(
    shop, compose, line
):
    text = """
    services:
      db: {image: "app:N", restart: always, pull_policy: never}
      web:
        image: app:N
        restart: always
        pull_policy: never
        depends_on: [db]
        deploy: {replicas: 2, labels: {swarmlet.update.steps: "50%:manual,100%"}}
    """
    shop.write(text.replace("N", "1"))
    compose("up -d")
    shop.engine.shutdown_seconds = (5, 5)
    shop.write(text.replace("N", "2"))
    release = shop.cluster.start("compose", "up", "-d")
    shop.cluster.until(lambda: "shop_db  updated" in release.err)
    restart = shop.run(line, 1)
    assert "waiting for the deployment" in restart.err
    assert "a release in progress" in error_of(restart)
    assert "app:1" in shop.running_images("web")


def test_a_stack_stops_although_a_sidecar_depends_on_a_client_of_its_main_service(shop, compose):
    shop.write("""
    services:
      db: {image: "db:17", restart: always}
      web: {image: "app:latest", restart: always, depends_on: [db]}
      probe: {image: "app:latest", restart: always, network_mode: "service:db", depends_on: [web]}
    """)
    compose("up -d")
    shop.run("stop --timeout 20s shop")
    assert shop.running() == []
    shop.run("start --timeout 20s shop")


def test_a_deployer_cannot_end_an_admins_deployment_by_a_rollback(site):
    site.run("grant add shop --managers")
    site.migrating(2)
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    assert "an admin's deployment" in site.run("stack rollback -d shop", 7, caller=bob).err


def test_only_compose_start_runs_a_service_again_that_had_ended_before_its_stop(shop, compose):
    shop.write("services: {db: {image: 'db:17'}, seed: {image: 'completes:2', pull_policy: never}}")
    compose("up -d")
    for line, starts in [("start shop", ["db"]), ("compose start", ["db", "seed"])]:
        shop.run("stop shop")
        shop.take_events()
        shop.run(line)
        assert sorted(shop.take_starts()) == starts


@pytest.mark.usefixtures("running")
def test_a_start_that_has_waited_for_a_removal_creates_no_service(shop, compose):
    shop.engine.shutdown_seconds = (5, 5)
    down = shop.cluster.start("compose", "down")
    shop.cluster.until(lambda: "Removing service" in down.err)
    assert "waiting for the removal" in compose("start", 3).err
    assert shop.services() == []
