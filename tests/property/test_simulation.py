"""The control loops under random crashes, dead nodes, new specs and lost leaders."""

from collections import Counter

from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.control import lost_nodes
from swarmlet.control.decision import Decision
from swarmlet.control.nodeset import NodeSet
from swarmlet.model.objects import NodeState, Service, TaskState
from swarmlet.model.specs import Availability, RestartPolicy, UpdateConfig
from swarmlet.runtime.clock import SECOND
from swarmlet.state import snapshot
from swarmlet.state.commands import ChangeTasks
from swarmlet.state.store import SlotKey

from tests.examples import given_few
from tests.fakes.world import World, a_node, a_service

NODES = [f"n{i}" for i in range(3)]
RESTART = RestartPolicy(delay=2 * SECOND)


class Sim(World):
    """A simulated cluster that checks its invariants at each step."""

    def __init__(self, replicas: int | None, config: UpdateConfig | None = None) -> None:
        super().__init__()
        self.replicas = replicas
        self.config = config or UpdateConfig(parallelism=1)
        self.image = "app:1"
        self.load = NodeSet()
        #: Slots that may have a task too many: a node came back whose tasks were replaced.
        self.doubled: set[SlotKey] = set()
        self.nodes(*(a_node(node_id) for node_id in NODES))
        self.service(self.wish())

    def wish(self) -> Service:
        return a_service(
            replicas=self.replicas,
            image=self.image,
            restart=RESTART,
            update=self.config,
            rollback=self.config,
        )

    def deploy(self) -> None:
        self.update(self.wish())

    def lead(self, *, commits: int | None = None) -> None:
        """One round of every loop; with ``commits``, the leader vanishes after so many commands."""
        left = 1_000 if commits is None else commits
        for decide in self.deciders():
            decision = decide()
            if decide == self.orchestrate:
                self.check_floor(decision)
            for command in decision.commands[:left]:
                self.ok(command)
                self.check()
            left -= len(decision.commands)
            if left < 0:
                self.new_leader()
                return
        assert max(self.wanted_in_slots().values(), default=0) <= self.in_slot

    def new_leader(self) -> None:
        """Replace the leader: keep only the replicated state, and drop all caches."""
        self.store = snapshot.restore_store(snapshot.snapshot_store(self.store)())
        self.load = NodeSet()

    def check(self) -> None:
        wanted = self.wanted_in_slots()
        running = Counter(task.slot_key for task in self.running() if self.up(task.node_id))
        crowded = {key for key, count in (wanted | running).items() if count > self.in_slot}
        assert crowded <= self.doubled, "too many of a slot at once"
        self.doubled = crowded
        self.load.update(self.store, self.store.take_change())
        assert self.load.loads == NodeSet.from_view(self.store).loads

    def wanted_in_slots(self) -> Counter[SlotKey]:
        """Count the desired tasks in each slot, except those on nodes that are down.

        In stop-first order, one successor that is held beside a running task does not count.
        """
        wanted = [t for t in self.wanted() if not t.node_id or self.up(t.node_id)]
        counts = Counter(task.slot_key for task in wanted)
        if self.in_slot == 1:
            held = {task.slot_key for task in wanted if task.desired is TaskState.READY}
            counts.subtract(held & {task.slot_key for task in wanted if task.running_at})
        return counts

    @property
    def in_slot(self) -> int:
        """The most tasks that one slot may have: two with start-first, else one."""
        return 2 if self.config.order == "start-first" else 1

    def check_floor(self, decision: Decision) -> None:
        """Assert that an update stops no more running tasks than its config allows."""
        stopped = {
            change.id
            for command in decision.commands
            if isinstance(command, ChangeTasks)
            for change in command.changes
            if change.desired is TaskState.SHUTDOWN
        }
        wanted = [t for t in self.wanted() if t.slot_key not in self.doubled]
        hit = [t for t in wanted if t.id in stopped and t.status.state is TaskState.RUNNING]
        surplus = self.replicas is not None and len({t.slot for t in wanted}) > self.replicas
        if not hit or surplus or any(not self.stays(task.node_id) for task in hit):
            return
        running = {t.slot_key for t in wanted if t.status.state is TaskState.RUNNING}
        left = {
            t.slot_key
            for t in wanted
            if t.status.state is TaskState.RUNNING and t.id not in stopped
        }
        expected = self.replicas
        if expected is None:
            expected = sum(node.schedulable for node in self.store.nodes())
        if self.in_slot == 2:
            assert left == running
        elif self.config.parallelism:
            assert len(running - left) <= self.config.parallelism
            given_up = self.config.failure_action == "continue"
            assert given_up or len(left) >= expected - self.config.parallelism

    def up(self, node_id: str) -> bool:
        node = self.store.node(node_id)
        return node is not None and node.status.state is not NodeState.DOWN

    def stays(self, node_id: str) -> bool:
        node = self.store.node(node_id)
        return self.up(node_id) and node is not None and bool(node.schedulable)

    def fail(self, number: int, state: TaskState) -> None:
        """Report that one assigned task has ended by itself in the given state."""
        tasks = [t for t in self.wanted() if t.status.state >= TaskState.ASSIGNED]
        if tasks:
            self.report(tasks[number % len(tasks)].id, state)

    def progress(self, number: int) -> None:
        """Advance one task of one node to its desired state."""
        node_id = NODES[number % len(NODES)]
        for task in list(self.store.tasks_on_node(node_id)):
            wanted = min(task.desired, TaskState.SHUTDOWN)
            if self.up(node_id) and task.status.state < wanted and not task.status.state.ended:
                self.report(task.id, wanted)
                return

    def order(self, node_id: str, availability: Availability) -> None:
        """Set a node's availability, without changing its state."""
        node = self.store.node(node_id)
        assert node is not None
        self.nodes(replace(node, spec=replace(node.spec, availability=availability)))

    def come_back(self, node_id: str, *, booted: bool = False) -> None:
        """Bring a node back; it first stops the tasks that were replaced meanwhile.

        With ``booted``, tasks that it would have to start again are stopped too.
        """
        if booted:
            stops = lost_nodes.stop_ended(self.store, node_id, running=())
            self.ok(ChangeTasks(changes=tuple(stops)))
        for task in list(self.store.tasks_on_node(node_id)):
            if task.desired >= TaskState.SHUTDOWN and not task.status.state.ended:
                self.report(task.id, TaskState.SHUTDOWN)
            self.doubled.add(task.slot_key)
        self.nodes(a_node(node_id))

    def calm(self) -> None:
        """End all faults, resume a paused update, and let the cluster settle."""
        for node_id in NODES:
            self.come_back(node_id)
        for _ in range(60):
            status = self.found().update_status
            if status is not None and status.state.paused:
                self.image = self.found().spec.task_template.container.image
                self.deploy()
            self.lead()
            self.obey()
            self.check()
            self.pass_time(1)

    def check_converged(self) -> None:
        wanted = self.wanted()
        service = self.found()
        expected = len(NODES) if self.replicas is None else service.spec.replicas
        assert len(wanted) == len({task.slot_key for task in wanted}) == expected
        assert {task.status.state for task in wanted} <= {TaskState.RUNNING}
        image = service.spec.task_template.container.image
        assert {task.spec.container.image for task in wanted} <= {image}
        status = service.update_status
        assert status is None or status.state in {"completed", "rollback_completed"}
        assert image == self.image or (status is not None and status.state == "rollback_completed")
        history = Counter(task.slot_key for task in self.store.tasks() if not task.is_active)
        assert all(count <= 5 for count in history.values())


