"""Repositories are checked, damage stays a problem, and failed or missed backups are made up."""

import pytest
from msgspec.structs import replace
from swarmlet.api.access.view import ScopedView
from swarmlet.control.cluster_backups import coverage, health, timing
from swarmlet.control.volumes import checks, operations, user_requests
from swarmlet.control.volumes.settings import usual_backup_spec
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.cron import NEVER
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Role
from swarmlet.model.volumes.checks import Damage, DamagedBackup
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.records import VolumeOperation
from swarmlet.model.volumes.requests import ListedBackup
from swarmlet.model.volumes.retention import Retention
from swarmlet.state.commands import DeleteNode, DeleteService, PutRepositoryCheck, SetClusterBackups

from tests.fakes.cluster_backups import BACKUPS, found_with_backups
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.unit.control.volumes.cluster import wait
from tests.unit.control.volumes.test_protection import listed_reasons
from tests.unit.control.volumes.test_refusals import ask

HOUR = 3600
DAY = 24 * HOUR

YEARLY = replace(BACKUPS, schedule="@yearly")


@pytest.fixture
def world():
    """Two volumes with one backup each, and no further one on their schedule for long."""
    world = found_with_backups(VolumeWorld(), YEARLY)
    world.service(with_volumes("web", "data"))
    world.service(with_volumes("wiki", "pages"))
    world.rest()
    back_up_all(world)
    return world


def back_up_all(world):
    world.ok(*timing.commands_for(timing.full_backup(world.store)))
    world.rest()


def check_now(world, *, forgets=False):
    check = checks.usual_check(world.store, world.group())
    world.ok(
        PutRepositoryCheck(check=checks.requested_by_user(world.store, check, forgets=forgets))
    )
    world.rest()


def lost(*idents, names=("data",), **fields):
    backups = tuple(DamagedBackup(id=ident, names=names, **fields) for ident in idents)
    return Damage(reason="the store has lost data", backups=backups)


def reasons(world):
    return [problem.reason for problem in health.repository_problems(world.store)]


def saved(world, name="data"):
    return [request for request in world.backup_requests if name in request.names]


# --- checks ---------------------------------------------------------------------------------------


def test_a_shared_repository_is_checked_daily_and_each_check_reads_another_part_of_the_data(world):
    wait(world, DAY - HOUR)
    assert world.orders == []
    for _ in range(3):
        wait(world, DAY)
    assert [order.share for order in world.orders] == [1, 2, 3]


def test_damage_is_a_problem_until_a_check_passes_and_its_volume_is_backed_up_again(world):
    world.damage = lost("old")
    wait(world, DAY)
    assert reasons(world) == [
        "the store has lost data, so these cannot be restored: old of volume data"
    ]
    assert (len(saved(world)), len(saved(world, "pages"))) == (2, 1)
    wait(world, DAY)
    assert len(saved(world)) == 2  # the same damage again causes no further pause
    world.damage = None
    world.hanging = {Kind.CHECK}
    ask(world, Kind.BACKUP)
    assert reasons(world)  # a good backup alone does not end it
    world.hanging = set()
    world.rest()
    assert (reasons(world), world.orders[-1].share) == ([], 0)


def test_a_check_requested_during_another_check_still_reads_the_next_part_of_the_data(world):
    began = world.store.index
    check = checks.usual_check(world.store, world.group())
    check = checks.requested_by_user(world.store, check, forgets=False)
    check = checks.after_verdict(check, began, world.now, None)
    assert checks.order(check, world.now, []).share == 1


def test_damage_that_a_backup_meets_is_a_problem_before_the_check_has_run(world):
    world.damage = Damage(reason="the store has lost 1 of its files")
    world.hanging = {Kind.CHECK}
    ask(world, Kind.BACKUP)
    assert reasons(world) == ["the store has lost 1 of its files"]


