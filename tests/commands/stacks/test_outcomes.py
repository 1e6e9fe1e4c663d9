"""Every command that waits reads the same outcome of a version, and ends when that has failed."""

import json

import pytest
from swarmlet.control.stacks.rollback_target import default_target

from tests.commands.outages import crash_after, crash_for
from tests.commands.stacks.shop import DEPLOY, error_of
from tests.sim.cluster.engine import LISTENS_AFTER

CRASHES = {"image": "crashes:1", "restart": "always"}
STACK_DEPLOY = " ".join((*DEPLOY, "shop"))
UP = "compose -p shop up"
LOG = "DATABASE_URL is not set"
#: With a longer interval, the agent also checks by exec, which always passes in the simulation.
CHECK = {"test": "true", "interval": "5s", "start_period": "1h"}


@pytest.fixture(autouse=True)
def _last_words(shop):
    for image in ("crashes:1", "app:1"):
        shop.engine.logs.greetings[image] = f"{LOG}\n"


def within_a_minute(shop, line, status):
    """Run a command that must end within a minute of the simulated time."""
    command = shop.cluster.start(*line.split())
    shop.cluster.sleep(60)
    errors_by_then = command.err
    result = shop.cluster.finish(command)
    assert (result.status, result.err) == (status, errors_by_then)
    return result


def states(shop):
    return [version.state.value for version in shop.cluster.world.view.deployments["shop"]]


@pytest.mark.parametrize(
    ("line", "status"),
    [
        (STACK_DEPLOY, 9),
        (f"{STACK_DEPLOY} --atomic", 9),
        (f"{STACK_DEPLOY} --timeout 1h", 9),
        (f"{UP} --wait", 9),
        (f"{UP} -d", 0),
        ("service create --no-resolve-image --name shop_web crashes:1", 9),
    ],
)
def test_each_command_shows_a_crash_loop_with_its_log_and_ends_within_a_minute(shop, line, status):
    shop.write({"services": {"web": CRASHES}})
    result = within_a_minute(shop, line, status)
    assert result.err.count(LOG) == 1


@pytest.mark.parametrize(
    ("earlier", "line", "status"),
    [
        ("", "service update --no-resolve-image --env-add A=1 shop_web", 9),
        ("", "service scale shop_web=2", 9),
        (
            "service update --no-resolve-image --env-add A=1 shop_web",
            "service rollback shop_web",
            9,
        ),
        ("service update --no-resolve-image --env-add A=1 shop_web", "stack rollback shop", 9),
        ("", "restart shop", 9),
        ("", "service restart shop_web", 9),
        ("stop shop", "start shop", 9),
        ("stop shop", "compose -p shop start --wait", 9),
        ("stop shop", "compose -p shop start", 0),
        ("", f"{UP} --force-recreate --wait", 9),
        ("", f"{UP} --force-recreate -d", 9),
    ],
)
def test_each_command_that_starts_tasks_anew_shows_their_crashes_within_a_minute(
    shop, earlier, line, status
):
    shop.write({"services": {"web": {"image": "app:1", "restart": "always"}}})
    shop.run(f"{UP} -d")
    shop.cluster.sleep(70)
    if earlier:
        shop.run(earlier)
        shop.cluster.sleep(70)
    shop.engine.programs["app:1"] = "crashes"
    for container in shop.engine.containers.values():  # the next task may take one over
        if not container["State"]["Running"] or "restart" in line:
            container["Program"] = "crashes"
    assert LOG in within_a_minute(shop, line, status).err


