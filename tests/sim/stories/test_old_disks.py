"""Stories of managers that start from an earlier copy of their disk."""

import trio

from tests.sim.cluster.faults import STOPS_WITHIN
from tests.sim.cluster.story import story
from tests.sim.cluster.users import SECOND


async def create_configs(machine, name, times=1):
    for number in range(times):
        config = {"Name": f"{name}{number}", "Data": "eA=="}
        assert (await machine.call("POST", "/configs/create", config)).ok


async def restore_disk(world, machine, image):
    """Turn a machine off, and replace its disk."""
    is_only_manager = world.voters() == {machine.node_id}
    await world.faults._replace_disks({machine: image})
    if is_only_manager:
        world.counts["rollback of all managers"] += 1
        world.begin_era({machine}, forgive=False)
    else:
        world.counts["rollback of a machine"] += 1
        world.checks.doubted.add(machine)


async def roll_back_behind_the_worker(world, manager):
    """Roll the only manager's disk back to before a setting that the worker has applied."""
    await trio.sleep(2.0)  # the worker saves the leader's position in the log
    image = manager.disk.image()
    await world.admin._edit_cluster(manager, {"Dispatcher": {"HeartbeatPeriod": 4 * SECOND}})
    await trio.sleep(2.0)  # the worker saves the leader's position in the log
    await restore_disk(world, manager, image)


async def force_a_cluster_when_the_manager_stops(world):
    await world.until_logged("manager-stopped")
    await world.operator.force_new_cluster()


@story(
    workers=1,
    breaks={"obey-any-leader": 2},
    reaches=("rollback of all managers", "manager-stopped", "forcing-new-cluster"),
)
async def test_a_worker_does_not_obey_a_manager_restored_from_an_old_disk(world, n1):
    await roll_back_behind_the_worker(world, n1)
    n1.power_on()
    await force_a_cluster_when_the_manager_stops(world)


@story(workers=1, breaks={"forget-last-leader": 2, "folder-not-synced": 2})
async def test_a_worker_refuses_a_manager_on_an_old_disk_also_after_a_power_cut(world, n1, n2):
    await roll_back_behind_the_worker(world, n1)
    n2.kill(dict(n2.disk.durable))  # all is lost that was not synced
    n1.power_on()
    await force_a_cluster_when_the_manager_stops(world)


@story(workers=1, breaks={"compare-indexes-only": 2})
async def test_a_manager_restored_from_an_old_disk_is_refused_though_its_log_has_grown_longer(
    world, n1
):
    await roll_back_behind_the_worker(world, n1)
    with world.isolated(n1):
        n1.power_on()
        await world.until(lambda: n1.is_up and world.leader())
        await create_configs(n1, "later", times=30)
    await force_a_cluster_when_the_manager_stops(world)


@story(workers=2, breaks={"rolled-back-manager-continues": 2}, reaches=("rollback of a machine",))
async def test_a_manager_rolled_back_to_when_it_was_the_only_one_stops(world, n1, n2, n3):
    image = dict(n1.disk.durable)
    assert await world.admin.set_role(n2, "manager")
    assert await world.admin.set_role(n3, "manager")
    await world.until(world.is_settled)
    await restore_disk(world, n1, image)
    n1.power_on()
    await world.expect(2, "n1 does not stop", lambda: world.counts["manager-stopped"], STOPS_WITHIN)


@story(managers=3)
async def test_a_former_leader_shows_a_recovered_manager_as_reachable(world, n1, n2, n3):
    image = dict(n3.disk.durable)
    await create_configs(n1, "lost", times=3)
    await world.until(world.is_settled)
    await restore_disk(world, n3, image)
    world.on_next_log(n3, "manager-stopped", world.admin.replace_leader_after_crash)
    n3.power_on()
    await world.until(lambda: world.leader() is n2 and world.is_settled())
