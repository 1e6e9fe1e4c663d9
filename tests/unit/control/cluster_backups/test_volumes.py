"""The cluster's backups are the default of the backup settings of volumes."""

import pytest
from msgspec.structs import replace
from swarmlet.api.access.view import ScopedView
from swarmlet.control.cluster_backups import coverage
from swarmlet.control.older_managers import check_service
from swarmlet.control.volumes import node_requests, operations, protection, settings, user_requests
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import service_labels
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.objects import StoredImage
from swarmlet.model.volumes.records import BackupRecord, OperationKind, VolumeGroup
from swarmlet.state import formats, volumes
from swarmlet.state.commands import PutImage, SetClusterBackups

from tests.fakes.cluster_backups import BACKUPS, found_with_backups
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_secret
from tests.unit.control.volumes.cluster import change_group, operation, wait

HOUR = 3600


@pytest.fixture
def world():
    return found_with_backups(VolumeWorld())


def deploy(world, name="web", *sources, **labels):
    world.service(with_volumes(name, *(sources or ["data"]), **labels))
    world.rest()


def backup_request(world):
    view, group = world.store, world.group()
    op = operation(OperationKind.BACKUP, group.primary)
    op = replace(op, backup=settings.backup_spec(view, group, {}))
    ((_, request),) = node_requests.requests(view, group, op, {})
    return request


def statuses(world):
    return {v.names: v.status for v in coverage.volume_coverage(world.store, world.now)}


def test_a_later_service_without_settings_is_backed_up_on_the_clusters_schedule(world):
    deploy(world)
    assert world.backups == []
    wait(world, HOUR)
    assert [list(backup) for backup in world.backups] == [["data"]]
    assert [record.repository for record in world.group().backups] == ["/place/volumes"]
    assert volumes.group_policy(world.store, world.group()) == "move"
    assert statuses(world) == {("data",): ""}


def test_a_node_gets_the_key_of_the_volumes_and_never_the_admins_password(world):
    deploy(world)
    request = backup_request(world)
    assert (request.secret, request.repository_id) == (BACKUPS.volumes_secret, "v")


def test_the_clusters_backup_password_is_never_used_for_another_repository(world):
    deploy(world)
    spec = settings.backup_spec(world.store, world.group(), {})
    assert node_requests.secret_of(world.store, replace(spec, repository="/elsewhere")) == b""
    with pytest.raises(InvalidInput, match="needs a password"):
        settings.backup_spec(world.store, world.group(), {"swarmlet.backup.to": "/elsewhere"})


@pytest.mark.parametrize("role", [ClientRole.DEPLOYER, ClientRole.VIEWER])
def test_the_view_of_a_deployer_or_a_viewer_has_neither_password(world, role):
    shown = ScopedView(world.store, Caller(name="ci", role=role, stacks=("shop",))).cluster_backups
    assert (shown.place, shown.secret, shown.volumes_secret) == ("/place", b"", b"")


def test_a_service_with_its_own_repository_inherits_none_of_the_clusters_backup_settings(world):
    world.secrets(a_secret("key"))
    deploy(world, backup_to="/own", backup_secret="key")
    wait(world, HOUR)
    request = backup_request(world)
    assert (world.backups, request.secret, request.repository_id) == ([], b"s3cret", "")
    assert (request.backup.retention, statuses(world)) == (None, {("data",): "no schedule"})


def test_a_service_can_override_single_backup_settings_and_keep_the_clusters_repository(world):
    deploy(world, backup_schedule="@every 1m", backup_keep="3")
    wait(world, 60)
    backup = backup_request(world).backup
    assert (len(world.backups), backup.repository, backup.keep) == (1, "/place/volumes", 3)


def test_a_service_that_opts_out_has_no_backups_and_keeps_the_default_policy(world):
    deploy(world, backup_to="none")
    wait(world, 3 * HOUR)
    group = world.group()
    assert (world.backups, protection.all_problems(world.store, group, world.now)) == ([], [])
    assert (group.by_default, volumes.group_policy(world.store, group)) == (True, "move")
    assert statuses(world) == {("data",): "opted out"}


def test_one_service_cannot_opt_out_for_another_that_shares_its_volume(world):
    deploy(world, "cache", backup_to="none")
    deploy(world, "web", "data", "uploads")
    wait(world, HOUR)
    assert [sorted(backup) for backup in world.backups] == [["data", "uploads"]]


def test_the_volume_of_a_removed_service_gets_no_more_backups_but_can_be_restored(world):
    deploy(world)
    wait(world, HOUR)
    world.service(with_volumes("web"))
    wait(world, 3 * HOUR)
    assert len(world.backups) == 1
    for group in (world.group(), VolumeGroup(names=("removed",))):
        assert settings.backup_spec(world.store, group, {}).repository == "/place/volumes"


def test_an_unused_volume_is_reported_if_the_new_backup_location_lacks_its_backup(world):
    deploy(world)
    wait(world, HOUR)
    world.service(with_volumes("web"))
    wait(world, HOUR)
    assert "another place" not in " ".join(coverage.left_out(world.store))
    world.ok(SetClusterBackups(settings=replace(BACKUPS, place="/new", volumes_repository_id="w")))
    assert "only in another place: data" in " ".join(coverage.left_out(world.store))


