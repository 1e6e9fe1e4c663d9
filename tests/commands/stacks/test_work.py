"""``work`` for a stack, and the problem of work that has stopped halfway."""

import json

import msgspec
import pytest
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.api.plan_routes import PlanRequest, StepRequest
from swarmlet.model.dependencies import Dependency, DependencyCondition
from swarmlet.model.problems import ProblemKind
from swarmlet.model.since import knows
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats

from tests.sim.cluster.backups import DAY

HALFWAY = "work-unfinished/stack/shop"


def release(version, migration="completes:1", worker=None):
    """With an image ``app`` the migration runs until :func:`end_migration`."""
    needs = {"migrate": {"condition": "service_completed_successfully"}}
    return {
        "services": {
            "migrate": {"image": migration, "environment": {"V": version}},
            "web": {"image": f"app:{version}", "restart": "always", "depends_on": needs},
            "worker": {"image": f"app:{worker or version}", "restart": "always"},
        }
    }


def leave_in_migration(shop, *options, **changes):
    """Deploy version 1, and kill the command for version 2 while its migration runs."""
    shop.deploy(release(1), "--as-compose")
    command = shop.start_deploying(release(2, "app:4", **changes), "--as-compose", *options)
    shop.cluster.until(lambda: shop.containers("migrate"))
    command.kill()


def end_migration(shop, code=0):
    shop.engine.end(shop.containers("migrate")[0]["Id"], code)


def listed(shop, **options):
    return list(map(json.loads, shop.run("work ls --format json", **options).out.splitlines()))


def problems(shop):
    return {problem["ID"]: problem for problem in shop.cluster.get("/swarmlet/problems")}


def test_work_follows_a_deployment_and_status_says_that_its_service_is_stopped_for_a_job(shop):
    leave_in_migration(shop)
    [row] = listed(shop)
    assert (row["Name"], row["Kind"], row["State"]) == ("shop", "deployment", "running")
    for line in ("status", "service why shop_web"):
        out = shop.run(line).out
        assert "until a job ends" in out
        assert "on purpose" not in out
    assert "goes on" in shop.run("work follow --timeout 1s shop", 9).err
    follower = shop.cluster.start("work", "follow", "shop")
    shop.cluster.until(lambda: "2 of 3 services; shop_migrate" in follower.err)
    end_migration(shop)
    assert shop.cluster.finish(follower).status == 0
    assert shop.running_images("web") == ["app:2"]
    assert "has succeeded (" in shop.run(f"work follow {row['ID']}").out
    assert "has succeeded already" in shop.cluster.run("work", "cancel", "shop").err
    shop.run("work follow shoq", 3)


@pytest.mark.parametrize("cure", ["deploy", "stack rollback shop", "stack rm --yes shop"])
def test_a_cancelled_deployment_is_listed_as_a_problem_until_a_later_command_resolves_it(
    shop, cure
):
    leave_in_migration(shop)
    assert "but not shop_web" in shop.run("work cancel shop").err
    end_migration(shop)
    assert "has cancelled it" in shop.run("work follow shop", 9).err
    shop.run("restart -d shop_worker")
    assert "the deployment of shop has stopped halfway" in shop.run("status", 9).out
    if cure == "deploy":
        shop.deploy(release(3), "--as-compose")
    else:
        shop.run(cure)
    assert HALFWAY not in problems(shop)


@pytest.mark.parametrize("is_during", [True, False])
@pytest.mark.parametrize(
    ("change", "mends"),
    [
        ("--env-add DEBUG=1", False),
        ("--image app:2", True),
        ("--env-add V=2 --label-rm swarmlet.depends-on", True),  # as docker stack deploy does
    ],
)
def test_an_unfinished_deployment_is_resolved_by_a_new_release_but_not_by_a_manual_variable(
    shop, change, mends, is_during
):
    leave_in_migration(shop)
    lines = [f"service update -d {change} shop_web", "work cancel shop"]
    for line in lines if is_during else reversed(lines):
        shop.run(line)
    found = problems(shop)
    assert (HALFWAY not in found) == mends
    assert mends or found[HALFWAY]["Reason"].count("shop_web") == 1


