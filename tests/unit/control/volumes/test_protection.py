"""How volumes stay protected through updates, drains and failures, and the warnings if not."""

import pytest
from msgspec.structs import replace
from swarmlet.control.decision import shut_down
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.volumes import (
    failover,
    grouping,
    operations,
    other_writers,
    protection,
    user_requests,
)
from swarmlet.control.volumes import notes as volume_notes
from swarmlet.control.volumes.node_requests import requests, secret_of
from swarmlet.control.volumes.settings import backup_spec
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.features.volumes.leader import VOLUME_AT_RISK, volume_metrics
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Availability, Mount, RestartPolicy, UpdateConfig, VolumeOptions
from swarmlet.model.volumes.records import BackupSpec, StaleData, VolumeGroup, VolumeOperation
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.requests import (
    ASIDE_LABEL,
    RESTORE_ID_LABEL,
    RESTORED_LABEL,
    NodeVolume,
    VolumeReply,
)
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import ChangeTasks, DeleteSecret

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_node, a_secret, a_service, result_of
from tests.unit.control.volumes.test_volumes import deployed, move, notes, places

COPIES = {"volumes_copies": "2"}
BACKUPS = {"backup_to": "/b", "backup_secret": "key", "backup_schedule": "@hourly"}


def problems(world, name="data"):
    return "\n".join(map(str, protection.all_problems(world.store, world.group(name), world.now)))


def wait(world, seconds):
    world.rest()
    world.pass_time(seconds)
    world.rest()


def lose(world, node_id="n1"):
    world.node_state(node_id, NodeState.DOWN)
    wait(world, 300)


def backed_up(*sources, **settings):
    world = deployed(*sources, **BACKUPS, **settings)
    world.secrets(a_secret())
    wait(world, 3600)
    return world


def ask_restore(world, name="data", names=None, target=""):
    backup = BackupSpec(repository="/b")
    op = VolumeOperation(
        kind=Kind.RESTORE, target=target, names=names or (name,), request_id="r", backup=backup
    )
    group = world.group(name) or world.locate(name)
    world.ok(operations.write(user_requests.restore(world.store, group, op)))
    world.rest()


# --- one writer -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "replicas", "policy", "stops_first"),
    [
        ("data", 1, "stay", True),
        ("d{{.Task.Slot}}", 2, "stay", True),
        ("data", 2, "stay", False),
        ("data", 1, "none", False),
    ],
)
def test_a_start_first_update_becomes_stop_first_for_a_single_writer_volume(
    source, replicas, policy, stops_first
):
    world = deployed(source, replicas=replicas, volumes_policy=policy)
    spec = world.found().spec
    template = replace(spec.task_template, force_update=1)
    config = UpdateConfig(parallelism=1, order="start-first")
    world.update(
        replace(world.found(), spec=replace(spec, task_template=template, update_config=config))
    )
    world.do(*world.orchestrate().commands)
    released = [task for task in world.wanted() if task.desired is TaskState.RUNNING]
    assert len(released) == replicas + (not stops_first)


def test_a_second_service_on_the_volume_of_a_database_is_warned():
    world = deployed(volumes_policy="stay")
    [warning] = other_writers.warnings(world.store, with_volumes("new", "data").spec, None)
    assert "service name-web also writes to volume data" in warning


# --- groups ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("fate", [TaskState.REJECTED, TaskState.RUNNING])
def test_failover_still_works_after_an_update_that_added_a_volume_is_rolled_back(fate):
    world = deployed(**COPIES)
    world.failing = {Kind.COPY}
    world.fates["app:1"] = fate
    world.update(with_volumes("web", "data", "logs", **COPIES))
    world.rest()
    assert world.group().names == (("data", "logs") if fate is TaskState.RUNNING else ("data",))
    world.fates.clear()
    world.roll_back()
    wait(world, 10)
    lose(world)
    assert places(world) == ["n2"]


def test_failover_to_a_copy_that_lacks_a_volume_needs_a_users_request():
    world = deployed(**COPIES)
    world.failing = {Kind.COPY}
    world.update(with_volumes("web", "data", "logs", **COPIES))
    world.rest()
    lose(world)
    assert "swarmlet volume move data host-n2 --from host-n2" in problems(world)
    move(world, "data", "n2", "n2")
    assert places(world) == ["n2"]
    assert "volume logs was not in that data, and starts empty" in notes(world)


