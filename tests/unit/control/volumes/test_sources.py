"""Advice for a volume that needs other data names what exists, the newest first."""

import re

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import grouping, operations, protection, sources, user_requests
from swarmlet.control.volumes.settings import backup_spec
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import HostShutdown, NodeState
from swarmlet.model.volumes.checks import Damage, DamagedBackup, RepositoryCheck
from swarmlet.model.volumes.records import BackupSpec, StaleData, VolumeCopy
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.requests import ListedBackup, NodeVolume
from swarmlet.runtime.clock import SECOND, format_time
from swarmlet.state.commands import PutNode

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.unit.control.volumes.cluster import change_group, deployed, exclude_node, lose, wait
from tests.unit.control.volumes.test_protection import COPIES, backed_up, problems

TO_COPY = "swarmlet volume move data host-n2 --from host-n2"
TO_N3 = "swarmlet volume move data host-n3 --from host-n3"
TO_BACKUP = "swarmlet volume restore data --node host-n2"


def commands(world):
    advice = sources.recovery_advice(world.store, world.group())
    return re.findall(r"swarmlet volume (?:move|restore|rm) [^;]*", advice)


def survey(world, **listings):
    world.ok(operations.write(grouping.with_survey(world.store, world.group(), listings)))


def list_backups(world, backups):
    world.ok(operations.write(sources.with_backups(world.group(), "/b", backups)))


def with_copy_and_backup(newer):
    """Node n1 is down, and the copy on n2 or the backup is an hour newer than the other."""
    world = backed_up(**COPIES)
    world.failing = {Kind.COPY if newer == "backup" else Kind.BACKUP}
    wait(world, 3600)
    world.node_state("n1", NodeState.DOWN)
    world.rest()
    return world


@pytest.mark.parametrize(
    ("newer", "order"), [("copy", [TO_COPY, TO_BACKUP]), ("backup", [TO_BACKUP, TO_COPY])]
)
def test_the_advice_for_a_lost_volume_offers_the_newer_of_a_copy_and_a_backup_first(newer, order):
    world = with_copy_and_backup(newer)
    assert commands(world) == order
    assert f" of {format_time(world.now)}: {order[0]}; or from " in problems(world)
    warning = sources.newer_than_backups(world.store, world.group())
    assert (TO_COPY in warning) is (newer == "copy")


def test_a_complete_backup_is_advised_before_a_newer_copy_that_lacks_a_volume():
    world = backed_up("data", "wal")
    world.node_state("n1", NodeState.DOWN)
    change_group(world, copies=(VolumeCopy("n2", ("data",), 1, world.now + SECOND),))
    assert commands(world) == [TO_BACKUP, TO_COPY]
    assert "which lacks volume wal" in problems(world)


@pytest.mark.parametrize("newer", ["copy", "backup"])
def test_a_copy_on_a_down_node_is_advised_only_if_it_has_the_newest_data(newer):
    world = with_copy_and_backup(newer)
    world.node_state("n2", NodeState.DOWN)
    assert ("start host-n2, which has the copy of" in problems(world)) is (newer == "copy")
    assert commands(world) == ["swarmlet volume restore data --node host-n3"]


def test_the_last_good_backup_is_advised_if_the_latest_has_failed_its_verification():
    world = backed_up()
    world.node_state("n1", NodeState.DOWN)
    change_group(world, failed_id="b" * 64)
    listed = [
        ListedBackup(id=letter * 64, data_at=world.now + n, names=("data",))
        for n, letter in enumerate("ab")
    ]
    list_backups(world, listed)
    assert commands(world) == [f"{TO_BACKUP} --backup aaaaaaaa"]


def test_the_newest_intact_backup_is_advised_if_the_latest_is_damaged():
    world = backed_up()
    world.node_state("n1", NodeState.DOWN)
    listed = [ListedBackup(id=letter * 64, data_at=world.now, names=("data",)) for letter in "ab"]
    damage = Damage(reason="lost", backups=(DamagedBackup(id="b" * 8),))
    check = RepositoryCheck(repository="/b", damage=damage)
    world.ok(operations.write(sources.with_backups(world.group(), "/b", listed, check)))
    assert commands(world) == [f"{TO_BACKUP} --backup aaaaaaaa"]


def test_the_advised_restore_names_a_node_that_meets_the_services_constraints():
    world = backed_up()
    exclude_node(world, "n2")
    lose(world)
    assert commands(world) == ["swarmlet volume restore data --node host-n3"]


def test_a_newer_backup_in_another_repository_is_advised_with_its_location():
    world = backed_up()
    world.pass_time(60)
    spec = BackupSpec(repository="/other place")
    world.ok(operations.write(user_requests.back_up(world.store, world.group(), spec, "r")))
    world.rest()
    world.node_state("n1", NodeState.DOWN)
    assert commands(world) == [f"{TO_BACKUP} --from '/other place' --secret SECRET", TO_BACKUP]


