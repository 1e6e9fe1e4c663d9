"""Properties of the pure control loops, on any state that the state machine can reach."""

from hypothesis import given
from hypothesis import strategies as st
from swarmlet.control import scheduler
from swarmlet.control.nodeset import NodeSet
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model.objects import Node, NodeState, Task, TaskState
from swarmlet.model.specs import Availability, Placement, PlacementPreference, SpreadOver
from swarmlet.state.commands import (
    AnyCommand,
    CreateTasks,
    DeleteTasks,
    NewTask,
    PutService,
    UpdateSchedule,
)
from swarmlet.state.store import SlotKey

from tests.examples import given_few, given_shared
from tests.fakes.world import World, a_node, a_service, from_scratch
from tests.property.commands import host_ports, labels, logs, nodes, placements
from tests.property.test_state import Log, replay

seconds = st.integers(0, 400)


def world_of(log: Log, later: int) -> World:
    world = World()
    replay(log, world.store)
    world.pass_time(later)
    return world


def needs_further_decisions(command: AnyCommand) -> bool:
    """A rollback is a new spec. A service that has lost its schedule gets tasks only afterwards."""
    drops_schedule = isinstance(command, UpdateSchedule) and command.cursor is None
    return drops_schedule or isinstance(command, PutService)


@given_few(logs, seconds, st.integers(0, 3))
def test_a_control_loop_issues_no_more_commands_once_its_commands_are_applied(log, later, which):
    world = world_of(log, later)
    decide = world.deciders()[which]
    commands = decide().commands
    world.do(*commands)
    if not any(map(needs_further_decisions, commands)):
        assert decide().commands == ()


@given_shared(logs, seconds)
def test_the_state_machine_accepts_every_decision_of_the_control_loops(log, later):
    world = world_of(log, later)
    for decide in world.deciders():
        world.ok(*decide().commands)


@given_shared(logs, seconds)
def test_control_loops_settle_with_one_desired_task_per_slot(log, later):
    """A slot may also have two: a running old task, and its replacement that is starting."""
    world = world_of(log, later)
    world.settle()
    for service in world.store.services():
        template = TaskTemplate(world.store, service)
        slots: dict[SlotKey, list[Task]] = {}
        for task in world.wanted(service.id):
            slots.setdefault(task.slot_key, []).append(task)
        for tasks in slots.values():
            runs = [(template.is_up_to_date(t), t.status.state is TaskState.RUNNING) for t in tasks]
            assert len(tasks) == 1 or sorted(runs) == [(False, True), (True, False)]


@given_shared(logs, seconds)
def test_a_service_never_has_more_desired_slots_than_replicas(log, later):
    world = world_of(log, later)
    world.settle()
    for service in world.store.services():
        if not service.spec.is_global:
            slots = {task.slot for task in world.wanted(service.id)}
            job = service.spec.mode.replicated_job
            most = service.spec.replicas if job is None else job.max_concurrent
            assert len(slots) <= (most or 0)


@given_shared(logs, seconds)
def test_the_orchestrator_sets_a_timer_for_every_delayed_task(log, later):
    """Wake-up times are always in the future."""
    world = world_of(log, later)
    for decide in world.deciders():
        decision = decide()
        assert decision.wake_at == min(decision.again.values(), default=None)
        assert decision.wake_at is None or decision.wake_at > world.now
    world.settle()
    again = world.orchestrate().again
    for task in world.store.tasks():
        held = task.is_active and task.desired is TaskState.READY and task.not_before > world.now
        service = world.store.service(task.service_id)
        if held and service is not None and not service.spec.is_job:  # a job holds no task back
            assert again[task.service_id] <= task.not_before


@given_shared(logs, seconds)
def test_scheduling_does_not_depend_on_the_order_of_tasks_and_nodes(log, later):
    """A leader that started from a snapshot places tasks as one that saw the whole log."""
    world = world_of(log, later)
    nodes = NodeSet.from_view(world.store)
    nodes.loads = dict(reversed(nodes.loads.items()))
    waiting = [task.id for task in world.store.unassigned()]
    other = scheduler.decide(world.store, world.now, tasks=reversed(waiting), nodes=nodes)
    assert world.schedule() == other


@given_shared(logs, seconds)
def test_the_scheduler_leaves_the_node_set_as_it_was(log, later):
    world = world_of(log, later)
    nodes = NodeSet.from_view(world.store)
    scheduler.decide(world.store, world.now, nodes=nodes)
    assert nodes.loads == NodeSet.from_view(world.store).loads


@given_shared(logs, seconds)
def test_the_reaper_deletes_no_task_that_may_still_run(log, later):
    world = world_of(log, later)
    for command in world.reap().commands:
        if not isinstance(command, DeleteTasks):
            continue
        for task_id in command.ids:
            task = world.task(task_id)
            node = world.store.node(task.node_id)
            dead = node is None or node.status.state is NodeState.DOWN
            assert task.status.state.ended or (task.desired is TaskState.REMOVE and dead)


# --- placements, checked by an oracle that knows nothing of the pipeline --------------------------

clusters = st.lists(nodes, max_size=4, unique_by=lambda node: node.id)
groups = st.lists(
    st.builds(
        a_service,
        st.sampled_from(["s0", "s1", "s2"]),
        replicas=st.sampled_from([None, 1, 4]),
        placement=st.none() | placements,
        cpus=st.sampled_from([0, 0.5, 1]),
        ports=host_ports,
        labels=labels,
    ),
    max_size=3,
    unique_by=lambda service: service.id,
)


