"""stack history, stack rollback and --atomic: the command line against the real API and leader."""

import json
import re
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.http.transports import listening
from swarmlet.api.server import Api
from swarmlet.cli.service.convergence import fetch_all_progress, fetch_progress
from swarmlet.cli.stacks import rollback
from swarmlet.cli.stacks.deployment import RecordedDeployment
from swarmlet.client.api import Client, RemoteError
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.objects import ARCHIVE_PLUGIN
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import DeleteSecret

from tests.fakes.backend import FakeBackend
from tests.fakes.stacks import StackWorld, member
from tests.unit.cli.conftest import Cli, Result

STACK = """
x-swarmlet: {atomic: %(atomic)s}
services:
  migrate: {image: "%(migrate)s", deploy: {mode: replicated-job}}
  web:
    image: "%(web)s"
    secrets: [key]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {failure_action: rollback}, labels: {%(labels)s}}
  worker: {image: "%(worker)s"}
secrets:
  key: {content: "for %(worker)s"}
"""
FIRST = {"atomic": "false", "migrate": "done:1", "web": "app:1", "worker": "app:1", "labels": ""}


class Cluster(FakeBackend):
    """A manager whose leader and agents take a step whenever the command line sleeps."""

    def __init__(self, folder: Path) -> None:
        self.world = StackWorld()
        super().__init__()
        self.store.format = self.world.store.format
        self.world.store = self.store
        for node in list(self.store.nodes()):  # they run this release
            description = replace(node.description, plugins=(ARCHIVE_PLUGIN,))
            self.world.nodes(replace(node, description=description))
        self.folder = folder
        self.cli = Cli(folder / "api.sock")
        self.cli._sleep = self._sleep
        self.interrupts = False

    def now(self) -> Instant:
        return self.world.now

    def _sleep(self, _seconds: float) -> None:
        if self.interrupts:
            raise KeyboardInterrupt
        self.cli.now += 1
        assert self.cli.now < 3000
        trio.from_thread.run_sync(self.world.tick)

    async def run(self, *words: str) -> Result:
        return await trio.to_thread.run_sync(partial(self.cli, "stack", *words))

    async def deploy(self, *options: str, **values: str) -> Result:
        file = self.folder / "shop.yml"
        file.write_text(STACK % (FIRST | values))
        return await self.run("deploy", "--resolve-image=never", "-c", str(file), *options, "shop")


@contextmanager
def served_cluster(tmp_path, nursery):
    cluster = Cluster(tmp_path)
    api = Api(
        cluster, EngineHttpClient(unix_connector(tmp_path / "no-engine.sock")), FEATURE_ROUTES
    )
    with listening(tmp_path / "api.sock") as listener:
        nursery.start_soon(api.http.serve, listener)
        yield cluster
        nursery.cancel_scope.cancel()


@pytest.fixture
async def cluster(tmp_path, nursery):
    with served_cluster(tmp_path, nursery) as cluster:
        first = await cluster.deploy()
        assert first.status == 0, first.err
        yield cluster


def error_of(result: Result) -> str:
    return result.err[result.err.index("error:") :]


async def test_failed_deploy_names_the_updated_services_and_a_working_rollback_command(cluster):
    for _ in range(2):
        failed = await cluster.deploy(migrate="done:2", web="bad", worker="app:2")
        assert failed.status == 9
        assert "now:  shop_worker stays changed" in error_of(failed)
    command = re.search(r"swarmlet stack (rollback [^(]*)\(data and finished", error_of(failed))
    assert command is not None
    undone = await cluster.run(*command[1].split())
    assert undone.status == 0, undone.err
    assert "service shop_worker  is rolled back: image app:2 → app:1" in undone.err
    assert "never rolled back, so the work of shop_migrate stays" in undone.err
    images = {"shop_migrate": "done:2", "shop_web": "app:1", "shop_worker": "app:1"}
    assert cluster.world.images() == images


@pytest.mark.parametrize(
    ("options", "in_file", "worker"),
    [(["--atomic"], "false", "app:1"), ([], "true", "app:1"), (["--no-atomic"], "true", "app:2")],
)
async def test_atomic_comes_from_the_option_or_else_from_the_file(
    cluster, options, in_file, worker
):
    failed = await cluster.deploy(*options, atomic=in_file, web="bad", worker="app:2")
    assert failed.status == 9
    assert cluster.world.running_images("shop_worker") == [worker]
    assert ("shop is back at version 1" in error_of(failed)) == (worker == "app:1")
    assert "never rolled back" in error_of(failed)