numbers = st.integers(0, 20)
events = st.one_of(
    st.tuples(st.just("lead"), st.none()),
    st.tuples(st.just("lead"), st.none()),
    st.tuples(st.just("vanish"), st.integers(0, 4)),
    st.tuples(st.just("obey"), st.none()),
    st.tuples(st.just("progress"), numbers),
    st.tuples(st.just("progress"), numbers),
    st.tuples(st.just("fail"), numbers),
    st.tuples(st.just("complete"), numbers),
    st.tuples(st.just("reject"), numbers),
    st.tuples(st.just("update"), st.sampled_from(["app:1", "app:2", "app:3"])),
    st.tuples(st.just("scale"), st.integers(0, 5)),
    st.tuples(st.just("die"), st.sampled_from(NODES)),
    st.tuples(st.just("suspect"), st.sampled_from(NODES)),
    st.tuples(st.just("back"), st.sampled_from(NODES)),
    st.tuples(st.just("boot"), st.sampled_from(NODES)),
    st.tuples(st.just("drain"), st.sampled_from(NODES)),
    st.tuples(st.just("pause"), st.sampled_from(NODES)),
    st.tuples(st.just("wait"), st.sampled_from([0.5, 2.0, 10.0])),
)

ENDS = {"fail": TaskState.FAILED, "complete": TaskState.COMPLETE, "reject": TaskState.REJECTED}
LOSSES = {"die": NodeState.DOWN, "suspect": NodeState.DISCONNECTED}
ORDERS = {"drain": Availability.DRAIN, "pause": Availability.PAUSE}


