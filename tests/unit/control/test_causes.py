"""The leader stores the cause of a status, and decides by it and not by the message."""

import pytest
from msgspec.structs import replace
from swarmlet.api.core import shapes
from swarmlet.control import planned_work
from swarmlet.control.budgets import Gate
from swarmlet.control.liveness import NodeTransition, has_newer_certificate
from swarmlet.model import causes
from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.objects import (
    NodeCause,
    NodeState,
    NodeStatus,
    TaskCause,
    TaskState,
    UpdateCause,
    WaitCause,
)
from swarmlet.model.specs import Placement, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats, fsm
from swarmlet.state.commands import ChangeTasks, SetUpdateStatus, TaskChange, decode, encode

from tests.fakes.placement import PlacementWorld, policy
from tests.fakes.releasing import NEW, Releasing
from tests.fakes.wire import wire
from tests.fakes.world import a_service

MAJORITY = {MIN_AVAILABLE.name: "majority"}
OLDER_TIMEOUT = "readiness check failed: no answer within 5s"


class BesideOlderManager:
    """Writes the log format of swarmlet 0.4, which drops all causes.

    With it, a test is one of wording: it fails if managers of 0.4 could not read a message.
    """

    def do(self, *commands):
        self.store.format = formats.V0_4
        batch = decode(encode(commands, self.now, formats.V0_4))
        return fsm.apply(self.store, batch, self.store.index + 1)


class OlderCluster(BesideOlderManager, PlacementWorld):
    pass


class OlderReleasing(BesideOlderManager, Releasing):
    pass


both_formats = pytest.mark.parametrize("cluster", [PlacementWorld, OlderCluster])


def pending(world, service_id="web"):
    return next(task for task in world.wanted(service_id) if not task.node_id)


def reword_update(world):
    service = world.found()
    status = replace(service.update_status, message="other words")
    world.ok(SetUpdateStatus(id=service.id, expect=service.version, update_status=status))


# --- tasks --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cause", "unready", "is_protected"),
    [
        (TaskCause.CHECK_TIMED_OUT, "it is slow", True),
        (TaskCause.UNREADY, OLDER_TIMEOUT, False),
        # An agent of 0.4 reports no cause.
        (None, OLDER_TIMEOUT, True),
        (None, "readiness check failed: /ready at port 80 gave no answer within 7.5s", True),
        (None, "readiness check failed (exit code 1): no answer within 5s", False),
    ],
)
def test_a_budget_keeps_protecting_an_unready_task_only_if_its_check_times_out(
    cause, unready, is_protected
):
    world = PlacementWorld()
    world.deploy(labels=MAJORITY)
    for task in world.wanted():
        world.report(task.id, TaskState.RUNNING, unready=unready, cause=cause)
    world.pass_time(60)
    assert bool(Gate(world.store, world.now).obstacle(world.wanted()[0])) is is_protected


@both_formats
@pytest.mark.parametrize(
    ("options", "lacks_room"),
    [
        ({"cpus": 8}, True),
        ({"placement": Placement(max_replicas=1)}, True),
        ({"placement": Placement(constraints=("node.labels.disk==ssd",))}, False),
    ],
)
def test_a_task_without_a_node_says_whether_it_lacks_room(cluster, options, lacks_room):
    world = cluster()
    world.deploy(replicas=4, **options)
    status = pending(world).status
    assert causes.lacks_only_node(status)
    assert causes.lacks_room(status) is lacks_room
    world.elect()
    assert not world.schedule().commands


@both_formats
def test_tasks_whose_budget_blocks_their_preemption_are_listed_as_due_to_stop(cluster):
    world = cluster()
    world.deploy(cpus=8, labels=MAJORITY)
    world.deploy("other", labels=MAJORITY)
    world.deploy("big", replicas=2, cpus=8, labels=policy(priority=10))
    world.go_on(seconds=20)
    waiting = pending(world, "big")
    if waiting.status.cause:
        status = replace(waiting.status, err="other words")
        world.ok(ChangeTasks(changes=(TaskChange(id=waiting.id, status=status),)))
    assert not causes.lacks_only_node(world.task(waiting.id).status)
    assert len(planned_work.due_tasks(world.store, world.found("web"))) == 2
    assert not planned_work.due_tasks(world.store, world.found("other"))


# --- nodes --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cause", "is_newer"), [(NodeCause.SILENT, True), (NodeCause.UNHEARD, False)]
)
def test_whether_a_down_node_may_have_a_newer_certificate_depends_on_why_it_is_down(
    cause, is_newer
):
    status = NodeStatus(state=NodeState.DOWN, since=150, cause=cause, message="other words")
    assert has_newer_certificate(status, 100, responsive=False, now=200) is is_newer