async def test_failed_migration_rolls_back_the_rest_of_an_atomic_deployment(cluster):
    failed = await cluster.deploy("--atomic", migrate="bad", web="app:2", worker="app:2")
    assert failed.status == 9
    assert error_of(failed).startswith("error: shop_migrate")
    assert cluster.world.images()["shop_web"] == cluster.world.images()["shop_worker"] == "app:1"


async def test_an_atomic_rollback_warns_that_a_routes_allow_list_stays(cluster):
    route = "swarmlet.http.hosts: a.test, swarmlet.http.port: '80'"
    assert (await cluster.deploy(labels=route)).status == 0
    guarded = f"{route}, swarmlet.http.allow: '::1'"
    failed = await cluster.deploy("--atomic", labels=guarded, worker="bad")
    assert "warning: a.test stays guarded by swarmlet.http.allow" in failed.err
    assert "a.test is no longer guarded" in (await cluster.run("rollback", "--to=2", "shop")).err


@pytest.mark.parametrize("is_older", [False, True])
async def test_a_kept_guard_is_known_by_its_field_or_by_an_older_managers_text(
    cluster, monkeypatch, is_older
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
    route = "swarmlet.http.hosts: a.test, swarmlet.http.port: '80'"
    await cluster.deploy(labels=route)
    failed = await cluster.deploy(
        "--atomic", labels=f"{route}, swarmlet.http.allow: '::1'", worker="bad"
    )
    assert "warning: a.test stays guarded by swarmlet.http.allow\n" in failed.err


async def test_a_command_that_gives_up_records_the_service_that_it_waited_for(cluster):
    await cluster.deploy("--timeout=5s", migrate="endless")
    assert cluster.world.history[-1].failed_service == "shop_migrate"


async def test_slow_dependency_is_not_mistaken_for_a_disconnected_client(cluster):
    failed = await cluster.deploy("--atomic", "--timeout=2m", migrate="endless", worker="app:2")
    assert "shop_migrate did not converge within 120 s" in error_of(failed)


async def test_refused_service_rolls_back_the_rest_of_an_atomic_deployment(cluster):
    labels = "swarmlet.privileged: 'true'"
    failed = await cluster.deploy("--atomic", worker="app:2", labels=labels)
    assert failed.status == 7
    assert "shop is back at version 1" in error_of(failed)
    assert cluster.world.running_images("shop_worker") == ["app:1"]


async def test_interrupt_before_all_services_are_sent_rolls_back_an_atomic_deployment(cluster):
    cluster.interrupts = True
    interrupted = await cluster.deploy("--atomic", web="app:2", worker="app:2")
    assert "the cluster takes the deployment back\n" in interrupted.err
    cluster.world.tick(20)
    assert cluster.world.running_images("shop_worker") == ["app:1"]


async def test_default_deploy_timeout_does_not_abort_a_long_canary_release(cluster):
    labels = "swarmlet.update.steps: '50%:1h,100%'"
    left = await cluster.deploy("--atomic", web="app:2", labels=labels)
    assert "the release goes on" in error_of(left)
    assert cluster.world.states()[-1] == "converging"


async def test_error_of_a_failed_canary_release_names_its_step(cluster):
    failed = await cluster.deploy(web="bad", labels="swarmlet.update.steps: '50%:1h,100%'")
    assert "the update was rolled back in step 1 of 1 (50%)" in error_of(failed)


async def test_the_history_says_who_changed_what_and_how_it_ended(cluster):
    await cluster.deploy("--atomic", web="bad", worker="app:2")
    rows = (
        await cluster.run(
            "history", "--format={{.Version}}|{{.Result}} {{.Reason}}|{{.Changes}}", "shop"
        )
    ).out
    undo, failed, first = (row.split("|") for row in rows.splitlines())
    assert undo == ["3", "succeeded ", "rollback to 1; shop_worker: image app:2 → app:1"]
    assert failed[1].startswith("failed shop_web: update rolled back")
    assert "shop_web: image app:1 → bad, Secrets" in failed[2]
    assert first == ["1", "succeeded ", "shop_migrate, shop_worker, shop_web: created"]
    details = (await cluster.run("history", "--diff", "3", "shop")).out
    assert "by the cluster, rollback to 1: succeeded" in details
    assert '+ "app:1"' in details
    oldest = json.loads(
        (await cluster.run("history", "--format=json", "shop")).out.splitlines()[-1]
    )
    assert oldest["Author"]["User"]


async def test_stack_rollback_can_use_old_secrets_and_is_refused_once_they_are_removed(cluster):
    (first,) = cluster.store.secrets.all()
    for number in "234":
        await cluster.deploy(worker=f"app:{number}")
    assert (await cluster.run("rollback", "--to=1", "--dry-run", "shop")).status == 0
    cluster.apply(DeleteSecret(id=first.id))
    index = cluster.store.index
    for options in ([], ["--dry-run"]):
        refused = await cluster.run("rollback", "--to=1", *options, "shop")
        assert f"shop_web: the secret {first.spec.name} was removed" in error_of(refused)
    assert cluster.store.index == index


async def test_failed_stack_rollback_exits_with_9(cluster):
    await cluster.deploy(worker="app:2")
    cluster.world.fates["app:1"] = cluster.world.fates["bad"]
    failed = await cluster.run("rollback", "shop")
    assert failed.status == 9
    assert "shop did not return to version 1" in error_of(failed)


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        (["rollback", "shop"], 1, "stack shop has no earlier version"),
        (["rollback", "--to=7", "shop"], 3, "version 7 of stack shop is not in its history"),
        (["rollback", "--to=1", "shop"], 0, "as in version 1 already"),
        (["rollback", "other"], 3, "there is no stack other"),
        (["history", "other"], 3, "there is no stack other"),
    ],
)
async def test_a_rollback_without_a_version_to_go_to_changes_nothing(
    cluster, words, status, message
):
    index = cluster.store.index
    result = await cluster.run(*words)
    assert (result.status, cluster.store.index) == (status, index)
    assert message in result.err


