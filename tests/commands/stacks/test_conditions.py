"""``depends_on`` and one-time services of a Compose file."""

import pytest

DB = {
    "serving": "image: 'app:1'",
    "healthy": "image: 'app:1', healthcheck: {test: check, interval: 1s}",
    "starting": "image: 'deaf:1', healthcheck: {test: check, interval: 1h}",
    "unhealthy": "image: 'deaf:1', healthcheck: {test: check, interval: 1s, retries: 1}",
    "failing": "image: 'crashes:1', healthcheck: {test: check}",
    "ending": "image: 'completes:1', healthcheck: {test: check}",
    "pulling": "image: 'reg.test/db:1'",
}


@pytest.fixture(params=["leader", "older managers"])
def up(shop, request):
    """Deploys db and other services, and gives those that are not waited for time to start."""

    def up(db, *others, status=0):
        lines = (f"db: {{{DB[db]}}}", *others)
        text = "services:\n" + "".join(f"  {line}\n" for line in lines)
        result = shop.deploy(text, "--as-compose", "--detach", "--timeout=6s", status=status)
        shop.cluster.sleep(8)
        return result

    shop.cluster.world.registry.push("reg.test/db:1")
    shop.cluster.world.registry.delays["reg.test"] = 7
    if request.param == "older managers":
        shop.refuse_plans()
    return up


def needs_db(condition, more="", name="web"):
    needs = f"{{db: {{condition: service_{condition}, {more}}}}}"
    return f"{name}: {{image: 'app:1', depends_on: {needs}}}"


@pytest.mark.parametrize(
    ("condition", "db", "error"),
    [
        ("started", "starting", ""),
        ("started", "pulling", "within 6 s"),
        ("healthy", "healthy", ""),
        ("healthy", "starting", "within 6 s"),
        ("healthy", "unhealthy", "is unhealthy; shop_web depends on it"),
        ("healthy", "ending", "has ended"),
        ("completed_successfully", "ending", ""),
        ("completed_successfully", "serving", "within 6 s"),
        ("completed_successfully", "failing", "shop_web depends on it and was not changed"),
    ],
)
def test_a_service_starts_only_when_its_depends_on_condition_is_met(shop, up, condition, db, error):
    said = up(db, needs_db(condition), status=9 if error else 0).err
    assert error in said
    assert ("error: shop_db" in said) == bool(error)
    assert shop.services() == (["db"] if error else ["db", "web"])
    assert ("web" in shop.running()) == (not error)


@pytest.mark.parametrize("db", ["unhealthy", "failing", "ending"])
def test_a_dependency_counts_as_started_even_if_it_has_failed_or_ended_since(shop, db):
    """The slow pull of another dependency keeps web waiting until db has failed or ended."""
    shop.cluster.world.registry.push("reg.test/db:1")
    shop.cluster.world.registry.delays["reg.test"] = 7
    web = "web: {image: 'app:1', depends_on: [db, slow]}"
    text = f"services: {{db: {{{DB[db]}}}, slow: {{{DB['pulling']}}}, {web}}}"
    shop.deploy(text, "--as-compose", "--detach", "--timeout=20s")
    shop.cluster.until(lambda: "web" in shop.running())


@pytest.mark.parametrize("db", ["unhealthy", "failing", "ending"])
def test_with_older_managers_a_command_that_missed_the_start_of_a_dependency_goes_on(shop, db):
    shop.refuse_plans()
    text = f"services: {{db: {{{DB[db]}}}, {needs_db('started')}}}"
    command = shop.start_deploying(text, "--as-compose", "--detach")
    shop.engine.on_create = command.suspend
    shop.cluster.sleep(5)
    shop.engine.on_create = None
    command.resume()
    assert shop.cluster.finish(command).status == 0, command.err
    shop.cluster.until(lambda: "web" in shop.running())


@pytest.mark.parametrize("db", ["unhealthy", "failing"])
def test_a_dependency_that_is_not_required_may_fail(shop, up, db):
    assert "started without it: shop_web" in up(db, needs_db("healthy", "required: false")).err
    assert shop.take_starts() == ["db", "web"]


def test_as_compose_is_refused_by_an_older_manager_before_any_service_is_created(shop, up):
    shop.claim_version("0.4.0")
    assert "older release" in up("serving", status=1).err
    assert shop.services() == []


def test_a_service_waits_only_for_its_own_depends_on_conditions(shop, up):
    later = "later: {image: 'app:1', depends_on: [helper]}"
    up("starting", needs_db("healthy"), needs_db("started", name="helper"), later, status=9)
    assert shop.take_starts() == ["db", "helper", "later"]


@pytest.mark.parametrize(("db", "runs"), [("ending", 2), ("failing", 2), ("unhealthy", 1)])
def test_the_next_deployment_starts_an_unchanged_service_again_only_if_it_has_ended(
    shop, up, db, runs
):
    up(db)
    assert ("runs again" if runs == 2 else "unchanged") in up(db).err
    assert shop.take_starts() == ["db"] * runs


@pytest.mark.parametrize(
    ("db", "status", "starts"), [("ending", 0, ["db", "web", "db"]), ("serving", 9, ["db"])]
)
def test_the_next_deployment_does_not_interrupt_a_job(shop, up, db, status, starts):
    for _ in range(2):
        up(db, needs_db("completed_successfully"), status=status)
    assert shop.take_events() == [f"start {name}" for name in starts]


def test_a_service_restarts_with_a_dependency_only_with_restart_true(shop, up):
    others = (needs_db("started", "restart: true"), needs_db("started", name="other"))
    up("serving", *others)
    shop.take_events()
    up("serving", *others)
    assert shop.take_events() == []
    up("healthy", *others)
    assert shop.take_starts() == ["db", "web"]
