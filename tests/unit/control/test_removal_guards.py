"""Nodes, tasks and images that must not be removed yet."""

import pytest
from msgspec.structs import replace
from swarmlet.control import roles
from swarmlet.control.images import store as images
from swarmlet.errors import FailedPrecondition
from swarmlet.model.images.store import OCI_INDEX
from swarmlet.model.objects import NodeState, StoredImage, TaskState
from swarmlet.model.schedules.runs import RunState
from swarmlet.model.specs import Availability, Role
from swarmlet.state.commands import ChangeTasks, PutImage, TaskChange, UpdateSchedule

from tests.fakes.world import World, a_job, a_node, a_service
from tests.unit.control.test_schedules import after, hourly

A, B, C = (f"sha256:{letter * 64}" for letter in "abc")


def image(digest, *parts, **fields):
    return StoredImage(id=f"app@{digest}", blobs=dict.fromkeys((digest, *parts), 1), **fields)


def running(**service):
    world = World()
    world.nodes(a_node("n1"))
    world.service(a_service(replicas=1, **service))
    world.run()
    return world


@pytest.mark.parametrize(("role", "desired"), [("manager", "worker"), ("worker", "manager")])
def test_a_node_whose_role_is_changing_cannot_be_removed_even_by_force(role, desired):
    node = replace(a_node("n1", role=Role(desired)), role=Role(role))
    with pytest.raises(FailedPrecondition, match="must be demoted"):
        roles.check_removal(node, force=True)


def test_a_ready_worker_is_removed_only_by_force():
    roles.check_removal(a_node("n1", state=NodeState.DOWN), force=False)
    roles.check_removal(a_node("n1"), force=True)
    with pytest.raises(FailedPrecondition, match="is not down"):
        roles.check_removal(a_node("n1"), force=False)


def test_a_node_behind_nat_cannot_be_promoted():
    node = a_node("n1")
    with pytest.raises(FailedPrecondition, match="behind NAT"):
        roles.check_promotion(replace(node, description=replace(node.description, behind_nat=True)))


def test_a_prune_spares_used_images_and_by_default_tagged_ones():
    stored = [image(A), image(B, tags=("1",)), image(C)]
    assert images.prunable(stored, [f"app@{A}"], tagged=False) == [f"app@{C}"]
    assert images.prunable(stored, [f"app@{A}"], tagged=True) == [f"app@{B}", f"app@{C}"]


def test_a_prune_removes_the_manifests_of_an_unused_index():
    stored = [image(A), image(B, A, media_type=OCI_INDEX)]
    assert images.prunable(stored, [f"app@{B}"], tagged=True) == []
    assert images.prunable(stored, [], tagged=True) == [f"app@{A}", f"app@{B}"]


def test_a_running_service_is_not_updated_to_an_image_without_any_copy():
    world = running()
    world.ok(PutImage(image=image(A, tags=("1", "2"), holders=("removed",))))
    old, new = world.store.service("web"), a_service(image="app:2").spec
    with pytest.raises(FailedPrecondition, match="has no copy on any node"):
        images.check_copies(world.store, new, old)
    assert images.check_copies(world.store, new, None)
    assert images.check_copies(world.store, old.spec, old)


@pytest.mark.parametrize(
    ("fields", "warnings"),
    [({"cached": True}, 0), ({"holders": ("n1",)}, 0), ({"holders": ("down",)}, 1)],
)
def test_an_update_is_accepted_if_its_image_can_still_be_fetched(fields, warnings):
    world = running()
    world.nodes(a_node("down", state=NodeState.DOWN))
    world.ok(PutImage(image=image(A, tags=("2",), **fields)))
    old, new = world.store.service("web"), a_service(image="app:2").spec
    assert len(images.check_copies(world.store, new, old)) == warnings


def test_a_completed_job_task_is_kept_though_its_slot_has_a_newer_task():
    """The completed task is the only record that the slot is done."""
    world = World()
    world.history_limit(0)
    world.nodes(a_node("n1"))
    world.service(a_job(total=1))
    world.run()
    (task,) = world.running()
    world.nodes(a_node("n1", state=NodeState.DOWN, availability=Availability.DRAIN), a_node("n2"))
    world.node_state("n1", NodeState.DOWN)
    after(world, 600)
    assert [replacement.node_id for replacement in world.wanted()] == ["n2"]
    world.report(task.id, TaskState.COMPLETE)
    world.do(*world.reap().commands)
    assert world.store.task(task.id)


@pytest.mark.parametrize(
    ("fields", "is_kept"),
    [({"state": RunState.RUNNING}, True), ({"log": None}, True), ({}, False)],
    ids=["open-run", "unsaved-log", "finished"],
)
def test_a_scheduled_jobs_task_is_kept_until_its_run_has_ended_and_its_log_is_saved(
    fields, is_kept
):
    world = hourly()
    world.history_limit(0)
    after(world, 3600)
    (task,) = world.running()
    world.ok(ChangeTasks(changes=(TaskChange(id=task.id, desired=TaskState.SHUTDOWN),)))
    world.report(task.id, TaskState.SHUTDOWN)
    status = world.store.schedule("web")
    run = replace(status.runs[-1], **{"state": RunState.FAILED, "task_id": task.id} | fields)
    world.ok(
        UpdateSchedule(service_id="web", expect=status.version, cursor=status.cursor, runs=(run,))
    )
    world.pass_time(600)
    world.do(*world.reap().commands)
    assert (world.store.task(task.id) is not None) is is_kept
