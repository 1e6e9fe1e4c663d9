"""Data that a task leaves behind, and containers outside the cluster that write to its volume."""

from unittest import mock

import trio
from swarmlet.errors import Unavailable
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.runtime.clock import SECOND

from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.newcomer import SHARERS, plain_spec
from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec
from tests.sim.stories.test_shutdowns import act_as_swarm
from tests.sim.stories.test_volumes import STAY

#: A volume whose writes the simulation does not count, since these stories lose some on purpose.
VOLUME = "files"
MOUNTED = {"Mounts": [{"Type": "volume", "Source": VOLUME, "Target": "/files"}]}


async def left_behind(world):
    problems = await world.request("GET", "/swarmlet/problems")
    return [p["Reason"] for p in problems if p["Kind"] == "data-left-behind"]


async def drain_after_writes(world):
    """Drain the node of a service without a policy once it has written; returns that machine."""
    await act_as_swarm(world)
    await world.create(writer_spec("app", VOLUME, {}))
    (first,) = world.running("app")
    await trio.sleep(3)
    await world.admin.edit_node(first.node_id, Availability="drain")
    await world.until(lambda: world.running("app") not in ([], [first]))
    await trio.sleep(3)
    await world.admin.edit_node(first.node_id, Availability="active")
    await trio.sleep(40)
    (reason,) = await left_behind(world)
    assert reason.endswith(f"the other data on {first.name}")
    return first


@story(workers=1)
async def test_data_that_was_left_behind_is_listed_until_a_user_removes_it(world):
    first = await drain_after_writes(world)
    await world.request("DELETE", f"/swarmlet/volumes/{VOLUME}?node={first.name}")
    assert not await left_behind(world)


@story(workers=1)
async def test_the_leader_notices_that_data_left_behind_was_removed_on_its_engine(world):
    first = await drain_after_writes(world)
    for ident in list(first.engine.containers):
        first.engine._handle("DELETE", f"/containers/{ident}", {}, {})
    first.engine._handle("DELETE", f"/volumes/{VOLUME}", {}, {})
    await trio.sleep(40)
    assert not await left_behind(world)


@story(workers=1)
async def test_a_node_that_fails_to_list_its_volumes_delays_only_services_with_a_volume_policy(
    world, n2
):
    list_volumes = VolumeClient._list

    async def fail_on_n2(client, peer, request):
        if peer.id == n2.node_id:
            raise Unavailable("its engine fails")
        return await list_volumes(client, peer, request)

    with mock.patch.object(VolumeClient, "_list", fail_on_n2):
        await world.request("POST", "/services/create", writer_spec("store", "data", STAY))
        await world.create(writer_spec("app", VOLUME, {}))
        assert not world.running("store")


def run_plain_container(machine, image, target):
    mounts = [{"Type": "volume", "Source": "data", "Target": target}]
    plain = machine.engine._create("old-db", {"Image": image, "HostConfig": {"Mounts": mounts}})
    container = machine.engine.containers[plain["Id"]]
    machine.engine._start(container)
    return container


@story(workers=1, breaks={"other-writers-unseen": 4})
async def test_a_task_waits_for_a_plain_container_that_is_the_same_database(world, n2):
    plain = run_plain_container(n2, "serves:1", "/data")
    await world.request("POST", "/services/create", writer_spec("store", "data", STAY))
    await trio.sleep(60)
    assert not world.running("store")
    assert "waiting for container old-db" in str(await world.request("GET", "/swarmlet/problems"))
    n2.engine.end(plain["Id"], 0)
    await world.until(lambda: world.running("store") == [n2], within=10)
    del n2.engine.containers[plain["Id"]]


@story(managers=1, workers=0, uses="automation")
async def test_an_update_does_not_wait_for_a_worker_that_shares_its_volume(world, n1):
    web, worker = SHARERS
    for name in SHARERS:
        spec = plain_spec(name)
        spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] = 600 * SECOND
        await world.create(spec)
    n1.engine.shutdown_seconds = (300, 300)
    await world.automation.edit(worker, image="writes:2")
    await trio.sleep(20)
    n1.engine.shutdown_seconds = (1, 1)
    await world.automation.edit(web, image="writes:2")
    await trio.sleep(30)
    assert [container["Image"] for container in n1.engine.running(web)] == ["writes:2"]
    await trio.sleep(300)


@story(managers=1, workers=0)
async def test_without_a_policy_a_renamed_database_starts_only_after_its_old_task(world, n1):
    await act_as_swarm(world)
    await world.create(service_spec("db", "serves:1", container=MOUNTED))
    n1.engine.shutdown_seconds = (8, 8)
    await world.request("DELETE", "/services/db")
    await world.request(
        "POST", "/services/create", service_spec("pg", "serves:1", container=MOUNTED)
    )
    await world.until(lambda: world.running("pg"))
    assert not n1.engine.running("db")