@pytest.mark.parametrize(
    ("state", "message", "cause"),
    [
        ("ready", "", None),
        ("ready", "2026-01-02 03:04 UTC: refused a copy of this node at 10.0.0.9", "copied"),
        (
            "ready",
            "the state of this manager differs from that of the other managers",
            "state-differs",
        ),
        ("unknown", "joining", "joining"),
        ("disconnected", "heartbeat late: other nodes are asked whether they hear it", "silent"),
        ("down", "heartbeat failure", "silent"),
        ("down", "heartbeat failure, though other nodes heard it", "heard-by-others"),
        ("down", "not heard since this manager began to lead", "unheard"),
        ("down", "the node shut down", "shut-down"),
    ],
)
def test_the_cause_of_a_node_is_read_from_the_message_of_an_older_release(state, message, cause):
    assert causes.of_node(NodeStatus(state=NodeState(state), message=message)) == cause


@pytest.mark.parametrize("cause", ["silent", "unheard", "heard-by-others", "shut-down"])
def test_older_managers_can_tell_why_a_node_is_down_from_the_text_of_its_status(cause):
    message = NodeTransition("n0", NodeState.DOWN, NodeCause(cause)).message
    assert causes.of_node(NodeStatus(state=NodeState.DOWN, message=message)) == cause


# --- updates ------------------------------------------------------------------------------------


@both_formats
@pytest.mark.parametrize(
    ("action", "state"), [("pause", UpdateState.PAUSED), ("rollback", UpdateState.ROLLBACK_STARTED)]
)
def test_a_failed_update_names_its_task(cluster, action, state):
    world = cluster()
    world.deploy()
    world.update(a_service(image=NEW, update=UpdateConfig(parallelism=1, failure_action=action)))
    world.run()
    failed = next(task for task in world.wanted() if task.spec.container.image == NEW)
    world.report(failed.id, TaskState.FAILED, err="task: non-zero exit (3)")
    world.ok(*world.orchestrate().commands)
    if cluster is PlacementWorld:
        reword_update(world)
    status = world.found().update_status
    assert status.state is state
    assert causes.of_update(status) is UpdateCause.TASK_FAILED
    assert causes.failed_task(status) == failed.id
    assert causes.update_reason(status, "web.1") == "web.1 has failed: non-zero exit (3)"


@both_formats
def test_an_update_whose_task_has_no_node_says_so(cluster):
    world = cluster()
    world.deploy()
    world.update(a_service(image=NEW, cpus=9))
    started = world.found().update_status
    assert causes.update_wait(started) is None
    world.run()
    wait = causes.update_wait(world.found().update_status)
    assert (wait.cause, wait.earlier_message) == (WaitCause.TASK, started.message)


@both_formats
def test_an_update_that_a_disruption_budget_blocks_reports_that_as_its_cause(cluster):
    labels = {MIN_AVAILABLE.name: "3"}
    world = cluster()
    world.deploy(labels=labels)
    world.update(a_service(image=NEW, labels=labels))
    world.run()
    if cluster is PlacementWorld:
        reword_update(world)
    assert causes.update_wait(world.found().update_status).cause is WaitCause.BUDGET
    world.update(a_service(image=NEW))
    world.finish()
    world.pass_time(60)
    world.run()
    assert causes.update_wait(world.found().update_status) is None


@pytest.mark.parametrize("cluster", [Releasing, OlderReleasing])
def test_a_release_that_a_canary_aborts_keeps_its_cause_after_the_rollback(cluster):
    world = cluster().deploy()
    canary = world.task_of(NEW)
    world.report(canary.id, TaskState.FAILED, err="task: non-zero exit (3)")
    status = world.finish()
    assert status.state is UpdateState.ROLLBACK_COMPLETED
    assert causes.of_update(status) is UpdateCause.STEP_FAILED
    assert causes.failed_task(status) == canary.id
    assert canary.id in status.message


@pytest.mark.parametrize("cluster", [Releasing, OlderReleasing])
@pytest.mark.parametrize(("cpus", "is_blocked"), [(1, False), (9, True)])
def test_a_canary_step_counts_as_blocked_if_its_task_lacks_room_but_not_while_it_starts(
    cluster, cpus, is_blocked
):
    world = cluster()
    world.change(image=NEW, cpus=cpus)
    world.settle()
    assert world.found().release.waiting
    assert causes.is_blocked(world.found().release) is is_blocked


# --- the API ------------------------------------------------------------------------------------


def test_the_api_shows_the_causes_beside_the_messages():
    world = PlacementWorld()
    world.deploy()
    world.update(a_service(image=NEW, cpus=9))
    world.run()
    update = wire(shapes.api_service(world.found(), world.store))["UpdateStatus"]
    assert (update["Cause"], update["WaitCause"]) == ("requested", "task")
    assert pending(world).id in update["WaitsFor"]
    assert wire(shapes.api_task(pending(world), world.store))["Status"]["Cause"] == "no-node"

    world.fates["bad"] = TaskState.FAILED
    world.update(a_service(image="bad"))
    status = world.finish()
    update = wire(shapes.api_service(world.found(), world.store))["UpdateStatus"]
    assert update["Cause"] == "task-failed"
    assert world.task(update["FailedTask"]).status.state is TaskState.FAILED
    assert update["Reason"] == causes.update_reason(status)

    node = replace(world.store.node("n0"), status=NodeStatus(cause=NodeCause.SHUT_DOWN))
    assert wire(shapes.api_node(node, None, {}))["Status"]["Cause"] == "shut-down"
