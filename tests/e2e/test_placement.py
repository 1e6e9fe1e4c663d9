"""Rebalancing, drains and preemption on real hosts."""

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


def test_rebalance_settings_survive_docker_swarm_update_and_move_tasks(cluster, defer):
    defer(cluster.swarmlet, "m1", "update", "--prefer-nodes=", "--rebalance-after=off")
    cluster.swarmlet(
        "m1", "update", "--prefer-nodes=node.labels.speed==fast", "--rebalance-after=1s"
    )
    cluster.docker("m1", "swarm", "update", "--task-history-limit=4")
    cluster.create("web", "--replicas=2")
    cluster.wait_running("web", 2)
    cluster.docker("m1", "node", "update", "--label-add=speed=fast", "w1")
    eventually(lambda: cluster.places("web") == {"w1": 2}, "both tasks run on the fast node")


def test_a_high_priority_task_preempts_a_low_priority_one_and_emits_an_event(cluster):
    cpus = cluster.nodes()["w1"]["Description"]["Resources"]["NanoCPUs"] // 10**9
    whole_node = (f"--reserve-cpu={cpus}", "--constraint=node.hostname==w1")
    cluster.create("batch", *whole_node)
    cluster.wait_running("batch", 1)
    cluster.create("shop", *whole_node, "--label=swarmlet.placement.priority=10")
    cluster.wait_running("shop", 1)
    message = "batch.1 (priority 0) is preempted on w1 by shop.1 (priority 10)"
    events = ("events", "--since=10m", "--until=0s")  # the client rounds down to a whole second
    eventually(lambda: message in cluster.docker("m1", *events).stdout, "the event is listed")
    assert message in cluster.swarmlet("m1", "service", "why", "batch", check=False).stdout


def test_a_drain_and_an_update_wait_for_a_budget_until_it_is_overridden(cluster):
    cluster.create("db", "--replicas=2", "--label=swarmlet.min-available=2", "--update-monitor=1s")
    before = {task["ID"] for task in cluster.wait_running("db", 2)}
    assert cluster.swarmlet("m1", "service", "override", "db", check=False).returncode == 1
    cluster.swarmlet("m1", "service", "update", "--detach", "--force", "db")
    eventually(
        lambda: "must serve" in cluster.client("m1").get("/services/db")["UpdateStatus"]["Message"],
        "the update waits for the budget",
    )
    update = ("service", "update", "--label-add=a=b", "--timeout=1s", "db")
    assert "2 of 2 must serve" in cluster.swarmlet("m1", *update, check=False).stderr
    drain = cluster.swarmlet("m1", "node", "drain", "--wait", "--timeout=1s", "w1", check=False)
    assert "swarmlet service override db" in drain.stderr
    assert {task["ID"] for task in cluster.running("db")} == before
    cluster.swarmlet("m1", "service", "override", "db")
    cluster.swarmlet("m1", "node", "drain", "--wait", "w1")
    eventually(lambda: before.isdisjoint(t["ID"] for t in cluster.running("db")), "both are new")
