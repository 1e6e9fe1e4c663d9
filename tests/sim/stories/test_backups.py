"""The cluster's backups, with lost leaders and nodes, and a store that misbehaves."""

from functools import partial

import trio
from swarmlet.state.cluster_backups import progress_of

from tests.sim.cluster.archivist import NIGHTLY, misbehaving
from tests.sim.cluster.backups import DAY
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.store import KINDS, VERBS
from tests.sim.cluster.story import story

HOUR = DAY // 24


def latest(world, volume="data") -> str:
    records = world.view.volumes.get(volume).backups
    return records[-1].backup_id if records else ""


async def until_saved(world) -> None:
    """Wait until the leader has carried out the last request for a backup."""
    await trio.sleep(0.5)
    await world.until(lambda: progress_of(world.view).answered == progress_of(world.view).requested)


async def start_database(world, machine, *, service="store", volume="data") -> None:
    machine.engine.create_volume(volume, {})
    await world.create(writer_spec(service, volume, {}))
    await world.until(lambda: world.volumes.accounts[volume].expected)


async def protect(world, machine) -> str:
    """Run a database, turn the cluster's backups on, and return the ID of its first backup."""
    await start_database(world, machine)
    assert await world.archivist.enable()
    await until_saved(world)
    return latest(world)


async def back_up(world) -> str:
    assert await world.archivist.back_up()
    await until_saved(world)
    return latest(world)


async def skip(world, machine, time: int) -> None:
    """Let time pass while the only machine is off, and let it do what has become due."""
    machine.power_off()
    world.time_skipped += time
    machine.power_on()
    await world.until(world.is_settled)
    await trio.sleep(20)


def has_snapshot(restic, tag: str, known: set[str]) -> bool:
    """Whether a repository has a further snapshot, with this tag among the words of its tags."""
    return any(tag in str(s["tags"]) for i, s in restic.snapshots.items() if i not in known)


def first_pack(restic) -> str:
    """The file with the oldest writes, which all backups of the volume share."""
    return next(iter(restic.store.files["data"]))


# Nobody stays to watch.


@story(managers=3, uses="backups")
async def test_a_new_leader_makes_the_first_backups_after_the_admin_has_left(world, n1, n2):
    await start_database(world, n2)
    assert await world.archivist.enable()
    n1.power_off()
    assert not latest(world)
    await until_saved(world)
    assert latest(world) in world.volumes.restic.restorable()
    assert progress_of(world.view).backup_id in world.volumes.state_restic.restorable()
    n1.power_on()


@story(uses="backups")
async def test_a_requested_backup_that_the_store_has_refused_is_retried_later(world, n1):
    first = await protect(world, n1)
    with misbehaving(world.volumes.restic.store, "refuses", ("Save", "data")):
        assert await back_up(world) == first
        assert "the store refuses a request" in await world.archivist.problems()
    await world.until(lambda: latest(world) != first)
    assert "by-hand" in world.volumes.restic.snapshots[latest(world)]["tags"]


@story(uses="backups")
async def test_a_failed_backup_is_retried_although_its_schedule_has_become_rarer(world, n1):
    first = await protect(world, n1)
    with misbehaving(world.volumes.restic.store, "refuses", ("Save", "data")):
        assert await world.archivist.enable(Schedule="@every 20s")
        await world.until_logged("volume-operation-failed")
        assert await world.archivist.enable(Schedule=NIGHTLY)
    await world.until(lambda: latest(world) != first)


@story(managers=3, uses="backups", reaches=("damage reported",))
async def test_a_new_leader_repeats_the_repository_check_that_the_lost_leader_had_begun(
    world, n1, n2
):
    await protect(world, n2)
    states, saved = world.volumes.state_restic, progress_of(world.view).backup_id
    states.store.lose("data")
    assert await world.archivist.request_check()
    await world.until(lambda: states.store.files["locks"], every=0.01)  # it rebuilds the index
    n1.power_off()
    await world.until(lambda: progress_of(world.view).backup_id != saved)
    await trio.sleep(5)
    assert saved[:8] in await world.archivist.problems()
    n1.power_on()


