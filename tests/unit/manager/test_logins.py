"""A new registry login reaches the tasks that were assigned with the old one."""

import trio
from msgspec.structs import replace
from swarmlet.rpc.core.messages import Assignments
from swarmlet.state.commands import PutService

from tests.unit.manager.rig import Rig


async def test_a_task_that_has_yet_to_pull_gets_the_new_login(autojump_clock):
    rig = Rig()
    await rig.init_cluster()
    await rig.node("w1")
    await rig.task("t1", "w1")
    async with rig.running() as nursery:
        agent = await rig.agent(nursery)
        await agent.welcomed()
        service = rig.replica.view.service("s1")
        renewed = replace(service, registry_auth="new")
        await rig.proposer.propose(PutService(service=renewed, expect=service.version))
        with trio.fail_after(1):
            while not isinstance(message := await agent.receive(), Assignments):
                pass
        assert [task.registry_auth for task in message.tasks] == ["new"]
