"""Init, join, restore and leave are refused where they would destroy or split a cluster."""

import json

import trio
from swarmlet.node.manager_role import NO_STATE

from tests.sim.cluster.users import service_spec
from tests.unit.node.scenario import SETTLED, join, local_state, scenario, start, update

FORCE = {"ForceNewCluster": True}


async def cluster_id(manager):
    return (await manager.call("GET", "/swarm")).body["ID"]


async def restore(machine, manager, *, force):
    body = {"State": manager.process.node.state()(), "Force": force}
    return await machine.call("POST", "/swarmlet/restore", body)


async def halt(manager, reason):
    await manager.stop_daemon()
    file = manager.disk.root / "node.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"halted": reason}))
    await start(manager)


@scenario("Worker")
async def test_a_member_cannot_init_join_or_restore(manager, worker):
    before = await cluster_id(manager), worker.node_id
    for member in (manager, worker):
        for answer in (
            await member.call("POST", "/swarm/init", {}),
            await join(member, manager),
            await restore(member, manager, force=True),
        ):
            assert "already part of a swarm" in answer.body
    assert (await cluster_id(manager), worker.node_id) == before


@scenario("")
async def test_a_backup_of_a_running_cluster_is_restored_only_by_force(manager, other):
    assert "still runs" in (await restore(other, manager, force=False)).body
    assert (await restore(other, manager, force=True)).ok


@scenario("")
async def test_a_machine_outside_any_cluster_cannot_leave_but_can_force_an_init(manager, other):
    assert "not part of a swarm" in (await other.call("POST", "/swarm/leave")).body
    assert (await other.call("POST", "/swarm/init", FORCE)).ok
    assert await cluster_id(other) != await cluster_id(manager)


@scenario("")
async def test_a_machine_does_not_join_with_an_ipv6_address(manager, other):
    token = (await manager.call("GET", "/swarm")).body["JoinTokens"]["Worker"]
    body = {"JoinToken": token, "RemoteAddrs": [manager.address], "AdvertiseAddr": "[::1]:2377"}
    assert (
        "would join with the IPv6 address" in (await other.call("POST", "/swarm/join", body)).body
    )


@scenario()
async def test_a_forced_cluster_keeps_its_address_pools(manager):
    body = FORCE | {"DefaultAddrPool": ["10.9.0.0/16"], "SubnetSize": 24}
    assert "keeps its address pools" in (await manager.call("POST", "/swarm/init", body)).body


@scenario()
async def test_the_last_manager_leaves_only_by_force(manager):
    assert "erases all current state" in (await manager.call("POST", "/swarm/leave")).body
    assert (await manager.call("POST", "/swarm/leave?force=1")).ok


@scenario("Worker")
async def test_a_worker_with_the_only_data_of_a_volume_leaves_only_by_force(manager, worker):
    spec = service_spec(
        "db",
        "serves:1",
        container={"Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]},
        template={"Placement": {"Constraints": ["node.role==worker"]}},
        Labels={"swarmlet.volumes.policy": "stay"},
    )
    await manager.call("POST", "/services/create", spec)
    await trio.sleep(SETTLED)
    assert "has volume data" in (await worker.call("POST", "/swarm/leave")).body
    assert worker.engine.running("db")
    assert (await worker.call("POST", "/swarm/leave?force=1")).ok


@scenario()
async def test_a_stopped_manager_deletes_its_state_only_by_force(manager):
    await halt(manager, "it was rolled back")
    assert "to delete its state" in (await manager.call("POST", "/swarm/leave")).body
    assert any((manager.disk.root / "raft").iterdir())


@scenario()
async def test_a_manager_without_state_cannot_force_a_new_cluster(manager):
    await halt(manager, NO_STATE)
    assert NO_STATE in (await manager.call("POST", "/swarm/init", FORCE)).body


@scenario()
async def test_a_locked_manager_forces_no_new_cluster_and_leaves_only_by_force(manager):
    key = {"UnlockKey": "SWMKEY-1-" + "k" * 42 + "A"}
    assert "not locked" in (await manager.call("POST", "/swarm/unlock", key)).body
    await update(manager, "/swarm", EncryptionConfig={"AutoLockManagers": True})
    await trio.sleep(SETTLED)
    await manager.stop_daemon()
    await start(manager)
    assert "needs to be unlocked" in (await manager.call("POST", "/swarm/init", FORCE)).body
    assert not (await manager.call("POST", "/swarm/leave")).ok
    assert local_state(manager).state == "locked"
    assert (await manager.call("POST", "/swarm/leave?force=1")).ok
    assert local_state(manager).state == "inactive"