@pytest.mark.parametrize("line", [STACK_DEPLOY, f"{UP} --wait"])
def test_a_command_ends_at_a_failure_beside_a_migration_and_the_deployment_goes_on(shop, line):
    after_migration = {"migrate": {"condition": "service_completed_successfully"}}
    services = {
        "migrate": {"image": "app:2", "deploy": {"mode": "replicated-job"}},
        "web": {"image": "app:1", "depends_on": after_migration},
        "worker": {"image": "unstartable:1", "restart": "always"},
    }
    shop.write({"services": services})
    error = error_of(within_a_minute(shop, line, 9))
    assert "swarmlet service why shop_worker" in error
    assert "the deployment goes on" in error
    shop.engine.end(shop.containers("migrate")[0]["Id"], 0)
    shop.cluster.until(lambda: shop.containers("web") and states(shop) == ["failed"])


def test_an_early_failure_does_not_say_that_a_service_is_left_out_which_will_start(shop):
    needs = {
        "migrate": {"condition": "service_completed_successfully"},
        "cache": {"condition": "service_started", "required": False},
    }
    services = {
        "migrate": {"image": "app:2", "deploy": {"mode": "replicated-job"}},
        "web": {"image": "app:1", "depends_on": needs},
        "cache": {"image": "unstartable:1", "restart": "always"},
    }
    shop.write({"services": services})
    assert "not changed" not in error_of(within_a_minute(shop, f"{UP} --wait", 9))
    shop.engine.end(shop.containers("migrate")[0]["Id"], 0)
    shop.cluster.until(lambda: shop.containers("web"))


def test_following_a_detached_deployment_shows_its_crash_loop_within_a_minute(shop):
    shop.deploy({"services": {"web": CRASHES}}, "--detach")
    assert LOG in within_a_minute(shop, "work follow shop", 9).err


def test_a_rollback_shows_the_log_of_a_crash_loop_that_has_an_excuse(shop, monkeypatch):
    def file(version):
        db = {"image": "slow:1", "healthcheck": CHECK, "environment": [f"V={version}"]}
        return {"services": {"db": db, "web": {"image": f"app:{version}"}}}

    monkeypatch.setitem(LISTENS_AFTER, "slow", 1)
    shop.deploy(file(1))
    shop.deploy(file(2))
    monkeypatch.setitem(LISTENS_AFTER, "slow", 90)
    crash_for(shop.cluster, "app:1", 95)
    command = shop.cluster.start("stack", "rollback", "shop")
    shop.cluster.until(lambda: LOG in command.err, within=60)
    assert shop.cluster.finish(command).status == 0


@pytest.mark.parametrize("cure", ["stack rollback shop", f"{UP} -d", f"{UP} --wait"])
def test_a_command_does_not_show_the_log_of_the_crashes_that_it_ends(shop, cure):
    good = {"services": {"web": CRASHES | {"image": "app:1"}}}
    for file, status in ((good, 0), ({"services": {"web": CRASHES}}, 9)):
        shop.write(file)
        shop.run(f"{UP} --wait", status)
    shop.cluster.sleep(30)
    shop.write(good)
    assert LOG not in shop.run(cure).err


def test_up_ends_before_dockers_monitor_period_and_a_later_crash_still_fails_its_version(shop):
    for image in ("app:1", "app:2"):
        shop.write({"services": {"web": {"image": image, "restart": "always"}}})
        shop.run(f"{UP} -d")
    assert shop.service("web")["UpdateStatus"]["State"] == "updating"
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    shop.cluster.sleep(2)
    assert states(shop) == ["succeeded", "failed"]


def test_an_atomic_up_waits_out_dockers_monitor_period(shop):
    for image in ("app:1", "app:2"):
        web = {"image": image, "restart": "always"}
        shop.write({"x-swarmlet": {"atomic": True}, "services": {"web": web}})
        shop.run(f"{UP} -d")
    assert shop.service("web")["UpdateStatus"]["State"] == "completed"


def test_a_version_that_the_next_up_follows_at_once_is_one_to_roll_back_to(shop):
    for image in ("app:1", "app:2", "app:3"):
        shop.write({"services": {"web": {"image": image, "restart": "always"}}})
        shop.run(f"{UP} -d")
    shop.run("stack rollback shop")
    assert shop.running_images("web") == ["app:2"]


