"""A PostgreSQL whose commits wait for its copies, through lost nodes, late messages and gaps."""

import shutil
from contextlib import contextmanager, suppress
from unittest import mock

import trio
from swarmlet.control.volumes import trial_replays
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.leader import VolumeController
from swarmlet.features.volumes.node.postgres.guard import DatabaseGuard
from swarmlet.features.volumes.node.postgres.guards import DatabaseGuards
from swarmlet.features.volumes.node.postgres.shipper import LogShipper
from swarmlet.model.volumes.databases import DatabaseReport
from swarmlet.model.volumes.records import OperationKind, OperationPhase
from swarmlet.model.volumes.requests import SNAPSHOTS

from tests.sim.cluster.postgres.data import PAGE, RECORD
from tests.sim.cluster.postgres.user import LABEL, VOLUME
from tests.sim.cluster.story import story

#: One manager, the database on n2, and its copy on n3.
THREE = {"workers": 2, "uses": "database"}

#: Seconds in which a copy has taken over from a lost node, if it is going to.
FAILOVER = 30.0


async def create(world, home, *others):
    """Create a database on a machine, with a copy on each of the others."""
    allowed = {machine.name for machine in (home, *others)}
    constraints = [f"node.hostname!={name}" for name in world.machines if name not in allowed]
    home.engine.create_volume(VOLUME, {})
    await world.database.create(len(allowed), template={"Placement": {"Constraints": constraints}})
    return world.database


async def start(world, home, *others):
    """Create it, and wait until its copies are complete and have got some commits."""
    database = await create(world, home, *others)
    await world.until(lambda: database.is_protected() and not database.group.operation)
    await commit(world)
    assert database.home is home
    return database


async def commit(world, count=3):
    acknowledged = world.database.clients.acknowledged
    wanted = len(acknowledged) + count
    await world.until(lambda: len(acknowledged) >= wanted)


async def expect_failover(world, target):
    await world.expect(34, "no copy takes over", lambda: world.database.home is target, FAILOVER)


@contextmanager
def cut(world, one, other):
    pairs = {(one.name, other.name), (other.name, one.name)}
    world.network.cuts |= pairs
    world.network.changed()
    yield
    world.network.cuts -= pairs
    world.network.changed()


async def stay_off(machine, seconds=FAILOVER):
    machine.power_off()
    await trio.sleep(seconds)
    machine.power_on()


def received_log(machine):
    return machine.engine.root / SNAPSHOTS / ".logs" / VOLUME / "log"


def is_installing(database):
    op = database.group.operation
    return op and op.phase is OperationPhase.INSTALL


# Which copy takes over.


@story(**THREE, reaches=("log replayed",))
async def test_a_copy_takes_over_with_all_commits_after_both_nodes_have_lost_power(world, n2, n3):
    await start(world, n2, n3)
    n2.power_off()
    await stay_off(n3, 1.0)
    await expect_failover(world, n3)
    n2.power_on()


@story(**THREE, reaches=("database on another node",))
async def test_a_drain_moves_a_database_with_all_commits(world, n2, n3):
    await start(world, n2, n3)
    await world.admin.edit_node(n2.node_id, Availability="drain")
    await expect_failover(world, n3)


@story(**THREE, breaks={"incomplete-copy-takes-over": 31})
async def test_a_copy_for_which_commits_no_longer_wait_does_not_take_over(world, n2, n3):
    database = await start(world, n2, n3)
    with cut(world, n2, n3):
        await world.until(lambda: not database.complete_copies())
        await commit(world)
        await stay_off(n2)


@story(managers=3, uses="database", breaks={"releasable-copy-takes-over": 31})
async def test_a_copy_does_not_take_over_if_its_database_may_have_stopped_waiting_for_it(
    world, n1, n2, n3
):
    n3.power_off()
    await world.until(world.view.down_nodes)
    await start(world, n2, n1)
    with world.isolated(n2):
        n3.power_on()
        await trio.sleep(FAILOVER)


@story(workers=3, uses="database", breaks={"terms-outlive-promotion": 31})
async def test_a_second_copy_is_not_complete_after_the_first_has_taken_over(world, n1, n2, n3, n4):
    database = await start(world, n2, n3, n4)
    n2.power_off()
    await world.until(lambda: is_installing(database))
    successor = world.volumes.machine_of(database.group.operation.target)
    with mock.patch.object(DatabaseGuards, "_follow", side_effect=OSError):  # it reports nothing
        await expect_failover(world, successor)
        await stay_off(successor)
    n2.power_on()


@story(**THREE, breaks={"stop-loses-copy": 34})
async def test_a_copy_takes_over_from_a_node_that_is_lost_while_its_database_is_stopped(
    world, n2, n3
):
    database = await start(world, n2, n3)
    server, database.start_seconds = database.clients.server, (5, 5)
    await database.update()
    await world.until(lambda: server.state == "ended")
    await trio.sleep(2.0)
    n2.power_off()
    await expect_failover(world, n3)
    n2.power_on()


