"""Stories of machines that shut down in order, as they do for nightly updates."""

from collections import Counter
from contextlib import asynccontextmanager

import trio
from swarmlet.control.host_shutdown import REBOOT_WAIT
from swarmlet.control.service_notes import service_notes
from swarmlet.model.objects import HostShutdown, NodeState, TaskState
from swarmlet.model.volumes.default_policy import SETTING

from tests.sim.cluster import traffic
from tests.sim.cluster.engine import service_of
from tests.sim.cluster.story import story
from tests.sim.cluster.users import SECOND, service_spec

PUBLISHED = {"Ports": [{"PublishedPort": 8000, "TargetPort": 80}]}
VOLUME = {"Mounts": [{"Type": "volume", "Source": "rows", "Target": "/rows"}]}
LONG_GRACE = {"StopGracePeriod": 300 * SECOND}


async def create_on(world, machine, spec: dict) -> None:
    """Create a service whose tasks start on this machine, but could run on any other."""

    async def set_others(availability: str) -> None:
        for other in world.machines.values():
            if other is not machine:
                node = await world.request("GET", f"/nodes/{other.last_node_id}")
                path = f"/nodes/{node['ID']}/update?version={node['Version']['Index']}"
                await world.request("POST", path, node["Spec"] | {"Availability": availability})

    await set_others("pause")
    await world.create(spec)
    await set_others("active")


async def act_as_swarm(world) -> None:
    """Turn the default volume policy off, under which a task waits for its node for ever."""
    swarm = await world.request("GET", "/swarm")
    spec = swarm["Spec"] | {"Labels": {SETTING.name: "none"}}
    await world.request("POST", f"/swarm/update?version={swarm['Version']['Index']}", spec)


def containers(machine) -> set[str]:
    return {container["Name"] for container in machine.engine.running()}


def order_of_ends(machine) -> list[str]:
    """The services of the containers that were stopped before the power went, in order."""
    stopped = (c for c in machine.engine.containers.values() if c["State"]["ExitCode"] != 255)
    return [service_of(c) for c in sorted(stopped, key=lambda c: c["State"]["FinishedAt"])]


@asynccontextmanager
async def clients(world):
    """Connect to port 8000 during the block. Yields how many were "answered" and "failed"."""
    counts = Counter()

    async def connect_often() -> None:
        while True:
            counts["answered" if traffic.connect(world, 8000) else "failed"] += 1
            await trio.sleep(0.02)

    await trio.sleep(1.0)  # each node has the service's record
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connect_often)
        yield counts
        nursery.cancel_scope.cancel()


@story(managers=3, uses="automation")
async def test_no_connection_fails_while_the_leader_shuts_down(world, n1):
    await world.create(service_spec("web", "serves:1", 3, EndpointSpec=PUBLISHED))
    async with clients(world) as counts:
        await n1.shut_down()
        await world.until(lambda: len(world.running("web")) == 3)
    assert set(counts) == {"answered"}
    assert not world.counts["withdrawal-not-confirmed"]
    n1.power_on()


@story(workers=1, uses="automation")
async def test_the_only_task_of_a_start_first_service_serves_until_its_successor_does(
    world, n1, n2
):
    more = {"EndpointSpec": PUBLISHED, "UpdateConfig": {"Order": "start-first"}}
    await create_on(world, n2, service_spec("web", "serves:1", **more))
    async with clients(world) as counts:
        await n2.shut_down()
    assert set(counts) == {"answered"}
    n2.power_on()
    await trio.sleep(20)
    assert world.running("web") == [n1]