@pytest.mark.parametrize(
    ("deploy", "problem"),
    [
        ({}, "or choose another version"),
        ({"rollback_config": {"parallelism": 1}}, "shop_web is down"),
        ({"update_config": {"failure_action": "rollback"}}, "shop_web was rolled back"),
    ],
)
def test_a_rollback_to_a_version_that_never_had_its_first_minute_fails_if_that_crashes(
    shop, deploy, problem
):
    crash_after(shop.cluster, "app:2", 20)
    for image in ("app:1", "app:2", "app:3"):
        shop.write({"services": {"web": {"image": image, "restart": "always", "deploy": deploy}}})
        shop.run(f"{UP} -d")
    shop.run("compose -p shop rollback -y")
    shop.cluster.until(lambda: states(shop)[-1] == "failed", within=120)
    assert problem in shop.cluster.run("status").out


@pytest.mark.parametrize("mounts", [[], ["/etc/app:/etc/app"]])
def test_compose_restart_watches_only_a_service_that_may_read_changed_files(shop, mounts):
    web = {"image": "app:1", "restart": "always", "volumes": mounts}
    shop.write({"services": {"web": web}})
    shop.run(f"{UP} -d")
    command = shop.cluster.start("compose", "-p", "shop", "restart")
    shop.take_events()
    shop.cluster.until(shop.take_starts)
    shop.cluster.sleep(1.5)
    shop.engine.end(shop.containers("web")[0]["Id"], 1)
    result = shop.cluster.finish(command)
    assert (result.status, "restarted in" in result.err) == ((9, False) if mounts else (0, True))


def test_services_that_all_keep_crashing_do_not_excuse_each_other(shop):
    shop.write({"services": {"web": CRASHES, "api": CRASHES, "worker": CRASHES}})
    result = within_a_minute(shop, STACK_DEPLOY, 9)
    assert "keep ending" in error_of(result)


@pytest.mark.parametrize("options", ["", "--atomic"])
def test_an_application_that_crashes_until_its_database_is_up_is_deployed_and_its_log_shown(
    shop, monkeypatch, options
):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 150)
    crash_for(shop.cluster, "app:1", 160)
    file = {
        "services": {"db": {"image": "slow:1", "healthcheck": CHECK}, "web": {"image": "app:1"}}
    }
    command = shop.start_deploying(file, *options.split())
    shop.cluster.until(lambda: LOG in command.err, within=60)
    assert shop.cluster.finish(command).status == 0
    shop.cluster.sleep(120)
    assert states(shop) == ["succeeded"]


def test_an_application_that_crashes_until_its_database_is_up_is_updated_along_with_it(
    shop, monkeypatch
):
    def file(version):
        db = {"image": "slow:1", "healthcheck": CHECK, "environment": [f"V={version}"]}
        return {"services": {"db": db, "web": {"image": f"app:{version}"}}}

    monkeypatch.setitem(LISTENS_AFTER, "slow", 45)
    shop.deploy(file(1))
    crash_for(shop.cluster, "app:2", 50)
    shop.deploy(file(2), "--atomic")
    shop.cluster.sleep(120)
    assert (states(shop), shop.running_images("web")) == (["succeeded"] * 2, ["app:2"])


def test_an_application_outlasts_the_update_of_a_database_without_a_check_that_it_depends_on(shop):
    def file(version):
        db = {"image": "app:3", "environment": [f"V={version}"]}
        return {"services": {"db": db, "web": {"image": f"app:{version}", "depends_on": ["db"]}}}

    shop.deploy(file(1))
    crash_for(shop.cluster, "app:2", 30)
    shop.deploy(file(2))
    crash_for(shop.cluster, "app:1", 30)
    shop.run("stack rollback shop")
    assert (states(shop), shop.running_images("web")) == (["succeeded"] * 3, ["app:1"])


