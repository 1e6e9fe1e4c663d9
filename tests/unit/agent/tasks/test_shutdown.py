"""The worker stops its tasks for the host's shutdown, and starts them again after the boot."""

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Mount, RestartPolicy

from tests.rig import running, task
from tests.waiting import eventually

VOLUME = (Mount(type="volume", source="rows", target="/rows"),)


def with_condition(assignment, condition):
    policy = RestartPolicy(condition=condition)
    return replace(assignment, spec=replace(assignment.spec, restart_policy=policy))


def runs(fake, assignment) -> bool:
    return fake.of(assignment.task_id)["State"]["Running"]


@pytest.mark.parametrize("code", [0, 1, 137])
@pytest.mark.parametrize("kind", ["any", "on-failure", "none", "job"])
async def test_a_task_that_was_stopped_for_a_shutdown_of_the_host_runs_again(
    fake, directory, kind, code
):
    """No manager answers after the boot, and the engine's records are of no help."""
    assignment = replace(task(), job=True) if kind == "job" else with_condition(task(), kind)
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        container = rig.container_id(assignment)
        with fake.fault("POST .*/stop", lambda: fake.end(container, code)):
            await rig.worker.stop_for_host()
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert not runs(fake, assignment)
        assert max(rig.states(assignment.task_id)) is TaskState.RUNNING
    async with running(fake.socket_path, directory / "state", full=False, alone_after=0) as rig:
        await eventually(lambda: runs(fake, assignment))
        await eventually(lambda: (s := rig.status(assignment.task_id)) and not s.halted)
        assert not rig.status(assignment.task_id).unready

        fake.end(container, 3)  # the next exit is its own again
        await rig.until(assignment, TaskState.FAILED)


async def test_the_shutdown_is_on_disk_before_a_task_gets_its_signal(fake, directory):
    assignment, on_disk = task(), list[bool]()

    def read_disk() -> None:
        on_disk.extend(record.interrupted for record in TaskStorage(directory / "state").load())

    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        with fake.fault("POST .*/stop", read_disk):
            await rig.worker.stop_for_host()
    assert on_disk == [True]


@pytest.mark.parametrize(
    ("condition", "state"), [("none", TaskState.COMPLETE), ("on-failure", TaskState.RUNNING)]
)
async def test_an_exit_during_a_host_shutdown_counts_as_completion_only_for_a_task_that_runs_once(
    fake, directory, condition, state
):
    first, later = task(), with_condition(task(mounts=VOLUME), condition)
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(first, later)
        await rig.until(first, TaskState.RUNNING)
        await rig.until(later, TaskState.RUNNING)

        async def end_the_later_one() -> None:
            fake.end(rig.container_id(later), 0)
            await eventually(lambda: not rig.worker.running()[1:])
            await trio.testing.wait_all_tasks_blocked()

        with fake.fault("POST .*/stop", end_the_later_one):
            await rig.worker.stop_for_host()
        assert rig.status(later.task_id).state is state


async def test_a_node_that_shuts_down_starts_no_new_task(fake, directory):
    async with running(fake.socket_path, directory / "state") as rig:
        await rig.worker.stop_for_host()
        assignment = task()
        rig.assign(assignment)
        await rig.until(assignment, TaskState.PREPARING)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert not fake.containers
