"""When the state is backed up, which states expire, and what is said when that fails."""

import pytest
from msgspec.structs import replace
from swarmlet.control.cluster_backups import contents, timing
from swarmlet.model.autoscaling import CURRENT_LABEL
from swarmlet.model.cluster_backups.layout import SavedState
from swarmlet.model.cluster_backups.settings import BackupProgress
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import SECOND
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import (
    STALE,
    BeginDeployment,
    NoteClusterBackup,
    RequestClusterBackup,
    SetClusterBackups,
    SetDeploymentState,
    SetStopped,
)

from tests.fakes.cluster_backups import BACKUPS, found_with_backups
from tests.fakes.world import World, a_secret, a_service

DAY = 86_400 * SECOND


@pytest.fixture
def world():
    return found_with_backups(World(), replace(BACKUPS, schedule="@every 24h"))


def note(world, **fields):
    progress = replace(progress_of(world.store), **fields)
    world.ok(NoteClusterBackup(repository_id="c", progress=progress))


def waits(world, *, has_changed=False):
    return timing.time_until_backup(world.store, world.now, has_changed=has_changed)


def reasons(world):
    return [problem.reason for problem in timing.backup_problems(world.store, world.now)]


def test_the_first_backup_is_due_at_once_and_the_next_on_the_schedule(world):
    assert waits(world) == 0
    note(world, saved_at=world.now)
    assert waits(world) == DAY - world.now % DAY


def test_a_change_is_backed_up_soon_but_with_a_minimum_gap_between_backups(world):
    note(world, saved_at=world.now)
    assert 0 < waits(world, has_changed=True) <= timing.MIN_GAP
    world.pass_time(30)
    assert waits(world, has_changed=True) == 0


def test_failed_backups_are_retried_with_backoff_but_a_users_request_runs_at_once(world):
    note(world, failures=99, failed_at=world.now, error="no route")
    assert timing.MAX_RETRY - SECOND <= waits(world, has_changed=True) <= timing.MAX_RETRY
    world.ok(RequestClusterBackup(number=1))
    assert waits(world) == 0


def test_timestamps_far_in_the_future_do_not_delay_a_backup(world):
    note(world, saved_at=world.now, scheduled_at=world.now + 99 * DAY)
    assert waits(world) == 0
    note(world, failures=1, failed_at=world.now + 99 * DAY)
    assert waits(world) == 0


def test_a_rehearsal_saves_nothing_and_raises_no_alarm(world):
    note(world, failures=1, error="no route")
    world.store.cluster = replace(world.store.cluster, is_rehearsal=True)
    assert (waits(world), reasons(world)) == (None, [])


def test_a_request_that_comes_during_a_backup_gets_a_backup_of_its_own(world):
    before = progress_of(world.store)
    world.ok(RequestClusterBackup(number=1))
    world.ok(NoteClusterBackup(repository_id="c", progress=replace(before, saved_at=world.now)))
    assert waits(world) == 0


def test_a_backup_to_a_former_repository_is_not_recorded_as_the_latest(world):
    note(world, saved_at=world.now)
    world.ok(SetClusterBackups(settings=replace(BACKUPS, cluster_repository_id="new")))
    late = NoteClusterBackup(repository_id="c", progress=BackupProgress(saved_at=world.now))
    assert (world.do(late), progress_of(world.store).saved_at) == ([STALE], 0)


def test_a_failed_or_overdue_backup_is_a_problem(world):
    note(world, saved_at=world.now)
    assert reasons(world) == []
    world.pass_time(26 * 3600)
    assert "is not done; the latest backup of the state is of" in reasons(world)[0]
    note(world, error="no route")
    assert reasons(world)[0].startswith("no route; ")


def test_many_deployments_in_a_day_do_not_expire_the_backups_of_earlier_days():
    nights = [day * DAY for day in range(1, 21)]
    deployments = [21 * DAY + n * SECOND for n in range(50)]
    expired = expired_states(replace(BACKUPS, keep="14"), nights + deployments)
    assert expired == [*range(7), *range(20, 56)]
    assert expired_states(replace(BACKUPS, keep="0"), nights) == []


def expired_states(settings, times, by_hand=()):
    states = [SavedState(str(n), at, "c", {}, 0, n in by_hand) for n, at in enumerate(times)]
    return [int(ident) for ident in timing.expired(settings, states, times[-1])]


def test_by_default_state_backups_are_kept_for_48_hours_and_manual_ones_for_a_week():
    hours = [hour * DAY // 24 for hour in range(24 * 10)]
    kept = set(range(len(hours))) - set(expired_states(BACKUPS, hours, by_hand={60, 80}))
    assert kept >= {80, *range(192, 240)}
    assert kept.isdisjoint({60, 190})
    assert 200 in expired_states(replace(BACKUPS, is_keep_set=True), hours, by_hand={200})


def test_changes_of_secrets_and_services_call_for_a_backup_but_autoscaling_does_not(world):
    digests = [contents.digest(world.store)]
    world.secrets(a_secret())
    digests.append(contents.digest(world.store))
    world.service(a_service())
    digests.append(contents.digest(world.store))
    world.service(a_service(replicas=7, labels={CURRENT_LABEL: "7"}))
    assert (len(set(digests)), contents.digest(world.store)) == (3, digests[-1])


def test_ending_a_deployment_or_stopping_a_service_changes_the_digest_that_triggers_backups(world):
    world.service(a_service())
    world.ok(BeginDeployment(stack="shop", deployment=Deployment(id="d", services=("name-web",))))
    digests = [contents.digest(world.store)]
    expect = world.store.deployments["shop"][-1].version
    ended = DeploymentState.SUCCEEDED
    world.ok(SetDeploymentState(stack="shop", id="d", state=ended, expect=expect))
    digests.append(contents.digest(world.store))
    world.ok(SetStopped(id="web", is_stopped=True))
    assert len({*digests, contents.digest(world.store)}) == 3


@pytest.mark.parametrize(
    ("data", "found"),
    [
        (b"\xef\xbb\xbfRESTIC_PASSWORD=words\r\nAWS_ACCESS_KEY_ID=a", "key"),
        (b"words\n", "key"),
        (b'export RESTIC_PASSWORD="words" # mine', "key"),
        ("RESTIC_PASSWORD = 'words'".encode("utf-16"), "key"),
        (b"\0\xff\nDB_PASSWORD=words", "key"),
        (b"RESTIC_PASSWORD=words and more", ""),
    ],
)
def test_a_secret_that_contains_the_backup_password_is_detected(world, data, found):
    world.secrets(a_secret(data=data))
    assert contents.secret_with_password(world.store, "words") == found
