"""When a process counts as serving, and what its task reports."""

import pytest
from msgspec.structs import replace
from swarmlet.agent.core.lifecycle import ObservedTask, TaskAction, next_step
from swarmlet.agent.core.serving import LEARNED_WAIT, QUIET_START, OpenPorts, Serving, ServingJudge
from swarmlet.engine.core.convert import Container, parse_container
from swarmlet.model.objects import TaskCause, TaskState, TaskStatus
from swarmlet.model.serving import ServingRule
from swarmlet.runtime.clock import SECOND

from tests.rig import task

CONTAINER = Container(
    id="c", task_id="t", state="running", pid=7, exposed=frozenset({9000}), shows_ports=True
)
RULE = ServingRule(declared=(80,), inherited=(80,))
RUNNING = TaskStatus(state=TaskState.RUNNING, at=1, container=CONTAINER.status, listens=(80,))
DEAF = "it does not listen at port 80"
LATER = QUIET_START


def look(judge, *ports, rule=RULE, runs=False, now=LATER, local=()):
    judge.see_ports(rule, OpenPorts(frozenset(ports), frozenset(local)), now, runs=runs)
    return judge.verdict(now)


def new_judge(status=None, *, has_check=False):
    return ServingJudge(CONTAINER, status, has_check=has_check)


@pytest.mark.parametrize(
    ("rule", "unready"),
    [
        (ServingRule(declared=(80,)), ""),
        (ServingRule(inherited=(80,)), ""),
        (replace(RULE, listen=False), ""),
        (RULE, DEAF),
        (ServingRule(routed=(80,), declared=(80,)), DEAF),
        (replace(RULE, inherited=(80, 9000)), "it does not listen at ports 80, 9000"),
    ],
)
def test_a_task_must_listen_at_routed_ports_and_at_declared_ports_of_its_predecessor(rule, unready):
    assert look(new_judge(), rule=rule).unready == unready


@pytest.mark.parametrize(
    ("rule", "ports", "unready"),
    [
        (ServingRule(declared=(81,), inherited=(81, 9000)), [81], ""),
        (ServingRule(declared=(80, 81), inherited=(80, 81)), [81], ""),
        (ServingRule(inherited=(9000,)), [1234], ""),
        (RULE, [1234, 9000], DEAF),
        (ServingRule(routed=(80,), declared=(80, 81), inherited=(81,)), [81], DEAF),
    ],
)
def test_a_task_listening_at_its_declared_port_does_not_wait_for_ports_of_earlier_tasks(
    rule, ports, unready
):
    assert look(new_judge(), *ports, rule=rule).unready == unready


def test_while_another_task_serves_a_new_one_waits_a_limited_time_for_the_images_ports():
    judge, rule = new_judge(), replace(RULE, inherited=(80, 9000), has_stand_in=True)
    assert look(judge, rule=rule, now=50).unready
    assert look(judge, 80, rule=rule, now=100).unready == "it does not listen at port 9000"
    assert look(judge, 80, rule=rule, now=100 + LEARNED_WAIT) == Serving((80,))


def test_a_task_must_open_all_declared_ports_as_long_as_another_task_serves():
    judge = new_judge()
    rule = ServingRule(declared=(80, 81), inherited=(80, 81), has_stand_in=True)
    for now in (LATER, 200):
        assert look(judge, 81, rule=rule, now=now).unready == DEAF
    assert look(judge, 81, rule=replace(rule, has_stand_in=False), now=201) == Serving((81,))


def test_a_running_task_that_closes_one_of_two_ports_keeps_the_clients_of_the_other():
    judge = new_judge(replace(RUNNING, listens=(80, 9000)))
    rule = replace(RULE, inherited=(80, 9000), has_stand_in=True)
    assert [look(judge, 80, rule=rule, runs=True).unready for _ in range(2)] == ["", ""]


def test_a_task_that_does_not_listen_counts_as_a_standby_while_another_replica_listens():
    judge, rule = new_judge(), replace(RULE, standby_ports=(80,), standby_after=10 * SECOND)
    standby = Serving((), stands_by=True)
    assert look(judge, rule=rule, now=9).unready == DEAF
    assert look(judge, rule=rule, now=10) == standby
    status = next_step(task(), ObservedTask(container=CONTAINER, serving=standby), 2).status
    assert (status.state, status.stands_by) == (TaskState.RUNNING, True)
    judge = new_judge(status)  # its daemon restarts
    assert look(judge, rule=rule, runs=True, now=0) == standby
    assert look(judge, runs=True).unready == DEAF  # nobody listens
    assert look(judge, 80, runs=True) == Serving((80,))


