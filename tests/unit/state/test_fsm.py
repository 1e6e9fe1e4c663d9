"""Each replicated command: what it does, and what it refuses."""

import pytest
from msgspec.structs import replace
from swarmlet.errors import Damaged
from swarmlet.model.lineage import EPOCHS_KEPT, Epoch
from swarmlet.model.objects import (
    Cluster,
    ContainerStatus,
    JoinTokens,
    NodeState,
    RootCa,
    Task,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.specs import ClusterSpec, NetworkAttachment, PortConfig, Role
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import commands as log
from swarmlet.state import formats, snapshot
from swarmlet.state.commands import (
    BeginEpoch,
    ChangeNodes,
    ChangeTasks,
    CreateTasks,
    DeleteNode,
    DeleteService,
    DeleteTasks,
    NewTask,
    NodeChange,
    PutCluster,
    PutNode,
    PutService,
    Refusal,
    ReportTasks,
    SetUpdateStatus,
    TaskChange,
    TaskReport,
)
from swarmlet.state.fsm import apply
from swarmlet.state.store import Store

from tests.fakes.world import START, World, a_network, a_node, a_service


@pytest.fixture
def world():
    """Two nodes, a service, and its task t1, unassigned."""
    world = World()
    world.nodes(a_node("n0"), a_node("n1"))
    world.service(a_service())
    create(world, NewTask(id="t1", slot=1))
    return world


def create(world: World, *tasks: NewTask) -> None:
    service = world.store.service("web")
    assert service is not None
    command = CreateTasks(service_id="web", spec_version=service.spec_version, tasks=tasks)
    world.ok(command)


def change(world: World, **fields: object) -> Task:
    world.ok(ChangeTasks(changes=(TaskChange(id="t1", **fields),)))
    return world.task("t1")


def status(state: TaskState, **fields: object) -> TaskStatus:
    return TaskStatus(state=state, at=START, **fields)


def assigned(world: World) -> Task:
    return change(world, node_id="n0", status=status(TaskState.ASSIGNED))


def report(world: World, node_id: str, new: TaskStatus) -> TaskStatus:
    world.ok(ReportTasks(node_id=node_id, reports=(TaskReport("t1", new),)))
    return world.task("t1").status


def refused(world: World, command: log.AnyCommand) -> str:
    index = world.store.index
    before = snapshot.snapshot_store(world.store)()
    (outcome,) = world.do(command)
    assert outcome is not None
    assert world.store.index == index + 1
    world.store.index = index
    assert snapshot.snapshot_store(world.store)() == before
    return outcome.code


# --- nodes and cluster ----------------------------------------------------------------------------


def test_put_cluster_needs_the_current_version(world):
    cluster = Cluster(
        id="c",
        spec=ClusterSpec(),
        root_ca=RootCa(cert="", key=""),
        tokens=JoinTokens(worker="", manager=""),
    )
    world.ok(PutCluster(cluster=cluster, expect=0))
    assert refused(world, PutCluster(cluster=cluster, expect=0)) == "conflict"
    assert world.store.cluster is not None
    assert world.store.cluster.version == world.store.index


def test_the_latest_epochs_are_kept_in_order_and_are_in_a_snapshot(world):
    epochs = tuple(Epoch(f"e{number}", number) for number in range(EPOCHS_KEPT + 2))
    world.ok(*(BeginEpoch(epoch=epoch) for epoch in epochs))
    assert world.store.epochs == epochs[2:]
    assert snapshot.restore_store(snapshot.snapshot_store(world.store)()).epochs == epochs[2:]


def test_a_leader_epoch_is_refused_in_a_log_format_that_cannot_store_it():
    store = Store()
    batch = log.Batch(formats.V0_3 - 1, START, (BeginEpoch(epoch=Epoch("e", 0)),))
    [outcome] = apply(store, batch, 1)
    assert isinstance(outcome, Refusal)
    assert store.epochs == ()


def test_written_objects_carry_the_index_and_time_of_their_entry(world):
    first = world.store.node("n0")
    assert first is not None
    world.pass_time(5)
    world.node_state("n0", NodeState.DOWN)
    second = world.store.node("n0")
    assert second is not None
    assert (second.created_at, second.updated_at) == (first.created_at, world.now)
    assert (first.version, second.version) == (1, world.store.index)


def test_put_node_with_a_wrong_version_is_refused(world):
    assert refused(world, PutNode(node=a_node("n0"), expect=0)) == "conflict"
    assert refused(world, PutNode(node=a_node("n9"), expect=3)) == "conflict"


def test_node_change_leaves_other_fields_alone_and_skips_removed_nodes(world):
    world.ok(ChangeNodes(changes=(NodeChange(id="n0", role=Role.MANAGER), NodeChange(id="gone"))))
    node = world.store.node("n0")
    assert node is not None
    assert (node.role, node.spec.role, node.hostname) == (Role.MANAGER, Role.WORKER, "host-n0")


def test_node_change_without_a_difference_keeps_the_version(world):
    """A needless new version would fail an operator's update as out of sequence."""
    before = world.store.node("n0")
    assert before is not None
    world.ok(ChangeNodes(changes=(NodeChange(id="n0", status=before.status),)))
    assert world.store.node("n0") is before


def test_removing_a_node_orphans_its_unfinished_tasks(world):
    assigned(world)
    create(world, NewTask(id="t2", slot=2))
    world.ok(ChangeTasks(changes=(TaskChange(id="t2", node_id="n0"),)))
    world.report("t2", TaskState.FAILED)
    assert refused(world, DeleteNode(id="n0", expect=7)) == "conflict"
    node = world.store.node("n0")
    assert node is not None
    world.ok(DeleteNode(id="n0", expect=node.version))
    assert world.task("t1").status.state is TaskState.ORPHANED
    assert world.task("t1").desired is TaskState.SHUTDOWN
    assert world.task("t2").status.state is TaskState.FAILED
    assert refused(world, DeleteNode(id="n0", expect=0)) == "not-found"


# --- services -------------------------------------------------------------------------------------


def test_two_services_cannot_have_the_same_name(world):
    twin = a_service("other")
    twin = replace(twin, spec=replace(twin.spec, name="name-web"))
    (outcome,) = world.do(PutService(service=twin, expect=0))
    assert outcome == Refusal(
        "exists",
        "rpc error: code = AlreadyExists desc = name conflicts with an existing object: "
        "service name-web already exists",
    )
    world.ok(DeleteService(id="web"))
    world.ok(PutService(service=twin, expect=0))


def test_names_from_format_5_that_differ_only_in_case_stay_usable():

    def put(name: str, expect: int, level: int = log.FORMAT) -> log.Outcome:
        service = a_service(name)
        service = replace(service, spec=replace(service.spec, name=name))
        command = PutService(service=service, expect=expect)
        (outcome,) = apply(store, log.Batch(level, START, (command,)), store.index + 1)
        return outcome

    store = Store()
    assert put("abc", 0, 5) is None
    assert put("ABC", 0, 5) is None
    assert put("ABC", 2) is None
    assert put("Abc", 0) is not None
    apply(store, log.Batch(log.FORMAT, START, (DeleteService(id="abc"),)), store.index + 1)
    assert put("abc", 0) is not None
    apply(store, log.Batch(log.FORMAT, START, (DeleteService(id="ABC"),)), store.index + 1)
    assert put("abc", 0) is None


def test_a_service_that_is_renamed_frees_its_name(world):
    service = world.store.service("web")
    assert service is not None
    renamed = replace(service, spec=replace(service.spec, name="new"))
    world.ok(PutService(service=renamed, expect=service.version))
    assert world.store.service_by_name("name-web") is None
    assert world.store.service_by_name("new") is not None


def spec_version(world: World) -> int:
    service = world.store.service("web")
    assert service is not None
    return service.spec_version


def test_only_template_ports_and_networks_change_the_spec_version(world):
    first = spec_version(world)
    world.service(a_service(replicas=9, labels={"a": "b"}))
    assert spec_version(world) == first
    world.service(a_service(image="app:2"))
    second = spec_version(world)
    world.service(
        a_service(image="app:2", ports=(PortConfig(target_port=80, publish_mode="host"),))
    )
    third = spec_version(world)
    service = a_service(image="app:2", ports=(PortConfig(target_port=80, publish_mode="host"),))
    world.networks(a_network())
    networks = (NetworkAttachment(target="net"),)
    world.service(replace(service, spec=replace(service.spec, networks=networks)))
    assert first < second < third < spec_version(world)


def test_a_proposer_cannot_choose_the_spec_version(world):
    service = world.store.service("web")
    assert service is not None
    world.ok(PutService(service=replace(service, spec_version=77), expect=service.version))
    assert spec_version(world) == service.spec_version


def test_restarted_update_gets_a_new_spec_version(world):
    """The version distinguishes its tasks from those of the paused update."""
    world.service(a_service(image="app:2"), updating=True)
    begun = spec_version(world)
    service = world.store.service("web")
    assert service is not None
    world.ok(PutService(service=service, expect=service.version))
    assert spec_version(world) == begun
    world.pass_time(1)
    world.service(a_service(image="app:2"), updating=True)
    assert spec_version(world) == world.store.index > begun


def test_update_status_for_an_outdated_service_version_is_refused(world):
    service = world.store.service("web")
    assert service is not None
    done = UpdateStatus(state=UpdateState.COMPLETED, started_at=START)
    world.ok(SetUpdateStatus(id="web", expect=service.version, update_status=done))
    stale = SetUpdateStatus(id="web", expect=service.version, update_status=done)
    assert refused(world, stale) == "conflict"
    gone = SetUpdateStatus(id="gone", expect=0, update_status=done)
    assert refused(world, gone) == "conflict"


def test_removing_a_service_marks_its_tasks_for_removal(world):
    assigned(world)
    world.ok(DeleteService(id="web"))
    assert world.task("t1").desired is TaskState.REMOVE
    assert world.task("t1").status.state is TaskState.ASSIGNED
    assert refused(world, DeleteService(id="web")) == "not-found"


# --- tasks ----------------------------------------------------------------------------------------


def test_creating_tasks_for_an_outdated_spec_version_is_refused(world):
    old = spec_version(world)
    world.service(a_service(image="app:2"))
    late = CreateTasks(service_id="web", spec_version=old, tasks=(NewTask(id="t2"),))
    assert refused(world, late) == "conflict"
    assert world.task("t1").spec.container.image == "app:1"
    assert world.task("t1").name == "name-web.1.t1"
    assert world.task("t1").status.message == "pending task scheduling"


def test_task_start_and_end_times_come_from_the_managers_clock(world):
    """They are the times of the first reports; repeated reports do not change them."""
    assigned(world)
    times = []
    for state in (TaskState.RUNNING, TaskState.RUNNING, TaskState.FAILED, TaskState.FAILED):
        world.pass_time(5)
        times.append(world.now)
        report(world, "n0", status(state, message=f"at {world.now}"))
    task = world.task("t1")
    assert (task.running_at, task.ended_at) == (times[0], times[2])


def test_task_progress_deadline_is_set_once_and_cleared_by_a_timely_status_change(world):
    assigned(world)
    change(world, late_at=START + 5)
    assert change(world, late_at=START + 7).late_at == START + 5
    report(world, "n0", status(TaskState.ASSIGNED))  # the same status
    assert world.task("t1").late_at == START + 5
    report(world, "n0", status(TaskState.PREPARING))
    assert world.task("t1").late_at == 0
    change(world, late_at=world.now)
    report(world, "n0", status(TaskState.RUNNING))
    assert world.task("t1").late_at == world.now


def test_task_is_created_once_and_never_on_a_removed_node(world):
    before = world.task("t1")
    create(world, NewTask(id="t1", slot=9), NewTask(id="t2", node_id="gone"))
    assert world.task("t1") == before
    assert world.store.task("t2") is None


def test_a_task_is_placed_once(world):
    assigned(world)
    late = change(world, node_id="n1", status=status(TaskState.ASSIGNED, message="late"))
    assert (late.node_id, late.status.message) == ("n0", "")


@pytest.mark.parametrize("node_id", ["gone", ""])
def test_task_is_not_assigned_without_an_existing_node(world, node_id):
    task = change(world, node_id=node_id or None, status=status(TaskState.ASSIGNED))
    assert (task.node_id, task.status.state) == ("", TaskState.PENDING)


def test_task_that_should_shut_down_is_not_placed(world):
    change(world, desired=TaskState.SHUTDOWN)
    assert assigned(world).node_id == ""


def test_unassigned_task_ends_as_soon_as_it_should_shut_down(world):
    task = change(world, desired=TaskState.SHUTDOWN)
    assert task.status.state is TaskState.SHUTDOWN
    assert task.status.message == "shut down before it started"


def test_assigned_task_keeps_its_state_until_its_agent_reports(world):
    assigned(world)
    assert change(world, desired=TaskState.SHUTDOWN).status.state is TaskState.ASSIGNED


def test_desired_state_never_goes_back(world):
    assigned(world)
    change(world, desired=TaskState.SHUTDOWN)
    assert change(world, desired=TaskState.RUNNING).desired is TaskState.SHUTDOWN


def test_ended_task_gets_the_desired_state_shutdown(world):
    assigned(world)
    report(world, "n0", status(TaskState.FAILED, err="exit 1"))
    assert world.task("t1").desired is TaskState.SHUTDOWN
    assert not world.task("t1").is_active


def test_task_state_never_goes_back_and_keeps_its_container(world):
    assigned(world)
    box = ContainerStatus(container_id="c", pid=7)
    report(world, "n0", status(TaskState.RUNNING, container=box))
    assert report(world, "n0", status(TaskState.PREPARING)).state is TaskState.RUNNING
    ended = report(world, "n0", status(TaskState.FAILED))
    assert (ended.state, ended.container) == (TaskState.FAILED, box)


def test_report_about_another_nodes_task_is_skipped(world):
    assigned(world)
    assert report(world, "n1", status(TaskState.RUNNING)).state is TaskState.ASSIGNED
    world.ok(ReportTasks(node_id="n0", reports=(TaskReport("gone", status(TaskState.RUNNING)),)))


def test_status_time_in_the_future_is_replaced_by_the_managers_time(world):
    assigned(world)
    ahead = TaskStatus(state=TaskState.RUNNING, at=Instant(START + 999 * SECOND))
    assert report(world, "n0", ahead).at == world.now


def test_the_same_report_twice_writes_once(world):
    assigned(world)
    report(world, "n0", status(TaskState.RUNNING))
    before = world.task("t1")
    report(world, "n0", status(TaskState.RUNNING))
    assert world.task("t1") is before


def test_deleted_tasks_leave_every_index(world):
    assigned(world)
    world.ok(DeleteTasks(ids=("t1", "unknown")))
    assert list(world.store.tasks_of_service("web")) == []
    assert list(world.store.tasks_on_node("n0")) == []
    assert list(world.store.tasks_in_slot(("web", 1, ""))) == []
    assert list(world.store.active_tasks("web")) == []


def test_change_set_holds_the_written_tasks_and_nodes(world):
    world.store.take_change()
    assert not world.store.take_change()
    task = assigned(world)
    touched = world.store.take_change()
    assert (touched.tasks, touched.nodes, touched.services) == ({"t1": task}, set(), set())
    world.ok(DeleteTasks(ids=("t1",)))
    world.node_state("n1", NodeState.DOWN)
    touched.merge(world.store.take_change())
    assert (touched.tasks, touched.nodes) == ({"t1": task}, {"n1"})


# --- encoding -------------------------------------------------------------------------------------


@pytest.mark.parametrize("data", [b"", b"\xc1", log.encode((), START)[:-1]])
def test_a_damaged_command_stops_the_raft_member(data):
    with pytest.raises(Damaged, match="cannot be read"):
        log.decode(data)


def test_a_log_entry_in_a_newer_format_stops_the_raft_member():
    newer = log.encode((), START, log.FORMAT + 1)
    with pytest.raises(Damaged, match=f"format {log.FORMAT + 1}"):
        log.decode(newer)
    store = Store()
    store.format = log.FORMAT + 1
    with pytest.raises(Damaged, match=f"format {log.FORMAT + 1}"):
        snapshot.restore_store(snapshot.snapshot_store(store)())
    with pytest.raises(Damaged, match="cannot be read"):
        snapshot.restore_store(b"\x00")


def test_command_outcomes_round_trip_through_encoding():
    outcomes = [None, Refusal("conflict", "text"), None]
    assert log.decode_outcomes(log.encode_outcomes(outcomes)) == tuple(outcomes)