@story(workers=2, uses="backups", breaks={"lost-lock-counts": 28})
async def test_a_repository_lock_left_by_a_lost_node_does_not_block_backups(world, n2, n3):
    await start_database(world, n3, service="spare", volume="other")
    await protect(world, n2)
    locks, before = world.volumes.restic.store.files["locks"], latest(world, "other")
    await world.request("POST", "/swarmlet/volumes/data/backup", {})
    await world.until(lambda: any(lock["is_exclusive"] for lock in locks.values()), every=0.01)
    n2.power_off()
    await world.request("POST", "/swarmlet/volumes/other/backup", {})
    await world.expect(28, "a lock stops backups", lambda: latest(world, "other") != before, 60)
    n2.power_on()


# The store misbehaves.


@story(uses="backups", breaks={"init-without-a-look": 25})
async def test_enabling_backups_never_overwrites_a_repository_whatever_the_store_answers(world, n1):
    await protect(world, n1)
    store = world.volumes.state_restic.store
    for fault in ("refuses", "fails", "cuts"):
        with misbehaving(store, fault, ("Load", "config")):
            assert not await world.archivist.enable()
    config = store.lose("config")
    assert not await world.archivist.enable()
    with misbehaving(store, "refuses", *(("List", kind) for kind in KINDS)):
        assert not await world.archivist.enable()
    store.files["config"].update(config)


@story(uses="backups")
async def test_a_store_that_fails_any_kind_of_request_is_not_called_damaged(world, n1):
    await protect(world, n1)
    for verb, kind in ((verb, kind) for verb in VERBS[:2] for kind in KINDS):
        with misbehaving(world.volumes.restic.store, "fails", (verb, kind)):
            await world.archivist.check_now()
    assert "cannot be restored" not in await world.archivist.problems()


@story(uses="backups")
async def test_a_restore_fails_if_the_store_withholds_the_list_of_backups(world, n1):
    await protect(world, n1)
    for verb in ("List", "Load"):
        with misbehaving(world.volumes.restic.store, "fails", (verb, "snapshots")):
            assert not await world.keeper.request("restore", {})
            assert "the store fails" in world.story[-1]


@story(uses="backups")
async def test_the_next_backup_saves_again_what_the_store_has_lost(world, n1):
    await protect(world, n1)
    restic = world.volumes.restic
    await trio.sleep(10)
    await back_up(world)
    restic.store.lose("data")
    assert await back_up(world) in restic.restorable()


@story(uses="backups", breaks={"damage-not-healed": 26, "damage-not-traced": 26})
async def test_damaged_backups_stay_a_problem_until_an_admin_has_them_forgotten(world, n1):
    admin, restic = world.archivist, world.volumes.restic
    await protect(world, n1)
    state, states = progress_of(world.view).backup_id, world.volumes.state_restic
    states.store.lose("data")
    restic.store.lose("data")
    await admin.check_now()
    await world.expect(26, "no backup is made", lambda: latest(world) in restic.restorable(), 30)
    await trio.sleep(10)
    await admin.require_damage_named()
    assert state[:8] in await admin.problems()
    await admin.check_now(forgets=True)
    assert await admin.problems() == ""
    assert state not in states.snapshots


@story(uses="backups")
async def test_corrupted_backup_data_is_detected_and_saved_again_once_its_file_is_removed(
    world, n1
):
    await protect(world, n1)
    world.volumes.restic.store.alter(first_pack(world.volumes.restic))
    await world.archivist.check()
    assert world.counts["damage reported"]


@story(uses="backups")
async def test_a_backup_that_fails_verification_is_marked_in_the_repository_and_not_restored(
    world, n1
):
    await protect(world, n1)
    bad = await back_up(world)
    n1.engine.exit_code = 1
    await world.request("POST", "/swarmlet/volumes/data/verify", {"Command": "false"})
    await world.until(lambda: world.view.volumes.get("data").failed_id)
    n1.engine.exit_code = 0
    assert not await world.keeper.request("restore", {})
    assert "has failed its verification" in world.story[-1]
    snapshots = world.volumes.restic.snapshots
    await world.until(lambda: any(f"refutes:{bad}" in s["tags"] for s in snapshots.values()))
    assert await back_up(world) != bad
    assert await world.keeper.request("verify", {"Command": "true"})


