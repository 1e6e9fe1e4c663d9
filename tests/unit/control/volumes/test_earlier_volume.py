"""A new volume beside the backups of an earlier one is a problem until a user has chosen."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.volumes import grouping, operations, user_requests
from swarmlet.control.volumes.node_requests import requests
from swarmlet.control.volumes.settings import backup_spec
from swarmlet.model.volumes.earlier_volume import earlier_backup
from swarmlet.model.volumes.records import BackupRecord, OperationPhase
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.requests import ListedBackup, NodeVolume, VolumeReply

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import result_of
from tests.unit.control.volumes.cluster import operation, wait
from tests.unit.control.volumes.test_protection import BACKUPS, ask_restore, backed_up, problems

EARLIER = ListedBackup("earlier", 5, ("data",))
OWN = ListedBackup("own", 20, ("data",))


@pytest.mark.parametrize(
    ("backups", "new_since", "last_at", "found"),
    [
        ([EARLIER], {"data": 10}, None, EARLIER),
        ([EARLIER], {}, None, None),
        ([OWN], {"data": 10}, None, None),
        ([EARLIER], {"data": 10}, 11, None),
        ([EARLIER, replace(OWN, is_of_new_volume=True)], {"data": 10}, 20, EARLIER),
        ([EARLIER, replace(OWN, is_of_new_volume=True)], {"data": 30}, None, EARLIER),
        ([EARLIER], {"data": 1, "logs": 10}, 5, None),
        ([EARLIER], {"data": 10, "logs": 1}, 5, EARLIER),
    ],
    ids=[
        "new cluster",
        "restored",
        "the reply of its first backup was lost",
        "the clock of its node is behind",
        "nobody has chosen yet",
        "a third empty start",
        "a volume was added",
        "one of two was made anew",
    ],
)
def test_only_a_backup_older_than_a_new_volume_is_attributed_to_an_earlier_volume(
    backups, new_since, last_at, found
):
    last = last_at and BackupRecord(repository="/b", data_at=last_at)
    assert earlier_backup(backups, new_since, last) == found


def started_empty():
    """A world whose node has said that its backup follows those of an earlier volume."""
    world = backed_up()
    op = operation(Kind.BACKUP, "n1", data_at=world.now)
    reply = VolumeReply(earlier=EARLIER, stamp=world.group().stamp)
    world.ok(operations.conclude(world.store, world.group(), op, reply, world.now))
    return world


def sent_as_new(world):
    ((_, request),) = requests(world.store, world.group(), operation(Kind.BACKUP, "n1"), {})
    return {name for name, since in request.new_since.items() if since}


def test_an_empty_start_despite_older_backups_stays_a_problem_and_names_both_remedies():
    world = started_empty()
    wait(world, 86_400)
    (problem,) = result_of(find_problems(world.store, world.now))
    assert problem.title == "volume data has started without the data in its backups"
    assert "swarmlet volume restore data --backup earlier" in problem.reason
    assert "swarmlet volume backup --anew data" in problem.reason
    assert sent_as_new(world) == {"data"}


@pytest.mark.parametrize("choice", ["restore", "anew", "anew, which fails"])
def test_the_empty_start_problem_ends_when_the_user_restores_or_accepts_the_new_volume(choice):
    world = started_empty()
    has_failed = choice.endswith("fails")
    world.failing = {Kind.BACKUP} if has_failed else set()
    if choice == "restore":
        ask_restore(world)
    else:
        spec = replace(backup_spec(world.store, world.group(), {}), is_new=True)
        world.ok(operations.write(user_requests.back_up(world.store, world.group(), spec, "r")))
        world.rest()
    assert ("is new" in problems(world), bool(sent_as_new(world))) == (has_failed, has_failed)


def test_a_removed_volume_does_not_become_a_problem_in_a_recovered_cluster():
    world = started_empty()
    group = world.group()
    group = replace(group, earlier_backup=replace(group.earlier_backup, was_removed=True))
    noted = operations.with_earlier_backup(world.store, group, BACKUPS["backup_to"], EARLIER)
    assert noted.earlier_backup.was_removed


def test_the_empty_start_problem_stays_if_the_new_volumes_own_backup_is_restored():
    world = started_empty()
    op = operation(Kind.RESTORE, "n2", phase=OperationPhase.INSTALL, data_at=OWN.data_at)
    world.ok(operations.conclude(world.store, world.group(), op, VolumeReply(), world.now))
    assert (world.group().primary, "is new" in problems(world)) == ("n2", True)


@pytest.mark.parametrize("labels", [BACKUPS | {"backup_to": "/other"}, {"backup_to": "none"}])
def test_the_empty_start_problem_ends_when_the_service_changes_repository_or_opts_out(labels):
    world = started_empty()
    world.service(with_volumes("web", "data", **labels))
    world.rest()
    assert problems(world) == ""


def test_the_empty_start_problem_stays_when_the_service_gets_a_second_volume():
    world = started_empty()
    world.update(with_volumes("web", "data", "logs", **BACKUPS))
    world.rest()
    assert (world.group().names, sent_as_new(world)) == (("data", "logs"), {"data", "logs"})
    assert "volume data is new" in problems(world)


def test_a_volume_that_a_user_has_removed_counts_as_new_when_it_is_created_again():
    world = backed_up()
    ask_restore(world)
    world.ok(*user_requests.forget(world.store, "data", world.new_id))
    world.rest()
    assert sent_as_new(world) == {"data"}


@pytest.mark.parametrize(("stamp", "is_new"), [(0, True), (7, False)])
def test_a_volume_that_has_outlived_its_cluster_is_not_new(stamp, is_new):
    listings = {"n1": [NodeVolume(name="data", stamp=stamp)]}
    assert bool(grouping.locate(VolumeWorld().store, "data", listings).new_since) is is_new
