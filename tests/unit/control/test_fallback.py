"""While an update is paused or unproven, tasks that are replaced keep the last working version."""

from collections import Counter

import pytest
from msgspec.structs import replace
from swarmlet.control.autoscaling.task_load import failing_slots
from swarmlet.control.fallback import last_started, with_fallback
from swarmlet.control.updater import with_previous_spec
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Placement, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import DeleteSecret, PutService, ReportTasks, TaskReport

from tests.fakes.placement import START_FIRST, PlacementWorld, policy, with_volume
from tests.fakes.scaling import rescale, scale_labels
from tests.fakes.world import a_network, a_secret, a_service

GOOD, BAD = "app:1", "app:2"
STOP_FIRST = UpdateConfig(parallelism=1)


class Updating(PlacementWorld):
    def __init__(self, fate=TaskState.FAILED, **options):
        super().__init__()
        self.secrets(a_secret())
        self.options = {"replicas": 2, "update": START_FIRST, "cpus": 1, **options}
        self.deploy(**self.options)
        self.fates[BAD] = fate
        self.pass_time(1)

    def change(self, image=BAD, **options):
        self.update(a_service(image=image, **self.options | options))
        self.run()
        return self

    def after(self, seconds):
        for _ in range(seconds):
            self.pass_time(1)
            self.run()
        return Counter(task.spec.container.image for task in self.running())

    @property
    def state(self):
        return self.found().update_status.state


def crash(world, task):
    world.report(task.id, TaskState.FAILED)


def lose_node(world, task):
    world.node_state(task.node_id, NodeState.DOWN)
    world.run()
    world.report(task.id, TaskState.SHUTDOWN)


def drain(world, task):
    world.drain(task.node_id)


def preempt(world, task):
    there = Placement(constraints=(f"node.id=={task.node_id}",))
    world.deploy("vip", replicas=1, cpus=8, placement=there, labels=policy(priority=1))


@pytest.mark.parametrize("event", [crash, lose_node, drain, preempt])
@pytest.mark.parametrize("update", [START_FIRST, STOP_FIRST, None])
def test_a_lost_old_task_is_replaced_with_the_old_version_while_the_update_is_paused(event, update):
    world = Updating(update=update).change()
    assert world.state is UpdateState.PAUSED
    before, task = world.after(1), world.running()[0]
    event(world, task)
    assert world.after(30) == before
    assert task.id not in {other.id for other in world.running()}


def test_a_slot_restarts_although_an_earlier_rejected_task_was_reported_last():
    world = Updating(replicas=1).change()
    assert world.state is UpdateState.PAUSED
    crash(world, *world.running())
    world.fates[GOOD] = TaskState.REJECTED
    world.run()
    del world.fates[GOOD]
    assert world.after(30) == {GOOD: 1}
    (rejected,) = (t for t in world.store.tasks() if t.status.state is TaskState.REJECTED)
    crash(world, *world.running())
    world.report(rejected.id, TaskState.REJECTED)  # a node repeats all statuses in a new session
    assert world.after(30) == {GOOD: 1}


@pytest.mark.parametrize("event", [lose_node, drain, preempt])
@pytest.mark.parametrize("slot", [0, 1])
def test_a_lost_old_task_is_replaced_with_the_old_version_until_a_new_task_runs(event, slot):
    world = Updating(TaskState.STARTING, replicas=3).change()
    task = sorted(world.running(), key=lambda task: task.slot)[slot + 1]
    event(world, task)
    assert world.after(30) == {GOOD: 3}
    del world.fates[BAD]
    assert world.after(30) == {BAD: 3}


@pytest.mark.parametrize("event", [lose_node, drain, preempt])
def test_the_only_replica_keeps_the_old_version_if_the_new_one_is_unschedulable(event):
    world = Updating(replicas=1).change(cpus=100)
    event(world, world.running()[0])
    assert world.after(30) == {GOOD: 1}
    assert world.state is UpdateState.UPDATING


@pytest.mark.parametrize("fate", [TaskState.FAILED, TaskState.REJECTED, TaskState.STARTING])
def test_scaling_up_in_a_failed_update_adds_old_version_tasks_until_a_fixed_update(fate):
    world = Updating(fate).change()
    rescale(world, 4)
    assert world.after(10) == {GOOD: 4}
    world.change("app:3", replicas=4)
    assert world.after(30) == {"app:3": 4}
    assert (world.state, world.found().fallback) == (UpdateState.COMPLETED, None)


def test_a_slot_in_which_the_new_version_has_run_keeps_retrying_it():
    world = Updating(TaskState.RUNNING, update=UpdateConfig(parallelism=1, delay=60 * SECOND))
    world.change()
    world.fates[BAD] = TaskState.FAILED
    crash(world, world.wanted()[0])
    assert world.after(120) == {GOOD: 1}
    assert failing_slots(world.store, world.found()) == 1
    del world.fates[BAD]
    assert world.after(20) == {GOOD: 1, BAD: 1}