@pytest.mark.parametrize(
    "deploy", [{"mode": "replicated-job"}, {"restart_policy": {"condition": "on-failure"}}]
)
def test_an_application_that_crashes_until_its_migration_has_ended_is_not_rolled_back(shop, deploy):
    crash_for(shop.cluster, "app:1", 55)
    file = {
        "services": {"migrate": {"image": "app:2", "deploy": deploy}, "web": {"image": "app:1"}}
    }
    command = shop.start_deploying(file, "--atomic")
    shop.cluster.sleep(55)
    shop.engine.end(shop.containers("migrate")[0]["Id"], 0)
    assert shop.cluster.finish(command).status == 0
    shop.cluster.sleep(120)
    assert states(shop) == ["succeeded"]


def test_an_application_still_waits_for_a_database_that_has_crashed_once(shop, monkeypatch):
    monkeypatch.setitem(LISTENS_AFTER, "slow", 60)
    crash_for(shop.cluster, "app:1", 125)
    file = {
        "services": {"db": {"image": "slow:1", "healthcheck": CHECK}, "web": {"image": "app:1"}}
    }
    command = shop.start_deploying(file, "--atomic")
    shop.cluster.sleep(50)
    shop.engine.end(shop.containers("db")[0]["Id"], 1)
    assert shop.cluster.finish(command).status == 0


def test_a_database_without_a_check_gets_its_first_minute_to_come_up(shop):
    crash_for(shop.cluster, "app:1", 55)
    shop.deploy({"services": {"db": {"image": "app:2"}, "web": {"image": "app:1"}}})


def test_a_ready_timeout_gives_an_application_time_for_a_database_outside_its_stack(shop):
    crash_for(shop.cluster, "app:1", 150)
    labels = {"swarmlet.ready.timeout": "3m"}
    shop.deploy({"services": {"web": {"image": "app:1", "deploy": {"labels": labels}}}})


@pytest.mark.parametrize("line", [STACK_DEPLOY, f"{UP} --wait"])
def test_a_command_that_is_repeated_after_the_cause_was_mended_succeeds(shop, line):
    shop.engine.programs["app:1"] = "crashes"
    shop.write({"services": {"web": {"image": "app:1", "restart": "always"}}})
    shop.run(line, 9)
    del shop.engine.programs["app:1"]
    for container in shop.engine.containers.values():  # the next task may take one over
        container["Program"] = None
    shop.run(line)


@pytest.mark.parametrize("line", [STACK_DEPLOY, f"{UP} --wait"])
@pytest.mark.parametrize("is_update", [False, True])
def test_a_repeated_command_ends_with_the_first_new_attempt_that_crashes(shop, line, is_update):
    def crashes():
        [outcome] = shop.cluster.world.view.outcomes.values()
        return outcome.incidents[0].count

    if is_update:
        shop.write({"services": {"web": CRASHES | {"image": "app:1"}}})
        shop.run(line)
    shop.write({"services": {"web": CRASHES}})
    shop.run(line, 9)
    shop.cluster.sleep(45)
    before = crashes()
    shop.run(line, 9)
    assert crashes() - before <= 2


def test_an_outage_keeps_its_beginning_and_its_count_also_if_a_correction_does_not_help(shop):
    def outage():
        shop.cluster.until(
            lambda: shop.cluster.get("/services/shop_web?health=true")["Health"]["Reasons"]
        )
        lines = shop.cluster.run("--format", "json", "status").out.splitlines()
        rows = [row for row in map(json.loads, lines) if row.get("Service") == "shop_web"]
        return min(row["Since"] for row in rows)

    shop.deploy({"services": {"web": CRASHES}}, status=9)
    began = outage()
    shop.cluster.sleep(200)
    assert outage() == began
    shop.deploy({"services": {"web": CRASHES | {"environment": ["A=1"]}}}, status=9)
    shop.cluster.sleep(100)
    assert outage() == began
    [reason] = shop.cluster.get("/services/shop_web?health=true")["Health"]["Reasons"]
    assert reason["Times"] > 40


