"""Rebalancing and drains: what moves, at which pace, and what happens if a move fails."""

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Placement, RestartPolicy, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND

from tests.fakes.placement import START_FIRST, PlacementWorld, policy, with_volume
from tests.fakes.world import a_job, a_node, a_service

HOURLY = UpdateConfig(parallelism=1, order="start-first", delay=3600 * SECOND)


def lopsided(replicas=4, **options):
    """An unbalanced cluster: all tasks run on n0, and n1 has just joined."""
    world = PlacementWorld(1)
    world.deploy(replicas=replicas, **options)
    world.nodes(a_node("n1"))
    return world


@pytest.mark.parametrize("drain", [False, True], ids=["rebalance", "drain"])
@pytest.mark.parametrize(("order", "least", "most"), [("start-first", 6, 8), ("stop-first", 4, 6)])
def test_moves_keep_order_and_parallelism_under_changing_leaders(drain, order, least, most):
    world = lopsided(6, update=UpdateConfig(parallelism=2, order=order))
    world.history_limit(0)
    if drain:
        world.drain("n0")
    else:
        world.ok(*world.plan().commands())
    counts = set()
    for _ in range(10):
        for step in (world.settle, world.obey, world.elect):
            step()
            counts.add(world.places().total())
    assert (min(counts), max(counts)) == (least, most)
    assert world.places() == ({"n1": 6} if drain else {"n0": 3, "n1": 3})


@pytest.mark.parametrize(("seconds", "moved"), [(59, 1), (60, 2), (-3600, 2)])
def test_the_next_move_waits_for_the_delay(seconds, moved):
    world = lopsided(6, update=UpdateConfig(parallelism=1, delay=60 * SECOND))
    world.ok(*world.plan().commands())
    world.run()
    world.pass_time(seconds)
    world.elect()
    world.run()
    assert world.places()["n1"] == moved


def test_a_rebalance_skips_local_data_jobs_and_services_that_opt_out():
    world = PlacementWorld(1)
    world.service(with_volume(a_service("db")))
    world.service(a_job("job"))
    world.deploy(labels=policy(rebalance="false"))
    world.nodes(a_node("n1"))
    plan = world.plan()
    assert not plan.moves
    assert plan.skipped == {
        "name-db": "its data is local",
        "name-web": "swarmlet.placement.rebalance is false",
    }


@pytest.mark.parametrize(("update", "moves"), [(None, 0), (START_FIRST, 1)])
def test_a_single_replica_behind_a_proxy_is_rebalanced_only_with_start_first(update, moves):
    world = PlacementWorld(1)
    for name in "ab":
        world.deploy(name, replicas=1, update=update, labels={"traefik.enable": "true"})
    world.nodes(a_node("n1"))
    assert len(world.plan().moves) == moves


def test_a_rebalance_spreads_or_packs_services_of_one_replica():
    world = PlacementWorld(1)
    for name in "abcd":
        world.deploy(name, replicas=1)
    world.nodes(a_node("n1"))
    for strategy, expected in (("spread", {2}), ("pack", {0, 4})):
        world.configure(strategy=strategy)
        assert len(world.plan().moves) == 2
        world.rebalance()
        assert sum(world.places(name)["n0"] for name in "abcd") in expected


@pytest.mark.parametrize("update", [None, START_FIRST])
def test_a_rebalance_stops_and_keeps_all_replicas_if_the_target_lacks_the_image(update):
    world = lopsided(update=update)
    world.ok(*world.plan().commands())
    world.settle()
    (successor,) = world.store.tasks_on_node("n1")
    world.report(successor.id, TaskState.REJECTED, err="no such image")
    world.finish_moves()
    assert world.places() == {"n0": 4}
    assert world.events() == [
        "name-web.4 moves from host-n0 to host-n1",
        "name-web.4 did not move to host-n1: no such image",
        "name-web.3 did not move to host-n1: another move of its service failed",
    ]


def test_a_stop_first_move_waits_while_another_replica_starts():
    world = lopsided(4, update=UpdateConfig(parallelism=1))
    plan = world.plan()
    world.fates["app:1"] = TaskState.STARTING
    world.update(a_service(replicas=5, update=UpdateConfig(parallelism=1)))
    world.run()
    world.ok(*plan.commands())
    world.run()
    assert sum(task.serves for task in world.wanted()) == 4


