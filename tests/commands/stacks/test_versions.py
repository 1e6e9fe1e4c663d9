"""stack history, stack rollback and --atomic."""

import json
import re

import pytest
from msgspec.structs import replace
from swarmlet.cli.service.convergence import fetch_all_progress, fetch_progress
from swarmlet.cli.stacks import rollback
from swarmlet.client.api import RemoteError
from swarmlet.model import capabilities
from swarmlet.model.since import FORMATS
from swarmlet.model.stack_standing import StackStanding

from tests.commands.stacks.releases import release
from tests.commands.stacks.shop import Shop, error_of


@pytest.fixture
def shop(cluster):
    shop = Shop(cluster)
    shop.deploy(release())
    return shop


def test_failed_deploy_advises_no_rollback_that_would_undo_a_colleagues_later_one(cluster, shop):
    broken = release(migrate="completes:2", web="crashes:1", worker="app:2")
    first = shop.start_deploying(broken)
    cluster.until(lambda: "shop_web  updated" in first.err)
    first.suspend()
    cluster.until(lambda: shop.history()[0]["State"] == "failed")
    shop.deploy(release(migrate="completes:2", web="app:3", worker="app:3"))
    first.resume()
    error = error_of(cluster.finish(first))
    assert "now:  shop has changed again since, in version 3" in error
    assert "stack rollback" not in error


@pytest.mark.parametrize("is_stack", [True, False])
def test_a_failed_update_does_not_blame_a_lack_of_nodes_that_has_ended(cluster, shop, is_stack):
    def file(image, *constraints):
        rules = {"placement": {"constraints": constraints}, "update_config": {"monitor": "10m"}}
        return {"services": {"api": {"image": image, "deploy": rules}}}

    shop.deploy(file("app:1"), "-d")
    cluster.until(lambda: shop.running_images("api"))
    rule = "node.labels.disk==ssd"
    if is_stack:
        command = shop.start_deploying(file("app:2", rule), "--timeout=2m")
    else:
        command = cluster.start(
            "service", "update", f"--constraint-add={rule}", "--timeout=2m", "shop_api"
        )
    cluster.until(lambda: "no suitable node" in command.err)
    shop.run("node update --label-add disk=ssd n1")
    error = error_of(cluster.finish(command))
    assert "within 120 s" in error
    assert "no suitable node" not in error


def test_failed_deploy_names_the_crash_of_the_main_service_that_took_a_sidecar_back(cluster, shop):
    def file(main, sidecar):
        rules = {"update_config": {"monitor": "30s", "failure_action": "rollback"}}
        beside = {"image": sidecar, "network_mode": "service:main"}
        return {"services": {"main": {"image": main, "deploy": rules}, "aside": beside}}

    shop.deploy(file("app:1", "app:1"))
    error = error_of(shop.deploy(file("crashes:1", "app:2"), status=9))
    assert "shop_main.1 on n1: task: non-zero exit" in error


def test_failed_deploy_names_the_updated_services_and_a_working_rollback_command(shop):
    for _ in range(2):
        failed = shop.deploy(
            release(migrate="completes:2", web="crashes:1", worker="app:2"), status=9
        )
        assert "now:  shop_worker stays changed" in error_of(failed)
    command = re.search(r"swarmlet stack (rollback [^(]*)\(data and finished", error_of(failed))
    assert command is not None
    undone = shop.run(f"stack {command[1]}")
    assert "service shop_worker  is rolled back: image app:2 → app:1" in undone.err
    assert "not rolled back, so the work of shop_migrate stays" in undone.err
    images = {"migrate": "completes:1", "web": "app:1", "worker": "app:1"}
    assert shop.images() == images


@pytest.mark.parametrize(
    ("options", "in_file", "worker"),
    [(["--atomic"], "false", "app:1"), ([], "true", "app:1"), (["--no-atomic"], "true", "app:2")],
)
def test_atomic_comes_from_the_option_or_else_from_the_file(shop, options, in_file, worker):
    failed = shop.deploy(
        release(atomic=in_file, web="crashes:1", worker="app:2"), *options, status=9
    )
    assert shop.running_images("worker") == [worker]
    assert ("shop is back at version 1" in error_of(failed)) == (worker == "app:1")
    assert "not rolled back" in error_of(failed)


def test_failed_migration_rolls_back_the_rest_of_an_atomic_deployment(shop):
    file = release(migrate="crashes:1", web="app:2", worker="app:2")
    tried_once = file.replace("replicated-job", "replicated-job, restart_policy: {condition: none}")
    failed = shop.deploy(tried_once, "--atomic", status=9)
    assert error_of(failed).startswith("error: shop_migrate")
    assert shop.images()["web"] == shop.images()["worker"] == "app:1"


def fail_to_deploy_a_guard(shop):
    """Deploy an open route, and then its guard together with a worker that crashes."""
    route = "swarmlet.http.hosts: a.test, swarmlet.http.port: '80'"
    shop.deploy(release(labels=route))
    guarded = release(labels=f"{route}, swarmlet.http.allow: '::1'", worker="crashes:1")
    # Else the worker could fail while the guard still waits for the migration.
    at_once = re.sub(r" +depends_on:.*\n", "", guarded)
    return shop.deploy(at_once, "--atomic", status=9)