def test_status_reports_a_crash_loop_even_with_a_task_history_limit_of_0(shop):
    shop.run("update --task-history-limit 0")
    shop.deploy({"services": {"web": CRASHES | {"image": "app:1"}}})
    shop.cluster.sleep(70)
    crash_after(shop.cluster, "app:1", 20)
    shop.cluster.sleep(130)
    assert "shop_web.1 keeps crashing" in shop.run("status", 9).out


def test_a_restart_does_not_hide_a_failed_version_from_the_list_of_work(shop):
    shop.deploy({"services": {"web": CRASHES, "api": {"image": "app:1"}}}, status=9)
    shop.run("compose -p shop restart api")
    rows = shop.cluster.get("/swarmlet/work")["Work"]
    assert [(row["Kind"], row["State"]) for row in rows] == [
        ("restart", "succeeded"),
        ("deployment", "failed"),
    ]


@pytest.mark.parametrize("line", ["compose -p shop restart web", "restart shop"])
def test_a_restart_that_has_failed_can_be_repeated(shop, line):
    web = {"image": "app:1", "restart": "always", "deploy": {"replicas": 2}}
    shop.write({"services": {"web": web}})
    shop.run(f"{UP} -d")
    shop.take_events()
    command = shop.cluster.start(*line.split())
    shop.cluster.until(shop.take_starts)
    shop.cluster.sleep(0.5)
    for container in shop.containers("web"):
        shop.engine.end(container["Id"], 1)
    assert shop.cluster.finish(command).status == 9
    shop.cluster.until(lambda: shop.containers("web"))
    shop.cluster.sleep(2)
    assert shop.service("web")["UpdateStatus"]["State"] == "paused"
    shop.run(line)


# --- a failed version that comes up after all ---


def web_with(image):
    return {"services": {"web": {"image": image, "restart": "always", "healthcheck": CHECK}}}


def test_a_version_that_serves_after_its_commands_timeout_is_one_to_roll_back_to(shop):
    shop.deploy(web_with("app:1"))
    shop.deploy(web_with("slow:1"), "--timeout=8s", status=9)
    assert states(shop) == ["succeeded", "failed"]
    shop.cluster.until(lambda: states(shop) == ["succeeded", "succeeded"], within=150)
    shop.deploy(web_with("crashes:1"), status=9)
    assert "back at version 2" in shop.run("stack rollback shop").err


def test_a_crash_loop_fails_a_version_only_until_a_task_has_stayed_up(shop):
    shop.engine.programs["app:1"] = "crashes"
    shop.deploy(web_with("app:1"), status=9)
    del shop.engine.programs["app:1"]
    for container in shop.engine.containers.values():
        container["Program"] = None
    shop.cluster.sleep(50)
    assert (shop.running(), states(shop)) == (["web"], ["failed"])
    shop.cluster.until(lambda: states(shop) == ["succeeded"], within=120)


@pytest.mark.parametrize("line", ["service scale shop_web=0", "stop shop_web"])
def test_a_version_stays_failed_if_its_crashes_end_only_with_its_tasks(shop, line):
    shop.deploy({"services": {"web": CRASHES}}, status=9)
    shop.run(line)
    shop.cluster.sleep(150)
    assert states(shop) == ["failed"]


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_cancelled_version_stays_failed_if_its_service_is_scaled_to_zero(shop, attempts):
    shop.deploy(web_with("app:1"))
    for _ in range(attempts):
        command = shop.start_deploying(web_with("deaf:1"))
        shop.cluster.sleep(10)
        shop.run("work cancel shop")
        shop.cluster.finish(command)
    shop.run("service scale shop_web=0")
    shop.cluster.sleep(150)
    assert states(shop) == ["succeeded", *["failed"] * attempts]