@story(workers=1)
async def test_in_a_shutdown_an_ended_task_is_replaced_while_another_is_still_in_its_grace_period(
    world, n1, n2
):
    await create_on(world, n2, service_spec("web", "serves:1"))
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME | LONG_GRACE))
    n2.engine.shutdown_seconds = (200, 200)
    world.nursery.start_soon(n2.shut_down)
    await world.until(lambda: n1 in world.running("web"), within=30, every=0.01)
    assert world.running("web") == [n1]  # the two never ran together

    await world.create(service_spec("later", "serves:1", 2))
    assert world.running("later") == [n1, n1]
    await trio.sleep(150)
    assert world.running("store") == [n2]
    assert world.view.node(n2.last_node_id).status.state is NodeState.READY
    await world.until(lambda: not n2.has_power)
    assert not world.counts["task-not-stopped"]
    n2.engine.shutdown_seconds = (0, 3)
    n2.power_on()


@story()
async def test_a_database_stops_after_the_tasks_that_may_need_it(world, n1):
    await world.create(service_spec("store", "serves:1", container=VOLUME))
    await world.create(service_spec("queue", "serves:1"))
    await world.create(service_spec("web", "serves:1", EndpointSpec=PUBLISHED))
    await n1.shut_down()
    assert order_of_ends(n1) == ["web", "queue", "store"]
    n1.power_on()


@story(workers=1)
async def test_a_task_with_a_volume_waits_for_its_node_to_reboot(world, n2):
    await act_as_swarm(world)
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    before = containers(n2)
    await n2.shut_down()
    await trio.sleep(REBOOT_WAIT / SECOND - 30)
    assert not world.running("store")
    notes = dict(service_notes(world.view, world.view.service_by_name("store")))
    assert "waits up to 10m for that node to reboot" in notes["reboot"]
    n2.power_on()
    await world.until(lambda: any(task.serves for task in world.view.tasks()))
    assert containers(n2) == before
    assert len(list(world.view.tasks())) == 1


@story(workers=1)
async def test_the_advice_for_a_database_whose_node_reboots_is_to_wait(world, n2):
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    await n2.shut_down()
    await trio.sleep(10)
    service = await world.request("GET", "/services/store?health=why")
    assert "wait for n2, which reboots" in str(service["Health"])
    n2.power_on()
    await world.until(lambda: world.running("store") == [n2])


@story(workers=1)
async def test_a_task_that_waits_for_a_reboot_is_reported_as_stopped_and_with_its_cause(world, n2):
    await act_as_swarm(world)
    spec = service_spec("store", "serves:1", container=VOLUME, EndpointSpec=PUBLISHED)
    await create_on(world, n2, spec)
    n2.engine.shutdown_seconds = (3, 3)  # long enough to report that it takes no clients
    await n2.shut_down()
    await trio.sleep(60)
    worst, *_ = await world.request("GET", "/swarmlet/problems")
    assert "waits up to 10m for that node to reboot" in worst["Reason"]
    (task,) = await world.request("GET", "/tasks")
    assert task["Status"]["Err"] == "it was stopped for its node's shutdown"
    assert "Unready" not in task["Status"]
    service = await world.request("GET", "/services/store?health=why")
    assert service["Health"]["UnheardNodes"] == {}
    n2.power_on()


@story(workers=1)
async def test_a_task_with_a_volume_starts_elsewhere_if_its_node_does_not_boot(world, n1, n2):
    await act_as_swarm(world)
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    await n2.shut_down()
    await world.until(lambda: world.running("store") == [n1], REBOOT_WAIT / SECOND + 30, every=1)
    n2.power_on()


@story(workers=1)
async def test_a_job_with_a_volume_is_not_said_to_wait_for_the_reboot(world, n2):
    on_worker = {"Placement": {"Constraints": ["node.role==worker"]}}
    spec = service_spec("report", "serves:1", container=VOLUME, template=on_worker)
    await world.request("POST", "/services/create", spec | {"Mode": {"ReplicatedJob": {}}})
    await world.until(lambda: any(task.serves for task in world.view.tasks()))
    await n2.shut_down()
    assert "reboot" not in dict(service_notes(world.view, world.view.service_by_name("report")))
    await world.request("DELETE", "/services/report")
    n2.power_on()


@story(workers=1)
async def test_no_task_waits_for_a_node_that_is_switched_off(world, n1, n2):
    await act_as_swarm(world)
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    await n2.shut_down(HostShutdown.POWER_OFF)
    await world.until(lambda: world.running("store") == [n1], within=10)
    n2.power_on()


