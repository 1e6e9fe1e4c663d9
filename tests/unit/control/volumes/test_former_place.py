"""What becomes of the volumes' backups when the cluster's backups get another place."""

import pytest
from msgspec.structs import replace
from swarmlet.control.cluster_backups import coverage
from swarmlet.control.volumes import settings
from swarmlet.errors import InvalidInput
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import CLUSTER_KEY
from swarmlet.state.commands import DeleteService, SetClusterBackups

from tests.unit.control.volumes.cluster import change_group
from tests.unit.control.volumes.test_checks import YEARLY, back_up_all, saved, wait, world

__all__ = ["world"]

COPY = replace(YEARLY, place="/new")
EMPTY = replace(COPY, cluster_repository_id="c2", volumes_repository_id="v2")


def test_the_advice_for_an_unused_volume_covers_the_old_and_the_new_backup_location(world):
    world.ok(DeleteService(id="web"))
    world.rest()
    world.ok(SetClusterBackups(settings=EMPTY))
    with pytest.raises(InvalidInput) as refusal:
        settings.backup_spec(world.store, world.group(), {})
    assert "--from /place/volumes --secret SECRET" in refusal.value.advice
    for text in (" ".join(coverage.left_out(world.store)), refusal.value.advice):
        assert text.endswith("swarmlet volume backup --to /new/volumes data")
    statuses = {v.names: v.status for v in coverage.volume_coverage(world.store, world.now)}
    assert statuses[("data",)] == "no longer checked"
    advised = {labels.REPOSITORY.name: "/new/volumes"}
    assert settings.backup_spec(world.store, world.group(), advised).secret_id == CLUSTER_KEY


def test_an_unused_volume_is_reported_as_not_backed_up_after_the_repository_is_replaced(world):
    world.ok(DeleteService(id="web"))
    world.rest()
    world.ok(SetClusterBackups(settings=replace(EMPTY, place=YEARLY.place)))
    assert "not backed up: data; no service uses it" in " ".join(coverage.left_out(world.store))


def test_an_unused_volume_is_reported_if_the_backup_location_has_only_its_older_backups(world):
    world.ok(SetClusterBackups(settings=EMPTY))
    wait(world, 60)
    back_up_all(world)
    world.ok(DeleteService(id="web"))
    world.rest()
    world.ok(SetClusterBackups(settings=YEARLY))
    assert "only in another place: data" in " ".join(coverage.left_out(world.store))


def test_a_later_backup_to_a_file_does_not_change_the_date_of_the_repositorys_backup(world):
    (record,) = world.group().backups
    wait(world, 60)
    change_group(world, backed_up_at=world.now)
    times = {v.names: v.backed_up_at for v in coverage.volume_coverage(world.store, world.now)}
    assert times[("data",)] == record.data_at < world.now


def test_the_backups_of_a_volume_continue_in_a_copy_of_their_repository(world):
    (before,) = world.group().backups
    world.ok(SetClusterBackups(settings=COPY))
    back_up_all(world)
    assert saved(world)[-1].last == replace(before, repository="/new/volumes")
