"""How the leader ends stack deployments, and rolls back atomic ones that fail."""

import pytest
from swarmlet.control.stacks.verdict import failed_service
from swarmlet.control.updater import MANUAL_ROLLBACK, with_previous_spec
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import THE_CLUSTER, TaskState
from swarmlet.model.specs import Placement, UpdateConfig
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import PutService

from tests.fakes.stacks import ANN, StackWorld, member
from tests.fakes.world import a_node

START_FIRST = UpdateConfig(parallelism=1, order="start-first")
NOWHERE = Placement(constraints=("node.labels.disk == none",))


@pytest.fixture
def world():
    world = StackWorld()
    world.deploy(member("web"), member("worker"))
    return world


def test_a_deployment_succeeds_only_after_its_tasks_have_kept_running(world):
    world.send(member("web"), member("worker"), member("cache"))
    world.tick(3)
    assert world.states() == ["succeeded", "monitoring"]
    world.tick(5)
    assert world.states() == ["succeeded", "succeeded"]
    assert not world.supervisor.decide(world.store, {"shop"}, world.now).again


@pytest.mark.parametrize("action", ["pause", "rollback", "continue"])
def test_one_failed_service_rolls_back_an_atomic_deployment(world, action):
    update = UpdateConfig(parallelism=1, failure_action=action)
    new = member("web", "bad", update=update), member("worker", "app:2"), member("cache")
    world.deploy(*new, atomic=True)
    assert world.states() == ["succeeded", "failed", "succeeded"]
    assert world.history[1].message.startswith("web: ")
    assert world.history[1].failed_service == "web"
    assert (world.history[2].author, world.history[2].returns_to) == (THE_CLUSTER, 1)
    assert world.images() == {"web": "app:1", "worker": "app:1"}
    assert world.running_images("web") == world.running_images("worker") == ["app:1"] * 2


def test_a_deployment_fails_if_its_update_continued_and_only_old_tasks_run(world):
    update = UpdateConfig(parallelism=1, order="start-first", failure_action="continue")
    world.deploy(member("web", "bad", update=update), member("worker"), atomic=True)
    assert world.states() == ["succeeded", "failed", "succeeded"]
    assert world.history[1].message == "web: no task runs the new version"


def test_a_failed_non_atomic_deployment_is_not_rolled_back(world):
    world.deploy(member("web", "bad"), member("worker", "app:2"))
    assert world.states() == ["succeeded", "failed"]
    assert world.images() == {"web": "bad", "worker": "app:2"}


def test_a_rollback_continues_across_leader_changes(world):
    world.send(member("web", "bad"), member("worker", "app:2"), member("cache"), atomic=True)
    while world.images() != {"web": "app:1", "worker": "app:1"}:
        assert world.store.index < 500
        world.elect()
        world.tick()
    world.conclude()
    assert world.states() == ["succeeded", "failed", "succeeded"]


def test_a_new_service_that_keeps_crashing_fails_before_the_timeout(world):
    start = world.now
    world.deploy(member("web", "app:2"), member("worker"), member("cache", "bad"), atomic=True)
    assert "keep ending" in world.history[1].message
    assert world.history[1].failed_service == "cache"
    assert world.now - start < 200 * SECOND
    assert world.images() == {"web": "app:1", "worker": "app:1"}


def test_a_crash_loop_is_no_failure_while_another_service_still_starts(world):
    world.fates["slow"] = TaskState.STARTING
    world.send(member("db", "slow"), member("api", "bad"), atomic=True)
    world.tick(120)
    world.fates = {}
    world.conclude()
    assert world.states() == ["succeeded", "succeeded"]


def test_an_unschedulable_service_fails_its_deployment_at_the_timeout(world):
    world.deploy(member("web", "app:2"), member("db", placement=NOWHERE), atomic=True, timeout=40)
    assert "db: no suitable node" in world.history[1].message
    assert world.history[1].message.endswith("after 40s")
    assert world.history[1].failed_service == "db"
    assert world.images() == {"web": "app:1", "worker": "app:1"}


