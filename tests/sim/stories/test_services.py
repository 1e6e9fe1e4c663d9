"""Stories of jobs, stacks, routes, network policies and sidecars."""

import trio
from swarmlet.model.objects import TaskState
from swarmlet.model.sidecars import KIND, OF

from tests.fakes.routes import route_labels
from tests.sim.cluster.engine import _DirectClient
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.story import story
from tests.sim.cluster.users import Deployer, service_spec


@story(reaches=("job completed",))
async def test_a_completed_job_does_not_run_again_after_a_power_cut(world, n1):
    spec = service_spec("job", "completes:1") | {"Mode": {"ReplicatedJob": {}}}
    await world.request("POST", "/services/create", spec)
    await world.until(lambda: any(t.status.state is TaskState.COMPLETE for t in world.view.tasks()))
    await Deployer(world).note_if_complete("job")
    await world.faults.power_cut(n1)


@story(breaks={"pause-for-any-task": 10})
async def test_an_update_whose_tasks_work_does_not_pause(world):
    await world.create(service_spec("web", "serves:1"))
    assert await world.automation.edit("web", image="serves:2")


@story(breaks={"no-version-to-fall-back-on": 8})
async def test_old_replicas_that_die_during_a_paused_update_are_replaced(world, n1):
    await world.create(service_spec("web", "serves:1", 2))
    assert await world.automation.edit("web", image="missing:1")
    await world.until(lambda: world.view.service_by_name("web").update_status.state.paused)
    for old in n1.engine.running("web"):
        n1.engine.end(old["Id"], 137)


@story(breaks={"name-for-any-service": 16})
async def test_a_second_service_does_not_get_a_host_name_that_is_taken(world):
    labels = route_labels("a.test", tls="off")
    await world.create(service_spec("web", "serves:1", Labels=labels))
    second = service_spec("api", "serves:1", Labels=labels)
    assert (await world.call("POST", "/services/create", second)).status == 400


@story(
    uses="certificates",
    breaks={"order-not-continued": 15},
    reaches=("leader lost during an order",),
)
async def test_a_certificate_order_is_continued_after_a_crash_and_not_repeated(world):
    world.publisher.crashes_at = {"valid"}
    await world.publisher.publish("site")
    await world.until_logged("order downloaded")


@story(snapshot_entries=5, retain_entries=2, breaks={"addresses-not-reserved": 16})
async def test_a_manager_that_starts_from_a_snapshot_gives_out_no_address_twice(world, n1):
    small = {"Name": "net", "Driver": "overlay", "IPAM": {"Config": [{"Subnet": "10.9.0.0/29"}]}}
    await world.request("POST", "/networks/create", small)
    attached = {"template": {"Networks": [{"Target": "net"}]}, "EndpointSpec": {"Mode": "dnsrr"}}
    await world.create(service_spec("first", "serves:1", **attached))
    index = world.view.index
    while n1.manager.member.statistics().snapshot_index < index:
        await world.writers._add_secret()
    await world.faults.crash(n1)
    await world.until(world.is_settled)
    await world.request("POST", "/services/create", service_spec("many", "serves:1", 8, **attached))
    await world.until(lambda: world.running("many"))
    await world.request("DELETE", "/services/many")


@story(uses="policies", breaks={"policy-without-address": 17})
async def test_a_network_policy_also_applies_to_a_task_without_a_network(world):
    await world.create(service_spec("web", "serves:1", Labels={"swarmlet.policy.to": "none"}))


async def start_group(world):
    await world.create(service_spec("vpn", "serves:1"))
    await world.create(service_spec("app", "serves:1", Labels={OF.name: "vpn"}))


@story(uses="sidecars", breaks={"main-stops-first": 18})
async def test_a_main_task_waits_for_a_sidecar_that_is_slow_to_stop(world, n1):
    await start_group(world)
    call, (sidecar,) = _DirectClient.call, n1.engine.running("app")

    async def call_slowly(client, request):
        await trio.sleep(2.0 if request.path.endswith(f"{sidecar['Id']}/stop") else 0)
        return await call(client, request)

    with replaced([(_DirectClient, "call", call_slowly)]):
        await world.request("DELETE", "/services/vpn")
        await world.until(lambda: not world.running("vpn"))


@story(uses="sidecars", breaks={"group-serves-without-sidecar": 18}, reaches=("group complete",))
async def test_a_task_gets_no_traffic_while_its_sidecar_is_dead(world, n1):
    await start_group(world)
    (sidecar,) = n1.engine.running("app")
    n1.engine.end(sidecar["Id"], 137)
    await world.until(lambda: world.running("app"))


@story(uses="sidecars", breaks={"companion-stops-first": 18})
async def test_a_companion_runs_until_its_main_task_has_stopped(world, n1):
    await world.create(service_spec("vpn", "serves:1"))
    labels = {OF.name: "vpn", KIND.name: "companion"}
    await world.create(service_spec("shipper", "serves:1", Labels=labels))
    call, (main,) = _DirectClient.call, n1.engine.running("vpn")

    async def call_slowly(client, request):
        await trio.sleep(5.0 if request.path.endswith(f"{main['Id']}/stop") else 0)
        return await call(client, request)

    with replaced([(_DirectClient, "call", call_slowly)]):
        for name in ("shipper", "vpn"):  # as Docker's client removes a stack
            await world.request("DELETE", f"/services/{name}")
        await world.until(lambda: not world.running("shipper"))
        world.checks.require(not world.running("vpn"), 18, "a companion stops before its main task")


@story(uses="sidecars", breaks={"sidecar-skips-release": 18})
async def test_a_new_sidecar_runs_only_beside_the_canary_and_is_rolled_back_with_it(world, n1):
    def images():
        return sorted(container["Image"] for container in n1.engine.running("app"))

    steps = {"swarmlet.update.steps": "10%:manual,100%"}
    await world.create(service_spec("vpn", "serves:1", 2, Labels=steps))
    await world.create(service_spec("app", "serves:1", 2, Labels={OF.name: "vpn"}))
    for name in ("vpn", "app"):
        assert await world.automation.edit(name, image="serves:2")
    await world.until(lambda: "serves:2" in images())
    await world.faults.crash(n1)
    await world.until(world.is_settled)
    main = await world.request("GET", "/services/vpn")
    path = f"/services/vpn/update?version={main['Version']['Index']}&rollback=previous"
    await world.request("POST", path, main["Spec"])
    await world.until(lambda: not world.view.service_by_name("app").has_open_update)
    await world.until(lambda: images() == ["serves:1"] * 2)