@story(**THREE)
async def test_the_log_is_saved_as_soon_as_its_server_stops(world, n2, n3):
    database = await start(world, n2, n3)
    server = database.clients.server
    with mock.patch.object(LogShipper, "wake") as wake:
        await database.update()
        await world.until(lambda: server.state == "ended")
        await world.expect(34, "the log waits for its next round", lambda: wake.called, 2.0)


# When a copy is complete.


@story(**THREE, breaks={"complete-before-catching-up": 31})
async def test_a_copy_is_complete_only_once_it_has_the_commits_from_before_it_was_synchronous(
    world, n2, n3
):
    database = await create(world, n2, n3)
    database.flush_seconds = 3.0
    await world.until(lambda: database.home and database.clients.server.standbys, every=0.005)
    database.clients.server.commit()
    await world.until(database.complete_copies)
    n2.power_off()
    n3.kill()
    database.flush_seconds = 0.005
    await expect_failover(world, n3)
    n2.power_on()


@story(**THREE, breaks={"complete-without-checkpoint": 31})
async def test_a_copy_is_complete_only_once_a_busy_database_waits_for_it(world, n2, n3):
    database = await create(world, n2, n3)
    database.checkpointer_seconds = (8, 8)
    await world.until(database.complete_copies)
    with world.isolated(n2):
        await expect_failover(world, n3)


@story(managers=3, uses="database", breaks={"old-term-counts": 31})
async def test_a_late_report_does_not_make_a_copy_complete_again(world, n1, n2, n3):
    n3.power_off()
    await world.until(world.view.down_nodes)
    database = await start(world, n2, n1)
    terms = frozenset([database.group.copies[0].term])
    late = DatabaseReport(required=terms, complete=terms)
    with mock.patch.object(DatabaseGuard, "report", return_value=late):
        n3.power_on()  # now the copy may take over, so it must catch up anew
        await world.until(lambda: database.group.copies[0].may_take_over)
        await trio.sleep(0.05)
    with world.isolated(n2):
        await trio.sleep(FAILOVER)


# The former node acknowledges nothing.


@story(**THREE, breaks={"node-releases-any-copy": 32}, reaches=("successor of a running database",))
async def test_a_database_that_is_cut_off_acknowledges_no_commit_once_its_copy_has_taken_over(
    world, n2, n3
):
    database = await start(world, n2, n3)
    database.clients.avoided.add(n2)
    await trio.sleep(1.0)
    with world.isolated(n2):
        await expect_failover(world, n3)
        database.clients.avoided.clear()
        await trio.sleep(5.0)


@story(**THREE, breaks={"receiver-outlives-failover": 31})
async def test_a_copy_stops_receiving_the_log_before_it_takes_over(world, n1, n2, n3):
    database = await start(world, n2, n3)
    database.replay_seconds = (4, 4)
    with cut(world, n1, n2):
        await expect_failover(world, n3)


@story(**THREE, breaks={"fence-forgotten": 31})
async def test_a_copy_whose_daemon_restarts_in_a_failover_receives_nothing_more(world, n1, n2, n3):
    database = await start(world, n2, n3)
    database.replay_seconds = (4, 4)
    with cut(world, n1, n2):
        await world.until(lambda: not received_log(n3).exists())
        with cut(world, n1, n3):
            n3.kill()
            await trio.sleep(12.0)
        await world.expect(34, "no copy takes over", lambda: database.home is n3, 2 * FAILOVER)


@story(**THREE, breaks={"order-during-failover": 31})
async def test_an_old_primary_that_returns_just_before_the_failover_ends_cannot_commit_alone(
    world, n2, n3
):
    database = await start(world, n2, n3)
    propose, has_installed = VolumeController._propose, trio.Event()

    async def propose_slowly(controller, *commands):
        if any(group.primary == n3.node_id for group in getattr(commands[0], "groups", ())):
            has_installed.set()
            await world.until(lambda: not world.view.down_nodes())
            await trio.sleep(4.0)
        return await propose(controller, *commands)

    n2.engine.shutdown_seconds = (3, 3)
    with mock.patch.object(VolumeController, "_propose", propose_slowly):
        with world.isolated(n2):
            await world.until(has_installed.is_set)
        await world.until(lambda: database.home is n3)


@story(**THREE, breaks={"old-order-counts": 31})
async def test_a_stale_instruction_from_the_leader_does_not_stop_commits_from_waiting_for_a_copy(
    world, n2, n3
):
    follow = DatabaseGuards._follow
    with mock.patch.object(DatabaseGuards, "_follow", autospec=True, side_effect=follow) as calls:
        database = await start(world, n2, n3)
        n2.kill()
        await n2.wait_ended()
        await commit(world)
        await world.until(database.is_protected)
    (_, first_order), (guards, _) = calls.call_args_list[0].args, calls.call_args.args

    async def deliver():
        with suppress(FailedPrecondition):
            await follow(guards, first_order)

    with world.isolated(n2):
        n2.process.start_soon(deliver)
        await expect_failover(world, n3)


