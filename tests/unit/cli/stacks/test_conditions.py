"""``depends_on`` and one-time services of a Compose file, against a fake daemon."""

import copy

import pytest
from swarmlet import __version__

from tests.fakes import swarm

SERVING = {"State": "running", "Converged": True, "RunningTasks": 1, "UpdatedTasks": 1}
STARTING = {"State": "starting", "OtherTasks": {"starting": 1}}
PULLING = {"State": "starting", "OtherTasks": {"preparing": 1}}


def slot(cause, state):
    fields = {"Cause": cause, "Task": "db.1", "TaskID": "t", "TaskState": state}
    return [fields | {"Node": "n1", "Message": "it says no", "Times": 1}]


UNHEALTHY = STARTING | {"FailingChecks": slot("unhealthy", "starting")}
ENDED = {"State": "ended", "Converged": True, "Reasons": slot("ended", "complete")}
FAILED = {"State": "failed", "Reasons": slot("failed", "failed"), "Verdict": {"Failure": "failed"}}
WORKING = {"State": "running", "RunningTasks": 1, "OtherTasks": {"running": 1}}
COMPLETE = {"State": "complete", "Converged": True, "CompletedTasks": 1}


class Shop:
    """The stack's services in a fake daemon, which reports the given ``health`` of each."""

    def __init__(self, api, cli, folder):
        self.health, self.written, self._services = {}, [], {}
        self._api, self._cli, self._file = api, cli, folder / "compose.yml"
        api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": __version__}]})
        api.on("GET /services", lambda _: list(map(self._shown, self._services)))
        api.on("POST /services/create", lambda request: (201, self._write(request.body)))

    def _write(self, spec):
        name = spec["Name"].removeprefix("shop_")
        service = swarm.service(spec["Name"]) | {"Spec": copy.deepcopy(spec)}
        self._services[name] = service
        self.written.append(name)
        self._api.on(f"GET /services/{service['ID']}", lambda _: self._shown(name))
        self._api.on(f"POST /services/{service['ID']}/update", lambda r: self._write(r.body))
        return {"ID": service["ID"]}

    def _shown(self, name):
        health = {"DesiredTasks": 1, "Verdict": {}} | self.health.get(name, SERVING)
        return self._services[name] | {"Health": health}

    def up(self, *services):
        self.written.clear()
        self._file.write_text("services:\n" + "".join(f"  {line}\n" for line in services))
        options = ("--as-compose", "--detach", "--resolve-image=never", "--timeout=20s")
        return self._cli("stack", "deploy", *options, "-c", str(self._file), "shop")


@pytest.fixture
def shop(api, cli, tmp_path):
    return Shop(api, cli, tmp_path)


DB = "db: {image: a}"


def needs_db(condition, more="", name="web"):
    return f"{name}: {{image: a, depends_on: {{db: {{condition: service_{condition}, {more}}}}}}}"


@pytest.mark.parametrize(
    ("condition", "health", "error"),
    [
        ("started", STARTING, ""),
        ("started", UNHEALTHY, ""),
        ("started", FAILED, ""),
        ("started", ENDED, ""),
        ("started", PULLING, "within 20 s"),
        ("healthy", SERVING, ""),
        ("healthy", STARTING, "within 20 s"),
        ("healthy", UNHEALTHY, "shop_db is unhealthy; shop_web depends on it"),
        ("healthy", ENDED, "shop_db has ended"),
        ("completed_successfully", COMPLETE, ""),
        ("completed_successfully", WORKING, "within 20 s"),
        ("completed_successfully", FAILED, "shop_web depends on it and was not changed"),
    ],
)
def test_a_service_is_sent_when_its_condition_holds(shop, condition, health, error):
    shop.health["db"] = health
    result = shop.up(DB, needs_db(condition))
    assert (result.status, shop.written) == ((9, ["db"]) if error else (0, ["db", "web"]))
    assert error in result.err


@pytest.mark.parametrize("health", [UNHEALTHY, FAILED])
def test_a_dependency_that_is_not_required_may_fail(shop, health):
    shop.health["db"] = health
    result = shop.up(DB, needs_db("healthy", "required: false"))
    assert (result.status, shop.written) == (0, ["db", "web"])
    assert "started without it: shop_web" in result.err


def test_an_older_manager_gets_nothing(shop, api):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.4.0"}]})
    assert "older release" in shop.up(DB).err
    assert not shop.written


def test_no_service_waits_for_the_condition_of_another(shop):
    shop.health["db"] = STARTING
    later = "later: {image: a, depends_on: [helper]}"
    shop.up(DB, needs_db("healthy"), needs_db("started", name="helper"), later)
    assert shop.written == ["db", "helper", "later"]


@pytest.mark.parametrize(("health", "again"), [(ENDED, True), (FAILED, True), (UNHEALTHY, False)])
def test_the_next_deployment_runs_only_what_has_ended(shop, health, again):
    shop.up(DB)
    shop.health["db"] = health
    result = shop.up(DB)
    assert shop.written == ["db"] * again
    assert ("runs again" if again else "unchanged") in result.err


@pytest.mark.parametrize(("health", "again"), [(COMPLETE, True), (WORKING, False)])
def test_the_next_deployment_does_not_interrupt_a_job(shop, health, again):
    shop.health["db"] = health
    for _ in range(2):
        shop.up(DB, needs_db("completed_successfully"))
    assert shop.written == ["db"] * again


def test_a_service_restarts_with_a_dependency_only_if_it_says_so(shop):
    others = (needs_db("started", "restart: true"), needs_db("started", name="other"))
    shop.up(DB, *others)
    shop.up(DB, *others)
    assert not shop.written
    shop.up("db: {image: b}", *others)
    assert shop.written == ["db", "web"]