def test_volumes_backed_up_together_are_restored_together_on_a_new_cluster():
    world = VolumeWorld()
    world.backups.append({"data": (1,), "wal": (1,)})
    ask_restore(world, "wal", ("wal", *user_requests.restorable_with(world.store, ["data"])), "n3")
    world.service(with_volumes("web", "data", "wal", volumes_policy="stay"))
    world.rest()
    assert (places(world), world.disks["n3"].volumes) == (["n3"], world.backups[0])
    assert user_requests.restorable_with(world.store, ["data", "other"]) == ["other"]


LISTED = {
    name: NodeVolume(name=name, labels=labels)
    for name, labels in {
        "data-aside-1": {ASIDE_LABEL: "data"},
        "wal-aside-1": {ASIDE_LABEL: "wal"},
        "wal-aside-2": {ASIDE_LABEL: "wal"},
        "old": {RESTORED_LABEL: "wal", RESTORE_ID_LABEL: "r"},
        "old-data": {RESTORED_LABEL: "data", RESTORE_ID_LABEL: "r"},
        **{name: {} for name in ("data", "wal", "import")},
    }.items()
}


@pytest.mark.parametrize(
    ("source", "companion"),
    [("data-aside-1", "wal-aside-1"), ("old-data", "old"), ("data", "wal"), ("import", None)],
)
def test_restoring_a_set_aside_volume_also_restores_the_volumes_set_aside_with_it(
    source, companion
):
    group = VolumeGroup(names=("data", "wal"))
    sources = user_requests.sources_for(group, "data", source, LISTED)
    assert (sources["data"], sources.get("wal")) == (source, companion)
    with pytest.raises(InvalidInput, match="old has the data of wal"):
        user_requests.sources_for(group, "data", "old", LISTED)


def test_volumes_restored_under_new_names_are_not_mistaken_for_their_originals():
    listed = {
        name: replace(LISTED[name], labels={RESTORED_LABEL: f"other-{name}"})
        for name in ("data", "wal")
    }
    group = VolumeGroup(names=("data", "wal"))
    assert user_requests.sources_for(group, "data", "data", listed) == {
        "data": "data",
        "wal": "wal",
    }


# --- planned work ---------------------------------------------------------------------------------


def test_a_drain_makes_a_last_copy_so_that_the_node_can_be_removed():
    world = deployed(**COPIES)
    world.write()
    with pytest.raises(FailedPrecondition, match="only node host-n1 has the writes to volume data"):
        protection.require_dispensable(world.store, "n1")
    world.availability("n1", Availability.DRAIN)
    (wait,) = volume_notes.drain_waits(world.store, "n1")
    assert (wait.message, wait.lacks_target) == ("volume data: making a last copy", False)
    world.rest()
    assert list(volume_notes.drain_waits(world.store, "n1")) == []
    protection.require_dispensable(world.store, "n1")
    lose(world)
    assert (places(world), world.disks["n2"].volumes["data"]) == (["n2"], ("first", 0))


def test_a_failed_final_volume_copy_in_a_drain_is_reported_and_prevents_failover():
    world = deployed(**COPIES)
    world.failing = {Kind.COPY}
    world.availability("n1", Availability.DRAIN)
    wait(world, 2)
    assert "failed: refused" in protection.last_copy_failure(world.store, world.group())
    assert list(volume_notes.drain_waits(world.store, "n1")) == []
    lose(world)
    assert world.group().primary == "n1"
    assert "was drained, and the copy lacks its last writes" in problems(world)


def test_a_copy_takes_over_from_a_node_that_is_drained_after_it_was_lost():
    world = deployed(**COPIES)
    world.node_state("n1", NodeState.DOWN)
    world.rest()
    world.availability("n1", Availability.DRAIN)
    wait(world, 300)
    assert world.group().primary == "n2"


