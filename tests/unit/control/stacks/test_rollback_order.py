"""A rollback follows ``depends_on``, and still comes to its end."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.services import _way_out_of_pause
from swarmlet.control.stacks.rollback_plan import SLOW_DEPENDENCY
from swarmlet.control.stacks.turns import unfinished_version
from swarmlet.control.work.remainders import find_remainder
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Mount
from swarmlet.runtime.clock import SECOND

from tests.fakes.stacks import StackWorld, member

NEEDS_DB = {DEPENDS_ON.name: "db:service_healthy"}
FIRST = {"shop_app": "app:1", "shop_db": "db:1"}


def rolling_back(db_fate, *, first_labels=NEEDS_DB, db_labels=()):
    world = StackWorld()
    for version, labels in enumerate((first_labels, NEEDS_DB), 1):
        world.deploy(
            member("shop_app", f"app:{version}", labels=labels),
            member("shop_db", f"db:{version}", labels=dict(db_labels)),
        )
    world.fates["db:1"] = db_fate
    world.start_rollback()
    world.tick(10)
    return world


@pytest.mark.parametrize("first_labels", [NEEDS_DB, {}], ids=["labelled", "before the label"])
def test_a_service_is_rolled_back_only_after_its_rolled_back_dependency_is_up(first_labels):
    world = rolling_back(TaskState.STARTING, first_labels=first_labels)
    assert world.images() == {"shop_app": "app:2", "shop_db": "db:1"}
    del world.fates["db:1"]
    world.elect()
    world.conclude()
    assert (world.images(), world.states()[-1]) == (FIRST, "succeeded")


def test_a_rollback_restores_all_services_although_a_dependency_fails():
    world = rolling_back(TaskState.FAILED)
    assert (world.images(), world.states()[-1]) == (FIRST, "failed")
    advice = _way_out_of_pause(world.store, world.named("shop_db"))
    assert advice.endswith("then run swarmlet stack rollback --to VERSION shop")


def test_a_dependency_that_never_comes_up_holds_a_rollback_for_a_limited_time():
    world = rolling_back(TaskState.STARTING)
    assert world.images()["shop_app"] == "app:2"
    world.pass_time(SLOW_DEPENDENCY // SECOND)
    world.tick()
    assert world.images() == FIRST


def test_circular_dependencies_do_not_block_a_rollback():
    world = rolling_back(TaskState.STARTING, db_labels={DEPENDS_ON.name: "app:service_healthy"})
    assert world.images() == FIRST


def test_a_new_database_is_not_removed_under_a_running_job():
    world = StackWorld()
    world.deploy(member("shop_app"))
    world.send(member("shop_db"), member("shop_seed", "long:1", job=True, labels=NEEDS_DB))
    world.tick(3)
    world.start_rollback()
    world.tick(10)
    assert world.running_images("shop_seed") == ["long:1"]
    assert "shop_db" in world.images()
    world.report(world.running("shop_seed")[0].id, TaskState.COMPLETE)
    world.conclude()
    assert "shop_db" not in world.images()


# --- a renamed service with a volume ---


NEEDS_POSTGRES = {DEPENDS_ON.name: "postgres:service_healthy"}


def database(name, image="db:1", replicas=1):
    service = member(name, image, replicas=replicas)
    template = service.spec.task_template
    mounts = (Mount(type="volume", source="shop_data", target="/data"),)
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, task_template=template))


def conclude_with_one_database(world):
    for _ in range(100):
        world.tick()
        databases = (s for s in world.store.services() if s.spec.task_template.container.mounts)
        assert sum(service.spec.replicas for service in databases) <= 1
    assert not world.history[-1].state.is_open


@pytest.mark.parametrize("is_pruned", [True, False], ids=["pruned", "scaled to 0"])
def test_the_rollback_of_a_rename_never_has_two_databases_on_one_volume(is_pruned):
    world = StackWorld()
    world.deploy(database("shop_db"))
    if is_pruned:
        world.deploy(database("shop_postgres"), prune=("shop_db",))
    else:
        world.deploy(database("shop_db", replicas=0), database("shop_postgres"))
    world.start_rollback()
    conclude_with_one_database(world)
    assert (world.images(), world.states()[-1]) == ({"shop_db": "db:1"}, "succeeded")
    assert world.running_images("shop_db") == ["db:1"]


def test_a_new_service_that_already_shares_a_volume_is_still_removed_last():
    world = StackWorld()
    world.deploy(database("shop_app"))
    world.deploy(database("shop_app", "db:2"), database("shop_worker"))
    world.start_rollback()
    world.tick()
    assert world.images() == {"shop_app": "db:1", "shop_worker": "db:1"}


def renamed_with_a_running_job():
    world = StackWorld()
    world.deploy(database("shop_db"), member("shop_app"))
    seed = member("shop_seed", "long:1", job=True, labels=NEEDS_POSTGRES)
    world.send(database("shop_postgres"), member("shop_app"), seed, prune=("shop_db",))
    world.tick(3)
    world.start_rollback()
    world.tick(10)
    assert world.images().keys() == {"shop_postgres", "shop_app", "shop_seed"}
    return world


def test_the_rollback_of_a_rename_waits_for_a_job_that_needs_the_new_name():
    world = renamed_with_a_running_job()
    world.report(world.running("shop_seed")[0].id, TaskState.COMPLETE)
    conclude_with_one_database(world)
    assert world.running_images("shop_db") == ["db:1"]


def test_the_rollback_of_a_rename_fails_if_somebody_has_changed_the_new_service():
    world = renamed_with_a_running_job()
    world.write(database("shop_postgres", "db:2"))
    world.report(world.running("shop_seed")[0].id, TaskState.COMPLETE)
    conclude_with_one_database(world)
    assert world.running_images("shop_postgres") == ["db:2"]
    assert "would write to the volume of shop_postgres" in world.history[2].message


# --- writes of others during a rollback ---


def waiting_for_db():
    """A rollback that has taken db back, and has app and mail to write and cache to remove."""
    world = StackWorld()
    for version, added in ((1, []), (2, [member("shop_cache")])):
        clients = (member(f"shop_{n}", f"app:{version}", labels=NEEDS_DB) for n in ("app", "mail"))
        world.deploy(member("shop_db", f"db:{version}"), *clients, *added)
    world.fates["db:1"] = TaskState.STARTING
    world.start_rollback()
    world.tick(3)
    del world.fates["db:1"]
    return world


def test_a_rollback_goes_on_for_the_services_that_nobody_has_updated():
    world = waiting_for_db()
    world.write(member("shop_mail", "app:3"))
    assert unfinished_version(world.store, "shop").returns_to == 1, "a deployment must wait"
    world.elect()
    world.conclude()
    assert world.images() == FIRST | {"shop_mail": "app:3"}
    assert world.states()[2:] == ["superseded", "succeeded"]
    assert find_remainder(world.store, "shop") is None


def test_a_service_that_keeps_the_undone_image_is_a_problem_until_the_rollback_is_repeated():
    world = waiting_for_db()
    world.write(member("shop_mail", "app:2", labels={"debug": "1"}))
    world.conclude()
    assert find_remainder(world.store, "shop").left == ["shop_mail"]
    world.roll_back_stack()
    assert world.images() == FIRST | {"shop_mail": "app:1"}
    assert find_remainder(world.store, "shop") is None


def test_a_rollback_keeps_a_new_service_on_which_a_manually_updated_service_depends():
    world = waiting_for_db()
    world.write(member("shop_mail", "app:3", labels={DEPENDS_ON.name: "cache:service_started"}))
    world.conclude()
    assert world.images() == FIRST | {"shop_mail": "app:3", "shop_cache": "app:1"}


def test_scaling_does_not_take_a_service_out_of_a_rollback():
    world = waiting_for_db()
    world.write(member("shop_mail", "app:2", labels=NEEDS_DB, replicas=3))
    world.conclude()
    assert (world.images()["shop_mail"], world.states()[2:]) == ("app:1", ["succeeded"])


def test_a_deployment_by_dockers_client_replaces_a_running_rollback_for_all_its_services():
    world = waiting_for_db()
    file = {"shop_app": "app:2", "shop_db": "db:2", "shop_mail": "app:3", "shop_cache": "app:1"}
    for name, image in file.items():
        world.write(member(name, image))
        world.tick(3)
    world.conclude()
    assert world.images() == file
    assert find_remainder(world.store, "shop") is None


def test_a_stack_that_docker_removes_during_a_rollback_stays_removed():
    world = waiting_for_db()
    for name in world.images():
        world.remove(name)
    world.tick(35)
    assert (world.images(), world.history) == ({}, ())
