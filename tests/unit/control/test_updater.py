"""Rolling updates: pace, order, failures, pause and rollback."""

import pytest
from msgspec.structs import replace
from swarmlet.control import replacement
from swarmlet.control.lost_nodes import is_down
from swarmlet.control.slot_index import SlotIndex
from swarmlet.model.objects import THE_CLUSTER, NodeState, Service, Task, TaskState, UpdateStatus
from swarmlet.model.specs import (
    Availability,
    DnsConfig,
    HealthConfig,
    Mount,
    Placement,
    PlacementPreference,
    PortConfig,
    Privileges,
    ResourceRequirements,
    RestartPolicy,
    Ulimit,
    UpdateConfig,
)
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import DeleteNetwork

from tests.fakes.placement import policy, with_volume
from tests.fakes.world import World, a_config, a_file, a_network, a_node, a_secret, a_service

OLD, NEW, BROKEN = "app:1", "app:2", "broken"
START_FIRST = UpdateConfig(parallelism=1, order="start-first")
PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host", protocol="tcp")


@pytest.fixture
def world():
    world = World()
    world.nodes(*(a_node(f"n{i}") for i in range(3)))
    world.fates[BROKEN] = TaskState.FAILED
    return world


@pytest.fixture
def nothing_held(monkeypatch):
    """Old tasks stop before their successors have a node, as in a network without free address."""
    monkeypatch.setattr(replacement, "can_hold_successor", lambda *_: False)


def deployed(world: World, replicas: int | None = 3, **options: object) -> None:
    world.service(a_service(replicas=replicas, **options))
    world.run()


def image(task: Task) -> str:
    return task.spec.container.image


def images(world: World, service_id: str = "web") -> list[str]:
    """The images of the running tasks by slot, without tasks on down nodes."""
    wanted = [t for t in world.wanted(service_id) if not is_down(world.store.node(t.node_id))]
    return [image(task) for task in wanted if task.status.state is TaskState.RUNNING]


def status(world: World) -> UpdateStatus:
    update_status = world.found().update_status
    assert update_status is not None
    return update_status


def steps(world: World) -> list[tuple[int, int]]:
    """Run an update to its end; return the running and active task counts after each step."""
    seen = []
    for _ in range(300):
        seen.append((len(world.running()), len(world.wanted())))
        if not status(world).state.in_progress:
            return seen
        before = world.store.index
        world.settle()
        seen.append((len(world.running()), len(world.wanted())))
        world.obey()
        if world.store.index == before:
            world.wait()
    raise AssertionError("the update never ends")


# --- pace -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("config", "fewest", "most"),
    [
        (None, 3, 5),
        (UpdateConfig(parallelism=1), 3, 5),
        (UpdateConfig(parallelism=2), 2, 6),
        (UpdateConfig(parallelism=0), 0, 8),
        (UpdateConfig(parallelism=1, order="start-first"), 4, 5),
        (UpdateConfig(parallelism=3, order="start-first"), 4, 7),
        (UpdateConfig(parallelism=0, order="start-first"), 4, 8),
    ],
)
def test_parallelism_limits_the_missing_or_extra_tasks_of_an_update(world, config, fewest, most):
    """Stop-first lacks at most that many tasks. At most that many more are started or held."""
    deployed(world, 4, update=config)
    world.update(a_service(replicas=4, image=NEW, update=config))
    seen = steps(world)
    assert min(running for running, _ in seen) == fewest
    assert max(wanted for _, wanted in seen) == most
    assert images(world) == [NEW] * 4
    assert [task.slot for task in world.wanted()] == [1, 2, 3, 4]
    assert status(world).state is UpdateState.COMPLETED
    assert status(world).message == "update completed"


def test_the_update_delay_counts_from_when_a_slot_runs_again(world):
    config = UpdateConfig(parallelism=1, delay=60 * SECOND)
    deployed(world, 2)
    world.update(a_service(replicas=2, image=NEW, update=config))
    world.pass_time(100)  # what went before does not count
    world.run()
    assert images(world) == [NEW, OLD]
    assert world.orchestrate().wake_at == world.now + 60 * SECOND
    world.pass_time(59)
    world.run()
    assert images(world) == [NEW, OLD]
    world.pass_time(1)
    world.run()
    assert images(world) == [NEW, NEW]


def test_slots_updated_in_parallel_each_have_their_own_delay(world):
    config = UpdateConfig(parallelism=2, delay=60 * SECOND)
    deployed(world, 4)
    world.update(a_service(replicas=4, image=NEW, update=config))
    world.run()
    assert images(world) == [NEW, NEW, OLD, OLD]
    world.pass_time(60)
    world.run()
    assert images(world) == [NEW] * 4


def test_an_update_completes_after_the_monitor_period_of_its_last_task(world):
    deployed(world, 2)
    world.update(a_service(replicas=2, image=NEW, update=UpdateConfig(monitor=30 * SECOND)))
    world.run()
    assert images(world) == [NEW, NEW]
    assert status(world).state is UpdateState.UPDATING
    assert world.orchestrate().wake_at == world.now + 30 * SECOND
    world.pass_time(30)
    world.run()
    assert status(world).state is UpdateState.COMPLETED
    assert status(world).completed_at == world.now