def test_the_volume_of_a_stopped_service_is_copied_and_fails_over_only_when_it_starts():
    world = deployed(**COPIES)
    world.write()
    world.service(with_volumes("web", "data", replicas=0, **COPIES))
    world.rest()
    lose(world)
    wait(world, 86_400)
    assert world.group().primary == "n1"
    world.service(with_volumes("web", "data", **COPIES))
    world.rest()
    assert (places(world), world.disks["n2"].volumes["data"]) == (["n2"], ("first", 0))


def test_a_drain_copies_what_a_plain_container_wrote_while_no_task_ran():
    world = deployed(**COPIES)
    world.service(with_volumes("web", "data", replicas=0, **COPIES))
    world.rest()
    world.disks["n1"].volumes["data"] += ("by hand",)
    world.availability("n1", Availability.DRAIN)
    assert list(volume_notes.drain_waits(world.store, "n1"))
    world.rest()
    assert list(world.disks["n2"].snapshots.values()) == [("first", "by hand")]
    assert not list(volume_notes.drain_waits(world.store, "n1"))


def test_a_volume_copy_stops_counting_as_up_to_date_once_a_task_is_placed():
    world = deployed(**COPIES)
    for replicas in (0, 1):
        world.service(with_volumes("web", "data", replicas=replicas, **COPIES))
        world.run() if replicas else world.rest()  # the leader's planner has not looked yet
        assert failover.has_all_writes(world.group(), world.group().copies[0]) is not replicas


@pytest.mark.parametrize(("drained", "holder"), [(["n2"], "n3"), (["n2", "n3"], "n2")])
def test_a_volume_copy_moves_off_a_drained_node_if_another_node_can_store_it(drained, holder):
    world = deployed(**COPIES)
    for node_id in drained:
        world.availability(node_id, Availability.DRAIN)
    for _ in range(2):
        wait(world, 600)
    assert [(copy.node_id, copy.data_at) for copy in world.group().copies] == [(holder, world.now)]


def test_the_node_with_the_last_copy_of_a_volume_cannot_be_removed():
    world = deployed(**COPIES)
    protection.require_dispensable(world.store, "n2")
    world.node_state("n1", NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match="host-n2 has the last copy of volume data"):
        protection.require_dispensable(world.store, "n2")


# --- outdated data --------------------------------------------------------------------------------


@pytest.mark.parametrize(("settings", "primary"), [({}, "n1"), ({"volumes_max-age": "2h"}, "n2")])
def test_an_old_copy_takes_over_only_if_the_settings_allow_its_age(settings, primary):
    world = deployed(**COPIES, **settings)
    world.failing = {Kind.COPY}
    wait(world, 3600)
    assert ("it lacks the writes of 1h" in problems(world)) is (primary == "n1")
    lose(world)
    assert world.group().primary == primary


@pytest.mark.parametrize(("age", "takes_over"), [(60, True), (3600, False)])
def test_the_advice_for_a_lost_node_says_whether_a_copy_will_take_over(age, takes_over):
    world = deployed(**COPIES)
    world.failing = {Kind.COPY}
    wait(world, age)
    world.node_state("n1", NodeState.DOWN)
    world.rest()
    announcement = "unless you act, the copy on host-n2 takes over at "
    assert (announcement in problems(world)) is takes_over
    wait(world, 300)
    assert (world.group().primary == "n2") is takes_over


def note_copy(world, *, is_there, image_error):
    copy = world.group().copies[0]
    found = replace(copy, image_error=image_error) if is_there else None
    world.ok(operations.note_copy(world.store, world.group(), copy, found))


def test_a_volume_copy_that_its_node_has_lost_does_not_count():
    world = deployed(**COPIES)
    note_copy(world, is_there=False, image_error="")
    assert "1 of 2 copies; the next one has not been made yet" in problems(world)


def test_a_first_copy_that_is_under_way_is_not_blamed_on_a_lack_of_nodes():
    world = VolumeWorld()
    world.hanging = {Kind.COPY}
    world.service(with_volumes("web", "data", **COPIES))
    world.rest()
    assert problems(world) == "1 of 2 copies; the next one is being made on host-n2"


