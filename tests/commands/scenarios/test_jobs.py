"""Jobs and their schedules: each task and each run happens once, whichever manager leads."""

import json

from tests.commands.scenarios.nodes import (
    boot,
    daemon_stopped,
    power_off,
    refusal,
    wait_new_leader,
    wait_ready,
)
from tests.commands.scenarios.services import containers, create, running, tasks

#: 29 February, if it is a Monday: in 2044.
RARELY = ("--mode=replicated-job", "--schedule=0 0 * 2 mon#5")

DEPLOY = ("stack", "deploy", "--resolve-image=never", "-c", "-")

JOBS = """\
services:
  migrate:
    image: completes:1
    deploy: {mode: replicated-job, replicas: 3}
  prepare:
    image: completes:1
    deploy: {mode: global-job, x-swarmlet: {job: {rerun: on-change}}}
"""

CRONJOB = {
    "Name": "tick",
    "Labels": {
        "swarm.cronjob.enable": "true",
        "swarm.cronjob.schedule": "*/5 * * * * *",
        "swarm.cronjob.skip-running": "true",
    },
    "Mode": {"Replicated": {"Replicas": 0}},
    "TaskTemplate": {
        "ContainerSpec": {"Image": "completes:1"},
        "RestartPolicy": {"Condition": "none"},
    },
}


def progress(cluster, job: str) -> str:
    return cluster.ok("service", "ls", f"--filter=name={job}", "--format={{.Replicas}}").out


def runs(cluster, job: str) -> list[dict]:
    return cluster.get(f"/swarmlet/jobs/{job}")["Runs"]


def test_a_job_survives_a_lost_leader_and_a_power_cut_reruns_none_of_its_tasks(make_cluster):
    def start_times() -> dict[str, str]:
        return {c["Id"]: c["State"]["StartedAt"] for c in containers(cluster, "sums")}

    cluster = make_cluster(managers=3)
    cluster.ok("update", "--down-after=3.3s")
    options = ("-d", "--mode=replicated-job", "--replicas=6", "--max-concurrent=3")
    create(cluster, "sums", *options, image="completes:1")
    cluster.until(lambda: tasks(cluster, "sums", "complete"))
    power_off(cluster, "n1")
    cluster.until(lambda: len(tasks(cluster, "sums", "complete")) == 6)
    boot(cluster, "n1")
    wait_ready(cluster)
    cluster.sleep(5)  # n1 ends the tasks that it has lost
    before = start_times()

    power_off(cluster, *cluster.machines)
    boot(cluster, *cluster.machines)
    wait_ready(cluster)
    create(cluster, "after", "--mode=global-job", image="completes:1")
    assert progress(cluster, "sums") == "0/3 (6/6 completed)\n"
    assert start_times() == before


def test_deploying_a_stack_of_jobs_waits_until_they_complete(make_cluster):
    cluster = make_cluster(workers=1)
    first = cluster.ok(*DEPLOY, "once", stdin=JOBS)
    assert "service once_migrate: 3/3 job complete" in first.err
    assert "service once_prepare: 2/2 job complete" in first.err
    again = cluster.ok(*DEPLOY, "once", stdin=JOBS)
    assert "service once_migrate: 3/3 job complete" in again.err
    assert "service once_prepare  unchanged" in again.err
    assert cluster.world.completions == {"once_migrate": 6, "once_prepare": 2}
    assert progress(cluster, "once_prepare") == "0/0 (2/2 completed)\n"


def test_a_run_that_hangs_blocks_the_next_until_it_is_stopped(make_cluster):
    cluster = make_cluster(managers=2)
    create(cluster, "hang", *RARELY)
    assert cluster.ok("job", "run", "-d", "hang").out == "1\n"
    cluster.until(lambda: running(cluster, "hang"))
    assert "still running" in refusal(cluster, "job", "run", "-d", "hang", on="n2")
    cluster.ok("job", "stop", "hang", on="n2")
    cluster.until(lambda: runs(cluster, "hang")[0]["State"] == "stopped")
    assert not running(cluster, "hang")


def test_a_run_that_hangs_fails_at_its_time_limit(cluster):
    create(cluster, "hang", *RARELY, "--schedule-timeout=3s")
    result = cluster.run("job", "run", "hang")
    assert result.status == 9
    assert "time limit of 3s exceeded" in result.err
    assert "(time limit)" in cluster.ok("job", "ls").out
    assert not running(cluster, "hang")


def test_a_job_with_swarm_cronjob_labels_never_runs_twice_across_a_leader_change(make_cluster):
    def last_complete() -> int:
        return max((run["Number"] for run in runs(cluster, "tick") if run["Log"]), default=0)

    cluster = make_cluster(managers=3)
    cluster.post("/services/create", CRONJOB)
    cluster.until(last_complete)
    with daemon_stopped(cluster, "n1", kill=True):
        wait_new_leader(cluster, "n1")
        before = runs(cluster, "tick")[0]["Number"]
    cluster.until(lambda: last_complete() > before)
    due = [run["DueAt"] for run in runs(cluster, "tick")]
    assert len(due) == len(set(due))
    for verb, has_next_run in (("suspend", False), ("resume", True)):
        cluster.ok("job", verb, "tick", on="n2")
        job = json.loads(cluster.ok("job", "ls", "--format=json", on="n2").out)
        assert bool(job["NextRun"]) == has_next_run


def test_a_new_cluster_runs_scheduled_jobs_without_raising_its_format(make_cluster):
    cluster = make_cluster(managers=2)
    create(cluster, "dump", *RARELY, image="completes:1")
    cluster.ok("job", "run", "dump")
    assert not cluster.world.counts["format-raised"]
