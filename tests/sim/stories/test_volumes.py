"""A database on a volume, through updates, lost nodes and disks, failovers and restores."""

import re
import shutil
from unittest import mock

import trio
from swarmlet.agent.tasks.executor import TaskExecutor
from swarmlet.model.volumes.requests import SNAPSHOTS
from swarmlet.runtime.clock import SECOND, format_time

from tests.sim.cluster.keeper import BACKUPS, COPIES, reader_spec, writer_spec
from tests.sim.cluster.observer import observed
from tests.sim.cluster.story import story

STAY = {"swarmlet.volumes.policy": "stay"}
ON_WORKERS = {"Placement": {"Constraints": ["node.role==worker"]}}


async def start_database(world, machine, labels, *, service="store", volume="data", **more):
    """Start a service that writes to a volume on a machine, and return the record of its writes.

    Waits until the volume is protected and, if the labels ask for one, has a copy.
    """
    account, spec = world.volumes.accounts[volume], writer_spec(service, volume, labels, **more)
    if service == "store":
        world.keeper.spec = spec
    await world.keeper.create_password()
    machine.engine.create_volume(volume, {})
    await world.create(spec)
    await world.until(lambda: account.expected and account.group.stamp)
    if COPIES.keys() & labels.keys():
        await wait_for_copy(world, account)
    return account


async def wait_for_copy(world, account):
    before = account.group.copies
    await world.until(lambda: account.group.copies not in {before, ()})


async def wait_for_write(world, account):
    before = set(account.expected)
    await world.until(lambda: account.expected - before)


async def fail_over(world, account):
    """Switch off the node of a volume, and expect its copy to take over."""
    lost = account.home
    lost.power_off()
    await world.expect(8, "no copy takes over", lambda: account.home is not lost, 40)
    await wait_for_write(world, account)


async def back_up_and_restore(world, account):
    assert await world.keeper.request("backup", {})
    await wait_for_write(world, account)
    assert await world.keeper.request("restore", {})
    await wait_for_write(world, account)


async def cut_power(world, machine):
    machine.power_off()
    await machine.wait_ended()
    machine.power_on()
    await world.until(lambda: machine.is_up)


def cut_link(world, source, target):
    world.network.cuts |= {(source.name, target.name), (target.name, source.name)}
    world.network.changed()


def restore_links(world):
    world.network.cuts.clear()
    world.network.changed()


# One writer.


@story(breaks={"start-beside-ending-task": 4})
async def test_a_recreated_service_starts_only_after_its_old_task_has_stopped(world, n1):
    await start_database(world, n1, STAY)
    n1.engine.shutdown_seconds = (5, 5)
    await world.keeper.recreate_service()


@story(breaks={"start-first-on-one-volume": 4})
async def test_a_start_first_update_stops_the_writer_of_a_volume_first(world, n1):
    await start_database(world, n1, STAY, UpdateConfig={"Order": "start-first"})
    await world.keeper.deploy("writes:2", "data")


# A new volume whose node is lost before it reports the first task.


async def start_unreported(world, *workers):
    """Create the service, and cut off the worker that gets it before that can report anything."""
    for worker in workers:

        def cut_off(worker=worker):
            for other in workers:
                other.engine.on_create = None
            for other in world.machines.values():
                cut_link(world, worker, other)

        worker.engine.on_create = cut_off
    world.keeper.spec = writer_spec("store", "data", STAY, template=ON_WORKERS)
    await world.request("POST", "/services/create", world.keeper.spec)
    account = world.volumes.accounts["data"]
    await world.until(lambda: account.expected and world.view.down_nodes())
    assert account.group.empty
    return account


@story(workers=2, breaks={"unreported-volume-is-empty": 4})
async def test_a_new_volume_waits_for_a_node_that_was_lost_before_it_reported(world, n2, n3):
    account = await start_unreported(world, n2, n3)
    account.home.power_off()
    await world.keeper.recreate_service()
    await trio.sleep(10)
    assert not world.running("store")
    restore_links(world)
    account.home.power_on()


@story(workers=2)
async def test_a_user_may_start_empty_instead_of_waiting_for_the_first_node(world, n2, n3):
    account = await start_unreported(world, n2, n3)
    first = account.home
    await world.keeper.start_empty()
    await world.until(lambda: account.home not in {first, None} and account.expected)
    restore_links(world)