def test_a_restore_starts_a_service_that_has_used_up_its_attempts_on_bad_data():
    world = backed_up()
    spec = world.found().spec
    template = replace(spec.task_template, restart_policy=RestartPolicy(max_attempts=1, delay=0))
    world.service(replace(world.found(), spec=replace(spec, task_template=template)))
    world.fates["app:1"] = TaskState.FAILED
    for _ in range(3):
        for task in world.wanted():
            world.report(task.id, TaskState.FAILED)
        wait(world, 10)
    assert places(world) == []
    world.fates.clear()
    ask_restore(world)
    assert places(world) == ["n1"]


def test_a_restore_starts_no_task_in_a_failed_slot_that_was_scaled_away():
    world = backed_up()
    world.service(with_volumes("web", "data", replicas=2, **BACKUPS))
    world.rest()
    (second,) = (task for task in world.wanted() if task.slot == 2)
    world.report(second.id, TaskState.FAILED)
    world.ok(ChangeTasks(changes=(shut_down(second.id),)))
    world.service(with_volumes("web", "data", replicas=1, **BACKUPS))
    ask_restore(world)
    assert [task.id for task in world.store.tasks_in_slot(second.slot_key)] == [second.id]
    assert places(world) == ["n1"]


def test_a_failover_waits_for_the_image_and_says_so_beforehand():
    world = deployed(**COPIES)
    note_copy(world, is_there=True, image_error="No such image")
    assert "its node cannot get the image: No such image" in problems(world)
    world.failing = {Kind.FAILOVER}
    lose(world)
    assert (world.group().primary, len(world.group().copies)) == ("n1", 1)
    world.node_state("n1", NodeState.READY)
    world.rest()
    assert (places(world), world.disks["n1"].aside) == (["n1"], [])


@pytest.mark.parametrize("choice", ["n1", "n2"])
def test_a_recreated_volume_does_not_overwrite_its_copies_until_a_user_decides(choice):
    world = deployed(**COPIES)
    disk = world.disks["n1"]
    disk.volumes["data"], disk.stamps["data"] = ("new",), 0
    wait(world, 600)
    assert set(world.disks["n2"].snapshots.values()) == {("first",)}
    assert "volume move data host-n2 --from host-n2" in problems(world)
    with pytest.raises(FailedPrecondition, match="are newer than that data"):
        move(world, "data", "n1", "n1", disk.listed())
    move(world, "data", choice, choice, disk.listed(), force=choice == "n1")
    assert (places(world), problems(world)) == ([choice], "")


def test_the_loss_of_a_volume_without_copies_is_detected_when_its_task_is_rejected():
    world = deployed(volumes_policy="stay")
    del world.disks["n1"].volumes["data"]
    world.fates["app:1"] = TaskState.REJECTED
    world.report(world.wanted()[0].id, TaskState.FAILED)
    wait(world, 10)
    assert "node host-n1 has lost the data" in problems(world)
    with pytest.raises(FailedPrecondition, match="does not list volume data"):
        move(world, "data", "n1", "n1")


def test_data_of_running_tasks_is_replaced_only_by_force_and_is_set_aside():
    world = deployed(volumes_policy="stay")
    world.disks["n3"].volumes["data"] = ("other",)
    with pytest.raises(FailedPrecondition, match="tasks run on newer data"):
        move(world, "data", "n3", "n3", world.disks["n3"].listed())
    move(world, "data", "n3", "n3", world.disks["n3"].listed(), force=True)
    assert (places(world), world.disks["n1"].aside) == (["n3"], [("first",)])


# --- backups --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "work"),
    [(Kind.BACKUP, "backup"), (Kind.RESTORE, "restore"), (Kind.VERIFY, "verification")],
)
def test_copies_continue_while_a_backup_repository_hangs_and_the_warning_names_the_work(kind, work):
    world = backed_up(**COPIES, backup_verify="true")
    world.hanging = {kind}
    ask_restore(world) if kind is Kind.RESTORE else wait(world, 3600)
    wait(world, 7300)
    assert (world.group().background.kind, world.group().copies[0].data_at) == (kind, world.now)
    assert f"is not done; a {work} is still under way; swarmlet work ls" in problems(world)


def test_a_task_that_never_starts_delays_copies_for_one_interval_only():
    world = deployed(**COPIES, volumes_every="1m")
    world.fates["app:1"] = TaskState.STARTING
    world.service(with_volumes("web", "data", replicas=2, **COPIES, volumes_every="1m"))
    for is_copied in (False, True):
        wait(world, 61)
        assert (world.group().copies[0].data_at == world.now) is is_copied


