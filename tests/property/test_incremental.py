"""The leader's incremental loops decide like a full scan, in bounded steps and at low cost."""

from collections import Counter
from collections.abc import Callable
from unittest.mock import patch

import pytest
from hypothesis import example
from hypothesis import strategies as st
from swarmlet.control import dirty, orchestrator, scheduler
from swarmlet.control.decision import Decision
from swarmlet.control.task_queue import TaskQueue
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Availability, Placement, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.state.commands import ChangeTasks, DeleteService
from swarmlet.state.store import ChangeSet

from tests.examples import given_few
from tests.fakes.placement import policy
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import World, a_job, a_node, a_service, from_scratch

LIMIT = 2


@pytest.fixture(autouse=True, scope="module")
def _few_detailed_tasks():
    with patch.object(scheduler, "DETAILED_TASKS", LIMIT - 1):
        yield


class SteppedWorld(World):
    """A world whose orchestrator and scheduler follow changes, as those of a leader do."""

    def __init__(self) -> None:
        super().__init__()
        self.services = orchestrator.Orchestrator(self.new_id, LIMIT)
        self.unlimited = orchestrator.Orchestrator(str, 1_000)
        self.queue, self.wake_at = TaskQueue(), None
        self.nodes(*(a_node(f"n{number}") for number in range(3)))

    def catch_up(self) -> None:
        backlog: ChangeSet = self.store.take_change()
        while part := dirty.take_batch(self.store, backlog, LIMIT):
            for cache in (self.services, self.unlimited, self.queue):
                cache.update(self.store, part)

    def orchestrate(self) -> Decision:
        self.catch_up()
        while (decision := self.services.decide(self.store, ["web"], self.now)).deferred:
            assert not decision.commands
        return decision

    def schedule(self) -> Decision:
        self.catch_up()
        decision = Decision()
        while not decision.commands and (self.queue.has_work or self.wake_at == self.now):
            decision = self.queue.decide(self.store, self.now, LIMIT)
            self.wake_at = decision.wake_at
        return decision

    def pass_time(self, seconds: float) -> None:
        super().pass_time(seconds)
        self.wake_at = self.wake_at and max(self.wake_at, self.now)

    def refresh(self) -> None:
        """Let time pass until the queue has nothing left to do."""
        self.settle()
        while self.wake_at is not None:
            self.now = self.wake_at
            self.settle()

    def placeable(self) -> list[str]:
        """Return the tasks that a full scan of the store would assign to a node."""
        commands = scheduler.decide(self.store, self.now).commands
        changes = (c for cmd in commands if isinstance(cmd, ChangeTasks) for c in cmd.changes)
        return [change.id for change in changes if change.node_id]

    def check(self) -> None:
        self.catch_up()
        expected = from_scratch(str).decide(self.store, ["web"], self.now)
        assert self.unlimited.decide(self.store, ["web"], self.now) == expected

    def end_task(self, number: int, state: TaskState) -> None:
        if tasks := self.running():
            self.report(tasks[number % len(tasks)].id, state)


configs = st.builds(
    UpdateConfig,
    parallelism=st.integers(0, 3),
    delay=st.sampled_from([0, 2 * 10**9]),
    order=st.sampled_from(["stop-first", "start-first"]),
    failure_action=st.sampled_from(["pause", "continue", "rollback"]),
)
steps = st.lists(st.tuples(st.integers(0, 9), st.integers(0, 8)), min_size=8, max_size=16)


@given_few(st.sampled_from(["replicated", "global", "job"]), configs, steps)
@example(  # the only unplaced task of the old version is beyond the first batch of slots
    "replicated",
    UpdateConfig(parallelism=0, order="stop-first", failure_action="pause"),
    [(0, 0), (2, 0), (3, 0), (7, 0), (3, 1)],
)
def test_incremental_control_loops_decide_the_same_as_a_full_scan(mode, config, steps):
    world = SteppedWorld()
    world.fates = {"app:1": TaskState.REJECTED, "app:2": TaskState.PREPARING}

    def deploy(replicas: int, image: str) -> None:
        size, room = None if mode == "global" else replicas, Placement(max_replicas=2)
        service = a_service(replicas=size, image=image, update=config, placement=room)
        if mode == "job":
            service = a_job("web", total=replicas, at_a_time=3, image=image)
        (world.update if world.store.service("web") else world.service)(service)

    actions: list[Callable[[int], None]] = [
        lambda _: world.obey(),
        lambda _: world.obey(),
        lambda n: deploy(n, world.found().spec.task_template.container.image),
        lambda n: deploy(5, f"app:{n}"),
        lambda n: world.pass_time(3**n),
        lambda n: world.end_task(n, TaskState.FAILED),
        lambda n: world.end_task(n, TaskState.COMPLETE),
        lambda n: world.node_state(f"n{n % 3}", NodeState.DOWN),
        lambda n: world.nodes(a_node(f"n{n % 4}")),
        lambda n: world.nodes(a_node(f"n{n % 4}", availability=list(Availability)[n % 3])),
    ]
    deploy(5, "app:0")
    world.run()
    for action, number in steps:
        actions[action](number)
        world.check()
        world.settle()
        assert not from_scratch(str).decide(world.store, ["web"], world.now).commands
        assert not world.placeable()
        world.refresh()
        assert not scheduler.decide(world.store, world.now).commands


