"""Nodes that act on a volume or a repository with older knowledge than the leader has."""

import trio

from tests.sim.cluster.keeper import BACKUPS
from tests.sim.cluster.story import story
from tests.sim.stories.test_volumes import STAY, cut_power, start_database


@story(workers=1, breaks={"moved-writer-restarts": 4})
async def test_a_node_with_a_full_disk_does_not_restart_a_task_whose_volume_has_moved_away(
    world, n1, n2
):
    account = await start_database(world, n2, STAY)
    await trio.sleep(1)
    n2.disk.is_full = True
    await world.request("POST", "/swarmlet/volumes/data/move", {"Node": "n1"})
    await world.until(
        lambda: account.group.operation and account.group.operation.snapshot, every=0.001
    )
    with world.isolated(n2):
        await world.until(lambda: account.home is n1)
        n2.disk.is_full = False
        await cut_power(world, n2)
        await trio.sleep(30)
        assert world.running("store") == [n1]


@story(workers=2, breaks={"no-wait-for-a-lost-init": 5})
async def test_no_second_node_creates_a_repository_whose_creation_a_killed_daemon_has_begun(
    world, n2, n3
):
    account = await start_database(world, n2, BACKUPS)
    await start_database(world, n3, BACKUPS, service="spare", volume="other")
    await world.request("POST", "/swarmlet/volumes/data/backup", {})
    await world.until(lambda: world.volumes.restic._is_being_made, every=0.01)
    n2.kill()
    await world.until(lambda: not account.group.background, every=0.01)
    assert await world.keeper.request("backup", {}, "other")


@story(breaks={"outdated-groups-merge": 4})
async def test_a_recreated_volume_stays_outdated_when_another_volume_joins_its_group(world, n1):
    account = await start_database(world, n1, STAY)
    await world.keeper.recreate_on_engine()
    await world.until(lambda: account.group.outdated)
    n1.engine.create_volume("logs", {})
    await world.keeper.deploy("writes:2", "data", "logs")
    await trio.sleep(30)
    assert account.group.outdated
    assert not world.running("store")


@story()
async def test_all_volumes_of_a_service_count_as_outdated_if_one_of_them_was_recreated(world, n1):
    account = await start_database(world, n1, STAY)
    await world.keeper.deploy("writes:2", "data", "logs")
    await world.until(lambda: "logs" in account.group.names and account.group.stamp)
    await world.keeper.deploy("writes:2", "data", "logs", replicas=0)
    await world.until(lambda: not world.running("store") and not account.group.operations)
    await trio.sleep(5)
    world.keeper._recreate(n1)
    await world.keeper.deploy("writes:2", "data", "logs")
    await world.until(lambda: account.group.outdated)
    assert not world.running("store")