@pytest.mark.parametrize(
    "lines",
    [("stop shop_web", "start shop_web"), ("service scale shop_web=0", "service scale shop_web=1")],
)
def test_a_version_that_has_crashed_does_not_succeed_by_a_short_run_after_a_pause(shop, lines):
    crash_after(shop.cluster, "app:1", 25)
    shop.deploy({"services": {"web": CRASHES | {"image": "app:1"}}})
    shop.cluster.until(lambda: states(shop) == ["failed"], within=150)
    pause, resumption = lines
    shop.run(pause)
    shop.cluster.sleep(70)
    shop.run(resumption)
    shop.cluster.sleep(10)
    assert (shop.running(), states(shop)) == (["web"], ["failed"])


@pytest.mark.parametrize(
    "line", ["service scale -d shop_job=0", "service update -d --label-add {} shop_job"]
)
def test_a_version_stays_failed_if_its_failed_job_is_only_kept_from_running(shop, line):
    job = {"image": "crashes:1", "deploy": {"mode": "replicated-job"}}
    shop.deploy({"services": {"job": job}}, status=9)
    shop.run(line.format("swarmlet.schedule=@daily"))
    shop.cluster.sleep(100)
    assert states(shop) == ["failed"]


@pytest.mark.parametrize("mode", [{"restart": "no"}, {"deploy": {"mode": "replicated-job"}}])
def test_a_finished_container_does_not_keep_a_slow_version_from_succeeding(shop, mode):
    init = {"image": "completes:2"} | mode
    shop.write({"services": web_with("slow:1")["services"] | {"init": init}})
    shop.run(f"{UP} --wait --wait-timeout 8", 9)
    assert states(shop) == ["failed"]
    shop.cluster.until(lambda: states(shop) == ["succeeded"], within=150)


def test_a_version_stays_failed_if_its_timeout_has_left_a_service_unwritten(shop):
    def file(image, version):
        needs = {"depends_on": {"web": {"condition": "service_healthy"}}}
        worker = {"image": "app:1", "environment": [f"V={version}"]} | needs
        return {"services": web_with(image)["services"] | {"worker": worker}}

    shop.deploy(file("app:1", 1), "--as-compose")
    shop.deploy(file("slow:1", 2), "--timeout=8s", status=9)
    shop.cluster.sleep(150)
    assert shop.container("worker")["Env"] == ["V=1"]
    assert states(shop) == ["succeeded", "failed"]


def test_a_version_stays_failed_if_its_restart_has_not_sent_a_service_its_files(shop):
    mounts = {"volumes": ["./site:/site:ro"], "restart": "always"}
    needs = {"depends_on": {"web": {"condition": "service_healthy"}}}
    web = {"image": "slow:1", "healthcheck": CHECK} | mounts
    shop.write({"services": {"web": web, "worker": {"image": "app:1"} | mounts | needs}})
    (shop.folder / "site").write_text("one")
    shop.run(f"{UP} --wait")
    (shop.folder / "site").write_text("two")
    restart = shop.cluster.start("compose", "-p", "shop", "restart")
    shop.cluster.sleep(10)
    shop.run("work cancel shop")
    assert shop.cluster.finish(restart).status == 9
    shop.cluster.sleep(150)
    assert (shop.running(), states(shop)) == (["web", "worker"], ["succeeded", "failed"])


# --- a failed service beside the deployed one ---


def test_a_deployment_and_a_rollback_of_one_service_name_another_that_keeps_crashing(shop):
    def up(web, api, *names, status=0):
        images = {"web": web, "api": api}
        shop.write({"services": {n: CRASHES | {"image": image} for n, image in images.items()}})
        return shop.run(" ".join((UP, "--wait", *names)), status)

    up("app:1", "app:1")
    up("crashes:1", "app:1", status=9)
    shop.cluster.sleep(30)
    for api in ("app:2", "app:3"):
        assert "warning: shop_web crashed" in up("crashes:1", api, "api").err
    warned = shop.run("compose -p shop rollback").err
    assert "shop_web has failed, and this rollback does not change it" in warned
    assert "to undo its version 2 too: swarmlet compose -p shop rollback --to 1" in warned
    assert "has failed" not in shop.run("compose -p shop rollback --to 1").err
    assert shop.running_images("web") == ["app:1"]


