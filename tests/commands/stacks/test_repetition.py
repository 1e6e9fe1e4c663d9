"""Repeating a failed deployment does not turn it into a success."""

from contextlib import contextmanager

import pytest
import trio

from tests.cases import few_of
from tests.commands.stacks.shop import DEPLOY, Shop, error_of

GOOD = {"services": {"api": {"image": "app:2"}}}
FILE = {"services": GOOD["services"] | {"web": {"image": "app:1", "restart": "always"}}}
WITH_NEED = GOOD["services"] | {"web": FILE["services"]["web"] | {"depends_on": ["api"]}}
UP = "compose -p shop up --wait"


@pytest.fixture
def crashes(shop, request):
    """Deploy a service that crashes 15 seconds after each start. ``cancel()`` ends the crashes."""
    shop.deploy(GOOD)
    shop.write(FILE)
    shop.run(getattr(request, "param", " ".join((*DEPLOY, "shop"))))
    with crashing(shop) as scope:
        yield scope


@contextmanager
def crashing(shop, until=None):
    """Let each container of ``web`` crash after 15 seconds, and wait for the failed deployment."""
    scope = trio.CancelScope()

    async def keep_crashing():
        with scope:
            while True:
                running = shop.containers("web")
                await trio.sleep(15 if running else 0.5)
                for machine in shop.cluster.machines.values():
                    for container in machine.engine.running():
                        if container in running:
                            machine.engine.end(container["Id"], 3)

    shop.cluster.world.nursery.start_soon(keep_crashing)
    shop.cluster.until(until or (lambda: last_state(shop) == "failed"), within=200)
    yield scope
    scope.cancel()


def last_state(shop):
    return shop.cluster.world.view.deployments["shop"][-1].state.value


def test_a_repeated_deployment_fails_while_the_service_keeps_crashing(shop, crashes):
    for _ in range(2):
        result = shop.deploy(FILE, "--timeout=90s", status=9)
        assert "shop_web" in error_of(result)
        assert last_state(shop) == "failed"


def test_redeploying_a_crashing_service_with_detach_is_not_recorded_as_a_success(shop, crashes):
    for _ in range(2):
        shop.deploy(FILE, "--detach")
        shop.cluster.sleep(90)
        assert last_state(shop) != "succeeded"


def test_a_repeated_deployment_succeeds_once_the_crashes_have_ended(shop, crashes):
    crashes.cancel()
    shop.deploy(FILE, "--timeout=90s")
    assert last_state(shop) == "succeeded"


def test_a_repeated_deployment_says_why_it_waits_and_promises_no_shorter_wait(shop, crashes):
    result = shop.deploy(FILE, "--timeout=90s", status=9)
    assert "shop_web has crashed; waiting to see whether it now stays up" in result.err
    assert "checking for" not in result.err + result.out


def test_a_crashing_service_does_not_fail_the_release_of_another_service(shop, crashes):
    file = {"services": FILE["services"] | {"api": {"image": "app:3"}}}
    assert "warning: shop_web crashed" in shop.deploy(file, "--timeout=90s").err
    assert shop.running_images("api") == ["app:3"]


def test_a_crash_from_before_the_failed_deployment_does_not_delay_its_repetition(shop):
    shop.deploy(FILE)
    shop.cluster.sleep(300)
    [container] = shop.containers("web")
    shop.engine.end(container["Id"], 3)
    shop.cluster.until(lambda: shop.containers("web"))
    file = {"services": FILE["services"] | {"worker": {"image": "late:1"}}}
    shop.deploy(file, "--timeout=10s", status=9)
    shop.cluster.add_images("late:1")
    assert "has crashed" not in shop.deploy(file).err


@pytest.mark.parametrize("crashes", [UP], indirect=True)
def test_a_repeated_up_fails_although_it_records_no_version(shop, crashes):
    versions = len(shop.history())
    assert "shop_web" in error_of(shop.run(UP, 9))
    assert len(shop.history()) == versions


@pytest.mark.parametrize("line", [UP, " ".join((*DEPLOY, "shop"))])
def test_an_unchanged_deployment_fails_by_a_crash_loop_for_which_no_version_is_blamed(shop, line):
    shop.write(FILE)
    shop.run(line)
    shop.cluster.sleep(70)

    def has_failed():
        return any(each.cause == "crash-loop" for each in shop.cluster.world.view.outcomes.values())

    with crashing(shop, until=has_failed):
        shop.cluster.until(lambda: shop.containers("web"))
        assert "keep ending" in error_of(shop.run(line, 9))
    shop.run(line)
    assert shop.history()[-1]["State"] == "succeeded"


def test_an_unchanged_up_does_not_wait_after_an_outage_that_has_ended(shop):
    shop.write(FILE)
    shop.run(UP)
    shop.cluster.sleep(70)
    for _ in range(5):
        [container] = shop.cluster.until(lambda: shop.containers("web"))
        shop.engine.end(container["Id"], 3)
    shop.cluster.sleep(15)
    assert "has crashed" not in shop.run(UP).err


