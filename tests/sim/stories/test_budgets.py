"""Stories of planned work on members that have a budget."""

from contextlib import contextmanager
from unittest import mock

import trio
from swarmlet.agent.tasks.executor import TaskExecutor

from tests.sim.cluster.story import story
from tests.sim.cluster.voters import SHAPES, voter_spec


@contextmanager
def preparations_held_up():
    """No task is reported as prepared until the block ends; then all are at once."""
    released = trio.Event()
    create = TaskExecutor._create

    async def create_slowly(executor, handle):
        await create(executor, handle)
        await released.wait()

    with mock.patch.object(TaskExecutor, "_create", create_slowly):
        yield
    released.set()


@story(
    managers=3,
    uses="budgets",
    breaks={"stop-without-budget": 19},
    reaches=("member stopped within its budget",),
)
async def test_updates_of_all_members_and_a_drain_keep_a_majority_through_a_lost_leader(
    world, n1, n2
):
    for name in SHAPES[1]:
        await world.create(voter_spec(name, 1))
    await world.admin.edit_node(n2.node_id, Availability="drain")
    for name in SHAPES[1]:
        assert await world.automation.edit(name, image="serves:2")
    await world.faults.crash(n1)


@story(workers=2, uses="budgets", breaks={"stop-without-second-count": 19})
async def test_a_drain_and_an_update_at_once_stop_only_one_of_three_members(world, n1):
    for name in SHAPES[1]:
        await world.create(voter_spec(name, 1) | {"UpdateConfig": None})
    (drained,) = world.running("voter-a")
    n1.disk.latency = 0.1  # each loop decides before the other's stop is applied
    with preparations_held_up():
        await world.admin.edit_node(drained.node_id, Availability="drain")
        await world.automation.edit("voter-b", image="serves:2")
        await trio.sleep(2)


@story(workers=2, uses="budgets", breaks={"returning-node-is-trusted": 19})
async def test_an_update_waits_until_a_member_that_lost_power_serves_again(world, n1, n3):
    spec = voter_spec("voters", 3)
    spec["TaskTemplate"]["Placement"] = {"MaxReplicas": 1}
    await world.create(spec)
    version = world.view.service_by_name("voters").version
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = "serves:2"
    with preparations_held_up():
        await world.request("POST", f"/services/voters/update?version={version}", spec)
        await trio.sleep(1)
        n3.power_off()
        await world.until(lambda: n3.last_node_id in world.view.down_nodes())
    await trio.sleep(1)  # the successors are prepared, and only the budget holds the update
    n1.disk.latency = 0.1  # the update decides before the node's first report is applied
    stale = [task.status for task in world.view.tasks_on_node(n3.last_node_id)]
    n3.power_on()
    others = {task.id for task in world.view.tasks() if task.serves} - {
        task.id for task in world.view.tasks_on_node(n3.last_node_id)
    }
    await world.until(lambda: not all(world.view.task(i).is_active for i in others), every=0.005)
    is_back = any(t.serves and t.status not in stale for t in world.view.tasks_on_node(n3.node_id))
    world.checks.require(is_back, 19, "a member was stopped before the lost one served again")