def test_an_atomic_rollback_warns_that_a_routes_allow_list_stays(shop):
    failed = fail_to_deploy_a_guard(shop)
    assert "warning: a.test stays guarded by swarmlet.http.allow" in failed.err
    assert "a.test is no longer guarded" in shop.run("stack rollback --to=2 shop").err


@pytest.mark.parametrize("is_older", [False, True])
def test_a_failed_deployment_says_that_its_allow_list_stays_also_with_an_older_manager(
    shop, monkeypatch, is_older
):
    real_request = rollback.request

    def request(*args, **options):
        plan = real_request(*args, **options)
        if is_older:
            warning = "a.test is no longer guarded by swarmlet.http.allow"
            return replace(plan, warnings=(warning,), dropped_guards=None)
        [guard] = plan.dropped_guards
        assert guard.warning in plan.warnings
        return replace(plan, warnings=("open",), dropped_guards=(replace(guard, warning="open"),))

    monkeypatch.setattr(rollback, "request", request)
    failed = fail_to_deploy_a_guard(shop)
    assert "warning: a.test stays guarded by swarmlet.http.allow\n" in failed.err


def test_a_command_that_gives_up_records_the_service_that_it_waited_for(shop):
    shop.deploy(release(migrate="serves:1"), "--timeout=5s", status=9)
    assert shop.history()[0]["FailedService"] == "shop_migrate"


@pytest.mark.usefixtures("rare_polls")
def test_with_older_managers_slow_dependency_is_not_mistaken_for_a_disconnected_client(shop):
    shop.refuse_plans()
    failed = shop.deploy(
        release(migrate="serves:1", worker="app:2"), "--atomic", "--timeout=2m", status=9
    )
    assert "shop_migrate did not converge within 120 s" in error_of(failed)


def test_with_older_managers_refused_service_rolls_back_the_rest_of_an_atomic_deployment(shop):
    shop.refuse_plans()
    labels = "swarmlet.privileged: 'true'"
    failed = shop.deploy(release(worker="app:2", labels=labels), "--atomic", status=7)
    assert "shop is back at version 1" in error_of(failed)
    assert shop.running_images("worker") == ["app:1"]


def test_with_older_managers_interrupt_before_all_services_are_sent_rolls_back_an_atomic_deployment(
    shop,
):
    shop.refuse_plans()
    endless = release(migrate="serves:1", web="app:2", worker="app:2")
    command = shop.start_deploying(endless, "--atomic")
    shop.cluster.until(lambda: shop.running_images("worker") == ["app:2"])
    command.interrupt()
    assert "the cluster takes the deployment back\n" in shop.cluster.finish(command).err
    shop.cluster.until(lambda: shop.running_images("worker") == ["app:1"], within=20)


@pytest.mark.usefixtures("rare_polls")
def test_default_deploy_timeout_does_not_abort_a_long_canary_release(shop):
    labels = "swarmlet.update.steps: '50%:1h,100%'"
    left = shop.deploy(release(web="app:2", labels=labels), "--atomic", status=9)
    assert "the deployment goes on" in error_of(left)
    assert shop.history()[0]["State"] == "converging"


def test_error_of_a_failed_canary_release_names_its_step(shop):
    failed = shop.deploy(
        release(web="crashes:1", labels="swarmlet.update.steps: '50%:1h,100%'"), status=9
    )
    assert "the update was rolled back in step 1 of 1 (50%)" in error_of(failed)


def test_the_history_says_who_changed_what_and_how_it_ended(shop):
    shop.deploy(release(web="crashes:1", worker="app:2"), "--atomic", status=9)
    rows = (
        shop.cluster.ok(
            "stack", "history", "--format={{.Version}}|{{.Result}} {{.Reason}}|{{.Changes}}", "shop"
        )
    ).out
    undo, failed, first = (row.split("|") for row in rows.splitlines())
    assert undo == ["3", "succeeded ", "rollback to 1; shop_worker: image app:2 → app:1"]
    assert failed[1].startswith("failed shop_web: update rolled back")
    assert "shop_web: image app:1 → crashes:1, file " in failed[2]
    assert first == ["1", "succeeded ", "shop_migrate, shop_worker, shop_web: created"]
    details = shop.run("stack history --diff 3 shop").out
    assert "by the cluster, rollback to 1: succeeded" in details
    assert '+ "app:1"' in details
    oldest = json.loads(shop.run("stack history --format=json shop").out.splitlines()[-1])
    assert oldest["Author"]["Program"].startswith("swarmlet/")


def test_stack_rollback_can_use_old_secrets_and_is_refused_once_they_are_removed(shop):
    [first] = shop.names("secrets")
    for number in "234":
        shop.deploy(release(worker=f"app:{number}"))
    shop.run("stack rollback --to=1 --dry-run shop")
    shop.run(f"secret rm {first}")
    with shop.unchanged():
        for option in ("", "--dry-run"):
            refused = shop.run(f"stack rollback --to=1 {option} shop", 1)
            assert f"shop_web: the secret {first} was removed" in error_of(refused)