def test_only_one_volume_group_at_a_time_backs_up_to_a_repository():
    world = backed_up("d{{.Task.Slot}}", replicas=2)
    world.hanging = {Kind.BACKUP}
    wait(world, 3600)
    (working,), (waiting,) = (
        [g for g in world.store.volumes.ordered() if bool(g.background) is busy]
        for busy in (True, False)
    )
    op = replace(working.background, backup=BackupSpec(repository="//b/"), names=waiting.names)
    assert world.do(operations.write(operations.enter(waiting, op))) != [None]
    world.hanging.clear()
    world.rest()
    assert len(world.backups) == 4


def test_a_node_with_an_older_release_gets_one_operation_at_a_time(monkeypatch):
    world = backed_up()
    monkeypatch.setattr(world, "format_of", lambda _: 6)
    world.hanging = {Kind.BACKUP}
    wait(world, 3600)
    assert (world.group().operation.kind, world.group().background) == (Kind.BACKUP, None)


def test_stamps_and_backup_records_of_a_group_are_dropped_in_format_6():
    group = backed_up(**COPIES, backup_verify="true").group()
    assert set(formats.dropped_fields(group, 6)) == {
        "stamp",
        "architecture",
        "new_since",
        "backups",
        "data_at",
        "attempt",
        "verified_id",
        "verified_at",
    }


@pytest.mark.parametrize(
    ("message", "failures", "repositories"),
    [
        ("backed up as 4f2a91c7 to /b on node host-n1", 0, ["/b"]),
        (
            "backed up as 4f2a91c7 to /b, without the command: no task runs on node host-n1",
            0,
            ["/b"],
        ),
        ("backed up as 4f2a91c7 to /b/other on node host-n1", 0, []),
        ("backup on node host-n1 failed: no access to /b for root", 1, []),
    ],
)
def test_the_repository_of_a_backup_in_format_6_is_read_from_its_result(
    message, failures, repositories
):
    world = backed_up()
    result = replace(world.group().result(Kind.BACKUP), message=message, failures=failures)
    group = replace(world.group(), backups=(), results=(result,))
    refreshed = grouping.refresh(world.store, group, world.now)
    assert [record.repository for record in refreshed.backups] == repositories


def test_the_record_of_a_backup_does_not_depend_on_the_text_of_its_result():
    world = backed_up()
    result = replace(world.group().result(Kind.BACKUP), message="saved")
    refreshed = grouping.refresh(world.store, replace(world.group(), results=(result,)), world.now)
    assert [record.repository for record in refreshed.backups] == ["/b"]


def test_a_blocked_failover_is_named_before_the_older_backup():
    world = backed_up(**COPIES)
    world.failing = {Phase.INSTALL}
    lose(world)
    assert "the copy on host-n2 still takes over when nothing blocks it; or to start from the " in (
        problems(world)
    )
    world.node_state("n2", NodeState.DOWN)
    assert "still takes over" not in problems(world)


def test_a_failed_failover_is_no_problem_once_the_primary_is_back():
    world = deployed(**COPIES)
    world.failing = {Kind.FAILOVER}
    lose(world)
    assert "failover to node host-n2 failed" in problems(world)
    world.node_state("n1", NodeState.READY)
    assert "failover to node" not in problems(world)


def test_restarting_a_lost_node_is_not_advised_if_its_machine_has_joined_again():
    world = deployed(volumes_policy="stay")
    lose(world)
    assert "start host-n1 again" in problems(world)
    world.ok(operations.write(replace(world.group(), found_on="n3")))
    assert "host-n3" in problems(world)
    assert "start host-n1 again" not in problems(world)


@pytest.mark.parametrize("source", ["data1", "data{{.Task.Slot}}"])
def test_a_restored_volume_gets_the_labels_of_its_mount(source):
    """``stack rm --volumes`` finds a stack's volumes by their label."""
    world, service = VolumeWorld(), with_volumes("web", source, **COPIES)
    options, template = VolumeOptions(labels={"of": "shop"}), service.spec.task_template
    mounts = (Mount(type="volume", source=source, target="/d", volume_options=options),)
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    world.service(replace(service, spec=replace(service.spec, task_template=template)))
    world.rest()
    op = VolumeOperation(kind=Kind.RESTORE, target="n2", names=("data1",), phase=Phase.INSTALL)
    ((_, install),) = requests(world.store, world.group("data1"), op, {})
    assert install.labels == {"data1": {"of": "shop"}}


