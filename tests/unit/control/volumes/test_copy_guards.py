"""Which copies of a volume may take over, and which let its node leave the cluster."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import failover, operations, protection
from swarmlet.model.objects import NodeState
from swarmlet.model.volumes.records import (
    BackupRecord,
    BackupSpec,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.state import formats

from tests.fakes.volumes import VolumeWorld
from tests.fakes.world import START
from tests.unit.control.volumes.cluster import needs_decision, operation

NAMES = ("data", "wal")
COPY = VolumeCopy("n2", NAMES, 9, START)
GROUP = VolumeGroup(names=NAMES, primary="n1", copies=(COPY,))


def losses(group, node_id, *down):
    world = VolumeWorld()
    world.ok(operations.write(group))
    for down_id in down:
        world.node_state(down_id, NodeState.DOWN)
    return [message for _, message in protection.losses(world.store, node_id)]


def test_a_copy_from_before_the_last_restore_does_not_take_over_automatically():
    store, restored = VolumeWorld().store, replace(GROUP, restored_as=COPY.snapshot + 1)
    assert needs_decision(store, GROUP, COPY, START) == ""
    assert "before the last restore" in needs_decision(store, restored, COPY, START)


def test_a_copy_made_while_a_restore_fetched_its_backup_does_not_take_over_automatically():
    store, fetched, installed = VolumeWorld().store, COPY.snapshot - 1, COPY.snapshot + 1
    restore = VolumeOperation(
        kind=Kind.RESTORE,
        phase=Phase.INSTALL,
        target="n1",
        names=NAMES,
        snapshot=fetched,
        attempt=installed,
    )
    group = replace(GROUP, copies=(COPY,), operation=restore)
    (restored,) = operations.conclude(store, group, restore, VolumeReply(), START).groups
    assert "before the last restore" in needs_decision(store, restored, COPY, START)


def test_a_copy_that_lacks_a_volume_is_not_up_to_date():
    idle = replace(GROUP, idle_since=COPY.snapshot - 1)
    assert failover.has_all_writes(idle, COPY)
    assert not failover.has_all_writes(idle, replace(COPY, names=("data",)))


@pytest.mark.parametrize(("names", "down"), [(("data",), ()), (NAMES, ("n2",))])
def test_a_partial_or_unreachable_copy_does_not_count_when_the_primary_leaves(names, down):
    group = replace(GROUP, copies=(replace(COPY, names=names),))
    assert losses(group, "n1", *down) == ["only node host-n1 has volume data + wal"]


def test_a_node_with_a_copy_must_stay_only_if_all_other_data_is_on_down_nodes():
    group = replace(GROUP, copies=(COPY, replace(COPY, node_id="n3")))
    assert losses(group, "n2", "n1") == []
    assert losses(group, "n2", "n1", "n3") == [
        "node host-n2 has the last copy of volume data + wal"
    ]


@pytest.mark.parametrize(("lost_after", "is_automatic"), [(60, True), (3600, False)])
def test_in_format_6_max_age_counts_until_the_primary_went_down(lost_after, is_automatic):
    """Format 6 does not store when a group lost its primary."""
    world = VolumeWorld()
    world.pass_time(lost_after)
    world.node_state("n1", NodeState.DOWN)
    world.pass_time(86_400)
    world.store.format = formats.V0_2
    assert (needs_decision(world.store, GROUP, COPY, world.now) == "") is is_automatic


def test_in_format_6_a_copy_keeps_ageing_while_the_primary_is_up():
    world = VolumeWorld()
    world.node_state("n1", NodeState.READY)
    world.pass_time(3600)
    world.store.format = formats.V0_2
    assert "lacks the writes of 1h" in needs_decision(world.store, GROUP, COPY, world.now)


def test_max_age_counts_until_the_stored_loss_though_the_primary_went_down_again_later():
    world = VolumeWorld()
    world.pass_time(3600)
    world.node_state("n1", NodeState.DOWN)
    group = replace(GROUP, lost_at=START + 1)
    assert needs_decision(world.store, group, COPY, world.now) == ""


def test_the_restore_of_a_postdated_backup_does_not_let_those_of_an_earlier_volume_expire():
    op = replace(operation(Kind.RESTORE, "n1"), backup=BackupSpec(repository="/b"))
    record = BackupRecord(repository="/b", backup_id="own", since=START + 5)
    group = replace(GROUP, operation=op, backups=(record,))
    reply = VolumeReply(names=NAMES, data_at=START, postdated_to=START + 6, record=record)
    [fetched] = operations.conclude(VolumeWorld().store, group, op, reply, START).groups
    assert (fetched.operation.phase, fetched.backups) == (Phase.INSTALL, (record,))


def test_a_failed_verification_refutes_a_backup_only_if_it_is_the_latest_and_was_restored():
    def refuted_id(backup_id, phase):
        backup = BackupSpec(repository="/b", backup_id=backup_id)
        op = replace(operation(Kind.VERIFY, "n2", request_id="r", phase=phase), backup=backup)
        group = replace(
            GROUP, background=op, backups=(BackupRecord(repository="/b", backup_id="new"),)
        )
        failure = VolumeReply(error="failed")
        command = operations.conclude(VolumeWorld().store, group, op, failure, START)
        return command.groups[0].refuted_id

    assert refuted_id("new", Phase.TRIAL) == "new"
    assert refuted_id("old", Phase.TRIAL) == refuted_id("new", Phase.PREPARE) == ""
