"""The health of a service in typical situations: its state, counts and reasons."""

import pytest
from msgspec.structs import replace
from swarmlet.control import health
from swarmlet.control.health import ServiceHealth, TaskCounts
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.service_health import ServiceState, SlotProblemCause
from swarmlet.model.specs import Placement, PortConfig, RestartPolicy, UpdateConfig
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import ReportTasks, TaskReport

from tests.fakes.world import World, a_job, a_node, a_service, result_of

PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host", protocol="tcp")


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("n0"), a_node("n1"))
    world.fates["broken"] = TaskState.FAILED
    return world


def health_of(world: World) -> ServiceHealth:
    return result_of(health.evaluate_health(world.store, world.found()))


def causes(world: World) -> list[SlotProblemCause]:
    return [reason.cause for reason in health_of(world).reasons]


def test_a_task_that_exited_with_success_counts_as_ended_not_running(world):
    """A backup tool stopped it, and its restart condition is on-failure."""
    world.service(a_service(replicas=1, restart=RestartPolicy(condition="on-failure")))
    world.run()
    assert health_of(world).state is ServiceState.RUNNING
    world.report(world.wanted()[0].id, TaskState.COMPLETE)
    world.run()
    status = health_of(world)
    assert (status.state, status.counts, status.ended) == (ServiceState.ENDED, TaskCounts(0, 1), 1)
    assert causes(world) == [SlotProblemCause.ENDED]


def fail_check(world: World, task_id: str, text: str) -> None:
    task = world.task(task_id)
    report = TaskReport(task_id, replace(task.status, failed_check=text))
    world.ok(ReportTasks(node_id=task.node_id, reports=(report,)))


def test_a_failing_health_check_is_reported_but_the_service_stays_converged(world):
    world.service(a_service(replicas=2))
    world.run()
    ident = world.wanted()[0].id
    fail_check(world, ident, "health check failed: no")
    status = health_of(world)
    assert (status.converged, status.main_reason.message) == (True, "health check failed: no")
    fail_check(world, ident, "")
    assert health_of(world).main_reason is None


def test_an_update_that_times_out_quotes_the_failing_health_check(world):
    world.service(a_service(replicas=1))
    world.run()
    world.fates["slow"] = TaskState.STARTING
    world.update(a_service(replicas=1, image="slow"))
    world.run()
    fail_check(world, world.wanted()[0].id, "health check failed: no")
    world.finish()
    assert world.found().update_status.message.endswith("in time: health check failed: no")


def test_a_paused_update_names_its_failure_though_the_old_task_runs(world):
    config = UpdateConfig(parallelism=1, order="start-first")
    world.service(a_service(replicas=1, update=config))
    world.run()
    world.update(a_service(replicas=1, image="broken", update=config))
    world.finish()
    status = health_of(world)
    assert (status.state, status.counts) == (ServiceState.PAUSED, TaskCounts(1, 1))
    assert status.main_reason.task.spec.container.image == "broken"


def test_an_old_task_counts_as_running_while_its_replacement_is_pending(world):
    config = UpdateConfig(parallelism=1, order="start-first")
    world.service(a_service(replicas=2, ports=(PORT,), update=config))
    world.run()
    world.update(a_service(replicas=2, image="app:2", ports=(PORT,), update=config))
    world.run()
    status = health_of(world)
    assert (status.state, status.counts, status.updated) == (
        ServiceState.UPDATING,
        TaskCounts(2, 2),
        0,
    )
    [reason] = status.reasons
    assert reason.cause is SlotProblemCause.NO_PLACE
    assert "host-mode port already in use" in reason.task.status.err


def test_a_service_that_lacks_only_an_unschedulable_replica_is_waiting(world):
    world.service(a_service(replicas=3, placement=Placement(max_replicas=1)))
    world.run()
    status = health_of(world)
    assert (status.state, status.counts) == (ServiceState.WAITING, TaskCounts(2, 3))
    assert causes(world) == [SlotProblemCause.NO_PLACE]


def test_a_slot_is_reported_as_failing_while_restarts_remain_and_then_as_failed(world):
    policy = RestartPolicy(delay=SECOND, max_attempts=1)
    world.service(a_service(replicas=1, image="broken", restart=policy))
    world.run()
    assert (health_of(world).state, causes(world)) == (
        ServiceState.STARTING,
        [SlotProblemCause.FAILING],
    )
    world.pass_time(2)
    world.run()
    assert (health_of(world).state, causes(world)) == (
        ServiceState.FAILED,
        [SlotProblemCause.FAILED],
    )
    assert health_of(world).reasons[0].times == 2


@pytest.mark.parametrize("by_hand", [True, False])
def test_an_automatic_rollback_is_marked_as_automatic(world, *, by_hand):
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    world.service(a_service(replicas=2))
    world.run()
    world.update(a_service(replicas=2, image="app:2" if by_hand else "broken", update=config))
    if by_hand:
        world.run()
        world.roll_back()
    world.finish()
    status = health_of(world)
    assert (status.state, status.automatic) == (ServiceState.RUNNING, not by_hand)
    assert causes(world) == ([] if by_hand else [SlotProblemCause.FAILING])


def test_a_job_is_complete_when_all_its_tasks_have_completed(world):
    world.fates["app:1"] = TaskState.COMPLETE
    world.service(a_job(total=3))
    assert health_of(world).others == {"waiting": 3}
    world.run()
    assert (health_of(world).state, health_of(world).counts) == (
        ServiceState.COMPLETE,
        TaskCounts(0, 2, 3),
    )


def test_a_task_on_a_down_node_is_listed_as_unreachable_and_not_counted(world):
    world.service(a_service(replicas=2))
    world.run()
    world.node_state("n1", NodeState.DOWN)
    world.run()
    status = health_of(world)
    assert (status.state, status.counts) == (ServiceState.RUNNING, TaskCounts(2, 2))
    assert [task.node_id for task in status.unreachable] == ["n1"]


def test_the_error_of_a_running_task_becomes_a_remark(world):
    world.service(a_service(replicas=1))
    world.run()
    [task] = world.wanted()
    world.report(task.id, TaskState.RUNNING, err="volume data already exists with other options")
    status = health_of(world)
    assert status.state is ServiceState.RUNNING
    assert [task.status.err for task in status.remarks] == [
        "volume data already exists with other options"
    ]