def test_the_fallback_version_survives_more_bad_updates_and_a_paused_rollback():
    world = Updating().change()
    bad = world.found().spec
    world.fates["app:3"] = TaskState.FAILED
    old = world.change("app:3").found()
    new = with_fallback(world.store, old, with_previous_spec(old, world.now, bad), world.now)
    world.ok(PutService(service=new, expect=old.version))
    world.run()
    assert world.state is UpdateState.ROLLBACK_PAUSED
    rescale(world, 4)
    assert world.after(10)[GOOD] == 4


def test_an_update_that_has_placed_no_task_keeps_the_fallback_version():
    world = Updating()
    world.deploy("vip", replicas=3, cpus=8, labels=policy(priority=1))
    world.change().after(30)
    assert "waiting for task" in world.found().update_status.message
    world.deploy("vip", replicas=0)
    assert world.after(30) == {GOOD: 2}


def test_the_old_version_joins_the_networks_of_the_update_and_leaves_them_in_a_rollback():
    world = Updating()
    world.networks(a_network())
    world.change(networks=(a_network().id,))
    rescale(world, 3)
    assert world.after(10) == {GOOD: 3}
    assert [len(task.attachments) for task in world.wanted()] == [0, 0, 1]
    world.roll_back()
    assert world.after(30) == {GOOD: 2}
    assert not any(task.attachments for task in world.wanted())


def test_a_failed_version_is_not_the_fallback_when_the_next_update_changes_the_networks():
    world = Updating().change()
    failed_version = world.found().spec_version
    world.networks(a_network())
    world.fates["app:3"] = TaskState.FAILED
    fallback = world.change("app:3", networks=(a_network().id,)).found().fallback
    assert fallback is None or fallback.spec_version < failed_version


def test_an_update_eventually_replaces_an_old_version_task_that_hangs_while_starting():
    world = Updating(replicas=1).change(cpus=100)
    world.fates[GOOD] = TaskState.PREPARING
    lose_node(world, world.running()[0])
    world.after(1)
    assert GOOD in {task.spec.container.image for task in world.wanted()}
    world.pass_time(3600)
    world.run()
    assert GOOD not in {task.spec.container.image for task in world.wanted()}


def test_a_version_that_keeps_crashing_is_not_kept_as_fallback():
    world = Updating(replicas=1)
    for _ in range(2):
        crash(world, world.running()[0])
        world.after(6)
    assert world.change().found().fallback is None


def test_crashes_that_were_hours_apart_do_not_cost_a_version_its_place_as_fallback():
    world = Updating(replicas=1)
    for _ in range(2):
        world.pass_time(3600)
        crash(world, world.running()[0])
        world.after(6)
    assert world.change().found().fallback.spec.task_template.container.image == GOOD


@pytest.mark.parametrize(("has_data", "running"), [(False, {GOOD: 1}), (True, {})])
def test_a_failed_update_of_a_sleeping_service_runs_the_old_version_unless_it_used_a_volume(
    has_data, running
):
    world, adapt = PlacementWorld(), with_volume if has_data else lambda service: service
    options = {
        "labels": scale_labels(min=0, max=1, query="up") | {"swarmlet.prometheus": "http://a"}
    }
    world.service(adapt(a_service(replicas=0, **options)))
    world.fates[BAD] = TaskState.FAILED
    world.update(adapt(a_service(replicas=1, image=BAD, **options)))
    assert world.finish().state is UpdateState.PAUSED
    assert Updating.after(world, 10) == running


def test_a_paused_update_stays_paused_when_its_service_is_put_to_sleep_by_hand():
    labels = scale_labels(min=0, max=2, query="up") | {"swarmlet.prometheus": "http://a"}
    world = Updating(labels=labels).change().change(replicas=0)
    assert not world.after(10)
    rescale(world, 1)
    assert world.after(10) == {GOOD: 1}


def test_the_fallback_version_keeps_its_registry_login():
    world = Updating()
    service = world.found()
    world.ok(PutService(service=replace(service, registry_auth="old"), expect=service.version))
    service = world.change().found()
    world.ok(PutService(service=replace(service, registry_auth="new"), expect=service.version))
    assert build_assignment(world.store, world.running()[0]).registry_auth == "old"


def test_notes_report_that_the_fallback_version_has_lost_a_secret():
    world = Updating(secrets=("key",)).change(secrets=())
    assert "keep the version that ran before" in world.notes()[0]
    world.ok(DeleteSecret(id="id-key"))
    assert "cannot start again" in world.notes()[0]


SLEEPS = scale_labels(min=0, max=1, query="up") | {"swarmlet.prometheus": "http://a"}


def test_a_rollback_skips_the_version_of_a_paused_update():
    world = Updating(replicas=1).change()
    (good,) = world.running()
    world.fates["app:3"] = TaskState.FAILED
    world.change("app:3", update=replace(START_FIRST, failure_action="rollback"))
    assert world.after(30) == {GOOD: 1}
    assert (world.state, world.running()[0].id) == (UpdateState.ROLLBACK_COMPLETED, good.id)