@story(workers=1)
async def test_a_database_stays_with_its_volume_if_the_manager_reboots_first(world, n1, n2):
    await act_as_swarm(world)
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    before = containers(n2)
    await n1.shut_down()
    await n2.shut_down()
    n1.power_on()
    await trio.sleep(60)
    assert world.view.node(n2.last_node_id).status.state is NodeState.DOWN
    assert not world.running("store")
    await trio.sleep(30)
    worst, *_, down = await world.request("GET", "/swarmlet/problems")
    assert worst["Title"] == "store is down: 0 of 1 tasks serve"
    assert (worst["Since"], worst["CausedBy"]) == (down["Since"], [down["ID"]])
    n2.power_on()
    await world.until(lambda: world.running("store"))
    await trio.sleep(20)
    assert containers(n2) == before


@story(workers=1)
async def test_under_the_default_policy_a_database_waits_for_its_node_however_long_a_reboot_takes(
    world, n2
):
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    before = containers(n2)
    await n2.shut_down()
    await trio.sleep(REBOOT_WAIT / SECOND + 30)
    assert not world.running("store")
    notes = dict(service_notes(world.view, world.view.service_by_name("store")))
    assert "reboot" not in notes
    n2.power_on()
    await world.until(lambda: world.running("store"))
    await trio.sleep(20)
    assert containers(n2) == before


@story(workers=1, uses="automation")
async def test_a_node_that_boots_before_the_manager_serves_with_its_own_tasks(world, n1, n2):
    on_worker = {"Placement": {"Constraints": ["node.role==worker"]}}
    await world.create(service_spec("web", "serves:1", template=on_worker, EndpointSpec=PUBLISHED))
    n2.engine.shutdown_seconds = (3, 3)  # long enough to save the withdrawal
    await n2.shut_down()
    await n1.shut_down()
    n2.power_on()
    await world.until(lambda: traffic.connect(world, 8000), within=60)
    n1.power_on()


@story(managers=3, workers=1)
async def test_all_that_ran_runs_again_after_all_machines_have_rebooted_together(world):
    for condition in ("any", "on-failure", "none"):
        template = {"RestartPolicy": {"Condition": condition}}
        await world.create(service_spec(f"if-{condition}", "serves:1", 3, template=template))
    await world.faults.nightly_reboots(None)
    await world.until(lambda: world.leader() and world.is_settled())
    await trio.sleep(30)
    for condition in ("any", "on-failure", "none"):
        assert len(world.running(f"if-{condition}")) == 3
    assert sum(task.serves for task in world.view.tasks()) == 9
    assert not {TaskState.COMPLETE, TaskState.FAILED} & {t.status.state for t in world.view.tasks()}


@story(workers=1)
async def test_a_restart_of_the_daemon_stops_no_task(world, n2):
    await create_on(world, n2, service_spec("web", "serves:1"))
    (container,) = n2.engine.running()
    pid = container["State"]["Pid"]
    await world.faults.restart(n2)
    await trio.sleep(20)
    assert container["State"]["Pid"] == pid


@story(workers=1)
async def test_sidecars_stop_in_their_order_and_come_back_with_their_main_task(world, n2):
    await create_on(world, n2, service_spec("store", "serves:1", container=VOLUME))
    for name, kind in (("exporter", {}), ("tunnel", {"swarmlet.sidecar.kind": "companion"})):
        spec = service_spec(name, "serves:1", Labels={"swarmlet.sidecar.of": "store"} | kind)
        await world.request("POST", "/services/create", spec)
    await world.until(lambda: sum(task.serves for task in world.view.tasks()) == 3)
    before = containers(n2)
    await n2.shut_down()
    assert order_of_ends(n2) == ["exporter", "store", "tunnel"]
    n2.power_on()
    await world.until(lambda: sum(task.serves for task in world.view.tasks()) == 3)
    assert containers(n2) == before