def test_an_unfinished_deployment_stays_a_problem_until_a_rollback_to_an_earlier_version(shop):
    leave_in_migration(shop)
    shop.run("work cancel shop")
    end_migration(shop)
    for value in (1, 2):
        shop.run(f"service update --env-add DEBUG={value} shop_worker")
    shop.run("stack rollback shop")
    assert shop.images()["worker"] == "app:2"
    assert "swarmlet compose -p shop rollback --to 1" in shop.run("status", 9).out
    shop.run("stack rollback --to 1 shop")
    assert HALFWAY not in problems(shop)


@pytest.mark.parametrize("worker", [1, 2])
def test_a_failed_migration_gets_a_second_problem_only_if_other_services_have_changed(shop, worker):
    shop.deploy(release(1), "--as-compose")
    shop.deploy(release(2, "crashes:1", worker), "--as-compose", status=9)
    causes = {ident: problem["CausedBy"] for ident, problem in problems(shop).items()}
    job = "job-failed/shop_migrate"
    assert causes == {job: []} | ({HALFWAY: [job]} if worker == 2 else {})


def test_a_deployment_has_stopped_halfway_if_one_with_fewer_services_replaces_it(shop):
    leave_in_migration(shop)
    follower = shop.cluster.start("work", "follow", "shop")
    shop.cluster.until(lambda: follower.err)
    part = {"services": {"worker": release(3)["services"]["worker"]}}
    shop.deploy(part, "--as-compose", "--replace")
    assert shop.cluster.finish(follower).status == 9
    assert "but not shop_web" in problems(shop)[HALFWAY]["Reason"]
    assert not knows(formats.V0_5, ProblemKind.WORK_UNFINISHED), "0.5 could not read it"


def test_a_cancelled_atomic_deployment_has_failed_although_its_rollback_succeeds(shop):
    leave_in_migration(shop, "--atomic")
    assert "takes back" in shop.run("work cancel shop").err
    assert HALFWAY not in problems(shop)
    end_migration(shop)
    for _ in ("during the rollback", "after it"):
        assert "it was taken back" in shop.run("work follow shop", 9).err
    assert shop.images()["worker"] == "app:1"
    assert HALFWAY not in problems(shop)


def hold_rollback(shop, *, is_automatic):
    """Return the command that waits for a rollback, which the migration of version 2 holds."""
    shop.deploy(release(1), "--as-compose")
    command = shop.start_deploying(release(2, "app:4"), "--as-compose", "--atomic")
    shop.cluster.until(lambda: shop.containers("migrate"))
    if is_automatic:
        shop.run("work cancel shop")
    else:
        command = shop.cluster.start("stack", "rollback", "shop")
    shop.cluster.until(lambda: "swarmlet stop shop_migrate" in command.err)
    return command


@pytest.mark.parametrize("is_automatic", [False, True])
def test_work_ls_and_status_say_how_to_stop_the_job_that_delays_a_rollback(shop, is_automatic):
    command = hold_rollback(shop, is_automatic=is_automatic)
    assert "swarmlet stop shop_migrate" in shop.run("work ls").out
    shop.cluster.world.time_skipped += 120 * SECOND
    assert "end the job: swarmlet stop shop_migrate" in shop.run("status", 9).out
    shop.run("stop shop_migrate")
    assert "shop is back at version 1" in shop.cluster.finish(command).err
    assert shop.running_images("web") == ["app:1"]
    assert HALFWAY not in problems(shop)


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_rollback_continues_after_a_manual_change_and_does_not_report_success(shop, is_automatic):
    command = hold_rollback(shop, is_automatic=is_automatic)
    for version in (3, 4):
        shop.run(f"service update -d --image app:{version} shop_worker")
    assert "swarmlet stop shop_migrate" in shop.run("work ls").out
    end_migration(shop)
    assert shop.cluster.finish(command).status == 9
    assert "somebody has changed shop_worker meanwhile" in command.err
    assert shop.images() == {"migrate": "completes:1", "web": "app:1", "worker": "app:4"}