def test_an_old_task_that_fails_during_an_update_is_replaced_by_the_new_version(world):
    config = UpdateConfig(parallelism=1, delay=60 * SECOND)
    deployed(world)
    world.update(a_service(image=NEW, update=config))
    world.run()
    world.report(world.wanted()[2].id, TaskState.FAILED)
    world.run()
    assert images(world) == [NEW, OLD, NEW]


def test_scaling_during_an_update_does_not_restart_the_update(world):
    deployed(world, 2)
    world.update(a_service(replicas=2, image=NEW))
    world.settle()
    begun = status(world).started_at
    world.pass_time(1)
    world.update(a_service(replicas=4, image=NEW))
    assert status(world).started_at == begun
    world.finish()
    assert images(world) == [NEW] * 4


# --- start first ----------------------------------------------------------------------------------


def test_start_first_stops_the_old_task_when_the_new_one_runs(world):
    deployed(world, 1)
    (old,) = world.wanted()
    world.update(a_service(replicas=1, image=NEW, update=START_FIRST))
    world.settle()
    new = next(task for task in world.wanted() if task.id != old.id)
    assert new.desired is TaskState.RUNNING
    assert world.task(old.id).is_active
    world.report(new.id, TaskState.STARTING)
    world.settle()
    assert world.task(old.id).is_active
    world.report(new.id, TaskState.RUNNING)
    world.settle()
    assert world.task(old.id).desired is TaskState.SHUTDOWN


@pytest.mark.parametrize(
    "limit",
    [{"placement": Placement(max_replicas=1)}, {"labels": policy(anti_affinity="name-web")}],
)
@pytest.mark.parametrize("parallelism", [0, 1, 2])
def test_start_first_finds_room_beside_the_old_task(world, parallelism, limit):
    """Each node is at its limit of one replica, but the old task does not count against it."""
    deployed(world, **limit)
    before = {task.slot: task.node_id for task in world.wanted()}
    config = UpdateConfig(parallelism=parallelism, order="start-first")
    world.update(a_service(image=NEW, update=config, **limit))
    world.finish()
    assert images(world) == [NEW] * 3
    assert {task.slot: task.node_id for task in world.wanted()} == before


def test_start_first_leaves_the_tasks_as_spread_as_they_were(world):
    deployed(world, 6)
    world.update(a_service(replicas=6, image=NEW, update=START_FIRST))
    world.finish()
    world.run()
    counts = [sum(t.node_id == f"n{i}" for t in world.wanted()) for i in range(3)]
    assert counts == [2, 2, 2]


def test_start_first_waits_for_a_free_port_and_says_so(world):
    deployed(world, ports=(PORT,))
    world.update(a_service(image=NEW, ports=(PORT,), update=START_FIRST))
    world.run()
    waiting = next(task for task in world.wanted() if image(task) == NEW)
    assert status(world).state is UpdateState.UPDATING
    assert status(world).message == (
        f"update in progress; waiting for task {waiting.id}: "
        "no suitable node (host-mode port already in use on 3 nodes)"
    )
    world.pass_time(100_000)
    world.run()
    assert status(world).state is UpdateState.UPDATING
    assert images(world) == [OLD] * 3
    world.nodes(a_node("n3"))
    world.finish()
    assert images(world) == [NEW] * 3
    assert status(world).message == "update completed"


def test_start_first_waits_for_resources_and_says_so(world):
    deployed(world, cpus=6)
    world.update(a_service(image=NEW, cpus=6, update=START_FIRST))
    world.run()
    assert status(world).message.endswith("no suitable node (insufficient resources on 3 nodes)")
    assert images(world) == [OLD] * 3


def test_a_global_service_can_be_updated_start_first(world):
    deployed(world, None)
    world.update(a_service(replicas=None, image=NEW, update=START_FIRST))
    seen = steps(world)
    assert min(running for running, _ in seen) == 3
    assert max(wanted for _, wanted in seen) == 4
    assert images(world) == [NEW] * 3


def test_a_global_service_with_host_ports_stops_first(world):
    """Two tasks on one node cannot bind the same port: waiting for it would never end."""
    deployed(world, None, ports=(PORT,))
    world.update(a_service(replicas=None, image=NEW, ports=(PORT,), update=START_FIRST))
    seen = steps(world)
    assert min(running for running, _ in seen) == 2
    assert images(world) == [NEW] * 3


def test_a_failed_replacement_leaves_the_old_task_alone(world):
    deployed(world)
    world.update(a_service(image=BROKEN, update=START_FIRST))
    assert world.finish().state is UpdateState.PAUSED
    for _ in range(5):
        world.run()
        world.pass_time(60)
    assert images(world) == [OLD] * 3
    assert len(world.wanted()) == 3


def test_a_second_update_replaces_a_replacement_that_is_still_starting(world):
    deployed(world, 1)
    world.fates[NEW] = TaskState.PREPARING
    world.update(a_service(replicas=1, image=NEW, update=START_FIRST))
    world.run()
    assert sorted(map(image, world.wanted())) == [OLD, NEW]
    world.update(a_service(replicas=1, image="app:3", update=START_FIRST))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == ["app:3"]


