"""When a service counts as converged or as failed, and what a wait prints meanwhile."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.cli.app import App
from swarmlet.cli.service import convergence
from swarmlet.cli.service.convergence import ServiceProgress, TaskProblem
from swarmlet.cli.service.progress import render_progress
from swarmlet.cli.service.wait import PlainProgress
from swarmlet.cli.service.why import explanation_lines
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.objects import TaskState
from swarmlet.model.service_health import HealthReport

from tests.fakes import swarm
from tests.unit.cli.service.progress import NODES, progress_of

WEB = swarm.service("web")


def test_all_replicas_running_is_converged():
    web = swarm.service("web", replicas=2)
    progress = progress_of(web, [swarm.task(web, 1), swarm.task(web, 2)])
    assert progress.converged
    assert progress.line == "2/2  running"


def test_replicas_without_a_task_are_shown_as_waiting():
    web = swarm.service("web", replicas=3)
    progress = progress_of(web, [swarm.task(web, 1), swarm.task(web, 2, "preparing")])
    assert not progress.converged
    assert progress.line == "1/3  1 preparing · 1 waiting"


def test_no_replicas_is_converged_without_tasks():
    assert progress_of(swarm.service("web", replicas=0), []).converged


def test_global_service_desires_one_task_per_node():
    agent = swarm.service("agent", replicas=None)
    tasks = [swarm.task(agent, 0, host="mgr-1"), swarm.task(agent, 0, "starting", host="wrk-1")]
    assert progress_of(agent, tasks).line == "1/2  1 starting"


def test_a_global_service_that_fails_everywhere_is_not_converged():
    """Between two attempts a node has no task, but only a drained node needs none."""
    agent = swarm.service("agent", replicas=None)
    tasks = [
        swarm.task(agent, 0, host="mgr-1"),
        swarm.task(agent, 0, "rejected", desired="shutdown", err="no such path"),
    ]
    assert progress_of(agent, tasks).line == "1/2  1 waiting"
    assert not progress_of(agent, tasks[1:]).converged
    drained = swarm.node("wrk-1", Availability="drain")
    assert progress_of(agent, tasks, NODES | {drained["ID"]: drained}).converged


def test_a_task_on_a_node_that_is_down_does_not_count():
    web = swarm.service("web")
    down = swarm.node("wrk-1", state="down")
    assert progress_of(web, [swarm.task(web, 1)], {down["ID"]: down}).running == 0


def test_a_pending_task_tells_the_schedulers_reason():
    web = swarm.service("web")
    why = "no suitable node (insufficient resources on 2 nodes)"
    [problem] = progress_of(web, [swarm.task(web, 1, "pending", host="", err=why)]).problems
    assert str(problem) == f"web.1: {why}"


def test_repeated_failures_of_a_slot_are_counted():
    web = swarm.service("web")
    tasks = [
        swarm.task(web, 1, "failed", err="exit 1", age=30, desired="shutdown", number=1),
        swarm.task(web, 1, "failed", err="exit 2", age=10, desired="shutdown", number=2),
        swarm.task(web, 1, "starting", age=1, number=3),
    ]
    [problem] = progress_of(web, tasks).problems
    assert str(problem) == "web.1 on wrk-1: exit 2 (2 times)"


@pytest.mark.parametrize(
    ("condition", "state", "failed"),
    [("none", "failed", True), ("none", "complete", False), ("on-failure", "complete", False)],
)
def test_waiting_for_a_service_ends_when_its_task_exits_and_is_not_restarted(
    condition, state, *, failed
):
    """Docker's client waits forever in this case."""
    template = {"ContainerSpec": {}, "RestartPolicy": {"Condition": condition}}
    once = swarm.service("once", TaskTemplate=template)
    progress = progress_of(once, [swarm.task(once, 1, state, desired="shutdown")])
    assert bool(progress.failed) is failed
    assert progress.converged is not failed


def test_failure_of_the_last_restart_attempt_ends_the_wait():
    policy = {"Condition": "any", "MaxAttempts": 2, "Delay": 1_000_000_000}
    web = swarm.service("web", TaskTemplate={"ContainerSpec": {}, "RestartPolicy": policy})
    attempts = [swarm.task(web, 1, "failed", desired="shutdown", number=n) for n in range(3)]
    assert "will not be started again" in progress_of(web, attempts).failed
    assert not progress_of(web, attempts[:2]).failed


def test_failed_task_of_a_replica_removed_by_scaling_down_is_ignored():
    template = {"ContainerSpec": {}, "RestartPolicy": {"Condition": "none"}}
    web = swarm.service("web", replicas=1, TaskTemplate=template)
    tasks = [swarm.task(web, 1), swarm.task(web, 2, "failed", desired="shutdown")]
    assert progress_of(web, tasks).converged