@story(workers=2, breaks={"first-node-not-asked": 8})
async def test_a_new_volume_goes_elsewhere_if_its_node_returns_without_it(world, n2, n3):
    account = world.volumes.accounts["data"]
    await world.admin.edit_node(n3.node_id, Availability="drain")
    node_id, spec = n2.node_id, writer_spec("store", "data", STAY, template=ON_WORKERS)
    n2.engine.on_create = n2.power_off
    await world.request("POST", "/services/create", spec)
    await world.until(lambda: account.group and account.group.lost_at)
    await world.admin.edit_node(node_id, Availability="drain")
    await world.admin.edit_node(n3.node_id, Availability="active")
    n2.engine.on_create = None
    n2.power_on()
    await world.expect(8, "the service waits for no data", lambda: n3.engine.running("store"), 20)


# Failovers.


@story(workers=1, reaches=("last copy", "volume failover"))
async def test_a_drained_node_is_switched_off_after_its_last_copy_and_nothing_is_lost(world, n2):
    account = await start_database(world, n2, COPIES)
    await world.keeper.maintain()
    while not world.counts["last copy"]:  # a regular copy was under way, so nothing was checked
        await wait_for_write(world, account)
        await world.keeper.maintain()
    await wait_for_write(world, account)
    await world.admin.edit_node(n2.node_id, Availability="drain")
    await world.until(lambda: not world.running("store"))
    await world.until(lambda: 0 < account.group.idle_since < account.group.copies[0].snapshot)
    await fail_over(world, account)
    assert account.expected == account.written.keys()
    n2.power_on()


@story(managers=3, workers=2)
async def test_a_failover_is_announced_and_its_loss_notified_once_while_leaders_change(world, n4):
    def told(kind):
        return [(p["Status"], p["Reason"]) for p in observer.received if p["Kind"] == kind]

    async def change_leader():
        old = world.leader()
        old.power_off()
        await world.until(lambda: world.leader() not in {None, old}, every=1)
        old.power_on()
        await trio.sleep(10)

    labels = COPIES | {"swarmlet.volumes.failover-after": "2m"}
    account = await start_database(world, n4, labels, template=ON_WORKERS)
    async with observed(world) as observer:
        n4.power_off()
        await world.until(lambda: told("service-unhealthy"), within=110, every=1)
        first_due = account.group.awaited_since + 120 * SECOND
        assert f"takes over at {format_time(first_due)}" in told("service-unhealthy")[0][1]
        await change_leader()
        due = account.group.awaited_since + 120 * SECOND
        assert format_time(due) in str(await world.request("GET", "/swarmlet/problems"))
        await world.until(lambda: told("writes-lost"), within=200, every=1)
        assert first_due + 30 * SECOND < due <= account.group.loss.since < due + 10 * SECOND
        await change_leader()
        await trio.sleep(60)
    assert [status for status, _ in told("service-unhealthy")] == ["problem", "resolved"]
    assert [status for status, _ in told("writes-lost")] == ["event"]
    n4.power_on()


@story(workers=1)
async def test_a_node_that_boots_after_a_failover_does_not_start_its_task_again(world, n2):
    account = await start_database(world, n2, COPIES)
    (old,) = n2.engine.running("store")
    started_at = old["RunsSince"]
    await fail_over(world, account)
    n2.power_on()
    await world.until_logged("volume-data-set-aside")
    assert old["RunsSince"] == started_at


@story(workers=1)
async def test_writes_of_a_node_that_boots_isolated_after_a_failover_are_set_aside(world, n1, n2):
    account = await start_database(world, n2, COPIES)
    await fail_over(world, account)
    before = account.writes_on(n2)
    with world.isolated(n2):
        n2.power_on()
        await world.until(lambda: account.writes_on(n2) - before)
    await world.until_logged("volume-data-set-aside")
    assert (account.home, world.running("store")) == (n1, [n1])


@story(workers=2, breaks={"any-copy-is-a-last-copy": 4})
async def test_no_copy_takes_over_from_a_drained_node_that_made_no_last_copy(world, n2, n3):
    account = await start_database(world, n2, COPIES, template=ON_WORKERS)
    cut_link(world, n2, n3)
    await wait_for_write(world, account)
    await world.admin.edit_node(n2.node_id, Availability="drain")
    await world.until(lambda: not world.running("store"))
    n2.power_off()
    await world.until(world.view.down_nodes)
    await trio.sleep(10)
    restore_links(world)
    n2.power_on()


@story(workers=2, breaks={"copy-of-any-age": 4})
async def test_a_copy_older_than_max_age_does_not_take_over_after_a_clock_jump(world, n1, n2, n3):
    await start_database(
        world, n2, COPIES | {"swarmlet.volumes.max-age": "5s"}, template=ON_WORKERS
    )
    cut_link(world, n2, n3)
    n1.clock_error = 600 * SECOND
    await trio.sleep(5)
    n1.clock_error = 0
    await trio.sleep(20)
    n2.power_off()
    await world.until(world.view.down_nodes)
    await trio.sleep(10)
    restore_links(world)
    n2.power_on()


