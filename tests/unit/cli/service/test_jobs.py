"""Jobs on the command line: the requests, the end of the wait, and the lists."""

import pytest
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.unit.cli.service.test_convergence import progress_of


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


@pytest.mark.parametrize(
    ("options", "mode"),
    [
        (["replicated-job"], {"ReplicatedJob": {"TotalCompletions": 1, "MaxConcurrent": 1}}),
        (
            ["replicated-job", "--replicas=5"],
            {"ReplicatedJob": {"TotalCompletions": 5, "MaxConcurrent": 5}},
        ),
        (
            ["replicated-job", "--replicas=5", "--max-concurrent=2"],
            {"ReplicatedJob": {"TotalCompletions": 5, "MaxConcurrent": 2}},
        ),
        (["global-job"], {"GlobalJob": {}}),
    ],
)
def test_a_job_is_created_as_dockers_client_does_it(api, cli, options, mode):
    api.on("POST /services/create", {"ID": "j"})
    cli("service", "create", "-d", "--no-resolve-image", "--mode", *options, "sums")
    assert api.sent("POST /services/create")[0].body["Mode"] == mode


@pytest.mark.parametrize("mode", ["replicated", "global", "global-job"])
def test_max_concurrent_is_refused_except_for_replicated_jobs(api, cli, mode):
    result = cli("service", "create", "--mode", mode, "--max-concurrent=2", "sums")
    assert result.status == 2
    assert "--mode replicated-job" in result.err
    assert not api.sent("POST /services/create")


def test_the_wait_ends_when_the_job_is_complete(api, cli):
    """A completed job needs no monitor time."""
    job = a_job(total=2, at_a_time=1)
    api.on("POST /services/create", {"ID": job["ID"]})
    api.on(f"GET /services/{job['ID']}", job)
    states = iter([["running"], ["complete", "running"], ["complete", "complete"]])
    api.on("GET /tasks", lambda _: [a_task(job, i, s) for i, s in enumerate(next(states))])
    how = ("--no-resolve-image", "--mode=replicated-job", "--replicas=2")
    result = cli("service", "create", *how, "sums")
    assert result.err.splitlines() == [
        "service sums: 0/2  1 running · 1 waiting",
        "service sums: 1/2  1 running",
        "service sums: 2/2  completed",
        "service sums: 2/2 job complete",
    ]


def test_scaling_a_job_changes_its_total_completions(api, cli):
    job = a_job(total=2)
    api.on("GET /services/sums", job)
    api.on(f"POST /services/{job['ID']}/update", {})
    assert cli("service", "scale", "-d", "sums=7").status == 0
    [sent] = api.sent(f"POST /services/{job['ID']}/update")
    assert sent.body["Mode"] == {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 7}}


@pytest.mark.parametrize(
    ("total", "counts", "shown"),
    [
        (5, (1, 2, 3), "replicated job   1/2 (3/5 completed)"),
        (None, (1, 2, 3), "global job   1/2 (3/5 completed)"),
    ],
)
def test_service_ls_shows_the_completions_of_a_job(api, cli, total, counts, shown):
    names = ("RunningTasks", "DesiredTasks", "CompletedTasks")
    status = dict(zip(names, counts, strict=True))
    api.on("GET /services", [{**a_job(total), "ServiceStatus": status}])
    assert shown in cli("service", "ls").out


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
    api.on("GET /swarmlet/jobs/sums", {"Zone": "UTC", "Runs": [run | fields]})
    assert cli("job", "history", "--format={{.Details}}", "sums").out == f"{details}\n"