@given_few(st.lists(st.tuples(st.integers(0, 7), st.integers(0, 11)), min_size=8, max_size=20))
def test_pending_tasks_are_placed_once_they_fit_and_otherwise_get_a_reason(steps):
    world = SteppedWorld()
    ssd = Placement(constraints=("node.labels.disk==ssd",))
    kinds = [
        a_service("web", replicas=7, cpus=3, placement=ssd),
        a_service("big", replicas=1, cpus=7),
        a_service("few", replicas=5, placement=Placement(max_replicas=1)),
        a_service("all", replicas=None, cpus=4),
        a_service("top", replicas=3, cpus=5, placement=ssd, labels=policy(priority=5)),
        a_service("near", replicas=4, labels=policy(affinity="name-web")),
    ]
    world.orchestrate = lambda: from_scratch(world.new_id).decide(
        world.store, [service.id for service in world.store.services()], world.now
    )

    def toggle(number: int) -> None:
        service = kinds[number % len(kinds)]
        if world.store.service(service.id):
            world.ok(DeleteService(id=service.id))
        else:
            world.service(service)

    actions: list[Callable[[int], None]] = [
        toggle,
        toggle,
        lambda _: world.obey(),
        lambda _: world.refresh(),
        lambda n: world.nodes(a_node(f"n{n % 5}", labels={"disk": "ssd"}, cpus=n + 1)),
        lambda n: world.nodes(a_node(f"n{n % 5}", availability=list(Availability)[n % 3])),
        lambda n: world.node_state(f"n{n % 3}", NodeState.DOWN),
        lambda n: world.end_task(n, TaskState.FAILED),
    ]
    world.service(kinds[0])
    for action, number in steps:
        actions[action](number)
        world.settle()
        assert not world.placeable()
    world.refresh()
    assert not scheduler.decide(world.store, world.now).commands


def test_the_cost_of_joins_does_not_grow_with_the_tasks_that_fit_nowhere():
    def tasks_read(replicas: int) -> int:
        world = SteppedWorld()
        world.service(a_service(replicas=replicas, cpus=9))
        world.refresh()
        with patch.object(scheduler, "priority", wraps=scheduler.priority) as spy:
            for number in range(3, 9):
                world.nodes(a_node(f"n{number}", state=NodeState.UNKNOWN))
                world.refresh()
                world.nodes(a_node(f"n{number}"))
                world.refresh()
        assert Counter(task.status.err for task in world.store.unassigned()) == {
            "no suitable node (insufficient resources on 9 nodes)": 1,
            "no suitable node (insufficient resources)": replicas - 1,
        }
        return spy.call_count

    assert tasks_read(12) == tasks_read(48)


def test_a_join_examines_only_the_new_nodes_task_of_a_global_service():
    def tasks_read(nodes: int) -> int:
        world = SteppedWorld()
        world.nodes(*(a_node(f"n{number}") for number in range(3, nodes)))
        world.service(a_service(replicas=None, cpus=9))
        world.refresh()
        with patch.object(scheduler, "priority", wraps=scheduler.priority) as spy:
            world.nodes(a_node("new"))
            world.refresh()
        assert sum(bool(task.status.err) for task in world.store.unassigned()) == nodes + 1
        return spy.call_count

    assert tasks_read(6) == tasks_read(24)


def test_tasks_waiting_for_different_nodes_all_run_when_their_nodes_return():
    class Stepped(SteppedWorld, VolumeWorld):
        pass

    world = Stepped()
    world.service(with_volumes("web", "data-{{.Task.Slot}}", replicas=60, volumes_policy="stay"))
    world.rest()
    homes = Counter(task.node_id for task in world.running())
    for node_id in homes:
        world.availability(node_id, Availability.DRAIN)
    world.rest()
    assert not world.running()
    for node_id, count in homes.items():
        world.availability(node_id, Availability.ACTIVE)
        world.rest()
        assert sum(task.node_id == node_id for task in world.running()) == count


def test_a_burst_of_joins_updates_a_pending_tasks_reason_at_its_start_and_end():
    world = SteppedWorld()
    world.service(a_service(replicas=1, cpus=9))
    world.refresh()
    for number in range(3, 9):
        world.nodes(a_node(f"n{number}"))
        world.settle()
    assert next(iter(world.store.unassigned())).status.err.endswith("on 4 nodes)")
    world.refresh()
    assert next(iter(world.store.unassigned())).status.err.endswith("on 9 nodes)")


@pytest.mark.parametrize("most", [0, 2], ids=["all placed", "most without a place"])
def test_the_cost_of_a_restart_does_not_grow_with_the_service(most):
    def slots_read(replicas: int) -> int:
        world = SteppedWorld()
        world.service(a_service(replicas=replicas, placement=Placement(max_replicas=most)))
        world.run()
        world.end_task(0, TaskState.FAILED)
        with patch.object(world.store, "tasks_in_slot", wraps=world.store.tasks_in_slot) as spy:
            for decide in (world.orchestrate, world.schedule):
                commands = decide().commands
                assert commands
                world.ok(*commands)
        return spy.call_count

    assert slots_read(12) == slots_read(48)


@pytest.mark.parametrize("parallelism", [0, 5])
def test_an_update_in_small_batches_reaches_but_never_exceeds_its_parallelism(parallelism):
    world = SteppedWorld()
    world.service(a_service(replicas=9))
    world.run()
    world.update(a_service(replicas=9, image="app:2", update=UpdateConfig(parallelism=parallelism)))
    world.ok(*world.orchestrate().commands)
    assert len(world.wanted()) == 9 + LIMIT
    world.prepare()
    assert len(world.store.stopping_tasks("web")) == (parallelism or 9)
    assert world.finish().state is UpdateState.COMPLETED