def test_a_volume_is_busy_until_a_users_request_has_ended(world):
    deploy(world)
    spec = settings.backup_spec(world.store, world.group(), {})
    world.ok(operations.write(user_requests.back_up(world.store, world.group(), spec, "r")))
    assert next(coverage.volume_coverage(world.store, world.now)).is_busy
    world.rest()
    assert not next(coverage.volume_coverage(world.store, world.now)).is_busy


def test_a_restore_does_not_default_to_the_clusters_repository_if_newer_backups_are_elsewhere(
    world,
):
    records = tuple(BackupRecord(repository=place) for place in ("/place/volumes", "/own"))
    with pytest.raises(InvalidInput, match="no place"):
        settings.backup_spec(world.store, VolumeGroup(names=("data",), backups=records), {})


def test_shared_storage_gets_no_backups_and_no_alarm(world):
    deploy(world, volumes_policy="stay")
    change_group(world, shared=True)
    assert protection.all_problems(world.store, world.group(), world.now) == []


def test_a_failed_backup_is_a_problem_and_the_schedule_ends_with_the_clusters_backups(world):
    deploy(world)
    world.failing = {OperationKind.BACKUP}
    wait(world, HOUR)
    assert "backup on node" in str(protection.all_problems(world.store, world.group(), world.now))
    assert statuses(world) == {("data",): "failing"}
    world.ok(SetClusterBackups(settings=None))
    wait(world, 3 * HOUR)
    assert protection.all_problems(world.store, world.group(), world.now) == []


def test_a_volume_that_a_backup_has_stamped_is_kept_from_docker_volume_rm(world):
    """Without its stamp, no task would start on it."""
    deploy(world)
    assert not world.group().protected
    wait(world, HOUR)
    assert world.group().protected


def test_the_last_backup_record_is_not_used_once_the_clusters_repository_is_replaced(world):
    deploy(world)
    record = BackupRecord(repository="/place/volumes", repository_id="v")
    change_group(world, backups=(record,))
    assert backup_request(world).last == record
    world.ok(SetClusterBackups(settings=replace(BACKUPS, volumes_repository_id="new")))
    assert backup_request(world).last is None


@pytest.mark.parametrize(
    ("labels", "is_valid"),
    [
        ({"volumes_policy": "none"}, True),
        ({"volumes_copies": "2"}, True),
        ({"backup_schedule": "@daily"}, False),
        ({"volumes_policy": "none", "volumes_copies": "2"}, False),
    ],
)
def test_opting_out_of_backups_is_valid_only_with_settings_that_ask_for_no_backup(labels, is_valid):
    spec = with_volumes("web", "data", backup_to="none", **labels).spec
    assert (not list(service_labels.problems(spec))) == is_valid


def test_a_new_backup_schedule_without_any_repository_is_refused(world):
    spec = with_volumes("web", "data", backup_schedule="@daily").spec
    with_place = with_volumes("web", "data", backup_schedule="@daily", backup_to="/own").spec
    settings.require_backup_place(world.store, spec, None)
    world.ok(SetClusterBackups(settings=None))
    settings.require_backup_place(world.store, spec, spec)
    for old in (None, with_place):
        with pytest.raises(InvalidInput, match=r"needs swarmlet\.backup\.to"):
            settings.require_backup_place(world.store, spec, old)


def test_opting_out_of_backups_is_refused_while_a_manager_is_older(world):
    world.store.format = formats.V0_4
    with pytest.raises(FailedPrecondition, match="older release"):
        check_service(world.store, with_volumes("web", backup_to="none").spec)


def test_data_without_backups_is_reported_until_its_service_opts_out_of_them(world):
    deploy(world)
    (line,) = coverage.left_out(world.store)
    assert line.startswith("not backed up: image app:1 of name-web; unless a registry has it")
    world.ok(PutImage(image=StoredImage(id="app@sha256:1", blobs={}, tags=("1",))))
    assert list(coverage.left_out(world.store)) == []
    deploy(world, replicas=2)  # the record of the first replica's volume stays
    (line,) = coverage.left_out(world.store)
    assert line.startswith("not backed up: data of name-web; each node has its own volume")
    deploy(world, replicas=2, backup_to="none")
    assert list(coverage.left_out(world.store)) == []


def test_an_upgraded_cluster_is_advised_to_turn_the_default_volume_policy_on(world):
    world.store.cluster = replace(world.store.cluster, volume_policy="none")
    deploy(world)
    line = next(coverage.left_out(world.store))
    assert line.endswith("swarmlet update --default-volume-policy move")


def test_the_empty_volume_that_ties_a_service_to_a_host_folder_gets_no_backups(world):
    deploy(world, "web", "srv.anchor", volumes_policy="stay")
    wait(world, HOUR)
    assert world.backups == []


def test_a_restore_interrupts_the_scheduled_backup_of_another_volume(world):
    deploy(world)
    wait(world, HOUR)
    deploy(world, "files", "archive")
    change_group(world, scheduled_at=world.now + 600 * 10**9)
    change_group(world, "archive", scheduled_at=1)
    world.hanging = {OperationKind.BACKUP}
    world.rest()
    assert world.group("archive").background.kind is OperationKind.BACKUP
    restore = operation(OperationKind.RESTORE, "", request_id="r1")
    restore = replace(restore, backup=settings.cluster_spec(world.store))
    world.ok(operations.write(user_requests.restore(world.store, world.group(), restore)))
    world.rest()
    assert world.group().result(OperationKind.RESTORE).message.startswith("restored")
    assert world.group("archive").background.kind is OperationKind.BACKUP