def test_a_copy_without_room_for_the_tasks_is_not_said_to_stay_unused():
    world, service = VolumeWorld(), with_volumes("web", "data", **COPIES)
    resources = a_service(cpus=4).spec.task_template.resources
    template = replace(service.spec.task_template, resources=resources)
    world.nodes(a_node("n1", cpus=4), a_node("n2", cpus=2), a_node("n3", cpus=2))
    world.service(replace(service, spec=replace(service.spec, task_template=template)))
    world.rest()
    assert "the copy on host-n2 would not be enough: no other node has room" in problems(world)
    lose(world)
    assert world.group().primary == "n2"


@pytest.mark.parametrize("kind", [Kind.VERIFY, Kind.RESTORE])
def test_a_new_leader_takes_no_node_for_an_older_release_before_it_has_connected(kind, monkeypatch):
    world = backed_up()
    backup = BackupSpec(repository="/b", service_id="web", sources={"data": "data"})
    target = "n1" if kind is Kind.RESTORE else ""
    op = VolumeOperation(kind=kind, target=target, names=("data",), request_id="r", backup=backup)
    with monkeypatch.context() as patch:
        patch.setattr(world, "format_of", lambda _: 0)
        world.ok(operations.write(replace(world.group(), requested=op)))
        world.rest()
        assert (world.group().requested, world.group().result(kind)) == (op, None)
    world.rest()
    assert not world.group().result(kind).failures


def test_each_backup_is_verified_on_another_node_and_a_failure_stays_visible():
    world = backed_up(backup_verify="true")
    assert (world.group().verified_id, world.group().result(Kind.VERIFY).target) == ("1", "n2")
    world.failing = {Phase.TRIAL}
    wait(world, 3600)
    targets = []
    for _ in range(4):
        targets.append(world.group().result(Kind.VERIFY).target)
        wait(world, 30)
    assert targets == ["n2", "n3", "n1", "n1"]
    wait(world, 2000)
    assert "backup 2 of" in problems(world)
    assert not any(disk.snapshots for disk in world.disks.values())
    world.failing.clear()
    wait(world, 3600)
    assert (world.group().verified_id, problems(world)) == (str(len(world.backups)), "")


def ask_verify(world, name="data", service_id="web", backup_id=""):
    backup = BackupSpec(repository="/b", service_id=service_id, command="read", backup_id=backup_id)
    request = user_requests.verify(world.group(name), backup, "", world.new_id())
    world.ok(operations.write(request))
    world.rest()


def test_a_failed_scheduled_verification_is_no_problem_once_verify_is_removed():
    world = backed_up(backup_verify="true")
    world.failing = {Phase.TRIAL}
    wait(world, 3600)
    assert "was restored, but refused" in problems(world)
    world.service(with_volumes("web", "data", **BACKUPS))
    world.rest()
    assert problems(world) == ""


def test_without_verify_a_failed_manual_verification_is_a_problem_until_the_next_backup():
    world = backed_up()
    world.failing = {Phase.TRIAL}
    ask_verify(world)
    wait(world, 10)
    assert "was restored, but refused" in problems(world)
    backup = backup_spec(world.store, world.group(), {})
    world.ok(operations.write(user_requests.back_up(world.store, world.group(), backup, "r")))
    world.rest()
    assert problems(world) == ""


@pytest.mark.parametrize(
    ("keep", "schedule", "applied"),
    [
        ("7d", True, Retention()),
        ("3", True, Retention(last=3)),
        ("7d", False, Retention(last=2, days=7)),
        ("5,7d", False, Retention(last=5, days=7)),
        ("1", False, Retention(last=1)),
    ],
)
def test_a_manual_backup_does_not_displace_the_days_earlier_one(keep, schedule, applied):
    wanted = {key: value for key, value in BACKUPS.items() if schedule or "schedule" not in key}
    world = deployed(**wanted, backup_keep=keep)
    world.secrets(a_secret())
    spec = backup_spec(world.store, world.group(), {})
    backup = user_requests.back_up(world.store, world.group(), spec, "r").requested.backup
    assert (backup.retention or Retention(last=backup.keep)) == applied