def happen(sim: Sim, event: tuple[str, object]) -> None:
    match event:
        case ("lead", _):
            sim.lead()
        case ("vanish", int(commits)):
            sim.lead(commits=commits)
        case ("obey", _):
            sim.obey()
        case ("progress", int(number)):
            sim.progress(number)
        case (("fail" | "complete" | "reject") as end, int(number)):
            sim.fail(number, ENDS[end])
        case ("update", str(image)):
            sim.image = image
            sim.deploy()
        case ("scale", int(replicas)) if sim.replicas is not None:
            sim.replicas = replicas
            sim.deploy()
        case (("die" | "suspect") as loss, str(node_id)) if sim.up(node_id):
            sim.node_state(node_id, LOSSES[loss])
        case (("drain" | "pause") as order, str(node_id)):
            sim.order(node_id, ORDERS[order])
        case (("back" | "boot") as how, str(node_id)):
            sim.come_back(node_id, booted=how == "boot" and not sim.up(node_id))
        case ("wait", float(seconds)):
            sim.pass_time(seconds)
        case _:
            pass


configs = st.builds(
    UpdateConfig,
    parallelism=st.sampled_from([0, 1, 1, 2]),
    delay=st.sampled_from([0, 0, 2 * SECOND]),
    failure_action=st.sampled_from(["pause", "continue", "rollback"]),
    order=st.sampled_from(["stop-first", "start-first"]),
)


@given_few(st.sampled_from([None, 1, 3, 4]), configs, st.lists(events, max_size=40))
def test_the_cluster_converges_after_any_sequence_of_events(replicas, config, story):
    """Then: so many running tasks in distinct slots, all of the last spec, and a short history."""
    sim = Sim(replicas, config)
    for event in story:
        happen(sim, event)
        sim.check()
    sim.calm()
    sim.check_converged()


@given_few(st.integers(1, 4), configs, st.lists(st.integers(0, 3), max_size=60))
def test_an_update_without_faults_stops_no_more_replicas_than_its_parallelism(
    replicas, config, interleaving
):
    """Whatever the order in which loops and agents get their turns."""
    sim = Sim(replicas, config)
    sim.calm()
    sim.image = "app:2"
    sim.deploy()
    may_miss = 0 if sim.in_slot == 2 else config.parallelism or replicas
    for turn in interleaving:
        if turn == 3:
            sim.lead()
        else:
            sim.progress(turn)
        assert len({task.slot for task in sim.running()}) >= replicas - may_miss
    sim.calm()
    sim.check_converged()


#: Events while nodes are frozen and come back.
turns = st.one_of(
    st.tuples(st.just("lead"), st.none()),
    st.tuples(st.just("lead"), st.none()),
    st.tuples(st.just("vanish"), st.integers(0, 4)),
    st.tuples(st.just("obey"), st.none()),
    st.tuples(st.just("progress"), numbers),
    st.tuples(st.just("die"), st.sampled_from(NODES)),
    st.tuples(st.just("back"), st.sampled_from(NODES)),
    st.tuples(st.just("wait"), st.sampled_from([0.5, 3.0, 7.0])),
)


@given_few(st.sampled_from([None, 1, 3, 4]), configs, st.lists(turns, max_size=40))
def test_no_task_is_replaced_when_nodes_freeze_and_come_back(replicas, config, story):
    """Whichever nodes stand still, together or again and again, and whoever leads meanwhile."""
    sim = Sim(replicas, config)
    sim.calm()
    before = {task.id for task in sim.wanted()}
    for event in story:
        happen(sim, event)
        sim.check()
        assert before <= {task.id for task in sim.running()}
    sim.calm()
    sim.check_converged()
    assert {task.id for task in sim.wanted()} == before