def test_failed_stack_rollback_exits_with_9(shop):
    shop.deploy(release(worker="app:2"))
    shop.engine.programs["app:1"] = "crashes"
    assert "shop did not return to version 1" in error_of(shop.run("stack rollback shop", 9))


def test_a_rollback_without_a_version_to_go_to_changes_nothing(shop):
    for line, status, message in (
        ("rollback shop", 1, "stack shop has no earlier version"),
        ("rollback --to=7 shop", 3, "version 7 of stack shop is not in its history"),
        ("rollback --to=1 shop", 0, "as in version 1 already"),
        ("rollback other", 3, "there is no stack other"),
        ("history other", 3, "there is no stack other"),
    ):
        with shop.unchanged():
            assert message in shop.run(f"stack {line}", status).err


def test_managers_of_an_older_release_refuse_only_an_atomic_deployment(shop, monkeypatch):
    shop.refuse_plans()
    monkeypatch.setitem(FORMATS, "9.9", 99)
    monkeypatch.setattr(capabilities, "STACK_HISTORIES", capabilities.Capability("9.9", ""))
    refused = shop.deploy(release(worker="app:2"), "--atomic", status=1)
    assert "--no-atomic" in error_of(refused)
    assert shop.images()["worker"] == "app:1"
    failed = shop.deploy(release(web="crashes:1", worker="app:2"), status=9)
    assert "to undo that: swarmlet service rollback shop_worker\n" in error_of(failed)
    assert "upgrade swarmlet on all managers" in error_of(shop.run("stack rollback shop", 16))


@pytest.mark.parametrize("detach", [[], ["--detach"]])
@pytest.mark.parametrize(("web", "fails"), [("crashes:1", True), ("app:2", False)])
def test_an_atomic_deployment_prunes_only_when_it_has_succeeded(cluster, detach, web, fails):
    shop = Shop(cluster)
    shop.deploy("services: {web: {image: 'app:1'}, db: {image: 'app:1'}}")
    file = {"services": {"web": {"image": web}}}
    shop.deploy(file, "--atomic", "--prune", *detach, status=9 if fails and not detach else 0)
    cluster.until(lambda: shop.history()[0]["State"] == "succeeded")
    cluster.sleep(5)
    assert ("db" in shop.services()) == fails
    assert ("stop db" not in shop.take_events()) == fails


def test_unchanged_services_cost_no_request_of_their_own(cluster):
    shop = Shop(cluster)
    file = {"services": {f"s{n}": {"image": "app:1"} for n in range(10)}}
    shop.deploy(file)
    cluster.sleep(5)
    again = shop.start_deploying(file)
    assert cluster.finish(again).status == 0
    assert again.err.count("  unchanged") == again.err.count("1/1 converged") == 10
    assert len(again.requests) == 5


def test_fetching_the_progress_of_all_services_at_once_equals_fetching_each_alone(shop):
    shop.deploy(release(worker="crashes:1"), status=9)
    ids = sorted((shop.service(name)["ID"] for name in shop.services()), reverse=True)
    with shop.cluster.app() as app:
        singly = [fetch_progress(app.client, ident) for ident in ids]
        assert any(progress.problems for _, progress in singly)
        assert list(fetch_all_progress(app.client, ids)) == singly
        with pytest.raises(RemoteError, match="gone"):
            list(fetch_all_progress(app.client, [*ids, "gone"]))


@pytest.mark.parametrize(("option", "status"), [("--no-atomic", 0), ("--atomic", 9)])
def test_with_older_managers_a_deployment_says_that_another_began_before_its_end(
    shop, option, status
):
    shop.refuse_plans()
    first = shop.start_deploying(release(web="app:2"), option)
    shop.cluster.until(lambda: "app:2" in shop.running_images("web"))
    first.suspend()
    shop.deploy(release(web="app:3"))
    first.resume()
    assert shop.cluster.finish(first).status == status
    assert "somebody else changed shop during this deployment" in first.err
    assert shop.running_images("web") == ["app:3"]


@pytest.mark.parametrize("is_older", [False, True])
def test_the_advice_to_undo_a_deployment_passes_over_an_earlier_failure(
    shop, monkeypatch, is_older
):
    if is_older:  # a manager of 0.6 does not name the proven version
        monkeypatch.setattr(StackStanding, "proven_before", lambda *_: None)
    shop.deploy({"services": {"web": {"image": "app:1"}}})
    for attempt in "ab":
        web = {"image": "crashes:1", "environment": {"ATTEMPT": attempt}}
        failed = shop.deploy({"services": {"web": web}}, status=9)
    *failures, good = shop.history()[:3]
    assert [entry["State"] for entry in (*failures, good)] == ["failed", "failed", "succeeded"]
    assert f"swarmlet stack rollback --to {good['Version']} shop" in error_of(failed)
