"""A task's state machine, driven to its end from any state against a model of the engine."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.agent.core.lifecycle import (
    ActionFailure,
    LifecycleStep,
    ObservedTask,
    TaskAction,
    next_step,
)
from swarmlet.engine.core.convert import Container
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.specs import ContainerSpec, TaskSpec
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import Instant

from tests.property.commands import DESIRED

OBSERVED = [s for s in TaskState if TaskState.ASSIGNED <= s <= TaskState.REJECTED]
NOW = Instant(1)

#: More steps than any way through the states has.
ENOUGH = 12


def assignment(desired: TaskState, state: TaskState = TaskState.ASSIGNED) -> Assignment:
    return Assignment(
        task_id="t",
        service_id="s",
        service_name="web",
        slot=1,
        node_id="n",
        spec=TaskSpec(container_spec=ContainerSpec(image="i")),
        desired=desired,
        state=state,
    )


containers = st.none() | st.builds(
    Container,
    id=st.just("c"),
    task_id=st.just("t"),
    state=st.sampled_from(["created", "running", "paused", "exited", "dead"]),
    exit_code=st.sampled_from([0, 1, 137, 255]),
    oom_killed=st.booleans(),
    health=st.sampled_from(["", "starting", "healthy", "unhealthy"]),
)
statuses = st.none() | st.builds(TaskStatus, state=st.sampled_from(OBSERVED), at=st.just(NOW))
known = st.builds(
    ObservedTask,
    status=statuses,
    container=containers,
    image_missing=st.booleans(),
    failure=st.none()
    | st.builds(
        ActionFailure,
        action=st.sampled_from([TaskAction.PULL, TaskAction.CREATE, TaskAction.START]),
        message=st.just("refused"),
    ),
    host_ended=st.booleans(),
    hold=st.booleans(),
    slot_busy=st.booleans(),
)
tasks = st.builds(assignment, st.sampled_from(DESIRED), st.sampled_from(OBSERVED))


def engine_does(action: TaskAction, known: ObservedTask) -> ObservedTask:
    """Return the observed task after the engine has carried out an action."""
    match action:
        case TaskAction.PULL:
            return msgspec.structs.replace(known, image_missing=False)
        case TaskAction.CREATE:
            made = Container(id="c", task_id="t", state="created")
            return msgspec.structs.replace(known, container=made)
        case TaskAction.START:
            runs = Container(id="c", task_id="t", state="running", pid=7)
            return msgspec.structs.replace(known, container=runs, host_ended=False)
        case TaskAction.STOP:
            assert known.container is not None
            over = msgspec.structs.replace(known.container, state="exited", exit_code=143)
            return msgspec.structs.replace(known, container=over)
        case TaskAction.REMOVE:
            return msgspec.structs.replace(known, container=None)
        case TaskAction.WAIT:
            return known


def settle(task: Assignment, known: ObservedTask) -> tuple[ObservedTask, list[LifecycleStep]]:
    """Step until nothing more happens; fails when that takes too long."""
    steps: list[LifecycleStep] = []
    for _ in range(ENOUGH):
        decided = next_step(task, known, NOW)
        steps.append(decided)
        if decided.status is not None:
            known = msgspec.structs.replace(known, status=decided.status)
        known = engine_does(decided.action, known)
        if decided == LifecycleStep(TaskAction.WAIT):
            return known, steps
    raise AssertionError(steps)


@given(tasks, known)
def test_statuses_only_move_forward(task, before):
    latest = before.state(task)
    for decided in settle(task, before)[1]:
        if decided.status is not None:
            assert decided.status.state >= latest
            latest = decided.status.state


@given(tasks, known)
def test_a_settled_task_needs_no_further_action(task, before):
    after, _ = settle(task, before)
    assert next_step(task, after, NOW) == LifecycleStep(TaskAction.WAIT)


@given(known, st.booleans())
def test_a_completed_job_task_is_never_started_again(before, host_ended):
    """Not even when its engine stopped, or its host went down, at that time."""
    completed = Container(id="c", task_id="t", state="exited", exit_code=0)
    before = msgspec.structs.replace(
        before, container=completed, host_ended=host_ended, failure=None, status=None
    )
    task = msgspec.structs.replace(assignment(TaskState.RUNNING, TaskState.RUNNING), job=True)
    after, steps = settle(task, before)
    assert after.state(task) is TaskState.COMPLETE
    assert TaskAction.START not in {decided.action for decided in steps}


@given(st.sampled_from(OBSERVED), known)
def test_a_task_with_desired_state_shutdown_ends_from_any_state(state, before):
    after, steps = settle(assignment(TaskState.SHUTDOWN, state), before)
    assert after.state(assignment(TaskState.SHUTDOWN, state)).ended
    assert after.container is None or not after.container.running
    assert not {s.action for s in steps} & {TaskAction.PULL, TaskAction.CREATE, TaskAction.START}


@given(st.sampled_from(OBSERVED), known)
def test_a_task_with_desired_state_remove_leaves_no_container(state, before):
    task = assignment(TaskState.REMOVE, state)
    after, _ = settle(task, before)
    assert after.state(task).ended
    assert after.container is None


@given(st.sampled_from(OBSERVED), known)
def test_a_task_desired_running_ends_up_running_ended_or_awaiting_its_health_check(state, before):
    task = assignment(TaskState.RUNNING, state)
    before = msgspec.structs.replace(before, hold=False, slot_busy=False)
    after, _ = settle(task, before)
    waits = after.container is not None and after.container.health == "starting"
    assert waits or after.state(task) >= TaskState.RUNNING
    if after.state(task).ended:
        assert after.container is None or not after.container.running


@given(known)
def test_a_task_held_at_ready_never_starts(before):
    _, steps = settle(assignment(TaskState.READY), before)
    assert TaskAction.START not in {s.action for s in steps}


@given(tasks, known)
def test_an_agent_waiting_for_a_manager_pulls_creates_and_starts_nothing(task, before):
    before = msgspec.structs.replace(before, hold=True)
    _, steps = settle(task, before)
    assert not {s.action for s in steps} & {TaskAction.PULL, TaskAction.CREATE, TaskAction.START}


@given(known)
def test_a_task_does_not_start_while_another_task_occupies_its_slot(before):
    _, steps = settle(
        assignment(TaskState.RUNNING), msgspec.structs.replace(before, slot_busy=True)
    )
    assert TaskAction.START not in {s.action for s in steps}


@given(tasks, known, st.integers(0, ENOUGH))
def test_a_daemon_restart_at_any_step_does_not_change_a_tasks_outcome(task, before, interrupted):
    """Killed after any step, before or after the engine acted, with its last report unsaved."""
    before = msgspec.structs.replace(before, hold=False, slot_busy=False)
    whole, _ = settle(task, before)
    lost = before
    for _ in range(interrupted):
        decided = next_step(task, lost, NOW)
        lost = engine_does(decided.action, lost)
        if decided.status is not None:
            lost = msgspec.structs.replace(lost, status=decided.status)
    remembered = msgspec.structs.replace(lost, status=before.status)
    resumed, _ = settle(task, remembered)
    assert resumed.state(task).ended == whole.state(task).ended
    if whole.container is not None and whole.container.running:
        assert resumed.container is not None
        assert resumed.container.running
    else:
        assert resumed.container is None or not resumed.container.running


@given(known)
def test_an_ended_task_never_runs_again(before):
    over = msgspec.structs.replace(
        before, status=TaskStatus(state=TaskState.FAILED, at=NOW), hold=False
    )
    after, steps = settle(assignment(TaskState.RUNNING), over)
    assert after.container is None or not after.container.running
    assert all(decided.status is None for decided in steps)
