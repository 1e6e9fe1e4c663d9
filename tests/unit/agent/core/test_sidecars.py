"""A sidecar runs only inside the live network namespace of its main task."""

import pytest
from msgspec.structs import replace
from swarmlet.agent.core.lifecycle import LifecycleStep, ObservedTask, TaskAction
from swarmlet.agent.core.sidecars import MainTask, main_step, sidecar_step
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container, HealthCheck
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.sidecars import KIND, START
from swarmlet.model.specs import ContainerSpec, DnsConfig, TaskSpec
from swarmlet.rpc.core.messages import Assignment

CHECK = HealthCheck(command=("true",), interval=1, timeout=1, retries=6, start_period=0)
STARTED_AT = 100


def assignment(name, desired=TaskState.RUNNING, labels=None, **container):
    return Assignment(
        task_id=name,
        service_id=name,
        service_name=name,
        slot=1,
        node_id="n",
        spec=TaskSpec(container_spec=ContainerSpec(image="x", **container)),
        desired=desired,
        state=TaskState.ASSIGNED,
        service_labels=labels or {},
        main_task="" if name == "main" else "main",
    )


def main(*, caps=(), desired=TaskState.RUNNING, halted=False, **fields):
    fields = {"state": "running", "started_at": STARTED_AT, "check": CHECK} | fields
    observed = ObservedTask(container=Container(id="m", task_id="main", **fields))
    return MainTask(assignment("main", desired, capability_add=caps), observed, halted)


def step(main_task, state, *, labels=None, joined=STARTED_AT, **fields):
    container = Container(id="s", task_id="app", state=state, started_at=STARTED_AT + 1, **fields)
    reached = TaskState.READY if state == "created" else TaskState.RUNNING
    status = TaskStatus(state=reached, at=0, container=container.status)
    observed = ObservedTask(status=status, container=container)
    return sidecar_step(assignment("app", labels=labels), observed, main_task, joined, 0)


@pytest.mark.parametrize(
    ("main_task", "condition", "starts"),
    [
        (main(), "", True),
        (main(health="healthy", caps=("NET_ADMIN",)), "", True),
        (None, "", False),
        (main(state="created"), "started", False),
        (main(halted=True), "", False),
        (main(desired=TaskState.SHUTDOWN), "", False),
        (main(health="unhealthy"), "started", False),
        (main(health="starting", failing_streak=2), "", False),
        (main(health="starting", failing_streak=3), "", True),
        (main(health="starting", failing_streak=5), "healthy", False),
        (main(health="starting", failing_streak=5, caps=("CAP_NET_ADMIN",)), "", False),
        (main(health="starting", caps=("NET_ADMIN",)), "started", True),
    ],
)
@pytest.mark.parametrize("state", ["created", "exited"])
def test_a_sidecar_starts_only_when_its_main_task_meets_the_start_condition(
    main_task, condition, starts, state
):
    labels = {START.name: condition} if condition else {}
    decided = step(main_task, state, labels=labels, joined=1)
    assert decided.action is (TaskAction.START if starts else TaskAction.WAIT)
    assert decided.status is None or not decided.status.state.ended


@pytest.mark.parametrize(
    ("main_task", "joined"),
    [
        (None, STARTED_AT),
        (main(state="exited"), STARTED_AT),
        (main(halted=True), STARTED_AT),
        (main(health="unhealthy"), STARTED_AT),
        (main(started_at=STARTED_AT - 50), STARTED_AT),  # restarted, with a clock that went back
        (main(started_at=STARTED_AT + 50), 0),
    ],
)
def test_sidecar_that_lost_its_namespace_stops_and_is_reported_as_halted(main_task, joined):
    decided = step(main_task, "running", joined=joined)
    assert (decided.action, decided.status.halted) == (TaskAction.STOP, True)


def test_sidecar_keeps_running_or_fails_like_any_task_while_its_main_task_lives():
    assert step(main(), "running") == LifecycleStep(TaskAction.WAIT)
    assert step(main(), "exited", exit_code=1).status.state is TaskState.FAILED


@pytest.mark.parametrize(
    ("main_task", "action"),
    [
        (main(desired=TaskState.SHUTDOWN), TaskAction.WAIT),
        (main(health="unhealthy"), TaskAction.WAIT),
        (main(desired=TaskState.SHUTDOWN, state="exited"), TaskAction.STOP),
        (main(halted=True), TaskAction.STOP),
    ],
)
def test_companion_runs_until_its_main_container_has_ended(main_task, action):
    assert step(main_task, "running", labels={KIND.name: "companion"}).action is action


def test_companion_starts_before_its_main_task_is_healthy_unless_that_may_be_a_vpn():
    labels = {KIND.name: "companion"}
    assert step(main(health="starting"), "created", labels=labels).action is TaskAction.START
    vpn = main(health="starting", caps=("NET_ADMIN",))
    assert step(vpn, "created", labels=labels).action is TaskAction.WAIT


def test_main_task_stops_and_is_removed_after_its_sidecars():
    def action(wanted, **sidecars):
        return main_step(LifecycleStep(wanted), **sidecars).action

    assert action(TaskAction.STOP, sidecars_run=True, sidecars_exist=True) is TaskAction.WAIT
    assert action(TaskAction.STOP, sidecars_run=False, sidecars_exist=True) is TaskAction.STOP
    assert action(TaskAction.REMOVE, sidecars_run=False, sidecars_exist=True) is TaskAction.WAIT


def test_node_without_managers_sends_no_connections_to_a_group_that_lost_a_member():
    handles, status = TaskHandles(), TaskStatus(state=TaskState.RUNNING, at=0)
    sidecar = TaskHandle(assignment("app"), ObservedTask(status=status))
    handles.add(sidecar)
    sidecar.has_served = True
    assert not handles.out_of_service()
    sidecar.halted = True
    assert "main" in handles.out_of_service()
    sidecar.task = replace(sidecar.task, desired=TaskState.SHUTDOWN)
    assert "main" not in handles.out_of_service()


def test_create_body_of_a_sidecar_has_nothing_that_engines_refuse():
    dns = DnsConfig(nameservers=("10.0.0.9",), search=("x",))
    task = assignment("app", hostname="h", hosts=("10.0.0.1 a",), dns_config=dns)
    body = convert.in_namespace_of(convert.create_body(task), "m")
    assert "Hostname" not in body
    assert body["HostConfig"] == {
        "RestartPolicy": {"Name": "no"},
        "OomScoreAdj": 500,
        "NetworkMode": "container:m",
    }