def test_a_starting_task_reports_nothing_at_first_and_then_only_its_declared_ports():
    judge = new_judge()
    assert look(judge, now=0) is None
    assert look(judge, 80, 1234, now=0) == Serving((80,))


def test_a_loopback_listener_leaves_a_task_unready_with_advice_to_listen_on_all_addresses():
    assert "let it listen at 0.0.0.0" in look(new_judge(), local=(80,)).unready


def test_a_process_that_ends_before_its_ports_are_read_is_not_taken_for_serving():
    judge = new_judge()
    judge.see_ports(RULE, None, 0, runs=False)
    assert judge.verdict(0) is None
    assert judge.verdict(LATER) == Serving()  # it lives on, so this node cannot see its ports


def test_a_running_task_is_unready_when_its_port_is_found_closed_twice():
    judge = new_judge(RUNNING)
    assert look(judge, runs=True, now=0) == Serving((80,))
    assert look(judge, runs=True, now=0) == Serving((80,), DEAF)
    assert look(judge, 80, runs=True) == Serving((80,))


def test_a_new_process_of_a_running_task_must_listen_anew():
    assert look(new_judge(replace(RUNNING, halted=True)), runs=True).unready == DEAF


def test_two_failed_checks_make_a_task_unready_and_its_reason_is_seldom_updated():
    judge, reasons = new_judge(RUNNING, has_check=True), []
    for now in range(600):
        judge.see_check(f"failure {now}", now)
        reasons.append(judge.verdict(now).unready)
    assert reasons[:2] == ["", "failure 1"]
    assert 3 < len(set(reasons)) < 10
    judge.see_check("", 600)
    assert not judge.verdict(600).unready


def test_a_timeout_of_the_check_is_reported_at_once_although_other_reasons_are_throttled():
    judge = new_judge(RUNNING, has_check=True)
    for now in range(200):
        judge.see_check("no leader", now)
    assert judge.verdict(200).cause is TaskCause.UNREADY
    judge.see_check("it hangs", 201, timed_out=True)
    assert judge.verdict(201).cause is TaskCause.CHECK_TIMED_OUT
    judge.see_check("no leader", 202)
    judge.see_check("no leader", 203)
    assert judge.verdict(203).cause is TaskCause.UNREADY


def test_a_check_that_alternately_fails_and_times_out_does_not_change_the_report():
    judge, verdicts = new_judge(RUNNING, has_check=True), set()
    judge.see_check("no leader", 0)
    for now in range(1, 600):
        is_timeout = now % 2 == 1
        judge.see_check("it hangs" if is_timeout else "no leader", now, timed_out=is_timeout)
        verdicts.add(judge.verdict(now))
    assert verdicts == {Serving((80,), "it hangs", timed_out=True)}


def test_a_failing_check_that_begins_to_time_out_is_reported_once_despite_the_same_text():
    assignment = replace(task(), state=TaskState.RUNNING)
    status = replace(RUNNING, unready="slow", cause=TaskCause.UNREADY)
    hung = Serving((80,), "slow", timed_out=True)
    observed = ObservedTask(container=CONTAINER, status=status, serving=hung)
    status = next_step(assignment, observed, 2).status
    assert status.cause is TaskCause.CHECK_TIMED_OUT
    assert next_step(assignment, replace(observed, status=status), 3).status is None
    assert next_step(assignment, replace(observed, serving=Serving((80,))), 3).status.cause is None


@pytest.mark.parametrize(
    ("details", "cause"),
    [
        ({}, TaskCause.EXIT_CODE),
        ({"oom_killed": True}, TaskCause.FAILED),
        ({"error": "the runtime failed"}, TaskCause.FAILED),
        ({"health": "unhealthy"}, TaskCause.FAILED),
    ],
)
def test_a_failure_is_classed_as_a_plain_exit_only_if_the_engine_reports_just_an_exit_code(
    details, cause
):
    container = replace(CONTAINER, state="exited", exit_code=3, **details)
    observed = ObservedTask(container=container, status=RUNNING)
    assert next_step(task(), observed, 2).status.cause is cause