def test_a_clock_jump_does_not_time_out_a_deployment(world):
    world.send(member("db", placement=NOWHERE), atomic=True)
    world.tick()
    world.jump(3600)
    assert not world.supervisor.decide(world.store, {"shop"}, world.now, world.now).commands


def test_an_atomic_deployment_whose_client_is_gone_is_rolled_back_and_refuses_writes(world):
    ident = world.begin("web", "worker", atomic=True)
    world.write(member("web", "app:2"), ident)
    for _ in range(6):
        world.tick(10)
        assert world.tell(ident, DeploymentState.APPLYING) is None
    world.conclude()
    assert "client left" in world.history[1].message
    assert world.history[1].failed_service == ""
    refusal = world.write(member("worker", "app:2"), ident)
    assert refusal is not None
    assert "version 2 of stack shop has ended" in refusal.message
    assert world.images() == {"web": "app:1", "worker": "app:1"}


def test_a_client_cannot_call_a_failed_atomic_deployment_a_success(world):
    ident = world.send(member("web", "app:2"), atomic=True)
    world.tell(ident, DeploymentState.FAILED)
    assert world.tell(ident, DeploymentState.SUCCEEDED) is not None


def test_a_failed_dependency_ends_an_atomic_deployment_while_its_client_waits(world):
    ident = world.begin("web", "worker", atomic=True)
    world.write(member("worker", "bad"), ident)
    world.tick(15)
    assert world.states()[1] == "failed"
    assert world.history[1].failed_service == "worker"
    assert world.images()["worker"] == "app:1"


@pytest.mark.parametrize(
    ("stored", "message", "blamed"),
    [
        ("db", "web: any other sentence", "db"),
        ("", "web: non-zero exit (1)", "web"),
        ("", "web-2 did not converge", "web-2"),
        ("", "its client left before it sent all services", ""),
    ],
)
def test_the_failed_service_is_parsed_from_the_message_only_if_its_name_is_not_stored(
    stored, message, blamed
):
    deployment = Deployment(
        id="d",
        state=DeploymentState.FAILED,
        services=("web", "web-2", "db"),
        message=message,
        failed_service=stored,
    )
    assert failed_service(deployment) == blamed


def test_a_failed_first_deployment_leaves_no_service():
    world = StackWorld()
    world.deploy(member("web", "bad"), member("worker"), atomic=True)
    assert world.images() == {}
    assert world.states() == ["failed", "succeeded"]


def test_a_rollback_does_not_return_to_an_update_that_was_paused(world):
    world.deploy(member("web", "bad", update=START_FIRST), member("worker"))
    serving = {task.id for task in world.running()}
    world.deploy(member("web", "worse", update=START_FIRST), member("worker"), atomic=True)
    assert world.states() == ["succeeded", "failed", "failed", "succeeded"]
    assert world.images()["web"] == "app:1"
    assert {task.id for task in world.running()} == serving


def test_a_rollback_also_undoes_the_deployment_that_the_failed_one_interrupted(world):
    world.send(member("web", "app:2"), member("worker", "app:2"))
    world.deploy(member("web", "bad"), member("worker", "app:2"), atomic=True)
    assert world.states() == ["succeeded", "superseded", "failed", "succeeded"]
    assert world.images() == {"web": "app:1", "worker": "app:1"}


@pytest.mark.parametrize(
    ("atomic", "labels", "worker"),
    [
        (False, {}, "app:2"),
        (True, {"swarmlet.update.steps": "50%:manual,100%"}, "app:2"),
        (True, {}, "app:1"),
    ],
)
def test_a_rollback_also_undoes_an_old_unfinished_deployment_only_if_atomic_and_not_in_steps(
    world, atomic, labels, worker
):
    world.fates["hangs"] = TaskState.STARTING
    world.send(member("web", "hangs", labels=labels), member("worker", "app:2"), atomic=atomic)
    world.tick(20)
    world.jump(3600)
    world.deploy(member("web", "bad"), member("worker", "app:3"), atomic=True)
    assert world.states()[1] == "superseded"
    assert world.images()["worker"] == worker