def test_a_move_whose_room_was_taken_is_cancelled():
    world = lopsided(2, cpus=1)
    plan = world.plan()
    world.deploy("big", replicas=1, cpus=8)
    world.ok(*plan.commands())
    world.finish_moves()
    assert "insufficient resources" in world.events()[0]


@pytest.mark.parametrize("update", [None, START_FIRST])
def test_an_update_during_a_rebalance_completes_and_leaves_no_pending_moves(update):
    world = lopsided(update=update)
    world.ok(*world.plan().commands())
    world.settle()
    world.update(a_service(replicas=4, image="app:2", update=update))
    assert world.finish().state is UpdateState.COMPLETED
    assert [task.spec.container.image for task in world.wanted()] == ["app:2"] * 4
    assert not world.store.open_evictions()


def test_a_repeated_rebalance_plan_does_not_restart_a_move():
    world = lopsided(2)
    commands = world.plan().commands()
    for _ in range(2):
        world.ok(*commands)
        world.settle()
    assert len(world.store.tasks_on_node("n1")) == 1


def test_a_drain_keeps_a_task_and_tries_other_nodes_while_successors_fail():
    world = lopsided(1, update=START_FIRST, labels=policy(prefer="node.id==n1"))
    world.nodes(a_node("n2"))
    world.drain("n0")
    for attempt in range(1, 6):
        world.settle()
        (successor,) = (task for task in world.wanted() if task.node_id == "n1")
        world.report(successor.id, TaskState.FAILED, err="no lock")
        world.run()
        assert (
            f"name-web.1 did not leave host-n0 (attempt {attempt} of 6): no lock" in world.notes()
        )
        world.pass_time(5)
    world.finish_moves()
    assert world.places() == {"n2": 1}


def test_behind_a_proxy_a_drain_is_gradual_without_update_settings():
    world = lopsided(2, labels={"traefik.enable": "true"})
    world.drain("n0")
    counts = set()
    for _ in range(10):
        for step in (world.settle, world.obey):
            step()
            counts.add(sum(task.is_active for task in world.running()))
    assert (min(counts), world.places()) == (1, {"n1": 2})


def test_a_drain_stops_a_task_whose_successors_cannot_start_beside_it():
    world = lopsided(1, update=START_FIRST, restart=RestartPolicy(condition="none"))
    world.drain("n0")
    for _ in range(6):
        world.settle()
        assert world.places() == {"n0": 1}
        (successor,) = (task for task in world.wanted() if task.node_id == "n1")
        world.report(successor.id, TaskState.FAILED, err="locked")
        world.settle()
        world.pass_time(5)
        world.elect()
    world.settle()
    assert [(task.node_id, task.desired) for task in world.wanted()] == [("n1", TaskState.READY)]
    world.run()
    assert world.places() == {"n1": 1}


@pytest.mark.parametrize(("fate", "minutes"), [(TaskState.RUNNING, 10), (TaskState.STARTING, 15)])
def test_a_drain_ends_despite_a_long_delay_or_successors_that_hang(fate, minutes):
    world = lopsided(update=HOURLY)
    world.fates["app:1"], start = fate, world.now
    world.ok(*world.plan().commands())
    world.settle()
    world.drain("n0")
    world.run()
    world.pass_time(-2)
    world.elect()
    world.run()
    while world.places()["n0"] and world.now < start + 3600 * SECOND:
        assert world.timers.wake_at is not None
        world.now = world.timers.wake_at
        world.run()
    assert (world.now - start) // (60 * SECOND) == minutes
    assert [task.node_id for task in world.wanted()] == ["n1"] * 4


def test_the_last_move_of_a_rebalance_waits_for_no_delay():
    world = lopsided(2, update=HOURLY)
    world.ok(*world.plan().commands())
    world.run()
    world.pass_time(5)
    world.run()
    assert not world.store.open_evictions()


def test_a_drain_goes_before_the_waiting_moves_of_a_rebalance():
    world = PlacementWorld(2)
    world.deploy(replicas=6, update=START_FIRST)
    world.nodes(a_node("n2"))
    world.ok(*world.plan().commands())
    world.drain("n0")
    world.settle()
    assert [task.node_id for task in world.wanted() if task.is_leaving] == ["n0"]