def holding(world: World, node: Node) -> list[Task]:
    return [
        task
        for task in world.store.tasks_on_node(node.id)
        if TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING
    ]


def fits(world: World, task: Task, node: Node) -> bool:
    """Whether the task fits on the node beside the node's other tasks."""
    others = [other for other in holding(world, node) if other.id != task.id]
    about = node.description
    assert about is not None
    reserved = sum(other.spec.reservations.nano_cpus for other in [*others, task])
    ports = {port.published_port for other in others for port in other.ports}
    limit = task.spec.effective_placement.max_replicas
    mates = sum(other.service_id == task.service_id and other.is_active for other in others)
    return (
        node.status.state is NodeState.READY
        and node.spec.availability is Availability.ACTIVE
        and (not task.spec.reservations.nano_cpus or reserved <= about.resources.nano_cpus)
        and all(_meets(node, text) for text in task.spec.effective_placement.constraints)
        and not any(port.published_port in ports for port in task.ports)
        and (not limit or mates < limit)
    )


def _meets(node: Node, text: str) -> bool:
    key, operator, value = text.split()
    actual = {
        "node.labels.zone": node.spec.labels.get("zone", ""),
        "node.labels.disk": node.spec.labels.get("disk", ""),
        "node.role": node.role.value,
    }[key]
    return (actual == value) == (operator == "==")


@given(clusters, groups)
def test_scheduled_tasks_fit_their_node_and_pending_tasks_fit_no_node(cluster, services):
    """What is placed passes every filter; what is refused fits nowhere, and says why."""
    world = World()
    world.nodes(*cluster)
    for service in services:
        world.service(service)
    # Several rounds: later tasks meet nodes that earlier ones filled.
    for _ in range(2):
        world.do(*world.orchestrate().commands)
        world.do(*world.schedule().commands)
    for task in world.store.tasks():
        if task.status.state is TaskState.ASSIGNED:
            node = world.store.node(task.node_id)
            assert node is not None
            assert fits(world, task, node)
        else:
            assert task.status.err.startswith("no suitable node")
            assert task.status.message == "pending task scheduling"
            candidates = [n for n in cluster if task.node_id in {"", n.id}]
            assert not any(fits(world, task, node) for node in candidates)


@given_few(clusters, st.integers(1, 12))
def test_tasks_are_spread_evenly(cluster, replicas):
    """Without preferences no suitable node has two tasks more than another."""
    world = World()
    world.nodes(*cluster)
    world.service(a_service(replicas=replicas))
    world.settle()
    counts = [len(holding(world, node)) for node in cluster if node.schedulable]
    assert not counts or max(counts) - min(counts) <= 1
    assert not counts or sum(counts) == replicas


LEVELS = ("zone", "disk")

racks = st.lists(
    st.tuples(labels, st.sampled_from([Availability.ACTIVE] * 5 + [Availability.PAUSE])),
    min_size=1,
    max_size=7,
).map(
    lambda rows: [
        a_node(f"n{i}", labels=given, availability=availability)
        for i, (given, availability) in enumerate(rows)
    ]
)


@given(
    racks, st.integers(0, 2), st.sampled_from([0, 0, 3]), st.lists(st.integers(1, 20), max_size=3)
)
def test_spread_preferences_balance_tasks_at_each_label_level(cluster, depth, limit, sizes):
    """A part of the tree has fewer tasks than one beside it only if it has no room for more.

    However the service grew there; the nodes of one part are the lowest level.
    """
    preferences = tuple(
        PlacementPreference(spread=SpreadOver(spread_descriptor=f"node.labels.{label}"))
        for label in LEVELS[:depth]
    )
    where = Placement(preferences=preferences, max_replicas=limit)
    world = World()
    world.nodes(*cluster)
    for size in sorted(sizes):
        world.service(a_service(replicas=size, placement=where))
        world.settle()
    for level in range(depth + 1):
        siblings: dict[tuple[str, ...], dict[str, list[Node]]] = {}
        for node in cluster:
            path = (*(node.spec.labels.get(k, "") for k in LEVELS[:depth]), node.id)
            siblings.setdefault(path[:level], {}).setdefault(path[level], []).append(node)
        for parts in siblings.values():
            counts = {key: sum(len(holding(world, n)) for n in ns) for key, ns in parts.items()}
            for key, members in parts.items():
                room = any(
                    n.schedulable and (not limit or len(holding(world, n)) < limit) for n in members
                )
                assert not room or counts[key] >= max(counts.values()) - 1


@given_few(st.integers(0, 10), st.integers(0, 10))
def test_running_tasks_match_the_replica_count_after_each_scaling(first, second):
    world = World()
    world.nodes(a_node("n0"), a_node("n1"))
    for replicas in (first, second, first):
        world.service(a_service(replicas=replicas))
        world.run()
        assert len(world.running()) == replicas


@given_shared(logs, seconds)
def test_the_orchestrator_takes_all_task_ids_from_the_given_generator(log, later):
    world = world_of(log, later)
    services = [service.id for service in world.store.services()]
    given_out: list[str] = []

    def new_id() -> str:
        given_out.append(world.new_id())
        return given_out[-1]

    decision = from_scratch(new_id).decide(world.store, services, world.now)
    made = [task.id for command in decision.commands for task in _tasks(command)]
    assert made == given_out


def _tasks(command: AnyCommand) -> tuple[NewTask, ...]:
    return command.tasks if isinstance(command, CreateTasks) else ()