def test_a_backup_that_is_damaged_when_it_is_made_is_recorded_as_lost_without_a_check(world):
    world.damage = lost("old")
    check_now(world)
    world.damage = lost("new")
    world.hanging = {Kind.CHECK}
    ask(world, Kind.BACKUP)
    check = checks.usual_check(world.store, world.group())
    assert check.is_lost("old")
    assert check.is_lost("new")


def test_restoring_a_volume_without_a_backup_record_does_not_list_its_repository_twice(world):
    before = health.repositories(world.store)
    world.ok(operations.write(replace(world.group(), backups=())))
    backup = usual_backup_spec(world.store, world.group())
    op = VolumeOperation(
        kind=Kind.RESTORE, target="", names=("data",), request_id="r", backup=backup
    )
    world.backups.append({"data": "saved"})
    world.ok(operations.write(user_requests.restore(world.store, world.group(), op)))
    world.rest()
    assert world.group().backups
    assert [c.key for c in health.repositories(world.store)] == [c.key for c in before]


def test_backups_in_a_repository_that_was_replaced_no_longer_count(world):
    world.ok(SetClusterBackups(settings=replace(YEARLY, schedule="@monthly")))
    assert world.group().backed_up_at
    world.ok(SetClusterBackups(settings=replace(YEARLY, volumes_repository_id="anew")))
    assert (world.group().backups, world.group().backed_up_at) == ((), 0)
    assert not any(volume.backed_up_at for volume in coverage.volume_coverage(world.store, 0))
    assert checks.usual_check(world.store, world.group()) is None


def test_a_volume_whose_latest_backup_is_damaged_is_not_protected(world):
    world.damage = lost(world.group().backups[0].backup_id)
    world.hanging = {Kind.BACKUP}
    wait(world, DAY)
    assert "its latest backup cannot be restored" in "".join(listed_reasons(world))
    statuses = {v.names: v.status for v in coverage.volume_coverage(world.store, world.now)}
    assert statuses == {("data",): "damaged", ("pages",): ""}


def test_a_lost_backup_of_a_volume_without_a_service_is_a_problem_until_it_has_another(world):
    world.ok(DeleteService(id="web"))
    world.rest()
    world.damage = lost(world.group().backups[0].backup_id)
    check_now(world)
    world.damage = None
    check_now(world, forgets=True)
    assert "swarmlet volume backup data" in "".join(listed_reasons(world))
    statuses = {v.names: v.status for v in coverage.volume_coverage(world.store, world.now)}
    assert statuses[("data",)] == "damaged"
    ask(world, Kind.BACKUP)
    assert listed_reasons(world) == []


def test_forget_damaged_is_not_advised_before_a_new_backup_could_repair_the_damage(world):
    def advice():
        return next(health.repository_problems(world.store)).advice

    world.damage = lost("old")
    world.hanging = {Kind.BACKUP}
    check_now(world)
    assert "--forget-damaged" not in advice()
    world.hanging = set()
    wait(world, 2)
    assert "--forget-damaged" in advice()
    world.ok(DeleteService(id="web"))
    world.rest()
    assert "may mend them: swarmlet volume backup data" in advice()
    world.node_state(world.group().primary, NodeState.DOWN)
    assert "swarmlet volume backup" not in advice()


def test_restic_rebuild_index_is_advised_if_no_node_can_check_a_damaged_repository(world):
    for group in world.store.volumes.ordered():
        world.node_state(group.primary, NodeState.DOWN)
    world.ok(checks.after_failed_read(world.store, "data", "/place/volumes", lost()))
    (problem,) = health.repository_problems(world.store)
    assert problem.advice.endswith("restic -r /place/volumes rebuild-index")


def test_nothing_expires_while_a_repository_is_damaged(world):
    world.ok(SetClusterBackups(settings=replace(BACKUPS, keep="2")))
    wait(world, HOUR)
    assert saved(world)[-1].backup.keep == 2
    world.damage = lost("old")
    check_now(world)
    wait(world, HOUR)
    assert saved(world)[-1].backup.keep == 0