def test_scaling_down_also_removes_a_starting_replacement(world):
    deployed(world, 2)
    world.fates[NEW] = TaskState.PREPARING
    world.update(a_service(replicas=2, image=NEW, update=START_FIRST))
    world.run()
    world.update(a_service(replicas=0, image=NEW, update=START_FIRST))
    world.run()
    assert world.wanted() == []


# --- failures -------------------------------------------------------------------------------------


def test_a_failure_pauses_the_update_and_names_the_task(world):
    deployed(world)
    world.update(a_service(image=BROKEN))
    end = world.finish()
    assert end.state is UpdateState.PAUSED
    assert not end.completed_at
    failed = next(task for task in world.store.tasks() if task.status.state is TaskState.FAILED)
    assert end.message == (f"update paused due to failure or early termination of task {failed.id}")
    for _ in range(5):  # it never came up, so the slot gets the old version again
        world.run()
        world.pass_time(60)
    assert images(world) == [OLD] * 3


def test_a_failure_after_the_monitor_period_does_not_pause_the_update(world):
    deployed(world)
    config = UpdateConfig(parallelism=1, delay=60 * SECOND, monitor=10 * SECOND)
    world.update(a_service(image=NEW, update=config))
    world.run()
    monitored_until = world.now + 10 * SECOND
    world.wait()
    assert world.now == monitored_until
    world.settle()
    world.pass_time(1)
    world.report(world.wanted()[0].id, TaskState.FAILED)
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW] * 3


@pytest.mark.parametrize("end", [TaskState.FAILED, TaskState.COMPLETE])
def test_an_exit_within_the_monitor_period_pauses_the_update(world, end):
    deployed(world)
    config = UpdateConfig(parallelism=1, delay=60 * SECOND, monitor=10 * SECOND)
    world.update(a_service(image=NEW, update=config))
    world.run()
    world.pass_time(10)
    world.report(world.wanted()[0].id, end)
    assert world.finish().state is UpdateState.PAUSED


def test_an_early_successful_exit_without_restarts_does_not_fail_the_update(world):
    """The restart policy asks for no successor, so the exit is intended."""
    once = RestartPolicy(condition="none")
    deployed(world, restart=once)
    world.fates[NEW] = TaskState.COMPLETE
    world.update(a_service(image=NEW, restart=once))
    assert world.finish().state is UpdateState.COMPLETED
    assert [task.status.state for task in world.store.tasks() if image(task) == NEW] == [
        TaskState.COMPLETE
    ] * 3


@pytest.mark.parametrize(
    ("ratio", "end"),
    [(0, UpdateState.PAUSED), (0.24, UpdateState.PAUSED), (0.25, UpdateState.COMPLETED)],
)
def test_an_update_tolerates_failures_up_to_max_failure_ratio(world, ratio, end):
    deployed(world, 4)
    config = UpdateConfig(parallelism=1, max_failure_ratio=ratio)
    world.update(a_service(replicas=4, image=NEW, update=config))
    world.settle()
    world.obey()
    world.settle()
    first = next(task for task in world.wanted() if image(task) == NEW)
    world.report(first.id, TaskState.FAILED)
    assert world.finish().state is end


def test_failure_action_continue_completes_the_update_whatever_fails(world):
    deployed(world, 4)
    config = UpdateConfig(parallelism=1, failure_action="continue")
    world.update(a_service(replicas=4, image=BROKEN, update=config))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == []


def test_a_slot_that_keeps_failing_counts_as_one_update_failure(world):
    deployed(world, 4, restart=RestartPolicy(delay=SECOND))
    config = UpdateConfig(parallelism=1, max_failure_ratio=0.3, delay=100 * SECOND)
    spec = a_service(replicas=4, image=NEW, update=config, restart=RestartPolicy(delay=SECOND))
    world.update(spec)
    for _ in range(50):
        world.settle()
        world.obey()
        for task in world.wanted():
            if task.slot == 1 and image(task) == NEW and task.status.state is TaskState.RUNNING:
                world.report(task.id, TaskState.FAILED)
        world.pass_time(1)
    assert status(world).state is UpdateState.UPDATING
    attempts = [t for t in world.store.tasks() if t.slot == 1 and image(t) == NEW]
    assert len(attempts) <= 7  # the history is short, with the one that counts in it
    world.finish()
    assert images(world)[1:] == [NEW] * 3


class Faulty(World):
    """The new template fails in the first slot, whenever it is tried."""

    def fate(self, task: Task) -> TaskState:
        broken = task.slot == 1 and image(task) == NEW
        return TaskState.FAILED if broken else super().fate(task)


