"""Services without any setting, through stalls, drains and releases that cannot start."""

import trio
from swarmlet.model.objects import TaskState

from tests.sim.cluster.engine import _DirectClient
from tests.sim.cluster.newcomer import BAD_RELEASES, SHARERS, Newcomer, plain_spec
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec


async def create_on(world, machine, spec):
    """Create a service while only one node takes tasks."""
    others = [other for other in world.machines.values() if other is not machine]
    for other in others:
        await world.admin.edit_node(other.node_id, Availability="pause")
    await world.request("POST", "/services/create", spec)
    await world.until(lambda: any(t.node_id for t in tasks_of(world, spec["Name"])), every=0.001)
    for other in others:
        await world.admin.edit_node(other.node_id, Availability="active")


def tasks_of(world, name):
    return [task for task in world.view.tasks() if task.service_name == name]


def has_state(world, name, state):
    return any(task.status.state is state for task in tasks_of(world, name))


def slow_engines(delays):
    """Delay the engines' answers. ``delays`` has seconds by the beginning of "METHOD path"."""
    call = _DirectClient.call

    async def call_slowly(client, request):
        line = f"{request.method} {request.path}"
        await trio.sleep(sum(delay for start, delay in delays.items() if line.startswith(start)))
        return await call(client, request)

    return replaced([(_DirectClient, "call", call_slowly)])


@story(workers=2, breaks={"no-default-policy": 22})
async def test_a_database_waits_for_its_node_however_long_that_is_away(world, n2):
    await create_on(world, n2, plain_spec("postgres"))
    await trio.sleep(5)
    await world.faults.stall(n2, 60)
    assert world.running("postgres") == [n2]


@story(workers=2, breaks={"no-default-policy": 22})
async def test_a_drain_moves_two_services_with_the_volume_that_they_share(world, n2):
    for name in SHARERS:
        await create_on(world, n2, plain_spec(name))
    await trio.sleep(5)
    await world.admin.edit_node(n2.node_id, Availability="drain")
    await world.until(lambda: all(world.running(name) not in ([], [n2]) for name in SHARERS))


@story(workers=2)
async def test_a_stall_of_a_node_that_is_being_drained_stops_neither_its_database_nor_the_move(
    world, n2
):
    await create_on(world, n2, plain_spec("postgres"))
    await trio.sleep(5)
    (task,) = tasks_of(world, "postgres")
    await world.admin.edit_node(n2.node_id, Availability="drain")
    with world.isolated(n2):
        await trio.sleep(10)
        assert world.view.node(n2.node_id).is_awaited
        assert world.view.task(task.id).is_active
    await world.until(lambda: world.running("postgres") not in ([], [n2]))


@story(workers=2)
async def test_a_stall_during_a_drain_does_not_start_a_single_replica_twice(world, n2):
    await create_on(world, n2, plain_spec("cron"))
    await world.until(lambda: has_state(world, "cron", TaskState.RUNNING))
    await world.admin.edit_node(n2.node_id, Availability="drain")
    with world.isolated(n2):
        await trio.sleep(10)
        assert world.running("cron") == [n2]
    await world.until(lambda: world.running("cron") not in ([], [n2]))


@story(
    workers=1,
    breaks={"stop-before-successor": 23},
    reaches=("bad release", "stop for a successor"),
)
async def test_no_task_is_stopped_for_a_new_version_that_cannot_start(world):
    user = Newcomer(world)
    for name in ("postgres", "front"):
        await world.create(plain_spec(name))
        for flaw in BAD_RELEASES:
            await user.release(name, flaw=flaw)
            await world.until(lambda name=name: world.view.service_by_name(name).is_paused)
        await user.release(name, version=2)


@story(workers=2, breaks={"stalled-task-is-replaced": 24}, reaches=("stall",))
async def test_a_stall_does_not_start_a_single_replica_twice(world, n2):
    await create_on(world, n2, plain_spec("cron"))
    await world.until(lambda: has_state(world, "cron", TaskState.RUNNING))
    await world.faults.stall(n2, 20)


@story(managers=3, breaks={"stalled-task-is-replaced": 24})
async def test_a_stall_of_the_leader_does_not_start_its_single_replica_twice(world, n1):
    await create_on(world, n1, plain_spec("cron"))
    await world.until(lambda: has_state(world, "cron", TaskState.RUNNING))
    await world.faults.stall(n1, 20)


@story(workers=2, breaks={"stalled-task-is-replaced": 24})
async def test_a_single_replica_whose_start_was_not_reported_is_not_started_a_second_time(
    world, n2
):
    with slow_engines({"POST /containers/create": 1.0}):
        await create_on(world, n2, plain_spec("cron"))
        await trio.sleep(0.5)
    with world.isolated(n2):
        await trio.sleep(10)
        assert all(task.status.state < TaskState.STARTING for task in tasks_of(world, "cron"))
        assert world.running("cron") == [n2]


async def cut_off_while_starting(world, machine, seconds):
    """Isolate the node of ``db`` just before it can report that the task runs."""
    # After a quick start, the node would report only that the task runs.
    with slow_engines({"POST /containers/": 0.5}):
        await create_on(world, machine, service_spec("db", "serves:1"))
        await world.until(lambda: has_state(world, "db", TaskState.STARTING), every=0.01)
    with world.isolated(machine):
        await trio.sleep(seconds)
        assert machine in world.running("db")
    await trio.sleep(20)


@story(workers=2, breaks={"stalled-task-is-replaced": 24})
async def test_a_task_that_was_cut_off_while_starting_is_kept_after_a_short_partition(world, n2):
    await cut_off_while_starting(world, n2, 10)
    assert world.running("db") == [n2]


@story(workers=2)
async def test_a_task_that_was_cut_off_while_starting_is_replaced_after_a_long_partition(world, n2):
    await cut_off_while_starting(world, n2, 45)
    assert world.running("db") not in ([], [n2])


@story(workers=1, breaks={"prune-without-lock": 8})
async def test_tasks_on_a_rejoined_node_do_not_fail_on_a_network_that_is_still_being_removed(
    world, n2
):
    await world.request("POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
    attached = {"Networks": [{"Target": "net"}]}
    spec = service_spec("web", "serves:1", template=attached, Mode={"Global": {}})
    await world.request("POST", "/services/create", spec)
    await world.until(lambda: n2.engine.running("web"))
    n2.power_off()
    await n2.wait_ended()
    n2.disk.restore({})
    n2.last_node_id = ""
    n2.engine.containers.clear()
    with slow_engines({"DELETE /networks/": 1.0, "POST /containers/create": 2.0}):
        n2.power_on()
        await world.until(lambda: n2.is_up)
        await world.operator.join(n2, "Worker")
        await world.until(lambda: n2.engine.running("web"))
    errors = [task.status.err for task in tasks_of(world, "web") if task.node_id == n2.node_id]
    world.checks.require(not any(errors), 8, f"a task fails on the node that is back: {errors}")
