"""What the end of an operation, or a merge, must leave in the record of a volume group."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import failover, grouping, operations
from swarmlet.model.objects import NodeState
from swarmlet.model.volumes.records import (
    BackupRecord,
    BackupSpec,
    StaleData,
    VolumeCopy,
    VolumeGroup,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import ReplaceVolumeGroups

from tests.fakes.volumes import VolumeWorld
from tests.fakes.world import START
from tests.unit.control.volumes.cluster import deployed, needs_decision, operation

GROUP = VolumeGroup(names=("data",), primary="n1", stamp=20)


def after(op, group=GROUP, **reply):
    """The group after a node has reported the success of an operation."""
    command = operations.conclude(VolumeWorld().store, group, op, VolumeReply(**reply), START)
    return command.groups[0]


def install(kind, target="n2"):
    return operation(kind, target, phase=Phase.INSTALL, snapshot=7, attempt=30)


@pytest.mark.parametrize(
    ("kind", "moved_as"), [(Kind.MOVE, 7), (Kind.FAILOVER, 0), (Kind.RESTORE, 0)]
)
def test_only_a_move_lets_the_old_primary_delete_its_data(kind, moved_as):
    assert after(install(kind)).stale == (StaleData("n1", ("data",), moved_as),)


def test_a_volumes_copy_no_longer_counts_as_up_to_date_after_a_restore():
    copy = VolumeCopy("n3", ("data",), 9, START)
    idle = replace(GROUP, copies=(copy,), idle_since=8)
    assert failover.has_all_writes(idle, copy)
    assert not failover.has_all_writes(after(install(Kind.RESTORE, "n1"), idle), copy)


def test_a_restore_of_only_some_volumes_of_a_group_resets_the_groups_version_stamp():
    restore = install(Kind.RESTORE, "n1")
    assert after(restore, stamp=30).stamp == 30
    assert after(restore, replace(GROUP, names=("data", "wal")), stamp=30).stamp == 0


@pytest.mark.parametrize(("reported", "recorded"), [(30, 30), (10, 20), (0, 0)])
def test_a_volumes_version_stamp_never_decreases_unless_an_older_node_reports_none(
    reported, recorded
):
    assert after(operation(Kind.BACKUP, "n1"), stamp=reported).stamp == recorded


def test_a_backup_by_an_older_node_leaves_a_record_of_its_repository():
    assert after(operation(Kind.BACKUP, "n1")).backups == (BackupRecord(repository="/b"),)


def test_a_users_backup_does_not_stand_in_for_a_scheduled_one():
    due = replace(GROUP, scheduled_at=1)
    assert after(operation(Kind.BACKUP, "n1"), due).scheduled_at == START
    assert after(operation(Kind.BACKUP, "n1", request_id="r"), due).scheduled_at == 1


def test_verifying_a_tar_file_does_not_let_the_verified_backup_expire():
    trial = operation(Kind.VERIFY, "n2", phase=Phase.TRIAL)
    trial = replace(trial, backup=BackupSpec(repository="/a.tar"))
    assert after(trial, replace(GROUP, verified_id="abc")).verified_id == "abc"


@pytest.mark.parametrize(("sources", "is_adopted"), [({}, True), ({"data": "other"}, False)])
def test_a_volume_restored_under_a_new_name_does_not_take_over_the_originals_backups(
    sources, is_adopted
):
    fetch = replace(
        operation(Kind.RESTORE, "n1"), backup=BackupSpec(repository="/b", sources=sources)
    )
    record = BackupRecord(repository="/b", backup_id="abc")
    assert bool(after(fetch, names=("data",), record=record).backups) == is_adopted


def test_the_data_of_the_primary_is_never_left_marked_for_a_cleanup():
    world = deployed()
    marked = replace(world.group(), stale=(StaleData("n1", ("data",)),))
    assert grouping.refresh(world.store, marked, world.now).stale == ()


@pytest.mark.parametrize("dates", [(0, 5), (5, 0)])
def test_merging_volume_groups_does_not_let_the_backups_of_an_earlier_volume_expire(dates):
    world = deployed("data", "wal")
    whole = world.group()
    parts = tuple(
        replace(
            grouping.part_of(whole, [name]), backups=(BackupRecord(repository="/b", since=since),)
        )
        for name, since in zip(whole.names, dates, strict=True)
    )
    world.ok(ReplaceVolumeGroups(expect={whole.id: whole.version}, groups=parts))
    (merged,) = grouping.merge(world.store, world.group()).groups
    assert merged.backup_record("/b").since == 5


def test_a_copy_that_is_dated_far_in_the_future_does_not_take_over_automatically():
    copy = VolumeCopy("n2", ("data",), 9, START + 86_400 * SECOND)
    assert needs_decision(VolumeWorld().store, GROUP, copy, START)


def test_in_format_6_the_record_of_a_lost_primary_is_written_only_once():
    world = deployed(volumes_copies="2")
    world.node_state("n1", NodeState.DOWN)
    world.store.format = formats.V0_2
    refreshed = grouping.refresh(world.store, world.group(), world.now)
    world.ok_in_format(formats.V0_2, operations.write(refreshed))
    assert grouping.refresh(world.store, world.group(), world.now) == world.group()


def test_a_failure_that_repeats_makes_only_one_event():
    store = VolumeWorld().store
    group = GROUP
    has_event = []
    for reason in ("no room", "no room", "no answer"):
        command = operations.fail(store, group, operation(Kind.COPY, "n2"), reason, START)
        (group,) = command.groups
        has_event.append(bool(command.event))
    assert has_event == [True, False, True]