@pytest.mark.parametrize("restart", ["no", "on-failure"])
def test_a_server_that_ends_with_status_0_is_no_late_proof(shop, restart):
    web = {"image": "app:1", "restart": restart, "ports": ["80:80"]}
    shop.write({"services": {"web": web, "api": {"image": "slow:1", "healthcheck": CHECK}}})
    shop.run(f"{UP} --wait --wait-timeout 8", 9)
    shop.engine.end(shop.containers("web")[0]["Id"], 0)
    shop.cluster.sleep(200)
    assert (shop.running(), states(shop)) == (["api"], ["failed"])


@pytest.mark.parametrize(
    ("settings", "status", "state"),
    [
        ({"ports": ["80:80"], "healthcheck": CHECK}, 9, "failed"),
        ({"ports": ["80:80"]}, 0, "succeeded"),
        ({"expose": ["80"], "healthcheck": CHECK}, 0, "succeeded"),
    ],
    ids=["server", "one run with a port", "one run with the check of its application"],
)
def test_only_a_server_fails_by_status_0_before_it_was_healthy(shop, settings, status, state):
    shop.write({"services": {"web": {"image": "deaf:1"} | settings}})
    command = shop.cluster.start(*f"{UP} --wait".split())
    shop.cluster.until(lambda: shop.containers("web"))
    shop.engine.end(shop.containers("web")[0]["Id"], 0)
    result = shop.cluster.finish(command)
    assert (result.status, states(shop)) == (status, [state])
    assert ("before its health check had passed" in result.err) == bool(status)


@pytest.mark.parametrize("adjusted", [{"labels": {"owner": "ann"}}, {"replicas": 3}])
def test_a_rollback_skips_a_version_that_only_labelled_or_scaled_a_crashing_image(shop, adjusted):
    def deploy(image, status=0, **settings):
        web = {"image": image, "restart": "always", "deploy": {"replicas": 2} | settings}
        shop.write({"services": {"web": web}})
        shop.run(f"{UP} --wait", status)

    deploy("app:1")
    shop.cluster.sleep(70)
    crash_after(shop.cluster, "app:2", 40)
    deploy("app:2")
    deploy("app:2", **adjusted)
    assert states(shop) == ["succeeded"] * 3
    shop.cluster.sleep(200)
    deploy("unstartable:1", 9)
    assert "back at version 1" in shop.run("stack rollback shop").err


def test_a_rollback_does_not_take_a_crashing_image_from_the_version_that_scaled_it(shop):
    def deploy(image, options="", status=0):
        web = {"image": image, "restart": "always"}
        shop.write({"services": {"web": web, "api": {"image": "app:3", "restart": "always"}}})
        shop.run(f"{UP} --wait {options}", status)

    deploy("app:1")
    shop.cluster.sleep(70)
    crash_after(shop.cluster, "app:2", 45)
    deploy("app:2")
    deploy("app:2", "--scale web=2")
    deploy("app:2", "--scale web=2 --scale api=2")
    shop.cluster.sleep(200)
    deploy("unstartable:1", status=9)
    shop.run("stack rollback shop")
    assert (shop.images()["web"], shop.running_images("api")) == ("app:1", ["app:3"] * 2)


def test_a_rollback_passes_over_a_crashing_image_whose_pause_a_scaling_has_ended(shop):
    def deploy(web, api):
        images = {"web": web, "api": api}
        shop.write({"services": {k: {"image": v, "restart": "always"} for k, v in images.items()}})
        shop.run(f"{UP} --wait")

    deploy("app:1", "app:1")
    shop.cluster.sleep(70)
    crash_after(shop.cluster, "app:2", 30)
    deploy("app:2", "app:1")
    deploy("app:2", "app:3")
    shop.cluster.sleep(100)
    shop.run("service scale -d shop_web=3")
    shop.cluster.sleep(200)
    assert "UpdateStatus" not in shop.service("web")
    deploy("app:4", "app:3")
    warned = shop.run("stack rollback shop").err
    assert shop.images() == {"web": "app:1", "api": "app:3"}
    assert "shop_web gets its settings from before version 2: those that it had" in warned
    assert "shop_api gets" not in warned


