"""When a database's log is replayed as a trial, and what the cluster says of the result."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import notes, planner, protection, saved_log
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.databases import DatabaseFinding, ServerSetup
from swarmlet.model.volumes.log_pieces import END_OF_LOG
from swarmlet.model.volumes.records import BackupSpec, OperationKind, VolumeGroup
from swarmlet.state import formats

from tests.fakes.volumes import with_volumes
from tests.unit.control.volumes.cluster import change_group, operation, wait
from tests.unit.control.volumes.test_databases import (
    copy,
    deployed,
    lose_primary,
    problems,
    report,
)

HOUR = 3600
BACKUPS = {"backup_to": "/b", "backup_secret": "key", "volumes_copies": "1"}
FAILED = rpc.VolumeReply(error="record 7 is unknown")


def examine(world, digest="first", **fields):
    """Let the database's node report a setup, with all copies complete and the log saved."""
    terms = [each.term for each in world.group().copies]
    setup = ServerSetup(digest=digest, **fields)
    report(world, setup=setup, required=terms, complete=terms, log_error="")


def started(reply=None, hanging=(), **settings):
    world = deployed(**settings)
    world.trial_reply = reply or rpc.VolumeReply()
    world.hanging.update(hanging)
    for _ in range(3):  # its data folder, then its copy or first backup, then its log
        examine(world)
    return world


def said(world):
    lines = notes.group_lines(world.store, world.group())
    return "\n".join((*lines, protection.writes_at_risk(world.group(), world.now)))


def test_a_copy_and_a_backup_are_tried_as_soon_as_they_protect_the_database():
    world = started(**BACKUPS | {"volumes_copies": "2"})
    of_copy, of_backup = sorted(world.trials, key=lambda each: isinstance(each, rpc.FetchVolumes))
    assert of_copy.snapshot == copy(world).snapshot
    assert of_copy.database.must_be_complete
    assert (of_backup.backup.backup_id, of_backup.installs) == ("1", False)
    assert "a trial replay onto the copy on node host-n2 has passed" in said(world)
    assert "a trial replay onto a backup has passed" in said(world)
    assert problems(world) == ""


@pytest.mark.parametrize("settings", [{}, BACKUPS], ids=["copy", "backup"])
def test_what_has_not_been_tried_says_so(settings):
    world = started(hanging=[OperationKind.REPLAY], **settings)
    assert "has been tried yet" in said(world)
    assert "has passed" not in said(world)


@pytest.mark.parametrize("settings", [{}, BACKUPS], ids=["copy", "backup"])
def test_a_trial_is_repeated_after_an_hour_after_a_day_and_then_each_week(settings):
    world = started(**settings)
    for hours in (1, 24, 168, 168):
        before = len(world.trials)
        wait(world, hours * HOUR - 5)
        assert len(world.trials) == before
        wait(world, 5)
        assert len(world.trials) == before + 1


def test_another_image_or_setting_is_tried_on_a_snapshot_that_has_it():
    world = started()
    earlier = copy(world).snapshot
    world.hanging.add(OperationKind.COPY)
    examine(world, "second", extension_settings={"shared_preload_libraries": "columnar"})
    assert "has been tried yet" in said(world)
    assert len(world.trials) == 1
    world.hanging.clear()
    world.rest()
    assert world.trials[-1].snapshot > earlier
    assert world.trials[-1].database.extension_settings == {"shared_preload_libraries": "columnar"}


@pytest.mark.parametrize("settings", [{}, BACKUPS], ids=["copy", "backup"])
def test_a_restart_is_followed_by_a_trial_since_the_files_may_have_changed_without_log(settings):
    world = started(**settings)
    before = len(world.trials), len(world.backups)
    examine(world, started_at=5)
    assert (len(world.trials), len(world.backups)) == (before[0] + 1, before[1])


def test_a_restart_is_followed_by_a_new_snapshot():
    world = started()
    earlier = copy(world).snapshot
    examine(world, started_at=5)
    assert world.trials[-1].snapshot > earlier


def test_a_server_that_starts_with_other_settings_than_the_backup_has_gets_a_new_one():
    world = started(**BACKUPS)
    examine(world, "second")
    assert len(world.backups) == 1
    for started_at in (5, 6):
        examine(world, "third", started_at=started_at)
        assert len(world.backups) == 2


def test_settings_that_change_after_a_backup_has_failed_its_trial_get_into_a_new_one():
    world = started(FAILED, **BACKUPS)
    wait(world, HOUR)
    before = len(world.backups)
    world.trial_reply = rpc.VolumeReply()
    examine(world, "mended")
    assert (len(world.backups), problems(world)) == (before + 1, "")


def test_the_first_backup_after_a_change_of_settings_is_tried_at_once():
    world = started(**BACKUPS)
    examine(world, "second")
    for _ in range(2):
        change_group(world, owed_since=world.store.index)
        world.rest()
    assert [each.backup.backup_id for each in world.trials] == ["1", "1", "2"]