def test_a_slot_that_keeps_failing_does_not_hold_up_the_update():
    """Its delay counts from its first failure, which the reaper keeps."""
    world = Faulty()
    world.nodes(a_node("n0"))
    restart = RestartPolicy(delay=10 * SECOND)
    deployed(world, 3, restart=restart)
    config = UpdateConfig(parallelism=1, failure_action="continue", delay=100 * SECOND)
    world.update(a_service(image=NEW, update=config, restart=restart))
    begun = world.now
    assert world.finish().state is UpdateState.COMPLETED
    assert world.now < begun + 250 * SECOND
    world.run()
    assert images(world) == [NEW, NEW]


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_a_task_that_does_not_start_in_time_fails_the_update(world, order):
    config = UpdateConfig(parallelism=1, order=order)
    deployed(world)
    world.fates[NEW] = TaskState.PREPARING
    world.update(a_service(image=NEW, update=config))
    world.run()
    world.pass_time(9 * 60)
    world.run()
    assert status(world).state is UpdateState.UPDATING
    end = world.finish()
    assert end.state is UpdateState.PAUSED
    assert end.message.endswith(": it did not start in time")
    assert end.started_at + 700 * SECOND > world.now
    world.run()
    assert len(world.running()) == 3
    assert len(world.wanted()) == 3


def test_a_status_report_in_the_grace_period_saves_a_task_from_the_progress_timeout(world):
    """After an hour without quorum, the missing reports are not the task's fault."""
    deployed(world)
    world.fates[NEW] = TaskState.PREPARING
    world.update(a_service(image=NEW))
    world.run()
    world.pass_time(3600)
    world.settle()
    assert status(world).state is UpdateState.UPDATING
    assert world.orchestrate().wake_at == world.now + 30 * SECOND
    world.fates[NEW] = TaskState.STARTING
    world.obey()
    world.pass_time(31)
    world.settle()
    assert status(world).state is UpdateState.UPDATING
    del world.fates[NEW]
    assert world.finish().state is UpdateState.COMPLETED


def test_a_task_that_starts_after_the_progress_timeout_keeps_running(world):
    """It may be migrating its data, which the old version must not get."""
    world.service(with_volume(a_service()))
    world.run()
    world.fates[NEW] = TaskState.STARTING
    world.update(with_volume(a_service(image=NEW)))
    world.finish()
    del world.fates[NEW]
    world.run()
    assert images(world) == [NEW, OLD, OLD]


def test_a_health_check_start_period_extends_the_progress_timeout(world):
    deployed(world)
    world.fates[NEW] = TaskState.STARTING
    service = a_service(image=NEW)
    health = HealthConfig(test=("CMD", "x"), start_period=3600 * SECOND)
    container = replace(service.spec.task_template.container, healthcheck=health)
    template = replace(service.spec.task_template, container_spec=container)
    world.update(replace(service, spec=replace(service.spec, task_template=template)))
    world.run()
    world.pass_time(3600 + 600)
    world.run()
    assert status(world).state is UpdateState.UPDATING
    world.finish()
    assert status(world).state is UpdateState.PAUSED


def test_an_update_waits_without_timeout_for_an_unschedulable_task(world):
    """It is not the new template that failed. The message says what is missing."""
    deployed(world)
    world.update(a_service(image=NEW, placement=Placement(constraints=("node.id == n9",))))
    world.run()
    world.pass_time(100_000)
    world.run()
    assert status(world).state is UpdateState.UPDATING
    assert status(world).message.endswith(
        "no suitable node (scheduling constraints not satisfied on 3 nodes)"
    )
    assert images(world) == [OLD] * 3
    world.nodes(a_node("n9"))
    world.finish()
    assert status(world).state is UpdateState.COMPLETED


# --- pause and resume -----------------------------------------------------------------------------


def test_a_label_change_resumes_a_paused_update(world):
    deployed(world)
    world.update(a_service(image=BROKEN))
    world.finish()
    world.fates.clear()
    world.pass_time(60)
    world.update(a_service(image=BROKEN, labels={"cause": "removed"}))
    assert status(world).state is UpdateState.UPDATING
    assert status(world).started_at == world.now
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [BROKEN] * 3


def test_a_timed_out_task_is_replaced_when_the_update_resumes(world):
    world.service(with_volume(a_service()))
    world.run()
    world.fates[NEW] = TaskState.STARTING
    world.update(with_volume(a_service(image=NEW)))
    world.finish()
    (stuck,) = (task for task in world.wanted() if image(task) == NEW)
    world.update(with_volume(a_service(image=NEW, labels={"try": "again"})))
    world.run()
    assert status(world).state is UpdateState.UPDATING
    assert world.task(stuck.id).status.state is TaskState.SHUTDOWN
    assert len(world.wanted()) == 3
    assert world.finish().state is UpdateState.PAUSED  # stuck again


def test_an_update_that_still_fails_pauses_again(world):
    deployed(world)
    world.update(a_service(image=BROKEN))
    world.finish()
    world.update(a_service(image=BROKEN, labels={"cause": "still there"}))
    assert world.finish().state is UpdateState.PAUSED
    assert images(world) == [OLD, OLD]


def test_a_fixed_spec_replaces_all_tasks_of_a_paused_update(world):
    deployed(world)
    world.update(a_service(image=BROKEN))
    world.finish()
    world.update(a_service(image=NEW))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW] * 3


# --- rollback -------------------------------------------------------------------------------------