def test_a_deployment_waits_for_canary_promotion_and_rolls_back_on_abort(world):
    steps = {"swarmlet.update.steps": "50%:manual,100%"}
    new = member("web", "app:2", labels=steps), member("worker", "app:2")
    world.send(*new, atomic=True, timeout=20)
    world.tick(60)
    assert world.states()[-1] == "converging"
    web = world.named("web")
    aborted = with_previous_spec(web, world.now)
    world.ok(PutService(service=aborted, expect=web.version, author=ANN, reason=MANUAL_ROLLBACK))
    world.conclude()
    assert world.history[1].message == f"web: {MANUAL_ROLLBACK}"
    assert world.images() == {"web": "app:1", "worker": "app:1"}


def test_services_that_are_removed_during_an_atomic_deployment_stay_removed(world):
    world.send(member("web", "bad"), member("worker", "app:2"), atomic=True)
    world.remove("web")
    world.tick(20)
    assert world.images() == {"worker": "app:2"}


def test_a_rollback_neither_retries_a_failed_job_nor_reruns_its_old_version(world):
    world.deploy(member("migrate", "done:1", job=True))
    world.deploy(member("migrate", "bad", job=True), member("worker", "app:2"), atomic=True)
    assert world.images()["worker"] == "app:1"
    tasks = {task.id for task in world.store.tasks_of_service("migrate")}
    world.tick(60)
    assert {task.id for task in world.store.tasks_of_service("migrate")} <= tasks
    job = world.named("migrate")
    assert job.job_status is not None
    assert job.job_status.iteration == 1


def test_a_pending_job_does_not_run_after_its_deployment_is_rolled_back(world):
    on_change = {"swarmlet.job.rerun": "on-change"}
    job = member("migrate", "done:2", job=True, placement=NOWHERE, labels=on_change)
    world.deploy(job, member("web", "app:2"), atomic=True, timeout=20)
    world.nodes(a_node("n2", labels={"disk": "none"}))
    world.tick(5)
    (task,) = world.store.tasks_of_service("migrate")
    assert task.status.state is TaskState.SHUTDOWN
    world.deploy(job, member("web", "app:2"), atomic=True)
    assert (world.states()[-1], world.images()["web"]) == ("succeeded", "app:2")


def test_a_slow_service_update_and_its_stack_rollback_do_not_time_out(world):
    slow = UpdateConfig(parallelism=1, delay=700 * SECOND)
    world.write(member("web", update=slow))
    world.write(member("web", "app:2", update=slow))
    world.conclude()
    world.roll_back_stack()
    assert world.states() == ["succeeded"] * 3


def test_a_stack_version_fails_if_another_of_its_services_has_a_paused_update(world):
    world.deploy(member("web", "bad", update=START_FIRST), member("worker"))
    world.write(member("worker", "app:2"))
    world.conclude()
    assert world.history[-1].message.startswith("web: update paused")
    world.deploy(member("web", "worse", update=START_FIRST), member("worker", "app:3"))
    world.roll_back_stack(3)
    assert world.images() == {"web": "app:1", "worker": "app:2"}


def test_a_failed_deployment_does_not_roll_back_a_long_running_earlier_one(world):
    web = member("web", "app:2", labels={"swarmlet.update.steps": "50%:manual,100%"})
    world.send(web, member("cache"))
    world.tick(5)
    world.pass_time(3000)
    world.send(web, member("cache"), member("worker", "bad"), atomic=True)
    world.tick(30)
    assert world.images() == {"web": "app:2", "cache": "app:1", "worker": "app:1"}