def test_a_check_that_cannot_finish_is_a_problem_keeps_the_known_damage_and_is_repeated(world):
    world.damage = lost("old")
    check_now(world)
    world.failing = {Kind.CHECK}
    check_now(world, forgets=True)
    assert "old of volume data; the last check came to no result: refused" in reasons(world)[0]
    world.failing = set()
    wait(world, 60)
    assert world.orders[-1].to_forget == ()  # the consent was for the check that has failed
    assert "no result" not in reasons(world)[0]


def test_forget_damaged_removes_only_the_backups_that_were_already_reported_as_damaged(world):
    world.damage = lost("old")
    check_now(world)
    world.damage = lost("newer")
    before = len(world.orders)
    check_now(world, forgets=True)
    assert [order.to_forget for order in world.orders[before:]] == [("old",)]


def test_a_backup_that_has_vanished_is_a_problem_for_a_day(world):
    world.damage = lost("gone", missed_at=world.now)
    check_now(world)
    assert reasons(world)
    world.hanging = {Kind.BACKUP}
    wait(world, DAY)
    assert reasons(world) == []
    assert checks.usual_check(world.store, world.group()).given_up == ("gone",)


def test_a_check_gives_way_to_a_users_request_and_runs_again_later(world):
    world.hanging = {Kind.CHECK}
    wait(world, DAY)
    ask(world, Kind.BACKUP)
    wait(world, 2)
    assert len(saved(world)) == 2
    world.hanging = set()
    wait(world, 2)
    assert checks.usual_check(world.store, world.group()).shares_read == 1


def test_a_node_of_an_older_release_gets_no_scheduled_check(world):
    world.old_nodes = set(world.disks)
    wait(world, DAY)
    assert (world.orders, reasons(world)) == ([], [])


def checking_nodes(world):
    world.hanging = {Kind.CHECK}
    check_now(world)
    groups = world.store.volumes.ordered()
    return [op.target for group in groups for op in group.operations]


def test_a_node_of_an_older_release_leaves_a_check_to_the_node_of_another_volume(world):
    world.old_nodes = {world.group().primary}
    assert checking_nodes(world) == [world.group("pages").primary]


def test_a_manager_checks_the_clusters_repository_if_all_volumes_are_on_older_nodes(world):
    world.old_nodes = {world.group().primary, world.group("pages").primary}
    [spare] = world.disks.keys() - world.old_nodes
    world.nodes(replace(world.store.node(spare), role=Role.MANAGER))
    assert checking_nodes(world) == [spare]


def test_a_new_backup_is_the_latest_although_a_wrong_clock_has_dated_others_later(world):
    [record] = world.group().backups
    misdated = replace(record, repository="/other", backup_id="other", data_at=world.now * 2)
    group = replace(world.group(), backups=(misdated, record), replaced_backups=(misdated,))
    world.ok(operations.write(group))
    back_up_all(world)
    new = world.group().backups[-1]
    listed = ListedBackup(new.backup_id, 0, ("data",))
    assert not checks.missing_latest(world.group(), new.repository, "data", listed)