@pytest.mark.parametrize("request_id", ["", "r"])
def test_a_commands_output_is_stored_only_for_a_request_and_is_in_no_message(request_id):
    world = backed_up()
    op = VolumeOperation(kind=Kind.VERIFY, target="n1", names=("data",), request_id=request_id)
    reply = VolumeReply(error="it ended with status 1", output="rows")
    world.ok(command := operations.conclude(world.store, world.group(), op, reply, world.now))
    assert world.group().result(Kind.VERIFY).output == ("rows" if request_id else "")
    assert "rows" not in command.event + problems(world)
    assert ("swarmlet volume verify data shows its output" in problems(world)) == (not request_id)


def test_a_scheduled_verification_does_not_clear_a_failed_manual_one():
    world = backed_up(backup_verify="true")
    wait(world, 3600)
    world.failing = {Phase.TRIAL}
    ask_verify(world)
    world.failing.clear()
    wait(world, 2000)
    assert "was restored, but refused" in problems(world)
    ask_verify(world, backup_id="1")
    assert world.group().verified_id == "1"
    assert "the latest backup, 2, has failed" in problems(world)
    ask_verify(world)
    assert (world.group().verified_id, problems(world)) == ("2", "")


@pytest.mark.parametrize("verify", ["true", "false"])
def test_a_failed_verification_under_a_clock_far_ahead_ends_with_the_next_backup(verify):
    year = 365 * 86_400
    world = backed_up(backup_verify=verify)
    world.jump(year)
    world.rest()
    world.failing = {Phase.TRIAL}
    ask_verify(world)
    world.failing.clear()
    world.jump(-year)
    wait(world, 10)
    assert "was restored, but refused" in problems(world)
    wait(world, 3600)
    wait(world, 1800)
    assert problems(world) == ""


def backed_up_a_year_ahead(**settings):
    year = 365 * 86_400
    world = backed_up(**settings)
    world.jump(year)
    world.rest()
    world.failing = {Kind.BACKUP}
    world.jump(-year)
    wait(world, 10)
    return world


def test_a_backup_that_is_dated_in_the_future_does_not_count_as_fresh():
    world = backed_up_a_year_ahead(backup_verify="true")
    line = protection.writes_at_risk(world.group(), world.now)
    assert line == "no copy, newest backup dated in the future, verified at a date in the future"
    samples = volume_metrics(world.store, world.now, {})
    ages = {sample.labels: sample.value for sample in samples if sample.metric is VOLUME_AT_RISK}
    assert ages["data", "backup"] > 86_400


@pytest.mark.parametrize("verify", ["true", "false"])
def test_a_backup_that_is_dated_in_the_future_clears_no_later_failed_verification(verify):
    world = backed_up_a_year_ahead(backup_verify=verify)
    world.failing = {Kind.BACKUP, Phase.TRIAL}
    ask_verify(world, backup_id="1")
    world.failing = {Kind.BACKUP}
    wait(world, 3600)
    assert world.group().result(Kind.VERIFY).failures


def test_a_scheduled_verification_runs_beside_a_manual_one_of_another_group():
    world = backed_up(backup_verify="true")
    world.service(with_volumes("two", "other", backup_to="/b", backup_secret="key"))
    world.rest()
    world.backups.append({"other": ()})
    world.hanging = {Phase.TRIAL}
    ask_verify(world, "other", "two")
    wait(world, 3600)
    assert [g.background.phase for g in world.store.volumes.ordered()] == [Phase.TRIAL] * 2


def test_a_restore_does_not_wait_for_a_scheduled_backup_of_the_damaged_data():
    world = backed_up()
    world.write()
    world.hanging = {Kind.BACKUP}
    wait(world, 3600)
    ask_restore(world)
    assert world.disks["n1"].volumes == world.backups[0] != {"data": world.disks["n1"].aside[0]}