def test_failure_action_rollback_restores_the_previous_spec(world):
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    deployed(world, update=config)
    untouched = {task.id for task in world.wanted()[1:]}
    world.update(a_service(image=BROKEN, update=config))
    for _ in range(20):
        world.settle()
        world.obey()
        if status(world).state is UpdateState.ROLLBACK_STARTED:
            break
    assert status(world).message.startswith(
        "update rolled back due to failure or early termination of task "
    )
    assert world.found().spec.task_template.container.image == OLD
    assert world.found().previous_spec is None
    end = world.finish()
    assert (end.state, end.message) == (UpdateState.ROLLBACK_COMPLETED, "rollback completed")
    [change] = world.store.history("web")
    assert change.author == THE_CLUSTER
    assert change.reason.startswith("update rolled back due to failure")
    assert images(world) == [OLD] * 3
    assert untouched <= {task.id for task in world.wanted()}  # what was not replaced stays


def test_an_update_pauses_if_its_rollback_needs_a_removed_network(world):
    """The state machine would refuse the previous spec."""
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    world.networks(a_network("before"), a_network("after"))
    deployed(world, 1, update=config, networks=("id-before",))
    world.update(a_service(replicas=1, image=BROKEN, update=config, networks=("id-after",)))
    world.prepare()
    world.obey()  # the old task has left it, the new one has not failed yet
    world.ok(DeleteNetwork(id="id-before"))
    end = world.finish()
    assert end.state is UpdateState.PAUSED
    assert end.message.endswith("it cannot be rolled back: network id-before not found")


def test_an_update_pauses_if_its_rollback_needs_a_port_that_is_taken(world):
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    port = replace(PORT, publish_mode="ingress")
    world.networks(a_network("ingress"))
    deployed(world, 1, update=config, ports=(port,))
    world.update(a_service(replicas=1, image=BROKEN, update=config))
    world.service(a_service("thief", ports=(port,)))
    end = world.finish()
    assert end.state is UpdateState.PAUSED
    assert "it cannot be rolled back: port '8080' is already in use by service" in end.message


@pytest.mark.parametrize(("labels", "wanted"), [({}, 1), ({"traefik.enable": "true"}, 2)])
def test_behind_a_proxy_a_rollback_is_start_first_like_the_update(world, labels, wanted):
    update = UpdateConfig(parallelism=1, order="start-first")
    deployed(world, 1, update=update, labels=labels)
    world.update(a_service(replicas=1, image=NEW, update=update, labels=labels))
    world.finish()
    world.roll_back()
    world.settle()
    assert sum(task.desired is TaskState.RUNNING for task in world.wanted()) == wanted


def test_a_rollback_follows_the_rollback_config(world):
    update = UpdateConfig(parallelism=1, failure_action="rollback", max_failure_ratio=0.5)
    back = UpdateConfig(parallelism=2, order="start-first", monitor=77 * SECOND)
    deployed(world, 4, update=update, rollback=back)
    world.update(a_service(replicas=4, image=NEW, update=update, rollback=back))
    world.finish()
    world.roll_back()
    assert status(world).message == "manually requested rollback"
    seen = steps(world)
    assert min(running for running, _ in seen) == 4
    assert max(wanted for _, wanted in seen) == 6
    assert status(world).state is UpdateState.ROLLBACK_COMPLETED
    assert images(world) == [OLD] * 4
    began = status(world).started_at
    assert status(world).completed_at - began == 77 * SECOND


def test_a_rollback_that_fails_pauses_and_never_rolls_back(world):
    deployed(world, image=BROKEN)
    world.update(a_service(image=NEW))
    world.finish()
    world.roll_back()
    end = world.finish()
    assert end.state is UpdateState.ROLLBACK_PAUSED
    assert end.message.startswith("rollback paused due to failure or early termination of task ")
    assert images(world) == [NEW, NEW]


def test_an_update_without_a_previous_spec_pauses_instead_of_rolling_back(world):
    """An automatic rollback leaves no previous spec either: the failed one is discarded."""
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    deployed(world, update=config)
    world.update(a_service(image=BROKEN, update=config))
    world.finish()
    assert world.found().previous_spec is None
    world.service(a_service(image=BROKEN, update=config), updating=True)  # no previous spec
    assert world.finish().state is UpdateState.PAUSED


def test_a_rollback_skips_a_label_change_made_during_the_update(world):
    """That spec has the same template, so going back to it would cure nothing."""
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    deployed(world, update=config)
    world.fates[NEW] = TaskState.PREPARING
    world.update(a_service(image=NEW, update=config))
    world.run()
    world.update(a_service(image=NEW, update=config, labels={"a": "b"}))
    world.fates[NEW] = TaskState.FAILED
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    assert world.found().spec.task_template.container.image != NEW


def test_updating_to_the_old_spec_keeps_the_tasks_that_were_not_replaced(world):
    """A new deployment of the old file is a rollback in all but name."""
    deployed(world)
    before = {task.slot: task.id for task in world.wanted()}
    world.update(a_service(image=NEW, update=UpdateConfig(parallelism=1, delay=600 * SECOND)))
    world.run()
    assert images(world) == [NEW, OLD, OLD]
    world.update(a_service(image=OLD))
    world.finish()
    assert images(world) == [OLD] * 3
    after = {task.slot: task.id for task in world.wanted()}
    assert (after[2], after[3]) == (before[2], before[3])