def test_a_queued_deployment_is_cancelled_by_its_id_and_follow_still_shows_the_first_one(shop):
    leave_in_migration(shop)
    second = shop.start_deploying(release(3), "--as-compose")
    shop.cluster.until(lambda: "waiting for" in second.err)
    rows = listed(shop)
    assert [row["State"] for row in rows] == ["running", "waiting"]
    assert shop.cluster.run("work", "cancel", "").status == 3
    shop.run(f"work cancel {rows[1]['ID']}")
    assert shop.cluster.finish(second).status == 9
    end_migration(shop)
    for _ in ("while it runs", "after its end"):
        shop.run("work follow shop")


def test_a_deployment_abandoned_by_an_older_client_is_a_problem_until_the_next_deployment(shop):
    shop.refuse_plans()
    leave_in_migration(shop)
    assert "Ctrl-C" in shop.cluster.run("work", "cancel", "shop").err
    assert "its client left" in shop.run("work follow shop", 9).err
    assert "may not have reached shop_web" in problems(shop)[HALFWAY]["Reason"]
    shop.deploy(release(3), "--as-compose")
    assert not problems(shop)


def test_a_deployment_that_lasts_for_hours_is_a_warning(shop):
    leave_in_migration(shop)
    shop.cluster.world.time_skipped += DAY
    assert problems(shop)[HALFWAY]["Severity"] == "warning"


@pytest.mark.parametrize(
    ("kind", "action", "cure"),
    [
        ("stop", "stop", "start shop_a"),
        ("start", "run", "start shop_b"),
        ("removal", "remove", "service rm shop_b"),
    ],
)
def test_an_unfinished_start_stop_or_removal_is_a_problem_only_until_it_is_completed(
    shop, kind, action, cure
):
    app = {"image": "app:1"}
    services = {"a": app | {"volumes": ["data:/data"]}, "b": app, "c": app}
    shop.deploy({"services": services, "volumes": {"data": {}}}, "--as-compose", "--detach")
    shop.cluster.until(lambda: shop.running() == ["a", "b", "c"])
    if kind == "start":
        shop.run("stop shop_a shop_b")
    # The second step waits for a service that never completes, or for one that is slow to end.
    shop.engine.shutdown_seconds = (5, 5)
    late = Dependency("shop_c" if kind == "start" else "shop_a", DependencyCondition.COMPLETED)
    steps = (
        StepRequest(service="shop_a", action=action),
        *([StepRequest(service="shop_c")] if kind == "start" else []),
        StepRequest(service="shop_b", action=action, after=(late,)),
    )
    shop.cluster.post(
        "/swarmlet/stacks/shop/plans/p1", msgspec.to_builtins(PlanRequest(kind=kind, steps=steps))
    )
    shop.cluster.sleep(1)
    shop.run("work cancel shop")
    assert "shop_a, but not shop_b" in problems(shop)[HALFWAY]["Reason"]
    shop.run(cure)
    assert not problems(shop)
    if kind != "removal":
        shop.run(cure.replace("start", "stop"))
        assert not problems(shop)


def test_a_cancelled_stack_rm_that_has_left_a_network_is_a_problem_until_it_is_repeated(shop):
    shop.deploy("services: {a: {image: 'app:1'}}")
    removal = shop.cluster.start("stack", "rm", "--yes", "shop")
    shop.cluster.until(lambda: not shop.services())
    shop.run("work cancel shop")
    assert shop.cluster.finish(removal).status
    assert "but not network shop_default" in problems(shop)[HALFWAY]["Reason"]
    shop.run("stack rm --yes shop")
    assert not problems(shop)


def test_limited_clients_see_only_their_own_work_and_cannot_cancel_an_admins(shop):
    leave_in_migration(shop)
    shop.run("node update --label-add swarmlet.reboot={} n1")
    for role, stacks, names, status in (
        (ClientRole.DEPLOYER, ("blog",), [], 3),
        (ClientRole.DEPLOYER, ("shop",), ["shop"], 7),
        (ClientRole.VIEWER, (), ["shop", "n1"], 7),
    ):
        caller = Caller(role=role, name="ci", stacks=stacks)
        assert [row["Name"] for row in listed(shop, caller=caller)] == names
        shop.run("work cancel shop", status, caller=caller)
    assert listed(shop)[0]["State"] == "running"