def test_a_pass_says_so_if_it_could_not_start_the_service():
    world = started(rpc.VolumeReply(message="it needs /certs"))
    assert "but did not show that the service starts: it needs /certs" in said(world)
    assert problems(world) == ""


def test_a_backup_is_tried_again_when_the_protection_begins_again():
    world = started(**BACKUPS)
    report(world, finding=DatabaseFinding("data", "it has a tablespace"))
    assert len(world.trials) == 1
    examine(world)
    assert len(world.trials) == 2


def test_a_backup_is_tried_again_after_its_restore_has_failed():
    world = started(**BACKUPS)
    world.failing.add(OperationKind.RESTORE)
    change_group(world, requested=operation(OperationKind.RESTORE, "n1", request_id="mine"))
    world.rest()
    assert len(world.trials) == 2


def test_a_backup_is_tried_again_after_its_restore_under_another_name_has_failed():
    world = started(**BACKUPS)
    backup = BackupSpec(repository="/b", sources={"old": "data"})
    op = replace(operation(OperationKind.RESTORE, "n1", ("old",)), backup=backup)
    world.ok(*planner.doubt_originals(world.store, VolumeGroup(names=("old",)), op, FAILED))
    world.rest()
    assert len(world.trials) == 2


def test_a_failure_outlasts_a_change_of_settings_and_is_tried_again_at_once():
    world = started(FAILED)
    world.hanging.add(OperationKind.REPLAY)
    examine(world, "second")
    assert world.group().background.kind is OperationKind.REPLAY
    assert "a trial replay has failed" in problems(world)


def test_a_trial_that_began_before_a_change_does_not_count_for_the_new_setup():
    world = started(hanging=[OperationKind.REPLAY], **BACKUPS)
    (early,) = world.calls
    examine(world, "second")
    while early in world.calls:
        world.advance(early)
    assert "has been tried yet" in said(world)


def test_a_copy_that_fails_its_trial_is_a_problem_until_a_new_snapshot_passes():
    world = started(FAILED)
    assert "would not take over: a trial replay has failed: record 7" in problems(world)
    assert "a copy has all commits" not in said(world)
    world.trial_reply = rpc.VolumeReply()
    wait(world, 60)
    assert world.trials[1].snapshot > world.trials[0].snapshot
    assert problems(world) == ""


def test_a_backup_that_fails_its_trial_is_replaced_once_and_stays_a_problem():
    world = started(FAILED, **BACKUPS)
    wait(world, 48 * HOUR)
    assert [each.backup.backup_id for each in world.trials] == ["1", "2", "2"]
    assert "a restore would not work, because a trial replay has failed" in problems(world)
    record = replace(world.group().database, saved_until=END_OF_LOG)
    (line,) = saved_log.lines(world.store, replace(world.group(), database=record), world.now)
    assert "it is not known up to when" in line


def test_a_new_backup_that_passes_its_trial_ends_the_problem():
    world = started(FAILED, **BACKUPS)
    world.trial_reply = rpc.VolumeReply()
    change_group(world, owed_since=world.store.index)
    world.rest()
    assert problems(world) == ""


def test_a_trial_that_cannot_be_run_is_no_failure_and_ends_none():
    no_room = rpc.VolumeReply(error="the disk is full", refused=True)
    world = started(no_room, **BACKUPS)
    assert "no replay onto a backup has been tried yet: the disk is full" in said(world)
    assert (problems(world), len(world.backups)) == ("", 1)
    world = started(FAILED)
    world.trial_reply = no_room
    wait(world, 60)
    assert len(world.trials) == 2
    assert "a trial replay has failed" in problems(world)


def test_a_pass_in_one_repository_does_not_count_for_another():
    world = started(**BACKUPS)
    world.hanging.add(OperationKind.REPLAY)
    settings = BACKUPS | {"backup_to": "/other", "volumes_database": "postgres"}
    world.service(with_volumes("web", "data", **settings))
    for _ in range(2):
        examine(world)
    assert "no replay onto a backup has been tried yet" in said(world)


def test_a_trial_does_not_hold_up_a_failover():
    world = started(hanging=[OperationKind.REPLAY])
    lose_primary(world)
    assert (world.group().primary, world.group().background) == ("n2", None)


def test_a_copy_that_has_failed_its_trial_is_still_tried_when_the_primary_is_lost():
    world = started(FAILED)
    lose_primary(world)
    assert world.group().primary == "n2"


def test_a_trial_gives_way_to_a_backup_that_a_user_asks_for():
    world = started(hanging=[OperationKind.REPLAY], **BACKUPS)
    change_group(world, requested=operation(OperationKind.BACKUP, "n1", request_id="mine"))
    world.rest()
    assert len(world.backups) == 2


def test_no_trial_is_asked_of_a_node_with_an_older_release():
    world = deployed()
    world.format_of = lambda _node_id: formats.V0_6
    for _ in range(3):
        examine(world)
    assert copy(world).is_complete
    assert not world.trials
    assert "has been tried yet" in said(world)
