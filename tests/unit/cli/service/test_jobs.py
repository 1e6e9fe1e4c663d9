"""The progress of jobs, mistakes in their options, and their history from other releases."""

import pytest
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.unit.cli.service.progress import progress_of


def a_job(total: int | None = 3, at_a_time: int = 2, **template: Json) -> Json:
    """A job as the API shows it; ``total`` None makes it global."""
    counts = {"MaxConcurrent": at_a_time, "TotalCompletions": total}
    mode = {"GlobalJob": {}} if total is None else {"ReplicatedJob": counts}
    template = {"ContainerSpec": {"Image": "sums"}, **template}
    job = swarm.service("sums", Mode=mode, TaskTemplate=template)
    return {**job, "JobStatus": {"JobIteration": {}, "LastExecution": swarm.ago(9)}}


def a_task(job: Json, slot: int, state: str, **how: Json) -> Json:
    """A task of a job. Slots count from 0, and the API omits slot 0."""
    task = swarm.task(job, slot, state, **{"desired": "complete", **how})
    return task if slot else {key: value for key, value in task.items() if key != "Slot"}


@pytest.mark.parametrize("mode", ["replicated", "global", "global-job"])
def test_max_concurrent_is_refused_except_for_replicated_jobs(api, cli, mode):
    result = cli("service", "create", "--mode", mode, "--max-concurrent=2", "sums")
    assert result.status == 2
    assert "--mode replicated-job" in result.err
    assert not api.sent("POST /services/create")


# --- progress -----------------------------------------------------------------------------------


def job_progress(job: Json, *tasks: Json) -> ServiceProgress:
    return progress_of(job, list(tasks))


def test_retries_of_a_job_task_on_different_nodes_count_as_one_replica():
    """This also holds for slot 0, which the API omits."""
    job = a_job(total=1)
    failed = a_task(job, 0, "failed", host="mgr-1", desired="shutdown", err="exit 1", age=9)
    once = job_progress(job, failed, a_task(job, 0, "running", number=1))
    assert (once.line, [str(t) for t in once.problems]) == (
        "0/1  1 running",
        ["sums.0 on mgr-1: exit 1"],
    )
    assert job_progress(job, failed, a_task(job, 0, "complete", number=1)).converged


def test_job_has_not_failed_while_a_failed_task_has_retries_left():
    """The wait may be long, because other slots can use up the job's concurrency."""
    policy = {"Condition": "on-failure", "MaxAttempts": 2}
    job = a_job(total=2, RestartPolicy=policy)
    failed = [a_task(job, 0, "failed", desired="shutdown", age=99, number=i) for i in range(3)]
    assert not job_progress(job, *failed[:2], a_task(job, 1, "running")).failed
    assert job_progress(job, *failed).failed == "1 of 2 tasks failed and will not be started again"


def test_without_restarts_a_failure_ends_the_wait():
    job = a_job(total=None, RestartPolicy={"Condition": "none"})
    failed = a_task(job, 0, "failed", desired="shutdown")
    done = a_task(job, 0, "complete", host="mgr-1")
    assert (
        job_progress(job, failed, done).failed
        == "1 of 2 tasks failed and will not be started again"
    )
    assert job_progress(job, done).line == "1/1  completed"


@pytest.mark.parametrize(
    ("fields", "details"),
    [
        ({"Message": "it exited with 3", "OnlyExitCode": True}, ""),
        ({"Message": "non-zero exit (3)", "OnlyExitCode": False}, "non-zero exit (3)"),
        ({"Message": "non-zero exit (3)"}, ""),  # swarmlet 0.4
        ({"Message": "no such image"}, "no such image"),
    ],
)
def test_history_hides_a_message_that_only_repeats_the_exit_code(api, cli, fields, details):
    run = {"Number": 1, "State": "failed", "ExitCode": 3, "Times": 1, "Node": "wrk-1", "Log": ""}
    run |= {"DueAt": swarm.ago(9), "StartedAt": swarm.ago(9), "Duration": None}
    job = {"ID": "j", "Schedule": "@daily", "Zone": "UTC", "State": "scheduled"}
    api.on("GET /swarmlet/jobs/sums", job | {"Runs": [run | fields]})
    assert cli("job", "history", "--format={{.Details}}", "sums").out == f"{details}\n"
