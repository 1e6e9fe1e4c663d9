"""A drain and a rebalance on real hosts, while clients send requests."""

from tests.e2e.cluster import HEALTH_INTERVAL, eventually
from tests.e2e.test_mesh import answer
from tests.e2e.visitor import Visitors

#: Managers and workers of its playground.
HOSTS = (1, 1)

SERVER = ("sh", "-c", "echo a b > /tmp/index.html; exec httpd -f -p 80 -h /tmp")
WEB = (
    *("--init", "--publish=8080:80", "--update-order=start-first", "--update-monitor=1s"),
    *("--health-cmd=wget -q -O /dev/null http://127.0.0.1/", HEALTH_INTERVAL),
    "--health-retries=50",
)


def test_a_drain_and_a_rebalance_lose_no_request(cluster):
    cluster.docker("m1", "node", "update", "--availability=pause", "m1")
    cluster.create("web", "--replicas=2", *WEB, command=SERVER)
    cluster.wait_running("web", 2)
    cluster.swarmlet("m1", "node", "activate", "m1")
    eventually(lambda: answer(cluster.address("m1"), 8080), "web answers")
    with Visitors([], f"{cluster.address('m1')}:8080") as visitors:
        cluster.swarmlet("m1", "node", "drain", "--wait", "w1")
        cluster.swarmlet("m1", "node", "activate", "w1")
        plan = cluster.swarmlet("m1", "rebalance", "--dry-run").stdout
        assert plan.split()[4:] == ["web.2", "m1", "w1", "start-first"]
        assert cluster.places("web") == {"m1": 2}
        assert cluster.swarmlet("m1", "rebalance").stdout == plan
        assert cluster.places("web") == {"m1": 1, "w1": 1}
        assert "Nothing to move" in cluster.swarmlet("m1", "rebalance").stderr
    assert visitors.answered
    assert visitors.failures == []
