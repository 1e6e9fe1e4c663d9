"""Stories of Compose services without ``restart``: only their first failure is final."""

import trio
from swarmlet.model.basic_labels import RESTART_LATER

from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec


def without_restart(name: str, image: str) -> dict:
    container = {"Labels": {RESTART_LATER.name: "true"}}
    template = {"RestartPolicy": {"Condition": "none"}}
    return service_spec(name, image, container=container, template=template)


async def returns_after(world, machine, fault) -> None:
    await world.create(without_restart("app", "serves:1"))
    await world.request("POST", "/services/create", without_restart("init", "completes:1"))
    await world.request("POST", "/services/create", without_restart("wrong", "crashes:1"))
    await world.until(lambda: sum(task.status.state.ended for task in world.view.tasks()) == 2)
    await fault(machine)
    for _ in range(3):  # its database is not up yet
        await world.until(lambda: machine.is_up and machine.engine.running("app"))
        [container] = machine.engine.running("app")
        machine.engine.end(container["Id"], 1)
    await world.until(lambda: machine.engine.running("app"))
    await trio.sleep(30)
    others = sorted(task.service_name for task in world.view.tasks() if task.service_name != "app")
    assert others == ["init", "wrong"]
    assert world.completions["init"] == 1
    for name in ("init", "wrong"):
        await world.request("DELETE", f"/services/{name}")


@story()
async def test_a_server_returns_after_a_reboot_and_a_one_time_task_does_not(world, n1):
    await returns_after(world, n1, world.faults.reboot)


@story()
async def test_a_server_returns_after_a_power_cut_and_a_one_time_task_does_not(world, n1):
    await returns_after(world, n1, world.faults.power_cut)
