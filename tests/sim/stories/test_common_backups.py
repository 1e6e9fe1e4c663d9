"""Two volumes have backups in common, and then go their own ways."""

from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.story import story
from tests.sim.stories.test_backups import back_up, latest, protect


async def mount(world, *names: str) -> None:
    await world.keeper.deploy("writes:1", *names)
    await world.until(lambda: world.view.volumes.get("data").names == names)
    # A backup fails while the old task is stopping.
    await world.until(lambda: not world.view.service_by_name("store").is_updating)


async def back_up_twice_and_split(world, machine) -> tuple[str, str]:
    await protect(world, machine)
    world.keeper.spec = writer_spec("store", "data", {})
    await mount(world, "data", "logs")
    common = await back_up(world), await back_up(world)
    await mount(world, "data")
    return common


@story(uses="backups")
async def test_the_loss_of_a_backup_of_two_volumes_is_reported_after_their_group_has_split(
    world, n1
):
    for lost in reversed(await back_up_twice_and_split(world, n1)):
        world.volumes.restic.store.lose("snapshots", lost)
        await back_up(world)
        await world.archivist.check_now()
        assert lost[:8] in await world.archivist.problems()
    assert "logs: its latest backup cannot be restored" in await world.archivist.problems()
    await world.request("POST", "/swarmlet/volumes/logs/backup", {})


@story(uses="backups")
async def test_a_shared_backup_that_the_other_group_lets_expire_is_not_reported_as_lost(world, n1):
    older, newer = await back_up_twice_and_split(world, n1)
    world.archivist.ledger.keeps_by_default = False
    await world.create(writer_spec("spare", "logs", {"swarmlet.backup.keep": "2"}))
    await world.until(lambda: world.view.volumes.get("logs").owners)
    await world.request("POST", "/swarmlet/volumes/logs/backup", {})
    await world.until(lambda: latest(world, "logs") != newer)
    assert older not in world.volumes.restic.snapshots
    await world.archivist.check_now()
    assert await world.archivist.problems() == ""


@story(uses="backups")
async def test_a_shared_backup_whose_expiry_never_reached_the_leader_is_not_reported_as_lost(
    world, n1
):
    older, _ = await back_up_twice_and_split(world, n1)
    world.archivist.ledger.keeps_by_default = False
    await world.create(writer_spec("spare", "logs", {"swarmlet.backup.keep": "2"}))
    await world.until(lambda: world.view.volumes.get("logs").owners)
    await world.request("POST", "/swarmlet/volumes/logs/backup", {})
    await world.until(lambda: older not in world.volumes.restic.snapshots, every=0.005)
    await world.request("POST", "/swarmlet/volumes/logs/cancel", {})
    await world.archivist.check_now()
    assert older[:8] in world.view.volumes.get("data").backups[-1].kept
    await back_up(world)
    await world.archivist.check_now()
    assert await world.archivist.problems() == ""
