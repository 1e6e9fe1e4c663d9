"""Containers that outlive their engine (live-restore) keep running and are still monitored."""

import os
import signal

from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import Cluster, eventually

CHECK = ("--health-interval=1s", "--health-retries=2", "--health-cmd")


def test_health_is_checked_after_a_crash_of_the_engine(make_playground):
    """For a healthy container and a starting one: old engines stop checking both."""
    playground = make_playground(
        managers=1, workers=0, options=PlaygroundOptions(engine_args=("--live-restore",))
    )
    cluster = Cluster(playground)
    cluster.use_patient_timers()
    cluster.create("old", *CHECK, "test ! -e /tmp/sick")
    cluster.wait_running("old", 1)
    (before,) = cluster.containers("old")
    cluster.create("new", "--health-start-period=10m", *CHECK, "cat /tmp/well")
    (fresh,) = eventually(lambda: cluster.containers("new"), "it has begun")
    os.kill(playground.host("m1").engine_pid or 0, signal.SIGKILL)
    eventually(lambda: playground.host("m1").state == "engine stopped", "the engine is dead")
    playground.start("m1")

    cluster.engine("m1", "exec", fresh["Id"], "mkdir", "/tmp/well")
    eventually(
        lambda: "Is a directory" in cluster.swarmlet("m1", "service", "why", "new").stdout,
        "the output of a check after the crash is shown",
    )
    cluster.engine("m1", "exec", fresh["Id"], "rmdir", "/tmp/well")
    cluster.engine("m1", "exec", fresh["Id"], "touch", "/tmp/well")
    cluster.wait_running("new", 1)
    assert [container["Id"] for container in cluster.containers("old")] == [before["Id"]]
    cluster.engine("m1", "exec", before["Id"], "touch", "/tmp/sick")
    eventually(
        lambda: (
            [container["Id"] for container in cluster.containers("old")] not in ([], [before["Id"]])
        ),
        "the one that fell ill is replaced",
    )
