"""Jobs on the command line: the requests, the end of the wait, and the lists."""

import pytest

from tests.commands.service.helpers import create, spec, tasks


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
def test_a_job_is_created_as_dockers_client_does_it(cluster, options, mode):
    create(cluster, f"--mode {' '.join(options)}")
    assert spec(cluster)["Mode"] == mode


def complete_one(cluster):
    engine = cluster.machines["n1"].engine
    engine.end(engine.running("sums")[0]["Id"], 0)


def test_the_wait_ends_when_the_job_is_complete(cluster):
    """A completed job needs no monitor time."""
    line = "service create --name sums --mode replicated-job --replicas 2 --max-concurrent 1"
    command = cluster.start(*line.split(), "serves:1")
    cluster.until(lambda: "service sums: 0/2  1 running · 1 waiting\n" in command.err)
    complete_one(cluster)
    cluster.until(lambda: "service sums: 1/2  1 running\n" in command.err)
    complete_one(cluster)
    assert cluster.finish(command).err.splitlines()[-2:] == [
        "service sums: 2/2  completed",
        "service sums: 2/2 job complete",
    ]


def test_scaling_a_job_changes_its_total_completions(cluster):
    create(cluster, "--mode replicated-job --replicas 2")
    cluster.ok("service", "scale", "-d", "web=7")
    assert spec(cluster)["Mode"] == {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 7}}


@pytest.mark.parametrize(
    ("mode", "shown"),
    [
        ("replicated-job --replicas 5 --max-concurrent 2", "replicated job   2/2 (1/5 completed)"),
        ("global-job", "global job   1/1 (1/2 completed)"),
    ],
)
def test_service_ls_shows_the_completions_of_a_job(make_cluster, mode, shown):
    cluster = make_cluster(workers=1)
    create(cluster, f"--mode {mode}", name="sums")
    cluster.until(lambda: len(tasks(cluster, "sums", state="running")) == 2)
    complete_one(cluster)
    cluster.sleep(3)
    assert shown in cluster.ok("service", "ls").out


@pytest.mark.parametrize(
    ("image", "details"), [("crashes:1", ""), ("missing:1", "; No such image")]
)
def test_history_shows_a_message_only_if_it_says_more_than_the_exit_code(
    cluster, cli, image, details
):
    cluster.machines["n1"].engine.logs.greetings[image] = ""
    create(cluster, "--mode replicated-job --schedule @daily --restart-condition none", image=image)
    cli("job", "run", "web")
    [line] = cli("job", "history", "--format={{.Details}}", "web").out.splitlines()
    assert line.partition(":")[0] == f"started by hand{details}"


@pytest.fixture
def purge(cluster):
    """Counts the runs of a nightly job."""
    line = "service create --name purge --mode replicated-job --schedule @daily completes:1"
    cluster.ok(*line.split())
    return lambda: cluster.machines["n1"].engine.journal.count(("start", "purge"))


def test_a_stopped_job_that_loses_its_schedule_does_not_run_until_it_is_started(cluster, purge):
    cluster.ok("service", "stop", "purge")
    result = cluster.ok("service", "update", "--label-rm", "swarmlet.schedule", "purge")
    cluster.sleep(30)
    assert purge() == 0
    assert "job purge runs once when it is started" in result.err
    cluster.ok("service", "start", "purge")
    cluster.until(purge)


def test_an_update_that_removes_the_schedule_runs_the_job_and_says_so(cluster, purge):
    result = cluster.ok("service", "update", "--label-rm", "swarmlet.schedule", "purge")
    assert "job purge runs at once" in result.err
    assert purge() == 1
