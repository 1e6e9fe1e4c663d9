"""Jobs reach their number of completions despite failures, and no task runs twice."""

import pytest
from swarmlet.model.json_types import Json

from tests.e2e.cluster import HOST_NETWORK, IMAGE, NO_STALLS, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (3, 1)

ENDED = {"complete", "shutdown", "failed", "rejected", "orphaned"}

STACK = """\
services:
  migrate:
    image: busybox:lab
    command: ["true"]
    deploy: {mode: replicated-job, replicas: 2}
  prepare:
    image: busybox:lab
    command: ["true"]
    deploy: {mode: global-job, x-swarmlet: {job: {rerun: on-change}}}
"""


def completed(cluster: Cluster, name: str, host: str = "m1") -> list[Json]:
    return [t for t in cluster.tasks(name, host) if t["Status"]["State"] == "complete"]


def listed(cluster: Cluster, name: str, host: str = "m1") -> str:
    words = ("service", "ls", "--filter", f"name={name}", "--format", "{{.Mode}} {{.Replicas}}")
    return cluster.docker(host, *words).stdout.strip()


def test_the_stock_client_runs_a_job_to_its_end_and_again(cluster):
    """Each task needs its secret, and the network's resolver, to complete."""
    cluster.docker("m1", "secret", "create", "key", "-", stdin="s3cret")
    cluster.docker("m1", "network", "create", "--driver=overlay", "back")
    how = ("--mode=replicated-job", "--replicas=5", "--max-concurrent=2")
    uses = ("--secret=key", "--network=back", "--publish=8099:80")
    command = ("sh", "-c", "test -s /run/secrets/key && nslookup sums")
    create = ("service", "create", "--no-resolve-image", "--name=sums", *how, *uses, IMAGE)
    assert "job complete" in cluster.docker("m2", *create, *command).stdout
    assert listed(cluster, "sums") == "replicated job 0/2 (5/5 completed)"
    assert sorted(task.get("Slot", 0) for task in cluster.tasks("sums")) == [0, 1, 2, 3, 4]
    again = cluster.docker("m3", "service", "update", "--force", "sums")
    assert "job complete" in again.stdout
    assert len(completed(cluster, "sums")) == 10
    refused = cluster.docker("m1", "service", "update", "--update-delay=1s", "sums", check=False)
    assert "Jobs may not have an update config" in refused.stderr


@pytest.mark.usefixtures("default_timers")
def test_a_job_survives_a_lost_leader_without_rerunning_completed_tasks(cluster):
    """The leader loses power while it runs some of the job's six tasks."""
    cluster.swarmlet("m1", *NO_STALLS)
    how = ("--mode=replicated-job", "--replicas=6", "--max-concurrent=3", HOST_NETWORK)
    cluster.create("long", *how, command=("sleep", "2"))
    eventually(lambda: completed(cluster, "long"), "the first task has completed")
    leader = cluster.wait_leader()
    cluster.playground.kill(leader)
    [host, *_] = cluster.other_managers(leader)
    expected = "replicated job 0/3 (6/6 completed)"
    eventually(lambda: len(completed(cluster, "long", host)) >= 6, "six tasks have completed")
    eventually(lambda: listed(cluster, "long", host) == expected, "the job is complete")

    cluster.playground.start(leader)
    cluster.wait_connected()
    eventually(
        lambda: all(task["Status"]["State"] in ENDED for task in cluster.tasks("long")),
        "the node that was lost has ended its tasks",
    )
    before = cluster.started("long", running=False)
    cluster.playground.kill(*cluster.hosts)
    cluster.playground.start(*cluster.hosts)
    cluster.wait_connected()
    cluster.create("after", "--mode=global-job", HOST_NETWORK, command=("true",))
    # By then every node has processed its assignments.
    eventually(lambda: len(completed(cluster, "after")) == len(cluster.hosts), "a job after it")
    assert listed(cluster, "long") == expected
    assert cluster.started("long", running=False) == before


def test_deploying_a_stack_of_jobs_waits_until_they_complete(cluster, tmp_path):
    file = tmp_path / "jobs.yml"
    file.write_text(STACK)
    deploy = ("stack", "deploy", "--resolve-image=never", "-c", str(file), "once")
    done = cluster.swarmlet("m1", *deploy)
    assert "service once_migrate: 2/2 job complete" in done.stderr
    assert "service once_prepare: 4/4 job complete" in done.stderr
    again = cluster.swarmlet("m1", *deploy)
    assert "service once_migrate: 2/2 job complete" in again.stderr
    assert "service once_prepare  unchanged" in again.stderr
    assert len(completed(cluster, "once_migrate")) == 4
    assert len(completed(cluster, "once_prepare")) == 4
    assert listed(cluster, "once_prepare") == "global job 0/0 (4/4 completed)"
