"""Stories of full disks, power cuts and locked keys."""

import trio

from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec


@story(
    workers=1,
    breaks={"renewal-needs-disk": 8},
    reaches=("certificate-not-saved", "certificate-renewed"),
)
async def test_a_worker_with_a_full_disk_survives_a_rotation_of_the_ca(world, n1, n2):
    n2.disk.is_full = True
    await world.admin.rotate_ca(n1)
    await world.until_logged("certificate-not-saved")
    n2.disk.is_full = False


@story(workers=1)
async def test_a_task_started_on_a_full_disk_survives_a_crash_of_the_daemon(world, n1, n2):
    await world.admin.edit_node(n1.node_id, Availability="pause")
    n2.disk.is_full = True
    await world.create(service_spec("db", "serves:1"))
    await world.admin.edit_node(n1.node_id, Availability="active")
    with world.isolated(n2):
        n2.kill()
        await world.until(lambda: world.running("db") == [n1, n2])
        await trio.sleep(1.0)  # n1 reports that its task runs
        n2.disk.is_full = False
    await world.until(lambda: world.running("db") == [n2])


@story(workers=2, breaks={"no-copy-in-memory": 8})
async def test_a_daemon_that_restarts_alone_on_a_full_disk_still_knows_its_task(world, n3):
    n3.disk.is_full = True
    spec = service_spec("db", "serves:1")
    spec["TaskTemplate"]["Placement"] = {"Constraints": ["node.hostname==n3"]}
    await world.create(spec)
    await trio.sleep(2.0)  # n3 saves its tasks
    with world.isolated(n3):
        n3.kill()
        await n3.wait_ended()
        await world.until(lambda: n3.is_up)
        tasks = n3.membership.agent._worker._handles
        await world.expect(8, "n3 has forgotten its task", tasks.ids, 10)
    n3.disk.is_full = False


@story(reaches=("unlocked",))
async def test_an_autolocked_manager_can_be_unlocked_after_a_power_cut(world, n1):
    await world.admin._edit_cluster(n1, {"EncryptionConfig": {"AutoLockManagers": True}})
    await world.until(n1.membership.role_manager._keys_in_sync)
    await world.faults.power_cut(n1)


@story(
    workers=1,
    reaches=("crash at a chosen step", "power_cut at a chosen step", "full_disk at a chosen step"),
)
async def test_promotions_and_demotions_complete_despite_a_fault_in_the_middle(world, n2):
    for trap, role in (("crash", "manager"), ("power_cut", "worker"), ("full_disk", "manager")):
        world.faults.traps = [trap]
        async with trio.open_nursery() as world.faults._nursery:
            n2.set_trap(3, world.faults._spring)
            await world.admin.set_role(n2, role)
            await world.until_logged(f"{trap} at a chosen step")
        world.faults.traps = []
        await world.until(lambda: world.is_settled() and bool(n2.manager) == (role == "manager"))  # noqa: B023
