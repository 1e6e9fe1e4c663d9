"""Which copy of a database counts as complete, and what follows from its node's reports."""

import pytest
from msgspec.structs import replace
from swarmlet.control.older_managers import check_service
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.volumes import (
    databases,
    node_requests,
    notes,
    operations,
    protection,
    sources,
)
from swarmlet.control.volumes.settings import has_referee
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import NodeState
from swarmlet.model.problems import ProblemKind, Severity
from swarmlet.model.specs import Availability, Role
from swarmlet.model.volumes.databases import DatabaseFinding, DatabaseReport
from swarmlet.model.volumes.records import (
    BackupSpec,
    OperationKind,
    OperationPhase,
    SourceKind,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.state import commands, formats

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import World, a_node, a_secret, result_of
from tests.unit.control.problems.test_risks import risks
from tests.unit.control.volumes.cluster import wait

FOUND = DatabaseFinding("data")
BACKUPS = {"backup_to": "/b", "backup_secret": "key", "backup_schedule": "@hourly"}


def make_manager(world, *node_ids):
    for node_id in node_ids:
        world.nodes(a_node(node_id, role=Role.MANAGER))


def order(world):
    return databases.order(world.store, world.group(), {}, b"", world.now)


def report(world, sent=None, **fields):
    """Let the primary answer an order, by default the present one."""
    sets = {key: frozenset(value) for key, value in fields.items() if isinstance(value, list)}
    answer = DatabaseReport(**{"finding": FOUND} | fields | sets)
    group = world.group()
    updated = databases.after_report(world.store, group, sent or order(world), answer, world.now)
    if updated != group:
        world.ok(operations.write(updated))
    world.rest()


def copy(world):
    (only,) = world.group().copies
    return only


def complete(world):
    term = copy(world).term
    report(world, required=[term], complete=[term])


def deployed(*names, managers=("n1", "n2", "n3"), **settings):
    """A database on n1, whose node has yet to find its data."""
    world = VolumeWorld()
    make_manager(world, *managers)
    world.secrets(a_secret())
    world.disks["n1"].volumes["data"] = ("first",)
    settings = {"volumes_database": "postgres", "volumes_copies": "2"} | settings
    world.service(with_volumes("web", "data", *names, **settings))
    world.rest()
    return world


def protected(*names, **options):
    world = deployed(*names, **options)
    report(world)
    complete(world)
    return world


def problems(world):
    return "; ".join(map(str, protection.all_problems(world.store, world.group(), world.now)))


def lose_primary(world, seconds=3):
    world.node_state("n1", NodeState.DOWN)
    wait(world, seconds)


def lost_writes(world):
    listed = result_of(find_problems(world.store, world.now))
    return [problem.headline for problem in listed if problem.kind is ProblemKind.WRITES_LOST]


def test_no_copy_is_made_before_the_node_has_reported_the_databases_data_folder():
    world = deployed()
    assert not world.group().copies
    report(world)
    assert databases.access(world.store, world.group()).is_live
    assert [receiver.term for receiver in order(world).receivers] == [copy(world).term]
    assert "the database is unprotected" in problems(world)
    complete(world)
    assert problems(world) == ""


def test_a_complete_copy_takes_over_after_three_seconds_without_losing_a_commit():
    world = protected()
    series = world.group().database.series
    wait(world, 590)
    lose_primary(world, 2)
    assert world.group().primary == "n1"
    wait(world, 1)
    group = world.group()
    assert (group.primary, group.database.series) == ("n2", series)
    assert [task.node_id for task in world.running() if task.is_active] == ["n2"]
    assert group.result(OperationKind.FAILOVER).message.endswith("with all commits")
    assert [stale.is_superseded for stale in group.stale if stale.volumes] == [True]
    assert not lost_writes(world)


def test_a_failover_names_the_other_volumes_as_those_that_have_lost_writes():
    world = protected("dumps")
    lose_primary(world)
    assert [headline.partition(" has ")[0] for headline in lost_writes(world)] == ["volume dumps"]
    assert not any(stale.is_superseded for stale in world.group().stale)


def test_a_copy_that_is_not_known_to_be_complete_never_takes_over_by_itself():
    world = deployed()
    report(world)
    report(world, required=[copy(world).term])
    lose_primary(world, 3600)
    assert world.group().primary == "n1"
    assert "it is not known to have all commits" in problems(world)


def test_a_late_report_cannot_mark_a_copy_complete_after_its_receiver_was_lost():
    world = protected()
    old, sent = copy(world).term, order(world)
    report(world, required=[old], lost=[old])
    report(world, sent, required=[old], complete=[old])
    assert copy(world).term > old
    assert not copy(world).is_complete


def test_a_copy_for_which_commits_have_ceased_to_wait_is_not_complete():
    world = protected()
    report(world)
    assert not copy(world).is_complete


def test_commits_that_hang_are_an_outage_for_as_long_as_their_server_is_seen_to_run():
    def outages():
        listed = result_of(find_problems(world.store, world.now))
        return [(p.severity, p.reason) for p in listed if p.kind is ProblemKind.COMMITS_HANG]

    world = deployed(volumes_copies="1")
    hanging = replace(FOUND, hang="no standby", warning="a typo")
    for _ in range(2):  # the first report is only taken for the data folder
        report(world, finding=hanging)
    assert outages() == [(Severity.OUTAGE, "no standby")]
    report(world, finding=None)
    assert (outages(), problems(world)) == ([], "a typo")
    report(world, finding=hanging)
    lose_primary(world)
    assert not outages()


def test_data_with_another_system_id_begins_a_new_history_without_the_earlier_copy():
    world = protected()
    before, series = copy(world), world.group().database.series
    for system in ("1", "", "1", "2"):
        assert copy(world).is_complete
        wait(world, 1)
        terms = [before.term]
        report(world, finding=replace(FOUND, system=system), required=terms, complete=terms)
    assert world.group().database.series != series
    assert not copy(world).is_complete
    assert copy(world).snapshot > before.snapshot


def test_a_database_copy_still_counts_as_having_all_commits_after_a_new_snapshot():
    world = protected()
    before = copy(world)
    wait(world, 600)
    assert copy(world).snapshot > before.snapshot
    assert (copy(world).term, copy(world).is_complete) == (before.term, True)


def test_a_copy_whose_receiver_keeps_failing_gets_a_new_snapshot_after_a_delay():
    world = deployed()
    report(world)
    before = copy(world)
    report(world, failures={before.term: "the log is gone"})
    assert "no copy has all of its commits (the log is gone)" in problems(world)
    assert (copy(world).snapshot, copy(world).term) == (before.snapshot, 0)
    wait(world, 120)
    assert copy(world).snapshot > before.snapshot
    complete(world)
    assert problems(world) == ""


@pytest.mark.parametrize("how", ["down", "drained"])
def test_the_copy_moves_to_another_node_if_its_node_is_down_or_drained(how):
    world = protected()
    if how == "down":
        world.node_state("n2", NodeState.DOWN)
    else:
        world.availability("n2", Availability.DRAIN)
    wait(world, 1)
    assert copy(world).node_id == "n3"


def test_the_old_primary_gets_no_instructions_while_a_copy_takes_over():
    """The order would lack that copy, and so release the commits of the old primary."""
    world = protected()
    world.hanging.add(OperationPhase.INSTALL)
    lose_primary(world)
    assert not world.group().copies
    world.node_state("n1", NodeState.READY)
    assert not databases.takes_orders(world.store, world.group())


def test_after_a_drain_has_moved_a_database_its_other_copy_must_synchronize_again():
    world = deployed(volumes_copies="3")
    report(world)
    terms = [each.term for each in world.group().copies]
    for _ in terms:
        report(world, required=terms, complete=terms)
    series = world.group().database.series
    world.availability("n1", Availability.DRAIN)
    wait(world, 1)
    assert world.group().primary != "n1"
    assert world.group().database.series == series
    assert not copy(world).is_complete
    assert copy(world).term > max(terms)


@pytest.mark.parametrize(
    ("managers", "down", "expected"),
    [
        (("n1", "n2", "n3"), (), True),
        (("n3",), (), True),
        (("n1", "n2", "n3"), ("n1",), True),
        (("n1", "n2", "n3"), ("n3",), False),
        (("n1",), (), False),
        (("n2",), (), False),
        (("n2", "n3"), (), False),
    ],
)
def test_automatic_failover_needs_managers_that_keep_a_majority_if_either_node_is_lost(
    managers, down, expected
):
    world = VolumeWorld()
    make_manager(world, *managers)
    for node_id in down:
        world.node_state(node_id, NodeState.DOWN)
    assert has_referee(world.store, "n1", "n2") == expected


def test_a_databases_copy_is_not_placed_on_the_only_manager():
    world = protected(managers=("n2",))
    assert (copy(world).node_id, copy(world).may_take_over) == ("n3", True)


def test_if_the_managers_could_not_decide_a_failover_it_is_left_to_a_person_and_advised_first():
    world = protected(managers=("n1",), **BACKUPS)
    assert problems(world) == ""
    assert "only by your command" in " ".join(notes.group_lines(world.store, world.group()))
    wait(world, 3600)
    complete(world)
    world.ok(operations.write(replace(world.group(), backed_up_at=world.now + 1)))
    lose_primary(world, 60)
    assert world.group().primary == "n1"
    kinds = [source.kind for source in sources.newest_first(world.store, world.group())]
    assert kinds == [SourceKind.COPY, SourceKind.BACKUP]


def test_a_copy_may_no_longer_take_over_once_the_managers_could_not_decide_a_failover():
    world = protected()
    old = copy(world).term
    world.node_state("n3", NodeState.DOWN)
    complete(world)
    (receiver,) = order(world).receivers
    assert (receiver.term > old, receiver.may_take_over) == (True, False)


def test_a_database_that_is_scaled_to_zero_no_longer_waits_for_its_former_receiver():
    world = protected()
    old = copy(world).term
    world.service(
        with_volumes("web", "data", replicas=0, volumes_database="postgres", volumes_copies="2")
    )
    world.rest()
    report(world, finding=None, required=[old], complete=[old])
    assert old not in [receiver.term for receiver in order(world).receivers]


@pytest.mark.parametrize("how", ["label", "service"])
def test_a_databases_record_stays_until_its_node_has_removed_swarmlets_settings(how):
    world = protected()
    if how == "label":
        world.service(with_volumes("web", "data", volumes_copies="2"))
    else:
        world.ok(commands.DeleteService(id="web"))
    assert not databases.takes_orders(world.store, world.group())
    world.rest()
    assert order(world).is_over
    assert not any(each.term for each in world.group().copies)
    report(world, finding=None)
    assert world.group().database is None


def test_a_database_that_cannot_be_protected_is_copied_like_files_and_is_a_problem():
    world = protected()
    report(world, finding=DatabaseFinding("data", "wal_level is minimal"))
    assert not order(world).receivers
    assert databases.access(world.store, world.group()) is None
    assert "paused and copied like other files: wal_level is minimal" in problems(world)


@pytest.mark.parametrize(
    "news",
    [{"finding": DatabaseFinding("data/18/docker")}, {"has_gone_back": True}],
    ids=["another folder", "an older disk"],
)
def test_a_database_whose_data_was_replaced_begins_a_new_history_of_its_log(news):
    world = protected()
    before = world.group()
    world.pass_time(1)
    report(world, **news)
    assert world.group().database.series != before.database.series
    assert not copy(world).is_complete


def test_the_first_backup_does_not_wait_for_the_schedule_since_the_log_needs_it():
    world = deployed(**BACKUPS)
    report(world)
    assert order(world).log_place is None
    complete(world)
    complete(world)
    assert order(world).log_place.backup_id == "1"
    assert len(world.backups) == 1


def test_a_database_with_backup_pause_false_is_backed_up_in_backup_mode():
    world = protected(backup_pause="false", **BACKUPS)
    (request,) = world.backup_requests
    assert request.is_live
    assert request.backup.pause  # for a task that starts after the node has found none


def test_a_gap_in_the_saved_log_triggers_a_backup_and_is_a_problem_until_that_ends():
    world = protected(**BACKUPS)
    latest = order(world).log_place.backup_id
    world.hanging.add(OperationKind.BACKUP)
    report(world, log_error="", unreached_backup=latest)
    assert "does not follow its latest backup" in problems(world)
    world.hanging.clear()
    world.rest()
    report(world, log_error="", unreached_backup=latest)  # the node has yet to learn of it
    assert len(world.backups) == 2
    assert "does not follow" not in problems(world)


def test_a_log_that_does_not_reach_the_store_is_a_problem_also_after_a_restart_of_its_node():
    world = protected(**BACKUPS)
    wait(world, 3600)
    report(world, log_error="the store is silent")
    report(world, log_error=None)
    assert "does not reach its backups: the store is silent" in problems(world)
    report(world, log_error="")
    assert "does not reach" not in problems(world)


def test_the_database_label_is_refused_while_an_older_manager_would_ignore_it():
    world = World()
    world.store.format = formats.V0_5
    spec = with_volumes("web", "data", volumes_database="postgres").spec
    with pytest.raises(FailedPrecondition, match="older release"):
        check_service(world.store, spec)


def test_a_complete_copy_is_given_up_when_the_service_no_longer_asks_for_one():
    world = protected()
    world.service(with_volumes("web", "data", volumes_database="postgres", volumes_copies="1"))
    world.rest()
    assert not world.group().copies


def test_unlogged_tables_are_a_risk_while_the_database_has_them_and_a_copy():
    world = protected()
    for has_unlogged in (True, False):
        report(world, finding=DatabaseFinding("data", system="7", has_unlogged=has_unlogged))
        report(world, finding=FOUND)  # a server that starts, and has not been examined
        lines = "\n".join(notes.group_lines(world.store, world.group()))
        assert ("has unlogged tables" in lines) is has_unlogged
        assert ("unlogged-tables" in risks(world)) is has_unlogged


def test_the_failures_of_an_earlier_failover_do_not_delay_that_of_the_next_outage():
    world = protected()
    world.failing.add(OperationKind.FAILOVER)
    lose_primary(world)
    for _ in range(6):
        wait(world, 300)
    world.failing.clear()
    world.node_state("n1", NodeState.READY)
    world.rest()
    complete(world)
    lose_primary(world)
    assert world.group().primary == "n2"


def test_a_service_without_replicas_lends_its_image_to_the_restore_of_its_removed_volume():
    world = VolumeWorld()
    world.service(with_volumes("web", "data", replicas=0, volumes_database="postgres"))
    for name, originals in (("data", {}), ("old", {"old": "data"})):
        backup = BackupSpec(repository="/b", sources=originals)
        op = VolumeOperation(kind=OperationKind.RESTORE, target="n1", names=(name,), backup=backup)
        group = VolumeGroup(names=(name,))
        assert node_requests.replaying_service(world.store, group, op).id == "web"
