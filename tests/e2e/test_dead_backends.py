"""Dead backends get no traffic: after an engine stops or a host dies, even without managers."""

import os
import signal
from typing import Final

import pytest

from tests.e2e.cluster import Cluster, eventually
from tests.e2e.test_overlay import HEALTHY, SERVER, Visitor, answer_of

#: Managers and workers of its playground.
HOSTS = (1, 2)

PORT: Final = 8090

#: This many successes in a row are no accident if one of three backends is dead.
ROW: Final = 40


@pytest.fixture
def cluster(hosts):
    """A cluster with a web server task on each host, all of which are serving."""
    hosts.revive()
    hosts.remove_all()
    hosts.create("web", "--mode=global", f"--publish={PORT}:80", *HEALTHY, command=SERVER)
    hosts.wait_running("web", 3)
    eventually(lambda: all(answering(hosts, at) == 3 for at in hosts.hosts), "three tasks answer")
    return hosts


def answering(cluster: Cluster, entry: str) -> int:
    """Count the distinct tasks that respond at a node's published port."""
    place = (cluster.address(entry), PORT)
    names = set()
    for _ in range(ROW):
        if len(names) < len(cluster.hosts) and (answer := answer_of(*place)):
            names.add(answer[1])
    return len(names)


def all_answered(cluster: Cluster, entry: str) -> bool:
    """Whether many requests in a row are answered."""
    place = (cluster.address(entry), PORT)
    return all(answer_of(*place) for _ in range(ROW))


@pytest.mark.usefixtures("default_timers")
def test_no_connections_are_routed_to_tasks_whose_engine_has_stopped(cluster):
    """The tasks are not replaced, since the engine may be back soon."""
    pid = cluster.playground.host("w2").engine_pid
    assert pid
    places = [(cluster.address(entry), PORT) for entry in cluster.hosts]
    with Visitor(*places) as visitor:
        visitor.wait_for(30)
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: cluster.playground.host("w2").engine_pid is None, "the engine is gone")
        eventually(lambda: all_answered(cluster, "w1"), "w1 sends nobody to w2")
        eventually(lambda: all_answered(cluster, "w2"), "w2 sends nobody to its own task")
        assert cluster.states()["w2"] == "ready"
        assert len(cluster.running("web")) == 3
        cluster.playground.start("w2")
        eventually(lambda: answering(cluster, "w1") == 3, "all three answer again")
    assert not [failure for failure in visitor.failures if "timed out" in failure]


@pytest.mark.usefixtures("default_timers")
def test_no_connections_are_routed_to_dead_hosts_even_without_a_manager(cluster):
    """No manager can report the failure, so the forwarding node detects it itself."""
    cluster.playground.kill("m1", "w2")
    eventually(lambda: all_answered(cluster, "w1"), "w1 sends nobody to m1 and w2")
    cluster.playground.start("m1", "w2")
    eventually(lambda: answering(cluster, "w1") == 3, "all three answer again")