def test_a_brief_node_outage_does_not_hold_up_a_rollback(world):
    """The node of an untouched task is down for a moment, and back before its successor runs."""
    deployed(world)
    world.update(a_service(image=NEW, update=UpdateConfig(parallelism=1, delay=600 * SECOND)))
    world.run()
    world.roll_back()
    untouched = world.wanted()[-1]
    for state in (NodeState.DOWN, NodeState.READY):
        world.node_state(untouched.node_id, state)
        world.settle()
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    assert world.wanted()[-1].id == untouched.id


# --- changes without a restart---------------------------------------------------------------------


@pytest.mark.parametrize(
    "change",
    [
        {"labels": {"a": "b"}},
        {"update": UpdateConfig(parallelism=7)},
        {"rollback": START_FIRST},
        {"placement": Placement(constraints=("node.id != n9",))},
        {"placement": Placement(max_replicas=5, preferences=(PlacementPreference(),))},
        {},
    ],
)
def test_a_change_that_affects_no_container_restarts_no_task(world, change):
    deployed(world)
    before = world.wanted()
    world.update(a_service(**change))
    assert world.found().update_status is None
    world.run()
    assert world.wanted() == before


@pytest.mark.parametrize("order", [1, -1], ids=["to a version", "from a version"])
@pytest.mark.parametrize(
    ("is_version", "data", "stays"), [(True, b"1", True), (True, b"2", False), (False, b"1", False)]
)
def test_an_equal_secret_or_config_under_its_other_name_restarts_no_task(
    world, order, is_version, data, stays
):
    for make, store in ((a_secret, world.secrets), (a_config, world.configs)):
        kind = make.__name__
        version = make(f"{kind}.ab", data=data)
        store(make(kind, data=b"1"))
        labels = {"swarmlet.version-of": kind if is_version else "other"}
        store(replace(version, spec=replace(version.spec, labels=labels)))
    first, second = [mounting_files(""), mounting_files(".ab")][::order]
    world.service(first)
    world.run()
    before = {task.id for task in world.wanted()}
    world.update(second)
    world.run()
    assert ({task.id for task in world.wanted()} == before) is stays


def test_mounts_and_limits_in_another_order_restart_nothing(world):
    def service(order):
        plain = a_service()
        container = replace(
            plain.spec.task_template.container,
            mounts=tuple(Mount(type="tmpfs", target=path) for path in ("/b", "/a")[::order]),
            ulimits=tuple(Ulimit(name=name, soft=1, hard=1) for name in ("nproc", "core")[::order]),
        )
        template = replace(plain.spec.task_template, container_spec=container)
        return replace(plain, spec=replace(plain.spec, task_template=template))

    world.service(service(1))
    world.run()
    before = {task.id for task in world.wanted()}
    world.update(service(-1))
    world.run()
    assert {task.id for task in world.wanted()} == before


def mounting_files(suffix):
    """A service with a secret and a config, at the same places whatever their names end with."""
    service = a_service(secrets=(f"a_secret{suffix}",), configs=(f"a_config{suffix}",))
    template = service.spec.task_template
    ((secret,), (config,)) = template.container.secrets, template.container.configs
    container = replace(
        template.container,
        secrets=(replace(secret, file=a_file("s")),),
        configs=(replace(config, file=a_file("c")),),
    )
    template = replace(template, container_spec=container)
    return replace(service, spec=replace(service.spec, task_template=template))


def test_secrets_and_configs_in_another_order_restart_nothing(world):
    """The stock client names two files of one secret in a new order at each deploy."""
    world.secrets(a_secret("a"), a_secret("b"))
    world.configs(a_config("c"), a_config("d"))
    deployed(world, secrets=("a", "b"), configs=("c", "d"))
    before = world.wanted()
    world.update(a_service(secrets=("b", "a"), configs=("d", "c")))
    assert world.found().update_status is None
    world.run()
    assert world.wanted() == before


def test_the_tag_that_the_stock_client_adds_to_an_image_restarts_nothing(world):
    deployed(world, image="app")
    before = world.wanted()
    world.update(a_service(image="app:latest"))
    assert world.found().update_status is None
    world.run()
    assert world.wanted() == before


def test_dropping_an_invalid_stored_name_server_restarts_no_task(world):
    def with_servers(*servers: str) -> Service:
        service = a_service()
        task_spec = service.spec.task_template
        container = replace(task_spec.container, dns_config=DnsConfig(nameservers=servers))
        task_spec = replace(task_spec, container_spec=container)
        return replace(service, spec=replace(service.spec, task_template=task_spec))

    world.service(with_servers("10.0.0.1", "resolver.local"))
    world.run()
    before = world.wanted()
    world.update(with_servers("10.0.0.1"))
    world.run()
    assert world.wanted() == before


def test_empty_objects_that_a_client_adds_to_a_spec_restart_no_task(world):
    """As ``docker stack deploy`` does with ``Resources: {}`` and privileges that are null."""
    deployed(world)
    before = world.wanted()
    service = a_service()
    task_spec = service.spec.task_template
    container = replace(task_spec.container, privileges=Privileges(), dns_config=DnsConfig())
    task_spec = replace(task_spec, container_spec=container, resources=ResourceRequirements())
    world.update(replace(service, spec=replace(service.spec, task_template=task_spec)))
    assert world.found().update_status is None
    world.run()
    assert world.wanted() == before


