"""A rollback follows ``depends_on``, and still comes to its end."""

import pytest
from swarmlet.control.problems.services import _way_out_of_pause
from swarmlet.control.stacks.supervisor import SLOW_DEPENDENCY
from swarmlet.control.stacks.turns import unfinished_version
from swarmlet.control.work.remainders import find_remainder
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.objects import TaskState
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
    assert advice == "swarmlet stack rollback --to 1 shop"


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