# A log that is not whole.


@story(**THREE, breaks={"lost-log-begins-anew": 31})
async def test_a_copy_that_has_lost_its_log_does_not_take_over(world, n1, n2, n3):
    database = await start(world, n2, n3)
    with cut(world, n1, n2):
        n3.kill()
        shutil.rmtree(received_log(n3))
        database.flush_seconds = 20.0
        await trio.sleep(FAILOVER)
        database.flush_seconds = 0.005


@story(**THREE, breaks={"replay-ends-anywhere": 31})
async def test_a_copy_with_a_gap_in_its_log_does_not_take_over(world, n2, n3):
    database = await start(world, n2, n3)
    await commit(world, 35)
    n2.power_off()
    sorted(received_log(n3).iterdir())[-2].unlink()

    def has_failed_twice():
        result = database.group.result(OperationKind.FAILOVER)
        return result and result.failures >= 2

    await world.until(has_failed_twice)
    n2.power_on()


@story(**THREE)
async def test_a_copy_with_a_damaged_commit_in_its_last_page_does_not_take_over(world, n2, n3):
    database = await start(world, n2, n3)
    database.clients.avoided.add(n2)
    await trio.sleep(20.0)
    server = database.clients.server
    for _ in range(2):
        server.commit()
    while server.data.end % PAGE != 4 * RECORD:  # a header and three commits
        server.commit()
    await world.until(lambda: not server.waiting)
    n2.power_off()
    last = max(received_log(n3).iterdir())
    data = last.read_bytes()
    last.write_bytes(data[: -2 * RECORD + 24] + b" " * (RECORD - 24) + data[-RECORD:])
    await world.until(lambda: database.group.result(OperationKind.FAILOVER))
    assert "the copy lacks commits" in database.group.result(OperationKind.FAILOVER).message
    n2.power_on()


@story(**THREE, reaches=("replay tried",))
async def test_a_trial_replay_finds_a_gap_and_a_new_snapshot_mends_it(world, n2, n3):
    with mock.patch.object(trial_replays, "planned", return_value=()):
        database = await start(world, n2, n3)
        await commit(world, 35)
        sorted(received_log(n3).iterdir())[-2].unlink()
    await world.admin.edit_node(n2.node_id, Labels={"wakes": "the planner"})
    await world.until(lambda: "has a gap" in database.group.copies[0].replay_error)
    await world.expect(34, "no replay passes", database.is_tried, 120.0)
    n2.power_off()
    await expect_failover(world, n3)
    n2.power_on()


@story(**THREE)
async def test_a_copy_takes_over_with_all_commits_in_the_middle_of_its_trial_replay(world, n2, n3):
    database = await create(world, n2, n3)
    database.replay_seconds = (20, 20)
    await world.until(lambda: database.group and database.group.background)
    await commit(world)
    database.replay_seconds = (1, 1)
    n2.power_off()
    await expect_failover(world, n3)
    n2.power_on()


# Commits go on.


@story(**THREE, reaches=("commit waits for a lost copy",))
async def test_commits_go_on_when_the_node_of_the_copy_is_lost(world, n2, n3):
    await start(world, n2, n3)
    await stay_off(n3, 15.0)


@story(workers=1, uses="database", breaks={"node-releases-no-copy": 33})
async def test_commits_go_on_when_the_only_manager_is_lost_with_the_copy(world, n1, n2):
    await start(world, n2, n1)
    await stay_off(n1, 15.0)


@story(**THREE)
async def test_commits_wait_for_no_copy_if_the_database_label_is_removed_during_a_start(
    world, n2, n3
):
    database = await start(world, n2, n3)
    database.start_seconds = (10, 10)
    await database.crash()
    await world.until(lambda: database.servers)
    await database.remove_label()


@story(**THREE)
async def test_commits_wait_for_no_copy_if_the_database_label_is_removed_during_a_move(
    world, n2, n3
):
    database = await start(world, n2, n3)
    await world.request("POST", f"/swarmlet/volumes/{VOLUME}/move", {"Node": n3.name})
    sent = n3.engine.root / SNAPSHOTS / VOLUME / "incoming/data/postgresql.auto.conf"
    await world.until(lambda: not database.servers)
    await world.until(
        lambda: "swarmlet_" in sent.read_text() and not sent.with_name("backup_label").exists(),
        every=0.005,
    )
    with cut(world, n2, n3):
        await database.remove_label()
        await trio.sleep(2.0)
    await expect_failover(world, n3)


@story(workers=1, uses="database")
async def test_commits_wait_for_no_copy_if_the_service_is_recreated_without_the_database_label(
    world, n1, n2
):
    database = await start(world, n2, n1)
    await database.crash()
    del database.spec["Labels"][LABEL]
    with mock.patch.object(DatabaseGuards, "_follow", side_effect=OSError):  # the order is late
        await database.recreate()
        await world.until(lambda: database.servers)