def test_new_constraints_move_only_the_tasks_that_violate_them(world):
    deployed(world)
    before = {task.node_id: task.id for task in world.wanted()}
    world.update(a_service(placement=Placement(constraints=("node.id != n1",))))
    world.finish()
    after = {task.id: task.node_id for task in world.wanted()}
    assert after.keys() & before.values() == {before["n0"], before["n2"]}
    assert "n1" not in after.values()


def test_new_constraints_also_apply_to_tasks_that_stayed(world):
    """Such a task is evicted when its node stops meeting the new constraints."""
    zone = {"zone": "a"}
    world.nodes(*(a_node(f"n{i}", labels=zone) for i in range(3)))
    deployed(world)
    world.update(a_service(placement=Placement(constraints=("node.labels.zone == a",))))
    world.run()
    world.nodes(a_node("n0", labels={"zone": "b"}))
    world.run()
    assert {task.node_id for task in world.wanted()} == {"n1", "n2"}


def test_an_update_of_a_global_service_skips_a_paused_node(world):
    deployed(world, None)
    world.nodes(a_node("n0", availability=Availability.PAUSE))
    world.update(a_service(replicas=None, image=NEW))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [OLD, NEW, NEW]
    world.nodes(a_node("n0"))
    world.run()
    assert images(world) == [NEW] * 3


def test_the_update_message_stops_naming_a_pending_task_once_it_is_placed(world):
    deployed(world, cpus=6)
    world.update(a_service(image=NEW, cpus=6, update=UpdateConfig(order="start-first", delay=1)))
    world.run()
    assert "waiting for task" in status(world).message
    world.nodes(*(a_node(f"n{i}", cpus=16) for i in range(3)))
    world.settle()
    assert status(world).message == "update in progress"


# --- replicas without a place ---------------------------------------------------------------------

ONE_A_NODE = Placement(max_replicas=1)


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("parallelism", [0, 1, 2])
@pytest.mark.parametrize("replicas", [4, 6])
def test_unschedulable_replicas_do_not_hold_up_an_update(world, order, parallelism, replicas):
    config = UpdateConfig(parallelism=parallelism, order=order)
    deployed(world, replicas, placement=ONE_A_NODE)
    for version in (NEW, "app:3"):
        world.update(
            a_service(replicas=replicas, image=version, placement=ONE_A_NODE, update=config)
        )
        seen = [running for running, _ in steps(world)]
        assert min(seen) >= (3 - (parallelism or 3) if order == "stop-first" else 3)
        assert images(world) == [version] * 3
        assert [image(task) for task in world.wanted()] == [version] * replicas
        names = {4: "name-web.4", 6: "name-web.4, name-web.5, name-web.6"}[replicas]
        assert status(world).message == (
            f"update completed; {names} had no place: "
            "no suitable node (max replicas per node limit exceed)"
        )


def test_resources_freed_by_an_update_go_to_its_new_tasks_not_to_other_services(world):
    """Three of five replicas fit, and another service waits for any room that is freed."""
    deployed(world, 5, cpus=6)
    world.service(a_service("other", cpus=6))
    world.run()
    world.update(a_service(replicas=5, image=NEW, cpus=6))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW] * 3
    assert images(world, "other") == []


@pytest.mark.parametrize("before", [True, False])
def test_a_down_node_does_not_block_an_update(world, *, before):
    deployed(world, placement=ONE_A_NODE)
    updated = a_service(image=NEW, placement=ONE_A_NODE)
    if before:
        world.node_state("n1", NodeState.DOWN)
        world.run()
    world.update(updated)
    world.settle()
    world.node_state("n1", NodeState.DOWN)
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW] * 2
    world.node_state("n1", NodeState.READY)
    world.run()
    assert images(world) == [NEW] * 3


@pytest.mark.usefixtures("nothing_held")
def test_repeated_updates_that_fit_nowhere_stop_only_one_replica(world):
    """A version that fits then replaces all replicas."""
    world.history_limit(0)
    deployed(world, 4, placement=ONE_A_NODE)
    nowhere = Placement(constraints=("node.id == n9",), max_replicas=1)
    for bad in ("bad:1", "bad:2", "bad:3"):
        world.update(a_service(replicas=4, image=bad, placement=nowhere))
        world.run()
        assert images(world) == [OLD, OLD]
        assert status(world).state is UpdateState.UPDATING
        assert "scheduling constraints not satisfied on 3 nodes" in status(world).message
    world.update(a_service(replicas=4, image=NEW, placement=ONE_A_NODE))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW] * 3


def test_a_second_update_also_reaches_unschedulable_replicas(world):
    deployed(world, 5, placement=ONE_A_NODE)
    world.update(a_service(replicas=5, image=BROKEN, placement=ONE_A_NODE))
    world.settle()
    world.obey()
    world.update(a_service(replicas=5, image=NEW, placement=ONE_A_NODE))
    assert world.finish().state is UpdateState.COMPLETED
    assert [image(task) for task in world.wanted()] == [NEW] * 5
    assert len(images(world)) == 3


