"""Scheduled jobs on real hosts, by the stock client and ours."""

import json

import pytest

from tests.e2e.cluster import FOREVER, IMAGE, eventually

#: Managers and workers of its playground.
HOSTS = (3, 0)

#: 29 February, if it is a Monday: in 2044.
RARELY = "0 0 * 2 mon#5"

CRONJOB_STACK = """\
services:
  tick:
    image: busybox:lab
    command: echo tick
    deploy:
      replicas: 0
      restart_policy: {condition: none}
      labels:
        swarm.cronjob.enable: "true"
        swarm.cronjob.schedule: "*/3 * * * * *"
        swarm.cronjob.skip-running: "true"
"""


def runs(cluster, name, host="m1"):
    return cluster.client(host).get(f"/swarmlet/jobs/{name}")["Runs"]


def test_a_job_runs_on_request_and_its_log_outlives_the_container(cluster, defer):
    cluster.docker("m1", "swarm", "update", "--task-history-limit=1")
    defer(cluster.docker, "m1", "swarm", "update", "--task-history-limit=5")
    node = cluster.other_managers(cluster.wait_leader())[0]
    create = ("service", "create", "--no-resolve-image", "--name=dump", "--mode=global-job")
    how = (f"--label=swarmlet.schedule={RARELY}", f"--constraint=node.hostname=={node}")
    cluster.docker("m2", *create, *how, IMAGE, "sh", "-c", "seq 100; exit $CODE")
    cluster.swarmlet("m2", "service", "update", "--env-add=CODE=3", "dump")
    assert cluster.tasks("dump") == []

    tail = "".join(f"{number}\n" for number in range(81, 101))
    failed = cluster.swarmlet("m2", "job", "run", "dump", check=False)
    assert (failed.returncode, failed.stdout) == (9, tail)
    assert (
        "run 1 failed: non-zero exit (3)" in cluster.swarmlet("m1", "service", "why", "dump").stdout
    )
    cluster.docker("m3", "service", "update", "--env-add=CODE=0", "dump")
    cluster.swarmlet("m3", "job", "run", "dump")
    eventually(lambda: len(cluster.containers("dump", running=False)) == 1, "the first is removed")
    assert cluster.swarmlet("m1", "job", "history", "--log=1", "dump").stdout == tail
    style = "--format={{.Run}} {{.State}} {{.ExitCode}} {{.Node}}"
    history = cluster.swarmlet("m1", "job", "history", style, "dump").stdout
    assert history == f"2 complete 0 {node}\n1 failed 3 {node}\n"


def test_a_run_that_hangs_blocks_the_next_until_it_is_stopped(cluster):
    how = ("--no-resolve-image", "--name=hang", "--mode=replicated-job", f"--schedule={RARELY}")
    cluster.swarmlet("m1", "service", "create", *how, IMAGE, *FOREVER)
    assert cluster.swarmlet("m1", "job", "run", "-d", "hang").stdout == "1\n"
    cluster.wait_containers("hang", 1)
    assert "still running" in cluster.swarmlet("m2", "job", "run", "hang", check=False).stderr
    cluster.swarmlet("m2", "job", "stop", "hang")
    eventually(lambda: runs(cluster, "hang")[0]["State"] == "stopped", "the run has stopped")
    assert cluster.containers("hang") == []


@pytest.mark.usefixtures("default_timers")
def test_a_job_with_swarm_cronjob_labels_never_runs_twice_across_a_leader_change(cluster):
    deploy = ("stack", "deploy", "--resolve-image=never", "-c", "-", "old")
    cluster.docker("m1", *deploy, stdin=CRONJOB_STACK)
    leader = cluster.wait_leader()
    host = cluster.other_managers(leader)[0]

    def last_complete():
        history = runs(cluster, "old_tick", host)
        return max((run["Number"] for run in history if run["Log"] == "tick\n"), default=0)

    eventually(last_complete, "a run has completed")
    cluster.playground.stop_daemon(leader, kill=True)
    cluster.wait_leader(host, other_than=leader)
    before = runs(cluster, "old_tick", host)[0]["Number"]
    cluster.playground.start_daemon(leader)
    cluster.wait_leader(leader)
    eventually(lambda: last_complete() > before, "the next leader has completed a run")
    due = [run["DueAt"] for run in runs(cluster, "old_tick", host)]
    assert len(due) == len(set(due))
    for verb, has_next_run in (("suspend", False), ("resume", True)):
        cluster.swarmlet(host, "job", verb, "old_tick")
        job = json.loads(cluster.swarmlet(host, "job", "ls", "--format=json").stdout)
        assert bool(job["NextRun"]) == has_next_run


def test_a_new_cluster_needs_no_upgrade_of_its_state_format(cluster):
    assert not any("format-raised" in cluster.log(host) for host in cluster.managers)


def test_a_run_that_hangs_fails_at_its_time_limit(cluster):
    schedule = ("--mode=replicated-job", f"--schedule={RARELY}", "--schedule-timeout=3s")
    create = ("service", "create", "--no-resolve-image", "--init", "--name=hang", *schedule)
    cluster.swarmlet("m1", *create, IMAGE, "sleep", "1000")
    failed = cluster.swarmlet("m1", "job", "run", "hang", check=False)
    assert failed.returncode == 9
    assert "time limit of 3s exceeded" in failed.stderr
    assert "(time limit)" in cluster.swarmlet("m1", "job", "ls").stdout
    assert not cluster.containers("hang")
