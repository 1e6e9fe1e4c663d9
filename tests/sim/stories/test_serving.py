"""Stories of versions that listen late or never."""

import trio
from swarmlet.agent.core.serving import OpenPorts
from swarmlet.model.update_states import UpdateState

from tests.fakes.routes import route_labels
from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec

TIMEOUT = {"swarmlet.ready.timeout": "10s"}


def web(replicas=1, *, order="start-first", action="rollback", labels=TIMEOUT) -> dict:
    return service_spec(
        "web",
        "serves:1",
        replicas,
        Labels=labels,
        EndpointSpec={"Ports": [{"PublishedPort": 8000, "TargetPort": 80}]},
        UpdateConfig={"Parallelism": 1, "Order": order, "FailureAction": action},
    )


def status(world):
    return world.view.service_by_name("web").update_status


def serving(world) -> list[str]:
    return [task.spec.container.image for task in world.view.tasks() if task.serves]


async def update(world, image: str, ends_in: UpdateState) -> None:
    assert await world.automation.edit("web", image=image)
    text = f"the update to {image} is not {ends_in}"
    await world.expect(20, text, lambda: status(world).state is ends_in, within=90)


@story(managers=3, breaks={"ports-not-inherited": 20})
async def test_an_update_waits_for_a_slow_server_across_a_leader_change(world, n1):
    await world.create(web(labels={}))
    assert await world.automation.edit("web", image="slow:1")
    await world.until(lambda: "it does not listen at port 80" in status(world).message)
    assert serving(world) == ["serves:1"]
    await world.faults.power_cut(n1)
    await world.until(lambda: status(world).state is UpdateState.COMPLETED, within=200)
    assert serving(world) == ["slow:1"]


@story(breaks={"no-time-to-serve": 20})
async def test_a_version_that_never_listens_is_rolled_back(world):
    await world.create(web(2))
    old = {task.id for task in world.view.tasks()}
    await update(world, "deaf:1", UpdateState.ROLLBACK_COMPLETED)
    assert {task.id for task in world.view.tasks() if task.serves} == old
    await world.until(lambda: len(world.running("web")) == 2)
    assert "it does not listen at port 80" in {t.status.unready for t in world.view.tasks()}


@story()
async def test_a_second_bad_update_must_still_listen_at_the_ports_of_the_last_good_one(world):
    swarm = await world.request("GET", "/swarm")
    spec = swarm["Spec"] | {"Orchestration": {"TaskHistoryRetentionLimit": 0}}
    await world.request("POST", f"/swarm/update?version={swarm['Version']['Index']}", spec)
    await world.create(web(order="stop-first", action="pause"))
    await update(world, "deaf:1", UpdateState.PAUSED)
    assert "did not serve in time: it does not listen at port 80" in status(world).message
    await update(world, "deaf:2", UpdateState.PAUSED)
    await update(world, "serves:2", UpdateState.COMPLETED)


@story()
async def test_a_canary_that_never_listens_ends_its_release(world):
    steps = {"swarmlet.update.steps": "50%:2s,100%", "swarmlet.update.max-errors": "100%"}
    await world.create(web(2, labels=TIMEOUT | steps))
    await update(world, "deaf:1", UpdateState.ROLLBACK_COMPLETED)
    assert "it does not listen at port 80" in status(world).message


@story(uses="automation")
async def test_a_sleeping_service_does_not_accept_a_version_that_never_listens(world):
    sleeps = {"min": "0", "max": "1", "rate": "1", "idle": "5s", "interval": "1s", "warmup": "1s"}
    labels = {f"swarmlet.scale.{key}": value for key, value in sleeps.items()}
    await world.create(web(order="stop-first", labels=labels | {"swarmlet.ready.timeout": "40s"}))
    await world.until(lambda: not list(world.view.tasks()))
    await update(world, "deaf:1", UpdateState.ROLLBACK_COMPLETED)


@story()
async def test_a_task_serves_once_the_wrong_port_of_its_route_is_corrected(world):
    spec = service_spec("web", "serves:1", Labels=route_labels("a.test", tls="off", port="81"))
    await world.request("POST", "/services/create", spec)
    (task,) = await world.until(lambda: [t for t in world.view.tasks() if t.status.unready])
    for port in ("80", "82"):  # a wrong route takes nothing from a task that serves
        service = await world.request("GET", "/services/web")
        service["Spec"]["Labels"]["swarmlet.http.port"] = port
        path = f"/services/web/update?version={service['Version']['Index']}"
        await world.request("POST", path, service["Spec"])
        await trio.sleep(20)
        assert world.view.task(task.id).serves


@story()
async def test_a_crash_after_the_update_has_completed_rolls_it_back(world):
    await world.create(web())
    await update(world, "serves:2", UpdateState.COMPLETED)
    await trio.sleep(20)
    for machine in world.machines.values():
        for container in machine.engine.running("web"):
            machine.engine.end(container["Id"], 3)
    await world.until(lambda: status(world).state is UpdateState.ROLLBACK_COMPLETED)
    assert serving(world) == ["serves:1"]


@story()
async def test_a_service_with_a_standby_is_created_and_updated_while_the_roles_change(world):
    def open_ports(ident: str) -> OpenPorts:
        """Only the oldest container has the lock, and listens."""
        running = (c for m in world.machines.values() for c in m.engine.running("web"))
        oldest = min(running, key=lambda c: (c["RunsSince"], c["Id"]), default={"Id": ""})
        return OpenPorts(frozenset([80] if oldest["Id"] == ident else []))

    for machine in world.machines.values():
        machine.engine.open_ports = open_ports
    await world.create(
        web(2, order="stop-first", labels=route_labels("a.test", tls="off", port="80"))
    )
    for image in ("serves:2", "serves:3"):
        await update(world, image, UpdateState.COMPLETED)
        assert serving(world) == [image, image]
        assert sum(task.status.stands_by for task in world.view.tasks() if task.serves) == 1


@story()
async def test_a_replica_that_stops_listening_is_no_standby_if_both_have_listened_at_once(world):
    start = trio.current_time()

    def open_ports(ident: str) -> OpenPorts:
        """The younger container listens a little later, and then breaks."""
        running = (c for m in world.machines.values() for c in m.engine.running("web"))
        oldest = min(running, key=lambda c: (c["RunsSince"], c["Id"]), default={"Id": ""})
        listens = oldest["Id"] == ident or 4 < trio.current_time() - start < 100
        return OpenPorts(frozenset([80] if listens else []))

    for machine in world.machines.values():
        machine.engine.open_ports = open_ports
    await world.create(web(2, labels=route_labels("a.test", tls="off", port="80")))
    await trio.sleep(160)
    assert serving(world) == ["serves:1"]
    assert not world.view.exclusive_ports