def test_a_deployer_does_not_see_the_damaged_backups_of_other_stacks(world):
    world.damage = lost("old")
    check_now(world)
    view = ScopedView(world.store, Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",)))
    assert [check.damage.backups for check in view.repository_checks.values()] == [()]
    assert list(health.repository_problems(view)) == []


def test_a_failed_verification_is_recorded_in_the_repository_until_a_later_one_passes(world):
    ask(world, Kind.BACKUP)
    latest = world.group().backups[0].backup_id
    world.failing = {Phase.TRIAL}
    ask(world, Kind.VERIFY, backup_id=latest)
    assert world.orders[-1].refuted == (latest,)
    world.failing = set()
    ask(world, Kind.VERIFY, backup_id=latest)
    wait(world, 10)
    assert (world.orders[-1].refuted, world.orders[-1].verified) == ((), (latest,))


def test_a_backup_that_passed_and_then_failed_verification_is_not_marked_as_verified_again(world):
    ask(world, Kind.BACKUP)
    first = world.group().backups[0].backup_id
    ask(world, Kind.VERIFY, backup_id=first)
    world.failing = {Phase.TRIAL}
    ask(world, Kind.VERIFY, backup_id=first)
    ask(world, Kind.BACKUP)
    second = world.group().backups[0].backup_id
    ask(world, Kind.VERIFY, backup_id=second)
    wait(world, 10)
    assert (world.orders[-1].refuted, world.orders[-1].verified) == ((second,), ())


def test_the_locks_of_a_node_count_as_abandoned_for_an_hour_after_it_is_down_or_removed(world):
    world.node_state("n3", NodeState.DOWN)
    assert checks.lost_hosts(world.store, world.now) == {"host-n3": NEVER}
    wait(world, HOUR + 1)
    assert checks.lost_hosts(world.store, world.now) == {}
    world.ok(DeleteNode(id="n3", expect=world.store.node("n3").version))
    assert checks.lost_hosts(world.store, world.now) == {"host-n3": NEVER}


# --- what is made up ------------------------------------------------------------------------------


def test_a_failed_manual_backup_is_a_problem_and_is_retried_as_a_manual_backup(world):
    world.failing = {Kind.BACKUP}
    ask(world, Kind.BACKUP)
    wait(world, 2 * HOUR)
    assert "failed: refused" in "".join(listed_reasons(world))
    world.failing = set()
    wait(world, 900)
    assert [request.is_by_hand for request in saved(world)] == [True, True]
    assert (listed_reasons(world), world.group().owed_since) == ([], 0)


def test_a_failed_backup_to_another_repository_is_not_retried(world):
    world.failing = {Kind.BACKUP}
    ask(world, Kind.BACKUP, repository="/elsewhere.tar", secret_id="")
    world.failing = set()
    wait(world, HOUR)
    assert len(saved(world)) == 1


def test_a_user_can_cancel_the_pending_backup_of_a_volume(world):
    world.failing = {Kind.BACKUP}
    ask(world, Kind.BACKUP)
    world.ok(operations.write(user_requests.cancel(world.group(), world.now)))
    world.failing = set()
    wait(world, HOUR)
    assert len(saved(world)) == 1


def test_a_full_backup_saves_the_state_at_once_and_a_down_nodes_volume_when_it_returns(world):
    node_id = world.group().primary
    world.node_state(node_id, NodeState.DOWN)
    back_up_all(world)
    assert (len(saved(world)), timing.is_requested(world.store)) == (1, True)
    world.node_state(node_id, NodeState.READY)
    wait(world, 1)
    assert len(saved(world)) == 2


def test_a_full_backup_saves_the_clusters_state_after_the_volumes(world):
    world.hanging = {Kind.BACKUP}
    back_up_all(world)
    assert not timing.is_requested(world.store)
    world.hanging = set()
    wait(world, 2)
    assert timing.is_requested(world.store)


def test_a_backup_that_began_before_a_request_does_not_satisfy_that_request(world):
    world.hanging = {Kind.BACKUP}
    ask(world, Kind.BACKUP)
    back_up_all(world)
    world.hanging = set()
    wait(world, 2)
    assert len(saved(world)) == 3


# --- keep -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "labels", "rule"),
    [
        (BACKUPS, {}, None),
        (replace(BACKUPS, is_keep_set=True), {}, Retention(days=7, weeks=4, months=12)),
        (BACKUPS, {"backup_keep": "7d,4w,12m"}, Retention(days=7, weeks=4, months=12)),
    ],
)
def test_recent_backups_are_spared_unless_somebody_has_set_keep(settings, labels, rule):
    world = found_with_backups(VolumeWorld(), settings)
    world.service(with_volumes("web", "data", **labels))
    wait(world, HOUR)
    scheduled = world.backup_requests[-1]
    assert (scheduled.keeps_by_default, scheduled.backup.retention) == (rule is None, rule)
    ask(world, Kind.BACKUP)
    message = world.group().result(Kind.BACKUP).message
    assert ("keep removes it with the backup of" in message) == (rule is not None)