@story(workers=2, breaks={"groups-never-split": 8})
async def test_a_copy_takes_over_after_a_second_volume_was_added_and_removed(world, n2, n3):
    account = await start_database(
        world, n2, COPIES | {"swarmlet.volumes.max-age": "1h"}, template=ON_WORKERS
    )
    cut_link(world, n2, n3)
    await world.keeper.deploy("writes:2", "data", "logs")
    await world.until(lambda: "logs" in account.group.names)
    await world.keeper.deploy("writes:1", "data")
    await world.until(lambda: [c for c in n2.engine.running() if c["Image"] == "writes:1"])
    await trio.sleep(2)
    await fail_over(world, account)
    restore_links(world)
    n2.power_on()


@story(workers=1, breaks={"unused-volume-counts": 8})
async def test_copies_go_on_while_an_update_that_adds_a_volume_cannot_start(world, n2):
    account = await start_database(world, n2, COPIES)

    async def hang(*_):
        await trio.sleep(60)

    with mock.patch.object(TaskExecutor, "_pull", hang):
        await world.keeper.deploy("missing:1", "data", "logs")
        await trio.sleep(10)
        before = account.group.copies
        await world.expect(8, "there is no new copy", lambda: account.group.copies != before, 30)


@story(workers=1, breaks={"readers-block": 8, "readers-keep-old-files": 8})
async def test_a_failover_restarts_a_global_service_that_reads_the_volume(world, n1, n2):
    account = await start_database(world, n2, COPIES)
    await world.request("POST", "/services/create", reader_spec("data"))
    (reader,) = await world.until(lambda: n1.engine.running("reader"))
    await fail_over(world, account)
    await world.expect(8, "the reader sees old files", lambda: not reader["State"]["Running"], 10)
    n2.power_on()


@story(workers=1)
async def test_a_plain_container_that_blocks_a_failover_is_listed_as_a_problem(world, n1, n2):
    async def problems():
        await wait_for_copy(world, account)
        await trio.sleep(1)
        return str((await world.request("GET", "/swarmlet/volume-protection"))[0]["Problems"])

    account = await start_database(world, n2, COPIES)
    mounts = [{"Type": "volume", "Source": "data"}]
    plain = n1.engine._create("look", {"Image": "serves:1", "HostConfig": {"Mounts": mounts}})
    n1.engine._start(n1.engine.containers[plain["Id"]])
    assert "container look writes to a volume" in await problems()
    del n1.engine.containers[plain["Id"]]
    assert await problems() == "[]"


# Volumes that are removed or rolled back behind swarmlet's back.


@story(workers=1, breaks={"volume-known-by-name": 4}, reaches=("volume made anew",))
async def test_no_task_starts_on_a_volume_that_was_recreated_after_a_failover(world, n2):
    account = await start_database(world, n2, COPIES)
    await fail_over(world, account)
    n2.power_on()
    await wait_for_copy(world, account)
    await world.keeper.recreate_on_engine()
    await trio.sleep(5)


@story(breaks={"volume-known-by-name": 4}, reaches=("volume restore done",))
async def test_no_task_starts_on_a_volume_that_was_recreated_after_a_restore(world, n1):
    await back_up_and_restore(world, await start_database(world, n1, BACKUPS))
    await world.keeper.recreate_on_engine()
    await trio.sleep(5)


@story(workers=1, breaks={"volume-known-by-name": 4}, reaches=("volumes lost with a disk",))
async def test_no_task_starts_on_volumes_that_went_back_to_a_snapshot(world, n2):
    account = await start_database(world, n2, COPIES | {"swarmlet.volumes.failover-after": "1h"})
    snapshot = n2.engine.image()
    await wait_for_copy(world, account)
    await wait_for_copy(world, account)
    n2.power_off()
    world.faults.replace_volumes(n2, snapshot)
    n2.power_on()
    await trio.sleep(15)


@story(breaks={"volume-known-by-name": 4})
async def test_a_container_does_not_restart_on_a_volume_that_is_empty_after_a_boot(world, n1):
    empty = n1.engine.disk.durable() | {"volumes/data": None, "volumes/data/_data": None}
    account = await start_database(world, n1, STAY)
    await world.keeper.deploy("writes:2", "data")
    await world.until(lambda: [c for c in n1.engine.running() if c["Image"] == "writes:2"])
    await wait_for_write(world, account)
    n1.power_off()
    with world.volumes.damaging(n1):
        n1.engine.disk.restore(empty)
    n1.power_on()
    await trio.sleep(10)


