"""The leader measures tasks only while a service is placed by measured usage."""

from unittest import mock

import trio
from swarmlet.features.placement.leader import MEASURE_EVERY, UsageRecorder
from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.specs import Resources
from swarmlet.state.store import full_change_set

from tests.fakes.nodes import leader_context
from tests.fakes.placement import PlacementWorld


async def test_usage_is_recorded_only_while_the_setting_is_on(nursery, autojump_clock):
    world, proposer, poller = PlacementWorld(1), mock.AsyncMock(), mock.AsyncMock()
    world.deploy(replicas=1)
    (task,) = world.wanted()
    proposer.propose.side_effect = world.ok
    poller.tasks.return_value = {task.id: TaskUsage(memory=1 << 30)}
    context = leader_context(replica=mock.Mock(view=world.store), proposer=proposer, usage=poller)
    recorder = UsageRecorder(context, None)
    nursery.start_soon(recorder.run)

    for resources, polls, writes, usage in (
        ("reserved", 0, 0, None),
        ("measured", 3, 1, Resources(memory_bytes=1 << 30)),
        ("reserved", 4, 2, None),
    ):
        world.configure(resources=resources)
        recorder.observe(world.store, full_change_set(world.store))
        await trio.sleep(2.7 * MEASURE_EVERY)
        assert (poller.tasks.call_count, proposer.propose.call_count) == (polls, writes)
        assert world.task(task.id).usage == usage
