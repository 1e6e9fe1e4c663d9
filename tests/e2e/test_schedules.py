"""Scheduled jobs on real hosts, by the stock client and ours."""

from tests.e2e.cluster import IMAGE, eventually

#: Managers and workers of its playground.
HOSTS = (2, 0)

#: 29 February, if it is a Monday: in 2044.
RARELY = "0 0 * 2 mon#5"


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
    cluster.docker("m2", "service", "update", "--env-add=CODE=0", "dump")
    cluster.swarmlet("m2", "job", "run", "dump")
    eventually(lambda: len(cluster.containers("dump", running=False)) == 1, "the first is removed")
    assert cluster.swarmlet("m1", "job", "history", "--log=1", "dump").stdout == tail
    style = "--format={{.Run}} {{.State}} {{.ExitCode}} {{.Node}}"
    history = cluster.swarmlet("m1", "job", "history", style, "dump").stdout
    assert history == f"2 complete 0 {node}\n1 failed 3 {node}\n"
