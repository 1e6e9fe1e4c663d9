"""Stories of outages that an observer outside the cluster sees, and of their notifications."""

import trio
from swarmlet.model.https.certificates import DAY
from swarmlet.model.schedules.runs import RunState

from tests.sim.cluster.observer import PROMISE, observed
from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec


def server(name: str, port: int, replicas: int = 1, **more) -> dict:
    ports = {"Ports": [{"PublishedPort": port, "TargetPort": 80}]}
    return service_spec(name, "serves:1", replicas, EndpointSpec=ports, **more)


async def schedule(world, name: str, image: str) -> None:
    labels = {"swarmlet.schedule": "@every 15s"}
    spec = service_spec(name, image, Labels=labels, Mode={"ReplicatedJob": {}})
    await world.request("POST", "/services/create", spec)


GUARDS = ("only-ended-tasks-are-missed", "only-failed-runs-count", "cause-hides-outage")


@story(breaks=dict.fromkeys(GUARDS, PROMISE), reaches=("observer's patience ran out",))
async def test_services_that_crash_exit_or_never_listen_and_a_hung_job_cause_notifications(world):
    versions = {"deaf": "deaf:1", "crashing": "crashes:1", "leaving": "completes:1"}
    for port, name in enumerate(versions, 8000):
        policy = {"RestartPolicy": {"Condition": "on-failure"}}
        await world.create(server(name, port, template=policy))
    async with observed(world, *versions, dump=15) as observer:
        await schedule(world, "dump", "serves:1")
        for name, image in versions.items():
            assert await world.automation.edit(name, image=image)
        await world.until(lambda: observer.missed == {*versions, "dump"}, within=160, every=1)
    for name in (*versions, "dump"):
        await world.request("DELETE", f"/services/{name}")


@story(reaches=("observer's patience ran out",))
async def test_a_hung_job_is_reported_although_an_earlier_run_spanned_a_long_power_cut(world, n1):
    await schedule(world, "dump", "completes:1")
    await world.until(lambda: list(n1.engine.running("dump")))
    n1.power_off()
    world.time_skipped += 70 * DAY
    n1.power_on()
    await world.until(world.leader)
    (service,) = world.view.services()
    done = await world.until(lambda: world.view.schedule(service.id).last(RunState.COMPLETE))
    assert done.ended_at - done.started_at > 70 * DAY
    assert await world.automation.edit("dump", image="serves:1")
    async with observed(world, dump=15) as observer:
        await world.until(lambda: observer.missed, within=160, every=1)
    await world.request("DELETE", "/services/dump")


@story(workers=1)
async def test_without_a_fault_nothing_is_listed_or_sent(world, n2):
    await world.create(server("web", 8000, 2))
    async with observed(world, "web", report=15) as observer:
        await schedule(world, "report", "completes:1")
        once = {"RestartPolicy": {"Condition": "on-failure"}}
        await world.request(
            "POST", "/services/create", service_spec("init", "completes:1", template=once)
        )
        assert await world.automation.edit("web", image="serves:2", replicas=3)
        await trio.sleep(30)
        node = await world.request("GET", f"/nodes/{n2.node_id}")
        path = f"/nodes/{n2.node_id}/update?version={node['Version']['Index']}"
        await world.request("POST", path, node["Spec"] | {"Availability": "drain"})
        await trio.sleep(100)
    assert (observer.listed, observer.received) == (set(), [])
    for name in ("report", "init"):
        await world.request("DELETE", f"/services/{name}")


@story(managers=3)
async def test_a_lost_manager_causes_a_notification_and_a_lost_quorum_is_listed_first(
    world, n1, n2, n3
):
    async with observed(world) as observer:
        n3.power_off()
        (down,) = await world.until(lambda: observer.received, every=1)
        assert down["Effects"] == ["one more lost manager costs the quorum"]
        n2.power_off()
        await world.until(lambda: not world.leader())
        await trio.sleep(10)
        worst, *others = (await n1.call("GET", "/swarmlet/problems")).body
        assert (worst["Kind"], worst["Advice"][:13]) == ("quorum-lost", "start n2, n3;")
        assert "quorum-at-risk" not in [problem["Kind"] for problem in others]
        n2.power_on()
        n3.power_on()
        await world.until(world.is_settled)