def test_a_backup_to_a_tar_file_does_not_change_the_date_of_the_repositorys_backup():
    world = backed_up()
    saved_at = world.now
    world.pass_time(60)
    spec = replace(backup_spec(world.store, world.group(), {}), repository="/a.tar")
    world.ok(operations.write(user_requests.back_up(world.store, world.group(), spec, "r")))
    lose(world)
    assert f"the latest backup, of {format_time(saved_at)}" in problems(world)


def test_an_unrecorded_backup_in_the_repository_is_advised_instead_of_an_empty_start():
    world = backed_up()
    lose(world)
    change_group(world, backups=(), backed_up_at=0)
    assert "to start empty" in protection.last_resort(world.store, world.group())
    list_backups(world, [ListedBackup("1", world.now, ("data",))])
    assert commands(world) == [TO_BACKUP]
    assert not protection.last_resort(world.store, world.group())


def test_advice_leaves_out_a_vanished_backup_and_mentions_an_unreadable_repository():
    world = backed_up()
    lose(world)
    list_backups(world, None)
    assert f"once /b can be read: {TO_BACKUP}" in problems(world)
    list_backups(world, [])
    assert "volume restore" not in problems(world)


@pytest.mark.parametrize(("new_since", "chosen"), [({"data": 5}, "new"), ({}, "earlier")])
def test_the_advised_restore_names_a_backup_id_if_the_latest_backup_is_of_a_new_volume(
    new_since, chosen
):
    world = backed_up()
    lose(world)
    change_group(world, new_since=new_since)
    backups = [ListedBackup("earlier", 1, ("data",)), ListedBackup("new", 9, ("data",), True)]
    list_backups(world, backups)
    assert commands(world) == [f"{TO_BACKUP} --backup {chosen}"]


@pytest.mark.parametrize("is_of_an_operation", [False, True])
def test_advice_names_a_copy_that_a_node_lists_although_the_cluster_has_no_record_of_it(
    is_of_an_operation,
):
    world = backed_up()
    lose(world)
    change_group(world, stale=(StaleData("n3"),) if is_of_an_operation else ())
    survey(world, n3=[NodeVolume(name="data", is_snapshot=True, snapshots={7: world.now})])
    assert (commands(world)[0] == TO_N3) is not is_of_an_operation


def test_unmarked_volumes_on_other_nodes_are_advised_in_the_order_of_their_last_write():
    world = deployed()
    lose(world)
    change_group(world, stamp=0)
    old, new = (NodeVolume(name="data", size=2048, modified_at=at * SECOND) for at in (1, 2))
    survey(world, n2=[old], n3=[new])
    assert commands(world) == [TO_N3, TO_COPY]
    assert "the volume on host-n3 (2KiB, last written at" in problems(world)
    survey(world, n2=[NodeVolume(name="data")], n3=[NodeVolume(name="data", size=0)])
    assert [(s.node_id, s.data_at) for s in world.group().found] == [("n2", SECOND)]
    world.node_state("n1", NodeState.READY)
    world.rest()
    assert world.group().found == ()


def test_an_unrelated_volume_with_the_name_of_a_lost_managed_volume_is_not_advised():
    world = backed_up()
    lose(world)
    survey(world, n3=[NodeVolume(name="data", size=1, modified_at=world.now)])
    assert commands(world) == [TO_BACKUP]


def test_a_choice_among_several_nodes_names_the_one_that_was_written_last():
    world = VolumeWorld()
    world.disks["n2"].volumes["data"] = world.disks["n3"].volumes["data"] = ("rows",)
    world.service(with_volumes("web", "data", volumes_policy="stay"))
    world.rest()
    old, new = (NodeVolume(name="data", size=1, modified_at=at * SECOND) for at in (1, 2))
    survey(world, n2=[old], n3=[new])
    assert problems(world).index(TO_N3) < problems(world).index(TO_COPY)


def test_nobody_is_told_to_start_a_node_whose_machine_has_joined_again():
    world = deployed()
    lose(world)
    change_group(world, found_on="n3")
    with pytest.raises(FailedPrecondition) as refusal:
        protection.require_dispensable(world.store, "n1")
    assert refusal.value.advice.startswith("to use the newest data, which is on host-n3")


def test_no_restore_is_advised_in_the_list_of_problems_while_the_node_only_reboots():
    world = backed_up()
    lose(world)
    assert "volume restore" in problems(world)
    node = world.store.node("n1")
    status = replace(node.status, shutdown=HostShutdown.REBOOT)
    world.ok(PutNode(node=replace(node, status=status), expect=node.version))
    assert "which reboots" in problems(world)
    assert "volume restore" not in problems(world)
    assert "volume restore" in protection.last_resort(world.store, world.group())
