"""Steps that the leader must not take with volumes, because they would lose or mix data."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import (
    failover,
    grouping,
    node_requests,
    operations,
    planner,
    settings,
)
from swarmlet.model.objects import ContainerStatus, NodeState, TaskState
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.records import (
    BackupSpec,
    OperationResult,
    StaleData,
    VolumeCopy,
    VolumeGroup,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.requests import NodeVolume, VolumeReply
from swarmlet.state import volumes
from swarmlet.state.commands import (
    CreateTasks,
    DeleteNode,
    ReplaceVolumeGroups,
    ReportTasks,
    TaskReport,
)

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import START, a_node, a_secret
from tests.unit.control.volumes.cluster import (
    change_group,
    deployed,
    exclude_node,
    lose,
    operation,
    wait,
)

COPIES = {"volumes_copies": "2"}


def request(world, kind, target, name="data"):
    change_group(world, name, requested=operation(kind, target, (name,), request_id="r"))


def failure(kind, target, at, failures=1):
    return OperationResult(kind=kind, target=target, at=at, message="failed", failures=failures)


def remove_node(world, node_id):
    world.ok(DeleteNode(id=node_id, expect=world.store.node(node_id).version))


def runnable(world):
    """The operations that may run now, without waiting for tasks to stop."""
    for _ in range(10):
        inputs = planner.PlannerInput(world.now, 0, world.format_of, world.new_id)
        plan = planner.plan(world.store, world.group(), inputs)
        if not plan.commands:
            return plan.runnable
        world.ok(*plan.commands)
    raise AssertionError("the planner never rests")


# --- failover -------------------------------------------------------------------------------------


def test_no_failover_to_a_copy_on_a_node_that_the_service_excludes():
    world = deployed(**COPIES)
    exclude_node(world, "n2")
    lose(world)
    assert (world.group().primary, world.group().operation) == ("n1", None)


def test_no_failover_after_the_service_has_turned_copies_off():
    world = deployed(**COPIES)
    world.node_state("n1", NodeState.DOWN)
    world.service(with_volumes("web", "data", volumes_policy="stay"))
    wait(world, 300)
    assert world.group().primary == "n1"


@pytest.mark.parametrize("phase", [Phase.PREPARE, Phase.INSTALL])
def test_a_failover_is_abandoned_when_the_primary_returns(phase):
    world = deployed(**COPIES)
    world.hanging = {phase}
    lose(world)
    assert (world.group().operation.kind, world.group().operation.phase) == (Kind.FAILOVER, phase)
    world.node_state("n1", NodeState.READY)
    world.rest()
    assert (world.group().primary, world.group().operation) == ("n1", None)


def test_a_copy_replaces_a_removed_primary_even_without_tasks():
    world = deployed(**COPIES)
    world.service(with_volumes("web", "data", replicas=0, **COPIES))
    wait(world, 10)
    remove_node(world, "n1")
    world.rest()
    inputs = planner.PlannerInput(world.now, 10**12, world.format_of, world.new_id)
    change_group(world, awaited_since=world.now - inputs.lost_for)
    (command,) = planner.plan(world.store, world.group(), inputs).commands
    assert command.groups[0].operation.kind is Kind.FAILOVER


def test_the_copy_on_a_removed_node_no_longer_counts():
    world = deployed(**COPIES)
    world.failing = {Kind.COPY}
    remove_node(world, "n2")
    world.rest()
    assert world.group().copies == ()


def test_a_surplus_copy_is_kept_while_the_primary_is_down():
    world = deployed(volumes_copies="3")
    world.node_state("n1", NodeState.DOWN)
    world.service(with_volumes("web", "data", **COPIES))
    world.rest()
    assert {copy.node_id for copy in world.group().copies} == {"n2", "n3"}


def test_of_too_many_copies_the_one_that_could_not_take_over_is_dropped_first():
    world = deployed(volumes_copies="3")
    older, newer = sorted(world.group().copies, key=lambda copy: copy.snapshot)
    world.availability(newer.node_id, Availability.DRAIN)
    world.service(with_volumes("web", "data", **COPIES))
    world.rest()
    assert world.group().copies == (older,)


def test_an_older_copy_takes_over_if_the_node_of_the_newest_cannot_get_the_image():
    world = deployed(volumes_copies="3")
    older, newer = sorted(world.group().copies, key=lambda copy: copy.snapshot)
    change_group(world, copies=(older, replace(newer, image_error="denied")))
    lose(world)
    assert world.group().primary == older.node_id


def test_no_failover_while_a_users_restore_fetches_its_backup():
    world = deployed(**COPIES)
    world.hanging = {Kind.RESTORE}
    request(world, Kind.RESTORE, "n3")
    lose(world)
    assert (world.group().primary, world.group().operation) == ("n1", None)


def test_a_copy_on_a_down_node_is_replaced_only_after_it_has_missed_a_refresh():
    world = deployed(**COPIES)
    lose(world, "n2")
    assert [copy.node_id for copy in world.group().copies] == ["n2"]
    wait(world, 900)
    assert [copy.node_id for copy in world.group().copies] == ["n3"]


def test_the_final_copy_after_a_scale_to_zero_ignores_the_backoff_of_earlier_failures():
    world = deployed(**COPIES)
    change_group(world, results=(failure(Kind.COPY, "n2", world.now, failures=9),))
    world.service(with_volumes("web", "data", replicas=0, **COPIES))
    wait(world, 10)
    assert any(failover.has_all_writes(world.group(), copy) for copy in world.group().copies)


def test_a_copy_keeps_counting_as_complete_if_its_primary_is_drained_while_it_is_down():
    world = deployed(**COPIES)
    world.service(with_volumes("web", "data", replicas=0, **COPIES))
    wait(world, 10)
    world.node_state("n1", NodeState.DOWN)
    world.availability("n1", Availability.DRAIN)
    world.rest()
    assert any(failover.has_all_writes(world.group(), copy) for copy in world.group().copies)


@pytest.mark.parametrize(("failures", "target"), [(1, "n2"), (2, "n3")])
def test_a_move_tries_another_node_after_two_failures(failures, target):
    world = deployed()
    group = replace(world.group(), results=(failure(Kind.MOVE, "n2", world.now, failures),))
    assert settings.choose_target(world.store, group, Kind.MOVE, lambda _: True) == target


def test_a_copy_that_lacks_a_new_volume_is_refreshed_at_once():
    world = deployed("data", "wal", **COPIES)
    (copy,) = world.group().copies
    change_group(world, copies=(replace(copy, names=("data",)),))
    world.rest()
    assert [copy.names for copy in world.group().copies] == [("data", "wal")]


def test_a_late_report_of_a_missing_snapshot_does_not_drop_a_newer_copy():
    world = deployed(**COPIES)
    earlier = replace(world.group().copies[0], snapshot=1)
    store, group = world.store, world.group()
    assert operations.note_copy(store, group, earlier, None) is None


# --- installs -------------------------------------------------------------------------------------


def test_a_snapshot_is_installed_only_after_the_task_on_the_primary_has_stopped():
    world = deployed()
    change_group(world, operation=operation(Kind.MOVE, "n2", phase=Phase.SNAPSHOT, request_id="r"))
    request(world, Kind.MOVE, "n2")
    assert runnable(world) == ()
    world.obey()
    assert [op.kind for op in runnable(world)] == [Kind.MOVE]


def test_a_snapshot_is_installed_only_after_an_outdated_task_on_the_target_has_stopped():
    world = deployed()
    install = operation(Kind.RESTORE, "n1", phase=Phase.INSTALL)
    change_group(world, primary="n2", operation=install)
    assert runnable(world) == ()
    world.obey()
    assert runnable(world) == (install,)


def test_installing_a_snapshot_waits_for_its_down_node_and_ends_if_that_is_removed():
    world = deployed()
    lose(world)
    change_group(world, operation=operation(Kind.RESTORE, "n2", phase=Phase.INSTALL))
    world.node_state("n2", NodeState.DOWN)
    wait(world, 300)
    assert world.group().operation.failed
    assert runnable(world) == ()
    remove_node(world, "n2")
    world.rest()
    assert world.group().operation is None


@pytest.mark.parametrize("kind", [Kind.RESTORE, Kind.FAILOVER])
def test_a_failover_or_restore_replaces_a_failed_volume_move_whose_source_is_down(kind):
    world = deployed(**COPIES if kind is Kind.FAILOVER else {})
    world.backups.append({"data": ("saved",)})
    world.failing = {Kind.MOVE}
    world.node_state("n1", NodeState.DOWN)
    change_group(world, operation=operation(Kind.MOVE, "n3", phase=Phase.INSTALL, failed=True))
    if kind is Kind.RESTORE:
        request(world, Kind.RESTORE, "n2")
    wait(world, 300)
    assert world.group().primary == "n2"


def test_a_move_waits_until_all_volumes_of_the_task_are_located():
    world = deployed()
    world.service(with_volumes("web", "data", "wal", replicas=2, volumes_policy="stay"))
    world.run()
    request(world, Kind.MOVE, "n2")
    assert (runnable(world), world.group().operation) == ((), None)


def test_a_backup_ends_when_a_move_stops_the_tasks():
    world = deployed()
    move = operation(Kind.MOVE, "n2", phase=Phase.INSTALL)
    change_group(world, operation=move, background=operation(Kind.BACKUP, "n1", is_background=True))
    runnable(world)
    assert world.group().operations == [move]


def test_a_restore_under_other_names_is_not_sent_to_a_node_of_an_older_version():
    world = deployed()
    world.old_nodes = {"n1"}
    restore = operation(Kind.RESTORE, "n1", request_id="r")
    renaming = replace(restore, backup=replace(restore.backup, sources={"data": "other"}))
    change_group(world, requested=renaming)
    assert runnable(world) == ()
    assert "older release" in world.group().refusal.message


def test_a_restore_to_a_moment_is_not_sent_to_a_node_that_would_leave_out_the_log():
    world = deployed()
    world.old_nodes = {"n1"}
    restore = operation(Kind.RESTORE, "n1", request_id="r")
    change_group(world, requested=replace(restore, backup=replace(restore.backup, until=START)))
    assert runnable(world) == ()
    assert "older release" in world.group().refusal.message


def request_verification(world, service_id):
    backup = BackupSpec(repository="/b", service_id=service_id)
    verification = replace(operation(Kind.VERIFY, "", request_id="r"), backup=backup)
    change_group(world, requested=verification)


def test_a_verification_whose_service_was_removed_is_refused():
    world = deployed()
    request_verification(world, "gone")
    assert runnable(world) == ()
    assert "its service was removed" in world.group().refusal.message


def test_a_verification_that_no_node_can_run_is_refused():
    world = deployed()
    world.old_nodes = {"n1", "n2", "n3"}
    request_verification(world, "web")
    assert runnable(world) == ()
    assert "no node can run one more task" in world.group().refusal.message


def test_a_move_whose_install_fails_leaves_the_service_on_the_old_primary():
    world = deployed()
    world.failing = {Phase.INSTALL}
    request(world, Kind.MOVE, "n2")
    world.rest()
    assert [task.node_id for task in world.running()] == ["n1"]
    assert world.group().requested is not None


def test_a_half_restored_volume_is_not_mounted_copied_or_moved():
    world = deployed(**COPIES)
    copies = world.group().copies
    world.backups.append({"data": ("saved",)})
    world.failing = {Phase.INSTALL}
    request(world, Kind.RESTORE, "n1")
    world.rest()
    change_group(world, operation=None, requested=None)
    world.failing = set()
    request(world, Kind.MOVE, "n3")
    wait(world, 3600)
    assert (world.running(), world.group().primary, world.group().copies) == ([], "n1", copies)
    assert "did not finish" in world.wanted()[0].status.err


def test_a_move_fails_when_the_primary_goes_down():
    world = deployed()
    world.hanging = {Kind.MOVE}
    request(world, Kind.MOVE, "n2")
    world.rest()
    lose(world)
    assert world.group().operation is None
    assert "host-n1 is down" in world.group().result(Kind.MOVE).message


def test_a_move_for_a_drain_ends_when_the_node_is_active_again():
    world = deployed(volumes_policy="move")
    world.hanging = {Kind.MOVE}
    world.availability("n1", Availability.DRAIN)
    world.rest()
    assert world.group().operation.kind is Kind.MOVE
    world.availability("n1", Availability.ACTIVE)
    world.rest()
    assert world.group().operation is None


def test_a_new_move_replaces_the_one_in_progress():
    world = deployed()
    world.hanging = {Kind.MOVE}
    request(world, Kind.MOVE, "n2")
    world.rest()
    change_group(world, requested=operation(Kind.MOVE, "n3", request_id="later"))
    world.rest()
    assert world.group().operation.target == "n3"


def test_a_backup_on_the_old_primary_is_repeated_on_the_new_one():
    world = deployed(backup_to="/b", backup_secret="key")
    world.secrets(a_secret())
    world.hanging = {Kind.BACKUP}
    outdated = operation(Kind.BACKUP, "n2", is_background=True, request_id="r")
    change_group(world, background=outdated, requested=outdated)
    world.rest()
    assert world.group().background.target == "n1"


@pytest.mark.parametrize(
    ("target", "primary_state", "is_installed"),
    [("n2", NodeState.READY, False), ("n1", NodeState.READY, True), ("n2", NodeState.DOWN, True)],
)
def test_a_backup_that_lacks_a_volume_is_not_restored_elsewhere_while_the_primary_is_up(
    target, primary_state, is_installed
):
    world = deployed("data", "wal")
    world.node_state("n1", primary_state)
    fetch, reply = operation(Kind.RESTORE, target, ("data", "wal")), VolumeReply(names=("data",))
    (group,) = operations.conclude(world.store, world.group(), fetch, reply, world.now).groups
    assert (group.operation is not None) is is_installed


@pytest.mark.parametrize(("primary", "names"), [("n3", ("data",)), ("", ("data", "wal"))])
def test_a_restore_adds_another_volume_to_its_group_only_if_that_volume_has_no_data(primary, names):
    world = deployed()
    world.ok(operations.write(VolumeGroup(names=("wal",), primary=primary)))
    install = operation(Kind.RESTORE, "n1", ("data", "wal"), phase=Phase.INSTALL)
    world.ok(operations.conclude(world.store, world.group(), install, VolumeReply(), world.now))
    assert (world.group().names, world.group("wal").primary) == (names, primary or "n1")


def test_a_new_leader_does_not_repeat_a_backup_test_that_has_begun():
    trial = operation(Kind.VERIFY, "n2", phase=Phase.TRIAL)
    assert operations.is_repeatable(trial)
    assert not operations.is_repeatable(replace(trial, attempt=5))
    assert operations.is_repeatable(replace(trial, attempt=5, phase=Phase.INSTALL))


# --- backups --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("node_id", "service_id", "state", "container"),
    [
        ("n1", "web", TaskState.RUNNING, "c1"),
        ("n2", "web", TaskState.RUNNING, ""),
        ("n1", "other", TaskState.RUNNING, ""),
        ("n1", "web", TaskState.FAILED, ""),
    ],
)
def test_a_backup_command_runs_only_in_a_running_task_of_its_service_on_the_primary(
    node_id, service_id, state, container
):
    """Without the command, only a pause makes the data consistent."""
    world = deployed()
    (task,) = world.running()
    status = replace(task.status, state=state, container=ContainerStatus(container_id="c1"))
    world.ok(ReportTasks(node_id="n1", reports=(TaskReport(task.id, status),)))
    spec = BackupSpec(repository="/b", service_id=service_id, command="dump", pause=False)
    backup = replace(operation(Kind.BACKUP, node_id), backup=spec)
    ((_, sent),) = node_requests.requests(world.store, world.group(), backup, {})
    assert (sent.container, sent.backup.pause) == (container, not container)


def test_a_backup_is_verified_only_on_a_node_that_may_run_its_service():
    world = deployed()
    world.nodes(a_node("n4"), a_node("n5"))
    world.availability("n2", Availability.DRAIN)
    exclude_node(world, "n3")
    service = world.store.service("web")
    chosen = settings.choose_verifier(world.store, world.group(), service, lambda n: n != "n4")
    assert chosen == "n5"


# --- cleanups -------------------------------------------------------------------------------------


def test_a_volume_cleanup_request_lists_only_the_data_of_its_target_node():
    stale = (StaleData("n2", ("data",), moved_as=4), StaleData("n3"))
    copies = (VolumeCopy("n2", ("data",), 7, START), VolumeCopy("n3", ("data",), 8, START))
    group = VolumeGroup(names=("data",), primary="n1", stale=stale, copies=copies)
    cleanup = operation(Kind.CLEANUP, "n3")
    ((node_id, sent),) = node_requests.requests(VolumeWorld().store, group, cleanup, {})
    assert (node_id, sent.volumes, sent.moved_as, sent.keep) == ("n3", (), 0, (8,))


def test_marking_a_node_for_cleanup_keeps_the_outdated_volumes_already_recorded():
    moved = StaleData("n2", ("data",), moved_as=4)
    group = VolumeGroup(names=("data",), stale=(StaleData("n2"),))
    for stale in (moved, StaleData("n2"), StaleData("n3", ("wal",))):
        group = operations.with_stale(group, stale)
    assert group.stale == (moved, StaleData("n3", ("wal",)))


def test_an_outdated_volume_is_cleaned_up_only_after_its_task_has_stopped():
    world = deployed()
    change_group(world, primary="n2", stale=(StaleData("n1", ("data",)),))
    assert runnable(world) == ()
    world.obey()
    assert [(op.kind, op.target) for op in runnable(world)] == [(Kind.CLEANUP, "n1")]


def test_the_old_primarys_data_is_cleaned_up_only_after_a_first_copy_was_tried():
    world = deployed(**COPIES)
    change_group(world, copies=(), stale=(StaleData("n3", ("data",)),))
    assert [op.kind for op in runnable(world)] == [Kind.COPY]


def test_the_files_of_a_failed_move_stay_for_its_next_try():
    world = deployed()
    world.failing = {Kind.MOVE}
    request(world, Kind.MOVE, "n2")
    world.rest()
    assert world.group().stale == (StaleData("n2"),)


def test_a_node_whose_cleanup_fails_does_not_hold_up_the_others():
    world = deployed()
    results = (failure(Kind.CLEANUP, "n2", world.now),)
    change_group(world, stale=(StaleData("n2"), StaleData("n3")), results=results)
    world.pass_time(10)
    assert [op.target for op in runnable(world)] == ["n3"]


def test_a_cleanup_waits_for_a_restore_that_fetches_to_the_same_node():
    world = deployed()
    world.hanging = {Kind.RESTORE}
    request(world, Kind.RESTORE, "n2")
    wait(world, 10)
    assert world.group().background.kind is Kind.RESTORE
    assert world.group().stale == (StaleData("n2"),)


# --- groups ---------------------------------------------------------------------------------------


def test_a_group_without_data_stays_for_a_while_to_show_its_failed_restore():
    world = VolumeWorld()
    results = (failure(Kind.RESTORE, "n1", world.now),)
    world.ok(operations.write(VolumeGroup(names=("data",), results=results)))
    wait(world, 600)
    assert world.group().results == results
    wait(world, 600)
    assert world.group() is None


@pytest.mark.parametrize("target", ["n1", "removed"])
def test_a_move_to_the_primary_or_to_a_removed_node_is_dropped(target):
    world = deployed()
    world.hanging = {Kind.MOVE}
    request(world, Kind.MOVE, target)
    world.rest()
    assert world.group().requested is None


def test_a_stopped_task_gets_no_successor_if_its_slot_has_another_task():
    world = deployed()
    (task,) = world.store.active_tasks("web")
    for stopped, is_replaced in [(task, True), (replace(task, id="earlier"), False)]:
        commands = planner.stop_tasks(world.store, [stopped], world.new_id)
        assert any(isinstance(command, CreateTasks) for command in commands) == is_replaced


def test_the_retention_in_the_labels_does_not_apply_to_a_backup_to_another_repository():
    world = deployed(backup_to="/b", backup_secret="key", backup_keep="2")
    world.secrets(a_secret("key"))
    assert settings.backup_spec(world.store, world.group(), {}).keep == 2
    assert settings.backup_spec(world.store, world.group(), {"swarmlet.backup.to": "/c"}).keep == 0


def test_locating_a_volume_ignores_snapshots_and_volumes_with_other_names():
    store, data = VolumeWorld().store, NodeVolume(name="data")
    listings = {"n1": [data], "n2": [replace(data, is_snapshot=True)], "n3": [NodeVolume(name="x")]}
    assert grouping.locate(store, "data", listings).primary == "n1"
    ambiguous = grouping.locate(store, "data", listings | {"n3": [data]})
    assert (ambiguous.primary, ambiguous.candidates) == ("", ("n1", "n3"))


def test_the_node_of_a_failed_task_does_not_outrank_the_node_with_the_volume():
    world = VolumeWorld()
    world.service(with_volumes("web", "data"))
    world.settle()
    (task,) = world.wanted()
    world.report(task.id, TaskState.REJECTED)
    assert task.node_id != "n3"
    assert grouping.locate(world.store, "data", {"n3": [NodeVolume(name="data")]}).primary == "n3"


def test_a_new_volume_stays_on_its_node_while_its_first_task_may_start():
    world = VolumeWorld()
    world.fates["app:1"] = TaskState.STARTING
    world.service(with_volumes("web", "data", volumes_policy="stay"))
    world.rest()
    assert world.group().primary == world.wanted()[0].node_id != ""


def test_a_task_waits_while_its_volumes_are_on_different_nodes():
    world = VolumeWorld()
    world.disks["n1"].volumes["data"] = world.disks["n2"].volumes["wal"] = ("first",)
    world.service(with_volumes("web", "data", "wal", volumes_policy="stay"))
    world.rest()
    assert (world.running(), world.group("wal").primary) == ([], "n2")
    assert "bring them together" in world.wanted()[0].status.err


def test_a_task_is_not_placed_before_its_volume_is_located():
    world = VolumeWorld()
    world.service(with_volumes("web", "data", volumes_policy="stay"))
    world.run()
    assert "asking all nodes" in world.wanted()[0].status.err


def test_a_volume_group_stops_being_idle_when_a_task_is_placed():
    world = deployed(**COPIES)
    world.service(with_volumes("web", "data", replicas=0, **COPIES))
    world.rest()
    assert world.group().idle_since
    world.service(with_volumes("web", "data", **COPIES))
    world.settle()
    assert not world.group().idle_since


@pytest.mark.parametrize(
    "fields", [{"incomplete": True}, {"requested": operation(Kind.MOVE, "n2")}]
)
def test_a_volume_group_is_not_split_during_a_restore_or_a_requested_operation(fields):
    world = deployed()
    group = replace(world.group(), names=("data", "unmounted"))
    assert grouping.split(world.store, group) is not None
    assert grouping.split(world.store, replace(group, **fields)) is None


@pytest.mark.parametrize("field", ["operation", "requested"])
def test_groups_are_not_merged_if_an_operation_or_a_request_would_be_lost(field):
    world = deployed("data", "wal")
    whole, move = world.group(), operation(Kind.MOVE, "n2")
    data, wal = (grouping.part_of(whole, [name]) for name in whole.names)
    groups = (replace(data, requested=move), wal)
    world.ok(ReplaceVolumeGroups(expect={whole.id: whole.version}, groups=groups))
    assert grouping.merge(world.store, world.group()) is not None
    change_group(world, "wal", **{field: move})
    assert grouping.merge(world.store, world.group()) is None


@pytest.mark.parametrize(
    ("version_offset", "names"),
    [(-1, [("data",)]), (0, [()]), (0, [("data",), ("data",)]), (0, [("data", "wal")])],
    ids=["stale-version", "no-name", "name-twice", "name-of-another-group"],
)
def test_the_state_machine_refuses_an_inconsistent_write_of_groups(version_offset, names):
    world = deployed()
    world.ok(operations.write(VolumeGroup(names=("wal",), primary="n3")))
    before = world.store.volumes.ordered()
    expect = {"data": world.group().version + version_offset}
    groups = tuple(VolumeGroup(names=group_names) for group_names in names)
    assert world.do(ReplaceVolumeGroups(expect=expect, groups=groups)) != [None]
    assert world.store.volumes.ordered() == before


def test_tasks_may_start_while_a_move_prepares():
    world = deployed()
    preparing = replace(world.group(), operation=operation(Kind.MOVE, "n2"))
    assert volumes.unavailable_reason(world.store, preparing) == ""
