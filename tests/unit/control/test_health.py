"""Whether a service runs as asked, and why not, as short stories."""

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


def judged(world: World) -> ServiceHealth:
    return result_of(health.evaluate_health(world.store, world.found()))


def causes(world: World) -> list[SlotProblemCause]:
    return [reason.cause for reason in judged(world).reasons]


def test_what_ended_with_success_does_not_run(world):
    """A backup tool stopped it, and its restart condition is on-failure."""
    world.service(a_service(replicas=1, restart=RestartPolicy(condition="on-failure")))
    world.run()
    assert judged(world).state is ServiceState.RUNNING
    world.report(world.wanted()[0].id, TaskState.COMPLETE)
    world.run()
    found = judged(world)
    assert (found.state, found.counts, found.ended) == (ServiceState.ENDED, TaskCounts(0, 1), 1)
    assert causes(world) == [SlotProblemCause.ENDED]


def fail_check(world: World, task_id: str, text: str) -> None:
    task = world.task(task_id)
    report = TaskReport(task_id, replace(task.status, failed_check=text))
    world.ok(ReportTasks(node_id=task.node_id, reports=(report,)))


def test_a_failing_check_is_named_and_changes_no_verdict(world):
    world.service(a_service(replicas=2))
    world.run()
    ident = world.wanted()[0].id
    fail_check(world, ident, "health check failed: no")
    found = judged(world)
    assert (found.converged, found.main_reason.message) == (True, "health check failed: no")
    fail_check(world, ident, "")
    assert judged(world).main_reason is None


def test_an_update_that_gives_up_quotes_the_check(world):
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
    found = judged(world)
    assert (found.state, found.counts) == (ServiceState.PAUSED, TaskCounts(1, 1))
    assert found.main_reason.task.spec.container.image == "broken"


def test_the_old_task_counts_until_it_is_replaced(world):
    config = UpdateConfig(parallelism=1, order="start-first")
    world.service(a_service(replicas=2, ports=(PORT,), update=config))
    world.run()
    world.update(a_service(replicas=2, image="app:2", ports=(PORT,), update=config))
    world.run()
    found = judged(world)
    assert (found.state, found.counts, found.updated) == (
        ServiceState.UPDATING,
        TaskCounts(2, 2),
        0,
    )
    [reason] = found.reasons
    assert reason.cause is SlotProblemCause.NO_PLACE
    assert "host-mode port already in use" in reason.task.status.err


def test_a_replica_without_a_place_is_all_that_is_missing(world):
    world.service(a_service(replicas=3, placement=Placement(max_replicas=1)))
    world.run()
    found = judged(world)
    assert (found.state, found.counts) == (ServiceState.WAITING, TaskCounts(2, 3))
    assert causes(world) == [SlotProblemCause.NO_PLACE]


def test_what_fails_is_told_apart_by_whether_it_is_tried_again(world):
    policy = RestartPolicy(delay=SECOND, max_attempts=1)
    world.service(a_service(replicas=1, image="broken", restart=policy))
    world.run()
    assert (judged(world).state, causes(world)) == (
        ServiceState.STARTING,
        [SlotProblemCause.FAILING],
    )
    world.pass_time(2)
    world.run()
    assert (judged(world).state, causes(world)) == (ServiceState.FAILED, [SlotProblemCause.FAILED])
    assert judged(world).reasons[0].times == 2


@pytest.mark.parametrize("by_hand", [True, False])
def test_a_rollback_that_nobody_asked_for_is_known_as_one(world, *, by_hand):
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    world.service(a_service(replicas=2))
    world.run()
    world.update(a_service(replicas=2, image="app:2" if by_hand else "broken", update=config))
    if by_hand:
        world.run()
        world.roll_back()
    world.finish()
    found = judged(world)
    assert (found.state, found.automatic) == (ServiceState.RUNNING, not by_hand)
    assert causes(world) == ([] if by_hand else [SlotProblemCause.FAILING])


def test_a_job_is_complete_when_all_its_tasks_have_completed(world):
    world.fates["app:1"] = TaskState.COMPLETE
    world.service(a_job(total=3))
    assert judged(world).others == {"waiting": 3}
    world.run()
    assert (judged(world).state, judged(world).counts) == (
        ServiceState.COMPLETE,
        TaskCounts(0, 2, 3),
    )


def test_a_task_on_a_node_that_is_down_counts_nowhere_but_is_told_of(world):
    world.service(a_service(replicas=2))
    world.run()
    world.node_state("n1", NodeState.DOWN)
    world.run()
    found = judged(world)
    assert (found.state, found.counts) == (ServiceState.RUNNING, TaskCounts(2, 2))
    assert [task.node_id for task in found.unreachable] == ["n1"]


def test_what_a_running_task_says_of_its_node_is_a_remark(world):
    world.service(a_service(replicas=1))
    world.run()
    [task] = world.wanted()
    world.report(task.id, TaskState.RUNNING, err="volume data already exists with other options")
    found = judged(world)
    assert found.state is ServiceState.RUNNING
    assert [task.status.err for task in found.remarks] == [
        "volume data already exists with other options"
    ]
