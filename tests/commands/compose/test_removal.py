"""The leader carries out ``down`` and ``stack rm``, also beside the commands of others."""

import pytest
from swarmlet.control.stacks.cleanup import CONSENT, require_consent
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.removal import remove_from
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.stack_plans import Plan, PlanKind
from swarmlet.state.plans import open_plans, running_plan

from tests.commands.outages import refusing, restart_daemon
from tests.sim.cluster.users import service_spec

FILE = """
services:
  db: {image: "db:17", restart: always, volumes: [%s], configs: [site]}
configs: {site: {content: first}}
volumes: {data: {}, more: {}}
"""


@pytest.fixture
def deployed(shop, compose):
    """A database that needs nine seconds to stop."""
    shop.write(FILE % "data:/data")
    compose("up -d")
    shop.engine.shutdown_seconds = (9, 9)


def begin(shop, line, **options):
    command = shop.cluster.start(*line.split(), **options)
    shop.cluster.until(lambda: running_plan(shop.cluster.world.view, "shop"))
    return command


def await_end(shop):
    shop.cluster.until(lambda: not open_plans(shop.cluster.world.view, "shop"))


@pytest.mark.usefixtures("deployed")
def test_a_new_leader_finishes_the_removal_of_a_killed_command(shop):
    begin(shop, "compose down -v --yes").kill()
    restart_daemon(shop.cluster)
    shop.cluster.until(shop.cluster.world.leader)
    await_end(shop)
    assert (shop.services(), shop.names("configs"), shop.engine.volumes) == ([], [], {})
    assert "shop_default" not in shop.names("networks")
    assert "shop" not in shop.cluster.world.view.deployments


@pytest.mark.usefixtures("running")
def test_an_up_waits_for_a_removal_and_keeps_its_images(shop):
    shop.engine.shutdown_seconds = (9, 9)
    images = shop.images()
    shop.move_tag("db:17", "2")
    up = shop.hold_before_its_first_change("compose", "up", "-d")
    down = begin(shop, "compose down")
    up.resume()
    result = shop.cluster.finish(up)
    assert (result.status, "waiting for the removal" in result.err) == (0, True), result.err
    assert shop.cluster.finish(down).status == 0
    assert (shop.running(), shop.images()) == (["db", "web"], images)


def test_down_also_removes_a_service_that_the_interrupted_deployment_has_just_created(shop):
    shop.write("""
        services:
          db: {image: "db:17", healthcheck: {test: check, interval: 5s}}
          web: {image: "app:latest", depends_on: {db: {condition: service_healthy}}}
    """)
    up = begin(shop, "compose up -d --wait")
    removal = shop.hold_before_its_first_change("stack", "rm", "--yes", "shop")
    assert shop.services() == ["db"]
    shop.cluster.until(lambda: "web" in shop.services())
    removal.resume()
    assert [shop.cluster.finish(each).status for each in (removal, up)] == [0, 9]
    assert shop.services() == []


@pytest.mark.usefixtures("deployed")
def test_a_partial_removal_waits_and_spares_a_volume_that_its_user_has_not_confirmed(shop, compose):
    shop.write(FILE % "data:/data, more:/more")
    down = shop.cluster.start("compose", "down", "-v", "--yes", "db", on_request=hold_at_turns)
    shop.cluster.until(lambda: "removes data" in down.err)
    up = begin(shop, "compose up -d")
    down.resume()
    assert [shop.cluster.finish(each).status for each in (up, down)] == [0, 0]
    assert (shop.services(), [*shop.engine.volumes]) == ([], ["shop_more"])


def hold_at_turns(command, request):
    """Suspend a removal between its question and its place in line."""
    if (
        request.path.endswith("/plans")
        and "removes data" in command.err
        and "waiting" not in command.err
    ):
        command.suspend()


@pytest.mark.usefixtures("deployed")
@pytest.mark.parametrize(
    ("line", "reason"),
    [("compose down -v --yes", "deployed shop again"), ("compose down -v --yes db", "shop_new")],
)
def test_a_removal_spares_the_data_of_what_dockers_client_deploys_meanwhile(shop, line, reason):
    down = begin(shop, line)
    spec = service_spec("shop_new", "app:1", Labels={STACK_LABEL: "shop"})
    spec["Mode"] = {"Replicated": {"Replicas": 0}}
    mount = {"Type": "volume", "Source": "shop_data", "Target": "/data"}
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = [mount]
    shop.cluster.post("/services/create", spec)
    result = shop.cluster.finish(down)
    assert (result.status, [*shop.engine.volumes]) == (1, ["shop_data"])
    assert reason in result.err


@pytest.mark.usefixtures("deployed")
def test_down_deletes_the_record_of_a_volume_although_the_nodes_reply_was_lost(
    shop, compose, monkeypatch
):
    async def lose_first_answer(*arguments, **options):
        had_data = "shop_data" in shop.engine.volumes
        await remove_from(*arguments, **options)
        if had_data:
            raise FailedPrecondition("the connection was lost")

    monkeypatch.setattr("swarmlet.features.volumes.removal.remove_from", lose_first_answer)
    shop.cluster.until(lambda: shop.cluster.world.view.volumes.get("shop_data"))
    compose("down -v --yes")
    assert shop.cluster.world.view.volumes.get("shop_data") is None


def test_a_volume_is_not_deleted_after_the_removal_of_its_stack_was_cancelled(shop, compose):
    shop.engine.create_volume("shop_data", {STACK_LABEL: "shop"})
    with refusing(shop.engine, "DELETE /volumes/shop_data", "it is in use"):
        removal = begin(shop, "stack rm --yes --volumes shop")
        assert "is removing volumes" in compose("up -d --replace", 1).err
        plan = running_plan(shop.cluster.world.view, "shop")
        shop.cluster.post(f"/swarmlet/stacks/shop/plans/{plan.id}/cancel")
    assert shop.cluster.finish(removal).status == 9
    shop.cluster.sleep(5)
    assert "shop_data" in shop.engine.volumes


def test_a_removal_keeps_the_volumes_if_it_is_too_old_or_the_cluster_was_restored_since():
    plan = Plan(id="p", kind=PlanKind.REMOVAL, generation=1)
    require_consent(plan, 1, CONSENT)
    for generation, now in [(2, 0), (1, CONSENT + 1)]:
        with pytest.raises(FailedPrecondition, match="the volumes stay"):
            require_consent(plan, generation, now)


@pytest.mark.usefixtures("deployed")
def test_the_leader_spares_the_volumes_of_a_removal_that_was_confirmed_too_long_ago(
    shop, compose, monkeypatch
):
    monkeypatch.setattr("swarmlet.control.stacks.cleanup.CONSENT", 1)
    assert "the volumes stay" in compose("down -v --yes", 1).err
    assert "shop_data" in shop.engine.volumes


@pytest.mark.usefixtures("deployed")
def test_with_older_managers_the_command_removes_everything_itself(shop, compose):
    shop.refuse_plans()
    compose("down -v --yes")
    assert (shop.services(), shop.names("configs"), shop.engine.volumes) == ([], [], {})