@pytest.mark.parametrize(
    ("state", "message", "failed", "updating"),
    [
        ("updating", "", "", True),
        ("completed", "", "", False),
        ("paused", "task x failed", "the update was paused: task x failed", False),
        ("rollback_started", "", "", True),
        ("rollback_completed", "rollback completed", "", False),
    ],
)
def test_update_state_decides_whether_a_service_is_updating_or_failed(
    state, message, failed, *, updating
):
    web = swarm.service("web") | {"UpdateStatus": {"State": state, "Message": message}}
    progress = progress_of(web, [swarm.task(web, 1)])
    assert (progress.failed, progress.updating) == (failed, updating)


def test_rollback_counts_as_automatic_if_the_service_has_no_previous_spec():
    web = swarm.service("web") | {"UpdateStatus": {"State": "rollback_completed"}}
    assert progress_of(web, [swarm.task(web, 1)]).rolled_back == "the update was rolled back"
    assert not progress_of(web | {"PreviousSpec": web["Spec"]}, [swarm.task(web, 1)]).rolled_back


@pytest.mark.parametrize(
    ("health", "message", "shown"),
    [
        ({"ReleaseAborted": True}, "update rolled back in step 1", "rolled back in step 1"),
        ({"ReleaseAborted": False}, "update rolled back in step 1", "rolled back"),
        ({}, "update rolled back in step 1", "rolled back in step 1"),  # swarmlet 0.2
        ({}, "rollback completed", "rolled back"),
    ],
)
def test_older_managers_rollback_names_the_step_only_for_an_aborted_release(health, message, shown):
    web = swarm.health(swarm.service("web"), "running", RolledBackByItself=True, **health)
    web["UpdateStatus"] = {"State": "rollback_completed", "Message": message}
    assert (
        convergence.parse_progress(decode(web, ApiService)).rolled_back == f"the update was {shown}"
    )


_STATES = st.sampled_from([state.api_name for state in TaskState])


@given(
    st.integers(0, 5),
    st.lists(st.tuples(st.integers(1, 5), _STATES, _STATES, st.integers(0, 3)), max_size=12),
)
def test_running_count_never_exceeds_the_number_of_slots(replicas, states):
    web = swarm.service("web", replicas=replicas)
    tasks = [
        swarm.task(web, slot, state, desired=desired, number=n)
        for slot, state, desired, n in states
    ]
    progress = progress_of(web, tasks)
    assert 0 <= progress.running <= len({slot for slot, *_ in states})
    if progress.converged:
        assert progress.running == replicas


def test_flapping_service_prints_few_lines_to_a_pipe(capsys):
    lines = PlainProgress(App())
    for _ in range(64):
        lines.show(
            [ServiceProgress("web", 1, 0, HealthReport(other_tasks={"starting": 1}))],
            stable_in=None,
        )
        lines.show([ServiceProgress("web", 1, 1, HealthReport(converged=True))], stable_in=5.0)
    printed = capsys.readouterr().err.splitlines()
    assert len(printed) == 3 * 7  # the first, the second, the fourth … and the 64th time
    assert printed[:3] == [
        "service web: 0/1  1 starting",
        "service web: 1/1  running",
        "checking for 5 s that the tasks keep running",
    ]
    assert printed[-2] == "service web: 1/1  running (64 times)"


def test_the_live_view_draws_bars_and_reasons():
    web = swarm.service("[red]web", replicas=4)
    tasks = [swarm.task(web, 1), swarm.task(web, 2, "pending", host="", err="no node")]
    text = render_progress([progress_of(web, tasks)], stable_in=None, height=24).plain
    assert text.splitlines() == [
        "service [red]web  █████░░░░░░░░░░░░░░░ 1/4  1 pending · 2 waiting",
        "  [red]web.2: no node",
    ]


def test_why_counts_tasks_with_the_same_problem_and_hides_no_other():
    problems = [TaskProblem(f"web.{slot}", "", "no room") for slot in range(1, 26)]
    problems.append(TaskProblem("web.26", "w1", "no image"))
    lines = explanation_lines(
        ServiceProgress("web", 26, 0, problems=problems), decode(WEB, ApiService)
    )
    assert lines[20:] == ["  web.20: no room", "  web.26 on w1: no image", "  and 5 more: no room"]


def test_the_live_view_fits_the_screen():
    services = [
        ServiceProgress(f"s{i}", 1, i % 2, HealthReport(converged=bool(i % 2))) for i in range(100)
    ]
    assert len(render_progress(services, stable_in=3.0, height=24).plain.splitlines()) <= 24


def test_task_that_keeps_exiting_with_0_is_reported_as_a_problem():
    ended = [swarm.task(WEB, 1, "complete", desired="shutdown", number=n) for n in (1, 2)]
    [problem] = progress_of(WEB, [*ended, swarm.task(WEB, 1, "ready", age=1)]).problems
    assert str(problem) == "web.1 on wrk-1: ended with exit code 0, and is started again (2 times)"