@story(workers=1, breaks={"volume-known-by-name": 4})
async def test_a_container_does_not_restart_on_data_from_before_the_last_copy(world, n2):
    account = await start_database(world, n2, COPIES | {"swarmlet.volumes.failover-after": "1h"})
    snapshot = n2.engine.disk.durable()
    await wait_for_copy(world, account)
    await wait_for_copy(world, account)
    n2.power_off()
    with world.volumes.damaging(n2):
        n2.engine.disk.restore(snapshot)
    n2.power_on()
    await trio.sleep(10)


@story(workers=1)
async def test_a_node_that_was_removed_and_joins_again_brings_back_all_writes(world, n2):
    account = await start_database(world, n2, STAY)
    await world.admin.remove(n2)
    world.nursery.start_soon(world.operator.run)
    await world.check_end()
    assert (account.home, account.expected) == (n2, account.written.keys())


@story(workers=1)
async def test_status_advises_a_rejoined_machines_volume_instead_of_an_older_copy(world, n2):
    async def advice():
        await trio.sleep(10)
        problems = await world.request("GET", "/swarmlet/problems")
        return next(p["Reason"] for p in problems if p["Kind"] == "volume-unprotected")

    account = await start_database(world, n2, COPIES | {"swarmlet.volumes.failover-after": "1h"})
    await world.admin.remove(n2)
    assert "move data n1 --from n1" in await advice()
    await world.operator.leave(n2)
    await world.operator.join(n2, "Worker")
    text = await advice()
    assert "newest data, which is on n2: swarmlet volume move data n2 --from n2" in text
    assert "--from n1" not in text
    await world.keeper.request("move", {"Node": "n2", "Source": "n2"})
    await wait_for_write(world, account)
    assert (account.home, account.expected) == (n2, account.written.keys())
    assert not account.group.found_on


@story(workers=1)
async def test_the_backup_of_a_volume_whose_disk_is_lost_is_restored_elsewhere(world, n1, n2):
    account = await start_database(world, n2, BACKUPS)
    saved = set(account.expected)
    assert await world.keeper.request("backup", {})
    await world.faults._replace_disks({n2: {}})
    n2.last_node_id = ""
    world.faults.replace_volumes(n2, ({}, {}))
    n2.power_on()
    world.nursery.start_soon(world.operator.run)
    await world.check_end()
    assert saved < account.expected


async def volume_problem(world):
    problems = await world.request("GET", "/swarmlet/problems")
    return "".join(p["Reason"] for p in problems if p["Kind"] == "volume-unprotected")


@story(workers=1)
async def test_the_advice_for_a_lost_volume_stops_offering_a_copy_and_a_backup_that_are_gone(
    world, n1, n2
):
    labels = BACKUPS | COPIES | {"swarmlet.volumes.failover-after": "1h"}
    account = await start_database(world, n2, labels)
    assert await world.keeper.request("backup", {})
    await wait_for_copy(world, account)
    n2.power_off()
    await world.until(lambda: account.group.found)
    assert re.search("from the copy of .* or from the latest backup", await volume_problem(world))
    with world.volumes.damaging(n1):
        shutil.rmtree(n1.engine.root / SNAPSHOTS / "data")
    await world.until(lambda: not account.group.copies)
    assert "to start from the latest backup" in await volume_problem(world)
    world.volumes.restic.store.lose("snapshots")
    await trio.sleep(340)
    assert "backup" not in await volume_problem(world)
    n2.power_on()


async def start_empty_beside_a_backup(world, n1, *, is_own):
    account = await start_database(world, n1, BACKUPS)
    assert await world.keeper.request("backup", {})
    (earlier,) = account.group.backups
    for snapshot in () if is_own else world.volumes.restic.snapshots.values():
        snapshot["tags"] = [re.sub("^by:.*", "by:another", tag) for tag in snapshot["tags"]]
    await world.keeper.deploy("writes:1", "data", replicas=0)
    await world.until(lambda: not n1.engine.running("store"))
    await trio.sleep(5)
    await world.keeper.start_empty()
    await world.keeper.update()
    await world.until(lambda: account.group and account.group.earlier_backup)
    return earlier


@story()
async def test_a_volume_that_a_user_has_reset_is_no_problem_but_its_restore_needs_a_backup_id(
    world, n1
):
    earlier = await start_empty_beside_a_backup(world, n1, is_own=True)
    assert await volume_problem(world) == ""
    assert await world.keeper.request("backup", {})
    assert not await world.keeper.request("restore", {})
    assert await volume_problem(world) == ""
    assert await world.keeper.request("restore", {"Backup": earlier.backup_id})


