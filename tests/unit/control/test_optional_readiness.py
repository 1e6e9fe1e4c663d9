"""Tasks that run on although they do not serve, and restarts after a slot's first run."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.control.health import evaluate_health
from swarmlet.control.problems.services import service_problems
from swarmlet.model.basic_labels import RESTART_LATER
from swarmlet.model.objects import ARCHIVE_PLUGIN, ContainerStatus, TaskCause, TaskState
from swarmlet.model.service_health import SlotProblemCause
from swarmlet.model.serving import OPTIONAL
from swarmlet.model.specs import Availability, HealthConfig, RestartPolicy

from tests.fakes.deployers import current_node
from tests.fakes.world import World, a_network, a_service, result_of

PROCESS = ContainerStatus("c", pid=7)


def node(ident, **fields):
    older = current_node(ident, **fields)
    return replace(older, description=replace(older.description, plugins=(ARCHIVE_PLUGIN,)))


@pytest.fixture
def world():
    world = World()
    world.nodes(node("a"), node("b"))
    world.networks(a_network("net"))
    world.fates = {"slow:1": TaskState.STARTING, "slow:2": TaskState.STARTING}
    return world


def web(image="app:1", label=OPTIONAL, check=None, **how):
    service = a_service(replicas=1, image=image, networks=("id-net",), **how)
    template = service.spec.task_template
    container = replace(template.container, labels={label.name: "true"}, healthcheck=check)
    template = replace(template, container_spec=container)
    return replace(service, spec=replace(service.spec, task_template=template))


def only_task(world):
    (task,) = (task for task in world.wanted() if task.is_active)
    return task


def turn_unhealthy(world):
    task = only_task(world)
    details = {"unready": "it is unhealthy", "cause": TaskCause.UNHEALTHY, "container": PROCESS}
    world.report(task.id, task.status.state, failed_check="exit 1", **details)
    return task


def pass_minutes(world, minutes):
    for _ in range(minutes):
        world.pass_time(60)
        world.run()


def problems(world):
    return result_of(service_problems(world.store, world.found(), world.now))


# --- optional readiness -------------------------------------------------------------------------


def test_a_node_of_an_older_release_gets_no_task_with_optional_readiness():
    world = World()
    world.nodes(current_node("old"))
    world.networks(a_network("net"))
    world.service(web())
    world.run()
    assert "swarmlet is too old" in only_task(world).status.err


@pytest.mark.parametrize(
    ("status", "desired", "fills_in"),
    [
        ({"state": TaskState.READY}, TaskState.RUNNING, False),
        ({"state": TaskState.STARTING}, TaskState.RUNNING, True),
        ({"unready": "unhealthy"}, TaskState.RUNNING, True),
        ({"halted": True}, TaskState.RUNNING, False),
        ({}, TaskState.RUNNING, False),
        ({}, TaskState.SHUTDOWN, False),
    ],
)
def test_an_unready_task_may_take_clients_while_it_has_a_process_and_is_not_told_to_stop(
    world, status, desired, fills_in
):
    world.service(web())
    world.run()
    task = only_task(world)
    changed = replace(task, status=replace(task.status, **status), desired=desired)
    assert forwarding.task_record(world.store, changed).fills_in is fills_in


def test_with_optional_readiness_an_update_never_times_out_on_an_unhealthy_task(world):
    world.service(web())
    world.run()
    world.update(web("slow:1"))
    world.run()
    task = turn_unhealthy(world)
    pass_minutes(world, 30)
    assert (only_task(world).id, only_task(world).late_at) == (task.id, 0)
    assert world.found().is_updating
    assert [problem.headline for problem in problems(world)] == ["name-web is unhealthy"]


def test_the_old_version_does_not_return_after_the_new_one_had_a_process(world):
    """The new one may have migrated the database of another service."""
    world.service(web())
    world.run()
    world.update(web("slow:1"))
    world.run()
    world.report(only_task(world).id, TaskState.FAILED, container=ContainerStatus("c", 0, 1))
    pass_minutes(world, 1)
    assert world.found().is_paused
    assert only_task(world).spec.container.image == "slow:1"


def test_a_corrected_service_is_not_called_unhealthy_for_its_old_task(world):
    def causes():
        health = result_of(evaluate_health(world.store, world.found()))
        return [check.cause for check in health.failing_checks]

    world.service(web("slow:1"))
    world.run()
    turn_unhealthy(world)
    assert causes() == [SlotProblemCause.UNHEALTHY]
    world.update(web("slow:2"))
    assert causes() == [SlotProblemCause.CHECK_FAILS]


# --- restarts after the first run ---------------------------------------------------------------


@pytest.fixture(params=[0, 5], ids=["no history", "history"])
def started(world, request):
    world.history_limit(request.param)
    world.service(web(label=RESTART_LATER, restart=RestartPolicy(condition="none")))
    world.run()
    return world


def comes_back(world, state=TaskState.FAILED, **details):
    world.report(only_task(world).id, state, **details)
    world.run()
    pass_minutes(world, 1)
    return bool(world.running())


def drain(world, node_id):
    world.nodes(node(node_id, availability=Availability.DRAIN))
    pass_minutes(world, 1)


def test_a_task_that_fails_in_its_first_run_is_not_restarted_and_is_listed_as_a_problem(started):
    assert not comes_back(started, err="exit 1")
    assert "is down" in problems(started)[0].headline


def test_a_completed_task_is_no_problem_and_is_not_run_again_by_a_drain(started):
    home = only_task(started).node_id
    assert not comes_back(started, TaskState.COMPLETE)
    drain(started, home)
    assert not started.running()
    assert not problems(started)


def test_a_task_that_exits_after_a_manual_stop_is_not_restarted_and_is_listed_as_a_problem(started):
    assert not comes_back(started, TaskState.COMPLETE, stopped_by_hand=True)
    assert problems(started)


def test_after_a_reboot_a_task_is_restarted_until_its_database_is_up(started):
    assert comes_back(started, cause=TaskCause.FAILED_AFTER_BOOT)
    assert all(comes_back(started) for _ in range(8))


def test_a_task_that_a_drain_has_moved_is_restarted_after_a_failure(started):
    drain(started, only_task(started).node_id)
    assert comes_back(started)
    assert not comes_back(started, TaskState.COMPLETE)


@pytest.mark.parametrize(
    ("image", "test", "is_restarted"),
    [
        ("app:1", ("CMD", "ping"), True),
        ("slow:1", ("CMD", "ping"), False),
        ("app:1", ("NONE",), False),
        ("app:1", (), False),
    ],
)
def test_a_task_that_has_passed_its_health_check_is_restarted(world, image, test, is_restarted):
    never = RestartPolicy(condition="none")
    world.service(web(image, RESTART_LATER, HealthConfig(test=test), restart=never))
    world.run()
    comes_back(world)
    assert any(task.is_active for task in world.wanted()) is is_restarted


def test_a_task_that_fails_after_running_for_an_hour_is_restarted(started):
    started.pass_time(3600)
    assert comes_back(started)
