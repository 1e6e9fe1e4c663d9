"""Requests of users that are refused because they would lose or mix data."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import operations, settings, user_requests
from swarmlet.control.volumes.user_requests import DataChoice
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.records import StaleData, VolumeCopy, VolumeGroup
from swarmlet.model.volumes.requests import (
    ASIDE_LABEL,
    RESTORE_ID_LABEL,
    RESTORED_LABEL,
    NodeVolume,
)

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import START, a_node, a_service
from tests.unit.control.volumes.cluster import (
    BACKUP,
    change_group,
    deployed,
    exclude_node,
    operation,
)


def move(world, target="n2"):
    return user_requests.move(world.store, world.group(), world.store.node(target), "r")


def take_over(world, source="n2", target="n2", listed=(), *, force=True):
    node, choice = world.store.node(target), DataChoice(source, listed, force)
    return user_requests.move_from(world.store, world.group(), node, choice, "r")


def back_up(world):
    return user_requests.back_up(world.store, world.group(), BACKUP, "r")


def verify(world):
    return user_requests.verify(world.group(), BACKUP, "", "r")


def restore(world, target="n2"):
    request = operation(Kind.RESTORE, target, request_id="r")
    return user_requests.restore(world.store, world.group(), request)


def remove(world):
    user_requests.require_unused(world.store, "data", force=True)


@pytest.mark.parametrize("request_", [move, take_over, back_up, verify, restore, remove])
@pytest.mark.parametrize(
    "state",
    [
        {"requested": operation(Kind.RESTORE, "n1", request_id="other")},
        {"operation": operation(Kind.RESTORE, "n1", phase=Phase.INSTALL)},
    ],
    ids=["requested", "installing"],
)
def test_every_volume_operation_is_refused_during_a_restore(request_, state):
    world = deployed(volumes_copies="2")
    change_group(world, **state)
    with pytest.raises(FailedPrecondition, match="a restore of volume data is under way"):
        request_(world)


def test_a_restore_may_replace_an_install_that_has_failed():
    world = deployed()
    change_group(world, operation=operation(Kind.RESTORE, "n1", phase=Phase.INSTALL, failed=True))
    assert restore(world).requested.target == "n2"


@pytest.mark.parametrize("request_", [move, back_up])
def test_half_restored_data_is_neither_moved_nor_backed_up(request_):
    world = deployed()
    change_group(world, incomplete=True)
    with pytest.raises(FailedPrecondition, match="did not finish"):
        request_(world)


@pytest.mark.parametrize("request_", [move, back_up])
def test_data_on_a_down_node_is_neither_moved_nor_backed_up(request_):
    world = deployed()
    world.node_state("n1", NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match="which is down"):
        request_(world)


@pytest.mark.parametrize("request_", [move, take_over, restore])
def test_data_does_not_go_to_a_drained_node(request_):
    world = deployed(volumes_copies="2")
    world.availability("n2", Availability.DRAIN)
    with pytest.raises(FailedPrecondition, match="is drained"):
        request_(world)


def test_a_move_is_refused_if_the_target_violates_a_constraint():
    world = deployed()
    exclude_node(world, "n2")
    with pytest.raises(FailedPrecondition, match=r"does not meet the constraint node\.id!=n2"):
        move(world)
    assert settings.choose_target(world.store, world.group(), Kind.COPY, lambda _: True) == "n3"


def test_a_move_is_refused_if_the_reservations_do_not_fit_on_the_target():
    world, service = VolumeWorld(), with_volumes("web", "data", volumes_policy="stay")
    resources = a_service(cpus=4).spec.task_template.resources
    template = replace(service.spec.task_template, resources=resources)
    world.nodes(a_node("n2", cpus=2))
    world.service(replace(service, spec=replace(service.spec, task_template=template)))
    world.rest()
    with pytest.raises(FailedPrecondition, match="has no room"):
        move(world)


def test_data_is_not_sent_between_two_nodes_behind_nat():
    world = deployed()

    def put_behind_nat(node_id):
        node = world.store.node(node_id)
        world.nodes(replace(node, description=replace(node.description, behind_nat=True)))

    put_behind_nat("n2")
    assert move(world).requested.target == "n2"
    put_behind_nat("n1")
    assert move(world, "n3").requested.target == "n3"
    assert settings.choose_target(world.store, world.group(), Kind.COPY, lambda _: True) == "n3"
    with pytest.raises(FailedPrecondition, match="both are behind NAT"):
        move(world)


def test_moving_a_volume_to_its_current_node_cancels_its_pending_move():
    world = deployed()
    world.ok(operations.write(move(world)))
    assert move(world, "n1").requested is None


def test_a_manual_failover_must_target_the_node_that_has_the_volume_copy():
    world = deployed(volumes_copies="2")
    with pytest.raises(FailedPrecondition, match="only on its own node"):
        take_over(world, "n2", "n3")
    with pytest.raises(FailedPrecondition, match="host-n3 has no data"):
        take_over(world, "n3", "n3")


def test_a_manual_failover_uses_a_nodes_snapshot_only_if_its_volume_may_be_incomplete():
    world = deployed()
    listed = [NodeVolume(name="data", snapshots={5: START}), NodeVolume(name="other")]
    assert take_over(world, listed=listed).primary == "n2"
    change_group(world, stale=(StaleData("n2", ("data",)),))
    group = take_over(world, listed=listed)
    assert (group.primary, group.operation.snapshot) == ("n1", 5)


def test_the_snapshot_of_another_volume_is_not_taken_for_a_copy():
    with pytest.raises(FailedPrecondition, match="has no data"):
        take_over(deployed(), listed=[NodeVolume(name="other", snapshots={5: START})])


def test_choosing_the_primary_with_current_data_changes_nothing():
    world = deployed(volumes_copies="2")
    listed = [NodeVolume(name="data", stamp=world.group().stamp), NodeVolume(name="other")]
    assert take_over(world, "n1", "n1", listed, force=False) == world.group()


def test_a_primary_with_only_a_snapshot_cannot_be_chosen():
    listed = [NodeVolume(name="data", is_snapshot=True)]
    with pytest.raises(FailedPrecondition, match="does not list volume data"):
        take_over(deployed(), "n1", "n1", listed)


def test_a_restore_is_refused_while_several_nodes_have_the_volume():
    world = deployed()
    change_group(world, primary="", candidates=("n1", "n2"))
    with pytest.raises(FailedPrecondition, match="exists on several nodes"):
        restore(world)


def test_a_restore_on_a_down_primary_is_refused():
    world = deployed()
    world.node_state("n1", NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match="has no node that is up"):
        restore(world, "")


@pytest.mark.parametrize(
    "fields",
    [
        {"primary": "n1"},
        {"candidates": ("n1", "n2")},
        {"shared": True},
        {"names": ("wal", "x")},
        {"requested": operation(Kind.RESTORE, "n1", ("wal",))},
        {"background": operation(Kind.RESTORE, "n1", ("wal",))},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_a_restore_skips_other_volumes_in_the_backup_that_have_or_are_receiving_data(fields):
    world = VolumeWorld()
    world.ok(operations.write(VolumeGroup(names=("wal",))))
    assert user_requests.restorable_with(world.store, ["wal"]) == ["wal"]
    change_group(world, "wal", **fields)
    assert user_requests.restorable_with(world.store, ["wal"]) == []


def test_a_restore_skips_other_volumes_in_the_backup_that_a_running_task_mounts():
    world = VolumeWorld()
    world.service(with_volumes("web", "wal"))
    world.rest()
    assert user_requests.restorable_with(world.store, ["wal"]) == []


@pytest.mark.parametrize(("ident", "other_ident"), [("r1", "r2"), ("", "")])
def test_source_volumes_from_different_restores_are_not_combined(ident, other_ident):
    listed = {
        name: NodeVolume(name=name, labels={RESTORED_LABEL: origin, RESTORE_ID_LABEL: restore_id})
        for name, origin, restore_id in [("a", "data", ident), ("b", "wal", other_ident)]
    }
    group = VolumeGroup(names=("data", "wal"))
    assert user_requests.sources_for(group, "data", "a", listed) == {"data": "a"}


def test_a_restore_from_set_aside_volumes_skips_those_that_do_not_exist():
    listed = {"data-old": NodeVolume(name="data-old", labels={ASIDE_LABEL: "data"})}
    group = VolumeGroup(names=("data", "wal"))
    assert user_requests.sources_for(group, "data", "data-old", listed) == {"data": "data-old"}


def test_a_volume_operation_can_be_cancelled_only_before_its_install_phase():
    restoring = operation(Kind.RESTORE, "n1", request_id="r")
    group = VolumeGroup(names=("data",), requested=restoring, operation=restoring)
    assert user_requests.cancel(group, START).requested is None
    with pytest.raises(FailedPrecondition, match="in its last step"):
        user_requests.cancel(
            replace(group, operation=replace(restoring, phase=Phase.INSTALL)), START
        )


def test_cancel_stops_only_a_scheduled_backup_if_no_user_operation_is_pending():
    group = VolumeGroup(names=("data",))
    backing_up = replace(group, background=operation(Kind.BACKUP, "n1", is_background=True))
    assert user_requests.cancel(backing_up, START).operations == []
    with pytest.raises(FailedPrecondition, match="no move, backup or restore to cancel"):
        user_requests.cancel(group, START)


def test_a_copy_cannot_be_removed_from_its_node_by_hand():
    world = deployed()
    change_group(world, copies=(VolumeCopy("n2", ("data",), 1, START),))
    user_requests.require_unrelated(world.store, "data", "n3")
    user_requests.require_unrelated(world.store, "unmanaged", "n2")
    with pytest.raises(FailedPrecondition, match="holds a copy of volume data"):
        user_requests.require_unrelated(world.store, "data", "n2")


@pytest.mark.parametrize(
    ("labels", "message"),
    [({}, "no place for backups"), ({"swarmlet.backup.to": "/b"}, "needs a password")],
)
def test_a_backup_needs_a_repository_and_its_password(labels, message):
    world = deployed()
    with pytest.raises(InvalidInput, match=message):
        settings.backup_spec(world.store, world.group(), labels)