async def test_managers_of_an_older_release_refuse_only_an_atomic_deployment(cluster, monkeypatch):
    monkeypatch.setattr("swarmlet.features.stacks.feature.formats", SimpleNamespace(V0_3=99))
    refused = await cluster.deploy("--atomic", worker="app:2")
    assert "--no-atomic" in error_of(refused)
    assert cluster.world.images()["shop_worker"] == "app:1"
    failed = await cluster.deploy(web="bad", worker="app:2")
    assert "to undo that: swarmlet service rollback shop_worker\n" in error_of(failed)
    assert "upgrade swarmlet on all managers" in error_of(await cluster.run("rollback", "shop"))


@pytest.mark.parametrize("detach", [[], ["--detach"]])
@pytest.mark.parametrize("web", ["bad", "app:2"])
async def test_an_atomic_deployment_prunes_only_when_it_has_succeeded(cluster, detach, web):
    cluster.world.deploy(member("shop_db"))
    await cluster.deploy("--atomic", "--prune", *detach, web=web)
    cluster.world.conclude()
    assert (cluster.store.service("shop_db") is not None) == (web == "bad")


async def test_unchanged_services_cost_no_request_of_their_own(cluster):
    file = cluster.folder / "ten.yml"
    file.write_text(json.dumps({"services": {f"s{n}": {"image": "app:1"} for n in range(10)}}))
    words = ("deploy", "--resolve-image=never", "-c", str(file), "ten")
    assert (await cluster.run(*words)).status == 0
    with mock.patch.object(Client, "call", autospec=True, side_effect=Client.call) as call:
        again = await cluster.run(*words)
    assert again.err.count("  unchanged") == again.err.count("1/1 converged") == 10
    assert call.call_count == 10


async def test_one_list_has_the_same_progress_as_a_request_for_each_service(cluster):
    await cluster.deploy(worker="bad")
    client = Client(cluster.cli.socket)
    ids = sorted((service.id for service in cluster.store.services()), reverse=True)
    singly = await trio.to_thread.run_sync(lambda: [fetch_progress(client, i) for i in ids])
    assert any(progress.problems for _, progress in singly)
    assert await trio.to_thread.run_sync(list, fetch_all_progress(client, ids)) == singly
    with pytest.raises(RemoteError, match="gone"):
        await trio.to_thread.run_sync(list, fetch_all_progress(client, [*ids, "gone"]))


@pytest.mark.parametrize(("option", "status"), [("--no-atomic", 0), ("--atomic", 9)])
async def test_a_deployment_says_that_another_began_just_before_its_end(
    cluster, monkeypatch, option, status
):
    mark_succeeded = RecordedDeployment.mark_succeeded

    def after_another(record: RecordedDeployment) -> None:
        trio.from_thread.run_sync(cluster.world.begin)
        mark_succeeded(record)

    monkeypatch.setattr(RecordedDeployment, "mark_succeeded", after_another)
    result = await cluster.deploy(option)
    assert result.status == status
    assert "somebody else changed shop during this deployment" in result.err