@pytest.mark.parametrize(("since", "then"), [(-5, -5), (5, 0)])
def test_backups_of_an_earlier_volume_may_expire_only_after_one_was_restored(since, then):
    """The model dates all backups 0."""
    world = backed_up()
    records = (replace(world.group().backups[0], since=since),)
    world.ok(operations.write(replace(world.group(), backups=records)))
    ask_restore(world)
    assert world.group().backups[0].since == then


def test_a_restore_is_refused_while_a_task_that_it_would_not_stop_has_the_volume():
    world = backed_up()
    world.service(with_volumes("two", "data", replicas=3, volumes_policy="none"))
    world.rest()
    with pytest.raises(FailedPrecondition, match="service name-two has volume data open"):
        ask_restore(world)


def test_a_scheduled_backup_verification_blocks_neither_other_volumes_nor_a_restore():
    world = VolumeWorld()
    world.hanging = {Phase.TRIAL}
    world.secrets(a_secret())
    world.service(
        with_volumes("web", "d{{.Task.Slot}}", replicas=2, **BACKUPS, backup_verify="true")
    )
    wait(world, 3600)
    assert [g.background.phase for g in world.store.volumes.ordered()] == [Phase.TRIAL] * 2
    world.ok(operations.write(user_requests.cancel(world.group("d1"), world.now)))
    ask_restore(world, "d2")
    assert world.group("d1").background is None
    assert "restored on node" in world.group("d2").result(Kind.RESTORE).message


def listed_reasons(world):
    return [problem.reason for problem in result_of(find_problems(world.store, world.now))]


def test_a_removed_backup_secret_is_a_problem_until_a_backup_uses_its_successor():
    world = backed_up()
    world.ok(DeleteSecret(id="id-key"))
    assert "backups fail until the secret" in listed_reasons(world)[0]
    wait(world, 3600)
    assert world.group().result(Kind.BACKUP).failures
    world.secrets(replace(a_secret(data=b"new"), id="successor"))
    world.hanging = {Kind.BACKUP}
    wait(world, 600)
    assert secret_of(world.store, world.group().background.backup) == b"new"
    world.hanging = set()
    wait(world, 600)
    assert listed_reasons(world) == []


def test_a_missing_backup_secret_is_a_problem_before_the_first_task():
    world = VolumeWorld()
    world.service(with_volumes("web", "data", replicas=0, **BACKUPS))
    world.rest()
    assert "backups fail until the secret" in listed_reasons(world)[0]


# --- what is shown --------------------------------------------------------------------------------


def test_copy_and_backup_ages_and_problems_appear_in_notes_and_metrics():
    world = backed_up(**COPIES)
    world.node_state("n2", NodeState.DOWN)
    later = world.now + 90 * SECOND
    assert list(volume_notes.service_risks(world.store, world.found(), later)) == [
        "data: newest copy 1m30s old, newest backup 1m30s old, verified never"
    ]
    assert "the copy on host-n2 would not take over: its node is not ready" in notes(world)
    samples = {(m.name, labels): v for m, v, labels, _ in volume_metrics(world.store, later, {})}
    assert samples["swarmlet_volume_at_risk_seconds", ("data", "copy")] == 90
    assert samples["swarmlet_volume_problems", ("data",)] == 1


def test_a_service_that_lost_its_volume_labels_is_warned_of_aging_copies():
    world = deployed(**COPIES)
    world.service(with_volumes("web", "data"))
    world.rest()
    assert "its copies grow old" in problems(world)


@pytest.mark.parametrize(
    ("stamps", "half_installed", "found_on"),
    [
        ({"n2": 4}, "", ""),
        ({"n2": 4, "n3": 5}, "", "n3"),
        ({"n2": 6, "n3": 5}, "", "n2"),
        ({"n2": 6, "n3": 5}, "n2", "n3"),
    ],
)
def test_only_a_complete_and_current_volume_counts_as_a_lost_nodes_data(
    stamps, half_installed, found_on
):
    group = VolumeGroup(names=("data",), stamp=5, stale=(StaleData(half_installed, ("data",)),))
    listings = {node: [NodeVolume(name="data", stamp=stamp)] for node, stamp in stamps.items()}
    assert grouping.with_found_data(group, listings).found_on == found_on
    assert not grouping.with_found_data(VolumeGroup(names=("data",)), listings).found_on