@story()
async def test_a_service_that_starts_empty_although_it_has_backups_is_a_problem_at_once(world, n1):
    earlier = await start_empty_beside_a_backup(world, n1, is_own=False)
    assert f"volume restore data --backup {earlier.backup_id[:8]}" in await volume_problem(world)
    assert await world.keeper.request("backup", {})
    assert not await world.keeper.request("restore", {})
    assert await world.keeper.request("restore", {"Backup": earlier.backup_id})
    assert await volume_problem(world) == ""


@story(workers=2, breaks={"tokens-outlive-their-log": 8})
async def test_copies_go_on_after_the_only_manager_went_back_to_an_old_disk(world, n1, n2):
    account = await start_database(world, n2, COPIES, template=ON_WORKERS)
    world.faults.take_snapshot()
    for number in range(150):
        await world.request("POST", "/configs/create", {"Name": f"later{number}", "Data": "eA=="})
    await wait_for_copy(world, account)
    await wait_for_copy(world, account)
    await world.faults._replace_disks({n1: world.faults._snapshot[n1][1]})
    world.begin_era({n1}, forgive=False)
    n1.power_on()
    await world.until_logged("manager-stopped")
    await world.operator.force_new_cluster()
    await trio.sleep(2)
    before = account.group.copies
    await world.expect(
        8, "there is no new copy", lambda: account.group.copies not in {before, ()}, 25
    )


# Power cuts.


@story(workers=1, reaches=("volume move done",))
async def test_a_volume_that_moved_while_it_was_read_survives_a_power_cut(world, n1, n2):
    await start_database(world, n1, STAY)
    await world.request("POST", "/services/create", reader_spec("data"))
    await world.until(lambda: len(world.running("reader")) == 2)
    assert await world.keeper.request("move", {"Node": "n2"})
    await cut_power(world, n2)
    await world.until(lambda: not world.volumes.accounts["data"].writes_on(n1))


@story(workers=1, breaks={"copy-not-flushed": 4, "rename-not-synced": 4})
async def test_a_copy_survives_a_power_cut(world, n1, n2):
    account = await start_database(world, n1, COPIES)
    await wait_for_copy(world, account)
    await cut_power(world, n2)


@story(breaks={"stamp-not-synced": 4})
async def test_the_version_stamp_of_a_volume_survives_a_power_cut(world, n1):
    await start_database(world, n1, STAY)
    await cut_power(world, n1)


@story(breaks={"rename-not-synced": 3})
async def test_a_restored_volume_and_its_new_writes_survive_a_power_cut(world, n1):
    await back_up_and_restore(world, await start_database(world, n1, BACKUPS))
    await cut_power(world, n1)


# Backups.


@story(workers=1, breaks={"repository-for-all": 5}, reaches=("volume backup done",))
async def test_two_backups_do_not_create_one_repository_at_the_same_time(world, n1, n2):
    await start_database(world, n1, BACKUPS)
    await start_database(world, n2, BACKUPS, service="spare", volume="other")
    async with trio.open_nursery() as nursery:
        for name in ("data", "other"):
            nursery.start_soon(world.keeper.request, "backup", {}, name)


@story(breaks={"repository-made-anew": 5})
async def test_a_backup_fails_instead_of_recreating_a_vanished_repository(world, n1):
    await start_database(world, n1, BACKUPS)
    assert await world.keeper.request("backup", {})
    world.volumes.restic.may_be_made = False
    world.volumes.restic.vanish()
    assert not await world.keeper.request("backup", {})


@story(breaks={"repository-made-anew": 5})
async def test_a_vanished_repository_is_not_recreated_from_an_old_disk_that_knows_it(world, n1):
    await start_database(world, n1, BACKUPS)
    assert await world.keeper.request("backup", {})
    image = n1.disk.image()
    world.volumes.restic.may_be_made = False
    world.volumes.restic.vanish()
    await world.faults._replace_disks({n1: image})
    world.begin_era({n1}, forgive=False)
    n1.power_on()
    await world.until(world.is_settled)
    assert not await world.keeper.request("backup", {})


@story(breaks={"any-snapshot-is-a-backup": 5}, reaches=("backup verified",))
async def test_a_backup_that_could_not_read_all_files_is_not_restored(world, n1):
    await start_database(world, n1, BACKUPS)
    assert await world.keeper.request("backup", {})
    world.volumes.restic.has_read_errors = True
    assert not await world.keeper.request("backup", {})
    world.volumes.restic.has_read_errors = False
    assert await world.keeper.request("verify", {"Command": "true"})
    assert await world.keeper.request("restore", {})
