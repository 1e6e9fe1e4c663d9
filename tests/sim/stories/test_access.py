"""Stories of a deployer, whose confinement follows the cluster."""

from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL

from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec

DEPLOYER = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",))


async def deploy(world, manager, **fields):
    spec = service_spec("shop_web", "serves:1") | {"Labels": {STACK_LABEL: "shop"}}
    spec["Mode"] = {"Replicated": {"Replicas": 2}}
    spec["TaskTemplate"] |= fields
    answer = await manager.call("POST", "/services/create", spec, DEPLOYER)
    assert answer.ok, answer
    await world.until(
        lambda: sum(t.serves for t in world.view.active_tasks(answer.body["ID"])) == 2
    )
    return world.view.service(answer.body["ID"])


@story(workers=1)
async def test_a_deployers_tasks_may_use_managers_only_while_there_is_no_worker(world, n1, n2):
    service = await deploy(world, n1)
    assert world.running("shop_web") == [n2, n2]
    tasks = {task.id for task in world.view.active_tasks(service.id)}

    assert await world.admin.set_role(n2, "manager")
    spec = (await world.request("GET", "/services/shop_web"))["Spec"]
    path = f"/services/shop_web/update?version={service.version}"
    assert (
        await n1.call("POST", path, spec | {"Mode": {"Replicated": {"Replicas": 4}}}, DEPLOYER)
    ).ok
    await world.until(lambda: world.running("shop_web") == [n1, n1, n2, n2])
    assert tasks < {task.id for task in world.view.active_tasks(service.id)}

    assert await world.admin.set_role(n2, "worker")
    await world.until(lambda: world.running("shop_web") == [n2] * 4, within=600)
    assert world.view.service(service.id).spec.task_template == service.spec.task_template


@story(workers=1)
async def test_a_grant_gives_running_tasks_their_short_name_in_a_shared_network(world, n1, n2):
    def aliases():
        tables = n2.membership.agent.forwarder.tables
        records = (*tables.services.values(), *tables.tasks.values())
        return [alias for record in records for a in record.attachments for alias in a.aliases]

    grants = "/swarmlet/stacks/shop/grants"
    await world.request("POST", "/networks/create", {"Name": "proxy", "Driver": "overlay"})
    await world.request("POST", grants, {"Add": {"network": ["proxy"]}})
    await deploy(world, n1, Networks=[{"Target": "proxy", "Aliases": ["web"]}])
    assert not aliases()
    await world.request("POST", grants, {"Add": {"alias": ["web"]}})
    await world.until(lambda: aliases() == ["web"] * 3)
    await world.request("POST", grants, {"Remove": {"alias": ["web"]}})
    await world.until(lambda: not aliases())