def test_a_rollback_skips_unschedulable_replicas(world):
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    deployed(world, 5, placement=ONE_A_NODE)
    world.update(a_service(replicas=5, image=BROKEN, placement=ONE_A_NODE, update=config))
    update_status = world.finish()
    assert (update_status.state, update_status.message) == (
        UpdateState.ROLLBACK_COMPLETED,
        "rollback completed",
    )
    assert images(world) == [OLD] * 3
    assert [image(task) for task in world.wanted()] == [OLD] * 5


def test_an_unschedulable_global_task_does_not_hold_up_an_update(world):
    world.service(a_service("other", replicas=1, cpus=6))
    world.run()
    deployed(world, None, cpus=6)
    world.update(a_service(replicas=None, image=NEW, cpus=6))
    update_status = world.finish()
    (full,) = [task.node_id for task in world.wanted("other")]
    assert update_status.message == (
        f"update completed; name-web.host-{full} had no place: "
        "no suitable node (insufficient resources on 1 node)"
    )
    assert images(world) == [NEW] * 2


def test_a_start_first_update_without_room_continues_when_changed_to_stop_first(world):
    deployed(world, ports=(PORT,))
    world.update(a_service(image=NEW, ports=(PORT,), update=START_FIRST))
    world.run()
    assert images(world) == [OLD] * 3
    world.update(a_service(image=NEW, ports=(PORT,), update=UpdateConfig(parallelism=1)))
    assert world.finish().message == "update completed"
    assert images(world) == [NEW] * 3


@pytest.mark.usefixtures("nothing_held")
def test_an_update_completes_though_another_service_took_resources_freed_by_a_failed_one(world):
    deployed(world, cpus=6)
    world.service(a_service("other", replicas=1, cpus=6))
    world.run()
    world.update(a_service(image="big", cpus=100))
    world.run()
    assert (images(world), images(world, "other")) == ([OLD, OLD], [OLD])
    world.update(a_service(image=NEW, cpus=6))
    assert world.finish().message == (
        "update completed; name-web.1 had no place: "
        "no suitable node (insufficient resources on 3 nodes)"
    )
    assert images(world) == [NEW, NEW]


@pytest.mark.usefixtures("nothing_held")
def test_an_update_whose_version_fits_only_on_another_node_stops_no_second_replica():
    world = World()
    world.nodes(a_node("n0", cpus=4))
    deployed(world, replicas=1, cpus=3)
    world.nodes(a_node("n1", cpus=8))
    world.update(a_service(replicas=2, cpus=3))
    world.run()
    world.update(a_service(replicas=2, image=NEW, cpus=6))
    world.run()
    assert images(world) == [OLD]


@pytest.mark.usefixtures("nothing_held")
def test_repeated_updates_that_need_too_many_resources_stop_only_one_replica(world):
    """Each version would fit on an empty node, but no node is empty."""
    world.service(a_service("base", replicas=None, cpus=2))
    deployed(world, cpus=6)
    for bad in ("bad:1", "bad:2", "bad:3"):
        world.update(a_service(image=bad, cpus=7))
        world.run()
        assert images(world) == [OLD, OLD]
    world.update(a_service(image=NEW, cpus=6))
    assert world.finish().message == "update completed"
    assert images(world) == [NEW] * 3


@pytest.mark.parametrize(("parallelism", "nodes"), [(49, 49), (50, 25), (75, 25)])
def test_an_update_with_high_parallelism_batches_tasks_by_node(parallelism, nodes):
    world = World()
    world.nodes(*(a_node(f"n{number}") for number in range(50)))
    world.service(a_service(replicas=150))
    world.run()
    world.update(
        a_service(replicas=150, image="app:2", update=UpdateConfig(parallelism=parallelism))
    )
    world.prepare()
    stopping = world.store.stopping_tasks("web")
    assert len(stopping) == parallelism
    assert len({task.node_id for task in stopping}) == nodes


def test_an_update_goes_on_when_the_clock_is_set_back(world):
    config = UpdateConfig(parallelism=1, delay=60 * SECOND, monitor=30 * SECOND)
    deployed(world, 2)
    world.update(a_service(replicas=2, image=NEW, update=config))
    world.run()
    for seconds, second, state in [
        (-5, OLD, UpdateState.UPDATING),
        (-3600, NEW, UpdateState.UPDATING),
        (30, NEW, UpdateState.COMPLETED),
    ]:
        world.pass_time(seconds)
        world.run()
        assert (images(world), status(world).state) == ([NEW, second], state)


def test_a_restart_delay_ends_when_the_clock_is_set_back(world):
    deployed(world, 1, image=BROKEN, restart=RestartPolicy(delay=60 * SECOND))
    assert [task.desired for task in world.wanted()] == [TaskState.READY]
    world.pass_time(-3600)
    world.settle()
    assert [task.desired for task in world.wanted()] == [TaskState.RUNNING]


def test_a_new_slot_index_is_built_without_slow_sorted_inserts(world, monkeypatch):
    deployed(world, 20)
    monkeypatch.setattr("swarmlet.control.slot_index.insort", lambda *_: pytest.fail("inserted"))
    index = SlotIndex(world.store, world.found())
    assert [index.refresh(world.store, world.found(), world.now, 8) for _ in range(3)] == [
        8,
        8,
        4,
    ]