def test_a_service_that_has_never_worked_leaves_the_later_versions_to_return_to(shop):
    def deploy(web, new, *names):
        images = {"web": web, "new": new}
        shop.write({"services": {k: {"image": v, "restart": "always"} for k, v in images.items()}})
        shop.cluster.run(*UP.split(), "--wait", *names)
        shop.cluster.sleep(70)

    deploy("app:1", "crashes:1")
    deploy("app:2", "crashes:1", "web")
    deploy("app:3", "app:1")
    assert states(shop) == ["failed", "succeeded", "succeeded"]
    assert default_target(shop.cluster.world.view, "shop") == 2


def test_a_rollback_keeps_a_scaled_image_that_has_recovered_from_its_crashes(shop):
    def deploy(web, api, options="--scale web=2", status=0):
        images = {"web": web, "api": api}
        shop.write({"services": {k: {"image": v, "restart": "always"} for k, v in images.items()}})
        shop.run(f"{UP} --wait {options}", status)

    deploy("app:1", "app:1", "")
    shop.cluster.sleep(70)
    deploy("app:2", "app:1", "")
    deploy("app:2", "app:1")
    deploy("app:2", "app:4")
    for _ in range(10):
        if states(shop)[1] != "failed":
            for container in shop.containers("web"):
                shop.engine.end(container["Id"], 1)
            shop.cluster.sleep(25)
    assert states(shop)[1] == "failed"
    shop.cluster.sleep(100)
    deploy("app:2", "app:4")
    shop.cluster.sleep(70)
    deploy("app:2", "unstartable:1", status=9)
    shop.run("stack rollback shop")
    assert shop.images() == {"web": "app:2", "api": "app:4"}


def test_an_update_pauses_at_the_first_server_that_ends_before_it_was_healthy(shop):
    def write(image):
        web = {"image": image, "restart": "on-failure", "ports": ["80:80"], "healthcheck": CHECK}
        shop.write({"services": {"web": web | {"deploy": {"replicas": 3}}}})

    def new_containers():
        return [each for each in shop.containers("web") if each["Image"] == "deaf:1"]

    write("app:1")
    shop.run(f"{UP} --wait")
    write("deaf:1")
    command = shop.cluster.start(*f"{UP} --wait".split())
    shop.cluster.until(new_containers)
    shop.engine.end(new_containers()[0]["Id"], 0)
    assert shop.cluster.finish(command).status == 9
    shop.cluster.sleep(60)
    assert shop.service("web")["UpdateStatus"]["State"] == "paused"
    assert shop.running_images("web").count("app:1") >= 2


def test_the_error_of_a_global_service_counts_its_failed_task_in_the_total(cluster):
    options = "--no-resolve-image --mode global --restart-condition none --name web crashes:1"
    result = cluster.run("service", "create", *options.split())
    assert "1 of 1 tasks failed" in result.err


@pytest.mark.parametrize("verb", ["up -d --force-recreate", "restart", "down"])
def test_a_plan_that_is_back_in_line_after_a_restore_of_the_managers_has_not_succeeded(shop, verb):
    shop.write({"services": {"web": {"image": "app:1"}}})
    shop.run(f"{UP} -d")
    [plan] = shop.cluster.world.view.plans["shop"]
    waiting = shop.cluster.get(f"/swarmlet/stacks/shop/plans/{plan.id}") | {"State": "waiting"}

    def back_in_line(_command, request):
        return (200, waiting) if request.method == "GET" and "/plans/" in request.path else None

    result = shop.run(f"compose -p shop {verb}", 9, on_request=back_in_line)
    assert "the cluster has lost this" in result.err