@pytest.mark.parametrize("was_resumed", [True, False])
def test_a_failure_says_whether_its_process_was_started_after_a_boot(was_resumed):
    container = replace(CONTAINER, state="exited", exit_code=3)
    observed = ObservedTask(container=container, status=RUNNING, was_resumed=was_resumed)
    assert next_step(task(), observed, 2).status.was_resumed is was_resumed


@pytest.mark.parametrize(
    ("host", "shows"),
    [
        ({"Runtime": "runc"}, True),
        ({"Runtime": "io.containerd.runc.v2"}, True),
        ({"Runtime": "oci"}, True),
        ({"Runtime": "runsc"}, False),
        ({"Runtime": "runc", "NetworkMode": "host"}, False),
    ],
)
def test_ports_are_unknown_in_a_sandbox_and_in_the_network_of_the_host(host, shows):
    config = {"ExposedPorts": {"80/tcp": {}, "53/udp": {}}}
    container = parse_container({"Id": "c", "Config": config, "HostConfig": host})
    assert (container.shows_ports, container.exposed) == (shows, {80})


@pytest.mark.parametrize(
    ("before", "serving", "after"),
    [
        (None, Serving(is_pending=True), (TaskState.STARTING, "", None)),
        (None, Serving((80,), DEAF), (TaskState.STARTING, DEAF, None)),
        (None, Serving((80,)), (TaskState.RUNNING, "", (80,))),
        (RUNNING, Serving((80,), DEAF), (TaskState.RUNNING, DEAF, (80,))),
        (RUNNING, Serving((80,)), None),
        (replace(RUNNING, halted=True), Serving(is_pending=True), None),
    ],
)
def test_a_task_starts_until_it_serves_and_is_never_stopped_for_being_unready(
    before, serving, after
):
    step = next_step(task(), ObservedTask(status=before, container=CONTAINER, serving=serving), 2)
    status = step.status
    assert step.action is TaskAction.WAIT
    assert (status and (status.state, status.unready, status.listens)) == after


# --- optional readiness -------------------------------------------------------------------------


def labelled(name, **fields):
    spec = task().spec
    container = replace(spec.container, labels={name: "true"})
    return replace(task(), spec=replace(spec, container_spec=container, **fields))


OPTIONAL = labelled("swarmlet.ready.optional")
UNHEALTHY = replace(CONTAINER, health="unhealthy")


@pytest.mark.parametrize(
    ("before", "state"), [(None, TaskState.STARTING), (RUNNING, TaskState.RUNNING)]
)
def test_an_unhealthy_task_runs_on_and_serves_once_it_is_healthy(before, state):
    observed = ObservedTask(container=UNHEALTHY, status=before)
    assert next_step(task(), observed, 2).action is TaskAction.STOP
    step = next_step(OPTIONAL, observed, 2)
    assert (step.action, step.status.state) == (TaskAction.WAIT, state)
    assert step.status.cause is TaskCause.UNHEALTHY
    observed = replace(observed, status=step.status)
    assert next_step(OPTIONAL, observed, 3).status is None
    healthy = replace(observed, container=replace(CONTAINER, health="healthy"))
    status = next_step(OPTIONAL, healthy, 4).status
    assert (status.state, status.unready, status.cause) == (TaskState.RUNNING, "", None)


def test_with_optional_readiness_an_unhealthy_tasks_exit_is_treated_like_any_other_exit():
    observed = ObservedTask(container=replace(UNHEALTHY, state="exited"), status=RUNNING)
    assert next_step(OPTIONAL, observed, 2).status.state is TaskState.COMPLETE
    assert next_step(OPTIONAL, replace(observed, host_ended=True), 2).action is TaskAction.START


def test_after_a_reboot_a_task_with_optional_readiness_is_reachable_before_it_is_healthy():
    container = replace(CONTAINER, pid=8, health="starting")
    observed = ObservedTask(container=container, status=replace(RUNNING, halted=True))
    status = next_step(OPTIONAL, observed, 2).status
    assert (status.halted, status.cause) == (False, TaskCause.UNREADY)
    assert next_step(OPTIONAL, replace(observed, status=status), 3).status is None