@pytest.mark.parametrize("recovers", [False, True])
@pytest.mark.parametrize("earlier", [{}, {"web": {"image": "app:4"}}])
def test_a_rollback_tries_the_service_for_which_a_later_version_was_blamed(shop, earlier, recovers):
    shop.deploy({"services": GOOD["services"] | earlier})
    shop.deploy({"services": WITH_NEED})
    shop.deploy({"services": WITH_NEED | {"api": {"image": "app:3"}}})
    with crashing(shop) as crashes:
        if recovers:
            crashes.cancel()
        shop.cluster.until(lambda: shop.containers("web"))
        shop.run("stack rollback shop", 0 if recovers else 9)
    if not recovers:
        shop.run("stack rollback shop")
    expected = ["app:1"] if recovers else [each["image"] for each in earlier.values()]
    assert (shop.running_images("api"), shop.running_images("web")) == (["app:2"], expected)


def test_a_release_that_resumes_the_paused_update_of_a_crashing_service_waits_for_it(shop):
    shop.deploy({"services": FILE["services"] | {"web": {"image": "app:4"}}})
    shop.deploy(FILE)
    with crashing(shop):
        shop.cluster.sleep(40)
        result = shop.deploy({"services": FILE["services"] | {"api": {"image": "app:3"}}}, status=9)
        assert "shop_web" in error_of(result)
        assert (last_state(shop), shop.running_images("api")) == ("failed", ["app:3"])


def test_a_release_does_not_wait_for_a_proven_service_whose_version_failed_by_another(shop):
    def deploy(api, replicas, *options, status=0):
        web = FILE["services"]["web"] | {"deploy": {"replicas": replicas}}
        shop.deploy({"services": {"web": web, "api": {"image": api}}}, *options, status=status)

    deploy("crashes:1", 1, status=9)
    deploy("app:2", 1)
    shop.cluster.sleep(240)
    shop.engine.end(shop.containers("web")[0]["Id"], 3)
    shop.cluster.sleep(10)
    deploy("app:3", 2, "--timeout=30s")


def test_a_container_that_has_run_again_and_finished_excuses_no_crash_loop(shop):
    services = GOOD["services"] | {"init": {"image": "completes:1"}}
    for more in ({}, WITH_NEED, WITH_NEED | {"api": {"image": "app:3"}}):
        shop.write({"services": services | more})
        shop.run(UP)
    with crashing(shop):
        assert "shop_web" in shop.history()[0]["Message"]


def test_a_rollback_skips_a_crashing_version_that_was_redeployed_with_atomic(shop, crashes):
    for _ in range(2):
        assert "after 10m" not in shop.deploy(FILE, "--atomic", status=9).err
    crashes.cancel()
    shop.deploy({"services": FILE["services"] | {"web": {"image": "app:3"}}})
    shop.run("stack rollback shop")
    assert shop.services() == ["api"]


def test_a_rollback_right_after_a_failed_atomic_repetition_restores_the_good_version(shop, crashes):
    shop.deploy(FILE, "--atomic", status=9)
    shop.run("stack rollback shop")
    assert shop.services() == ["api"]


def test_the_time_without_power_does_not_count_as_running_without_a_crash(shop, crashes):
    crashes.cancel()
    for container in shop.containers("web"):
        shop.engine.end(container["Id"], 3)
    shop.cluster.until(lambda: shop.containers("web"))
    shop.cluster.sleep(5)
    machine = shop.cluster.machines["n1"]
    machine.power_off()
    shop.cluster.sleep(60)
    machine.power_on()
    shop.cluster.until(lambda: shop.containers("web"), within=60)
    shop.cluster.sleep(2)
    assert "shop_web has crashed" in shop.deploy(FILE, "--timeout=90s").err


@pytest.mark.parametrize("repeats_at", [0, 72])
@pytest.mark.parametrize("fault", ["power_off", "kill"])
@pytest.mark.parametrize("workers", few_of([1, 2], always=[1]))
def test_a_repeated_deployment_fails_across_an_outage_of_the_worker(
    make_cluster, workers, fault, repeats_at
):
    """The task's worker, or only its daemon, is down for 70 s. With two workers, the task moves."""
    shop = Shop(make_cluster(workers=workers))
    on_worker = {"deploy": {"placement": {"constraints": ["node.role == worker"]}}}
    file = {"services": {"web": FILE["services"]["web"] | on_worker}}
    shop.deploy(file)

    async def be_away(worker):
        worker.is_enabled = False
        getattr(worker, fault)()
        await trio.sleep(70)
        worker.power_on()

    with crashing(shop):
        shop.cluster.until(lambda: shop.containers("web"))
        shop.cluster.sleep(5)
        [worker] = [each for each in shop.cluster.machines.values() if each.engine.running()]
        shop.cluster.world.nursery.start_soon(be_away, worker)
        shop.cluster.sleep(repeats_at)
        assert "non-zero exit (3)" in error_of(shop.deploy(file, status=9))
        assert last_state(shop) == "failed"


def test_a_label_set_by_hand_does_not_make_a_crashing_version_one_to_roll_back_to(shop, crashes):
    shop.cluster.sleep(70)
    shop.cluster.until(lambda: not shop.containers("web"))
    shop.cluster.until(lambda: shop.containers("web"))
    shop.run("service update -d --label-add owner=ann shop_web")
    shop.cluster.sleep(100)
    versions = shop.cluster.world.view.deployments["shop"]
    assert [each.state.value for each in versions] == ["succeeded", "failed", "failed"]