def test_a_move_stays_stop_first_after_a_start_first_rollback():
    world = PlacementWorld(1)
    world.deploy(replicas=1, update=UpdateConfig(parallelism=1), rollback=START_FIRST)
    world.update(a_service(replicas=1, image="app:2"))
    world.finish()
    world.roll_back()
    world.finish()
    world.nodes(a_node("n1"))
    world.drain("n0")
    world.settle()
    assert [task.desired for task in world.store.tasks_on_node("n1")] == [TaskState.READY]


def test_a_drain_empties_its_node_even_if_no_other_has_room():
    world = PlacementWorld(2)
    world.deploy(replicas=2, update=START_FIRST, placement=Placement(max_replicas=1))
    world.drain("n0")
    world.run()
    assert world.places() == {"n1": 1}
    assert "stops without a successor" in world.events()[-1]


def test_a_drain_keeps_the_last_replica_while_the_other_node_is_briefly_suspect():
    world = lopsided(1, update=START_FIRST)
    world.node_state("n1", NodeState.DISCONNECTED)
    world.drain("n0")
    world.run()
    assert world.places() == {"n0": 1}
    world.node_state("n1", NodeState.READY)
    world.run()
    assert world.places() == {"n1": 1}


def test_a_drain_moves_a_pair_with_an_affinity_without_a_gap():
    world = PlacementWorld(1)
    world.deploy(replicas=1, update=START_FIRST)
    world.deploy("api", replicas=1, update=START_FIRST, labels=policy(affinity="name-web"))
    world.nodes(a_node("n1"), a_node("n2"))
    world.drain("n0")
    world.settle()
    assert world.places("api") == {"n0": 1}
    world.run()
    assert world.places("api") == world.places() != {"n0": 1}


def test_a_drain_ends_when_its_node_is_activated():
    world = lopsided(update=START_FIRST)
    world.drain("n0")
    world.settle()
    world.nodes(a_node("n0"))
    world.finish_moves()
    assert world.places() == {"n0": 3, "n1": 1}


def test_all_tasks_of_a_draining_node_are_replaced_at_once_when_it_fails():
    world = lopsided(update=START_FIRST)
    world.drain("n0")
    world.settle()
    world.node_state("n0", NodeState.DOWN)
    world.settle()
    assert [task.node_id for task in world.wanted()] == ["n1"] * 4


@pytest.mark.parametrize("new_leader", [False, True])
def test_the_cluster_rebalances_by_itself_after_its_delay(new_leader):
    world = PlacementWorld(1)
    world.configure(rebalance_after="1m")
    world.deploy(replicas=4)
    world.pass_time(60)
    world.run()
    world.nodes(a_node("n1"))
    if new_leader:
        world.elect()
    for seconds, moved in ((0, 0), (59, 0), (1, 2)):
        world.pass_time(seconds)
        world.finish_moves()
        assert world.places()["n1"] == moved
    assert world.timers.wake_at is None


def test_a_service_that_is_starting_is_rebalanced_later():
    world = PlacementWorld(1)
    world.configure(rebalance_after="0")
    world.service(a_service(replicas=2))
    world.settle()
    world.nodes(a_node("n1"))
    world.run()
    assert world.places() == {"n0": 2}
    world.pass_time(10)
    world.finish_moves()
    assert world.places() == {"n0": 1, "n1": 1}


def test_without_rebalance_after_nothing_moves_and_no_timer_runs():
    world = lopsided()
    world.run()
    assert (world.places(), world.timers.wake_at) == ({"n0": 4}, None)


RUNS_ONCE = RestartPolicy(condition="none")


def test_a_rebalance_leaves_tasks_that_run_once():
    world = PlacementWorld(1)
    world.deploy(restart=RUNS_ONCE)
    world.nodes(a_node("n1"))
    assert (world.plan().moves, *world.plan().skipped) == ([], "name-web")


@pytest.mark.parametrize("is_job", [True, False])
def test_a_task_that_runs_once_is_not_preempted(is_job):
    world = PlacementWorld(1)
    once = a_service(replicas=1, cpus=8, restart=None if is_job else RUNS_ONCE)
    mode = a_job(total=1).spec.mode if is_job else once.spec.mode
    world.service(replace(once, spec=replace(once.spec, mode=mode)))
    world.run()
    (task,) = world.running()
    world.deploy("vip", replicas=1, cpus=8, labels=policy(priority=1))
    assert world.running() == [task]
    world.report(task.id, TaskState.COMPLETE)
    world.run()
    assert world.running("vip")