@story(uses="backups")
async def test_a_lost_backup_is_reported_although_the_next_backup_was_never_recorded(world, n1):
    await protect(world, n1)
    for restic, mark in ((world.volumes.restic, "volume:data"), (world.volumes.state_restic, "")):
        lost = list(restic.snapshots)[-1]
        restic.store.lose("snapshots", lost)
        assert await world.archivist.back_up()
        await world.until(partial(has_snapshot, restic, mark, set(restic.snapshots)), every=0.005)
        n1.kill()
        await n1.wait_ended()
        await world.until(world.is_settled)
        await until_saved(world)
        await world.archivist.check_now()
        assert lost[:8] in await world.archivist.problems()


@story(uses="backups")
async def test_a_lost_backup_is_made_again_after_the_service_has_mounted_a_second_volume(world, n1):
    lost, restic = await protect(world, n1), world.volumes.restic
    world.keeper.spec = writer_spec("store", "data", {})
    await world.keeper.deploy("writes:1", "data", "logs")
    await world.until(lambda: world.view.volumes.get("data").names == ("data", "logs"))
    await world.archivist.check_now()
    assert await world.archivist.problems() == ""
    restic.store.lose("snapshots", lost)
    await world.archivist.check_now()
    await world.until(lambda: latest(world) in restic.restorable())


@story(uses="backups")
async def test_a_backup_that_expired_while_two_volumes_were_one_group_is_not_reported_as_lost(
    world, n1
):
    first, restic = await protect(world, n1), world.volumes.restic
    world.archivist.ledger.keeps_by_default = False
    assert await world.archivist.enable(Keep="2")
    await back_up(world)
    world.keeper.spec = writer_spec("store", "data", {})
    await world.keeper.deploy("writes:1", "data", "logs")
    await trio.sleep(15)
    assert await world.archivist.back_up()
    await world.until(lambda: first not in restic.snapshots, every=0.005)
    with misbehaving(restic.store, "stalls", ("Load", "config")):  # so that it is never recorded
        await world.keeper.deploy("writes:1", "data")
        await world.until(lambda: world.view.volumes.get("data").names == ("data",))
    await world.archivist.check_now()
    assert first[:8] not in await world.archivist.problems()


# Days pass.


@story(uses="backups")
async def test_the_daily_check_finds_a_lost_backup_without_being_asked(world, n1):
    first = await protect(world, n1)
    await skip(world, n1, 4 * HOUR)  # the nightly backup is made up
    assert latest(world) != first
    world.volumes.state_restic.store.lose("data", first_pack(world.volumes.state_restic))
    world.volumes.restic.store.lose("snapshots", first)
    await skip(world, n1, 19 * HOUR)
    assert await world.archivist.problems() == ""
    await skip(world, n1, 2 * HOUR)
    assert first[:8] in await world.archivist.problems()
    await world.archivist.require_damage_named()


@story(uses="backups", breaks={"recent-backups-expire": 25})
async def test_scheduled_backups_are_kept_for_two_days_and_manual_ones_for_a_week(world, n1):
    snapshots = world.volumes.restic.snapshots
    by_hand = await protect(world, n1)
    assert await world.archivist.enable(Schedule="0 * * * *")
    await skip(world, n1, HOUR)
    hourly = latest(world)
    await skip(world, n1, HOUR)  # only the day's last backup is kept for its day
    for time, kept in ((46 * HOUR, {by_hand, hourly}), (4 * DAY, {by_hand}), (2 * DAY, set())):
        await skip(world, n1, time)
        assert {by_hand, hourly} & snapshots.keys() == kept
    assert await world.archivist.problems() == ""