@pytest.mark.parametrize(("fate", "image"), [(TaskState.STARTING, GOOD), (TaskState.RUNNING, BAD)])
def test_an_update_of_a_sleeping_service_runs_the_old_version_until_the_new_one_is_up(fate, image):
    world = Updating(fate, replicas=0, labels=SLEEPS).change(replicas=1)
    assert world.after(10) == {image: 1}


@pytest.mark.parametrize("event", [drain, lose_node])
def test_the_old_version_is_not_restarted_on_a_volume_that_the_new_one_has_used(event):
    world = PlacementWorld()
    world.service(with_volume(a_service(replicas=1)))
    world.run()
    world.pass_time(1)
    world.update(with_volume(a_service(replicas=1, image=BAD)))
    world.run()
    old_node = min(world.store.tasks(), key=lambda task: task.created_at)
    crash(world, world.running()[0])
    assert Updating.after(world, 10) == {BAD: 1}
    assert world.found().update_status.state is UpdateState.PAUSED
    if old_node.node_id != world.running()[0].node_id:
        world.drain(old_node.node_id)
    event(world, world.running()[0])
    assert Updating.after(world, 30) == {BAD: 1}


@pytest.mark.parametrize("history", [0, 5])
def test_the_leader_writes_nothing_while_neither_version_can_be_placed(history):
    world = Updating(replicas=1, placement=Placement(constraints=("node.id==n1",)))
    world.history_limit(history)
    world.node_state("n1", NodeState.DOWN)
    world.after(5)
    world.change().after(5)
    index = world.store.index
    world.after(5)
    assert world.store.index == index


def test_a_spec_too_large_for_a_log_entry_is_not_kept_as_fallback():
    world = Updating(labels={"large": "x" * 400_000}).change()
    assert world.found().fallback is None


@pytest.mark.parametrize("replicas", [1, 2])
def test_scaling_down_in_a_paused_update_keeps_the_working_tasks(replicas):
    world = Updating(replicas=3, update=STOP_FIRST).change()
    good = {task.id for task in world.running()}
    world.change(replicas=replicas)
    assert world.after(1) == {GOOD: replicas}
    assert {task.id for task in world.running()} <= good


@pytest.mark.parametrize("comes_up", [False, True])
def test_the_old_version_is_started_again_beside_a_new_task_that_is_still_starting(comes_up):
    world = Updating(TaskState.STARTING, replicas=1).change()
    (old,) = world.running()
    lose_node(world, old)
    assert world.after(5) == {GOOD: 1}
    (trying,) = (t for t in world.wanted() if t.node_id != old.node_id and not t.running_at)
    if comes_up:
        world.fates.clear()
        assert world.after(10) == {BAD: 1}
        assert (world.state, world.running()[0].id) == (UpdateState.COMPLETED, trying.id)


@pytest.mark.parametrize("fate", [TaskState.RUNNING, TaskState.FAILED])
def test_a_canary_release_after_a_paused_update_keeps_the_last_working_version_as_stable(fate):
    world = Updating().change()
    world.fates["app:3"] = fate
    world.change("app:3", labels={"swarmlet.update.steps": "10%:manual,100%"})
    crash(world, next(task for task in world.running() if task.spec.container.image == GOOD))
    assert world.after(30)[GOOD] == 2


def test_a_drain_does_not_wait_for_a_new_task_whose_health_check_fails():
    world = Updating(TaskState.STARTING, replicas=1, cpus=5).change()
    old, new = sorted(world.wanted(), key=lambda task: task.created_at)
    failing = replace(new.status, failed_check="health check failed")
    world.ok(ReportTasks(node_id=new.node_id, reports=(TaskReport(new.id, failing),)))
    drain(world, old)
    assert world.after(30) == {GOOD: 1}
    assert world.running()[0].node_id != old.node_id


def test_a_clock_that_is_set_back_does_not_make_unschedulable_versions_replace_each_other():
    world = Updating(replicas=1, update=STOP_FIRST)
    world.change(cpus=100)
    world.jump(-3600)
    for node in list(world.store.nodes()):
        world.drain(node.id)
    world.after(10)
    assert len(world.wanted()) == 1


@pytest.mark.parametrize(("fate", "image"), [(TaskState.REJECTED, GOOD), (TaskState.FAILED, BAD)])
def test_the_data_is_of_the_old_version_until_a_new_task_has_had_a_process(fate, image):
    world = Updating(fate, replicas=1, update=STOP_FIRST).change()
    started = last_started(world.store, world.found())
    assert started.spec.task_template.container.image == image


def test_a_version_that_is_deployed_without_replicas_counts_as_the_one_for_the_data():
    world = Updating(TaskState.REJECTED, replicas=1, update=STOP_FIRST).change().change(replicas=0)
    assert world.found().fallback
    assert last_started(world.store, world.found()) == world.found()
