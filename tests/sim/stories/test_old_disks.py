"""Stories of managers that start from an earlier copy of their disk."""

import trio

from tests.sim.cluster.faults import STOPS_WITHIN
from tests.sim.cluster.story import story
from tests.sim.cluster.users import SECOND


async def write(machine, name, times=1):
    for number in range(times):
        config = {"Name": f"{name}{number}", "Data": "eA=="}
        assert (await machine.call("POST", "/configs/create", config)).ok


async def put_back(world, machine, image):
    """Turn a machine off, and replace its disk."""
    is_only_manager = world.voters() == {machine.node_id}
    await world.faults._replace_disks({machine: image})
    if is_only_manager:
        world.counts["rollback of all managers"] += 1
        world.begin_era({machine}, forgive=False)
    else:
        world.counts["rollback of a machine"] += 1
        world.checks.doubted.add(machine)


async def lose_what_the_worker_has_obeyed(world, manager):
    """Copy the only manager's disk, change a setting of all nodes, and put the copy back."""
    await trio.sleep(2.0)  # the worker stores what it has obeyed
    image = manager.disk.image()
    await world.admin._edit_cluster(manager, {"Dispatcher": {"HeartbeatPeriod": 4 * SECOND}})
    await trio.sleep(2.0)  # the worker stores what it has obeyed
    await put_back(world, manager, image)


async def force_a_cluster_when_the_manager_stops(world):
    await world.until_logged("manager-stopped")
    await world.operator.force_new_cluster()


@story(
    workers=1,
    breaks={"obey-any-leader": 2},
    reaches=("rollback of all managers", "manager-stopped", "forcing-new-cluster"),
)
async def test_a_worker_does_not_obey_its_manager_on_an_old_disk(world, n1):
    await lose_what_the_worker_has_obeyed(world, n1)
    n1.power_on()
    await force_a_cluster_when_the_manager_stops(world)


@story(workers=1, breaks={"forget-last-leader": 2, "folder-not-synced": 2})
async def test_a_worker_remembers_after_a_power_cut_what_it_has_obeyed(world, n1, n2):
    await lose_what_the_worker_has_obeyed(world, n1)
    n2.kill(dict(n2.disk.durable))  # all is lost that was not synced
    n1.power_on()
    await force_a_cluster_when_the_manager_stops(world)


@story(workers=1, breaks={"compare-indexes-only": 2})
async def test_a_manager_on_an_old_disk_is_refused_though_its_log_has_grown_longer(world, n1):
    await lose_what_the_worker_has_obeyed(world, n1)
    with world.isolated(n1):
        n1.power_on()
        await world.until(lambda: n1.is_up and world.leader())
        await write(n1, "later", times=30)
    await force_a_cluster_when_the_manager_stops(world)


@story(workers=2, breaks={"rolled-back-manager-continues": 2}, reaches=("rollback of a machine",))
async def test_a_manager_on_a_disk_from_its_time_alone_leads_no_second_cluster(world, n1, n2, n3):
    image = dict(n1.disk.durable)
    assert await world.admin.set_role(n2, "manager")
    assert await world.admin.set_role(n3, "manager")
    await world.until(world.is_settled)
    await put_back(world, n1, image)
    n1.power_on()
    await world.expect(2, "n1 does not stop", lambda: world.counts["manager-stopped"], STOPS_WITHIN)


@story(managers=3)
async def test_a_former_leader_sees_that_a_manager_with_lost_writes_is_back(world, n1, n2, n3):
    image = dict(n3.disk.durable)
    await write(n1, "lost", times=3)
    await world.until(world.is_settled)
    await put_back(world, n3, image)
    world.on_next_log(n3, "manager-stopped", world.admin.replace_leader_after_crash)
    n3.power_on()
    await world.until(lambda: world.leader() is n2 and world.is_settled())
