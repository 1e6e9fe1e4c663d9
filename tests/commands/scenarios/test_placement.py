"""Where tasks run: constraints, preferences, drains, priorities and budgets."""

from tests.commands.scenarios.nodes import refusal
from tests.commands.scenarios.services import create, places, running, starts, tasks, wait_places


def why_pending(cluster, service: str) -> str:
    [reason] = cluster.until(
        lambda: [
            t["Status"]["Err"] for t in tasks(cluster, service, "pending") if "Err" in t["Status"]
        ]
    )
    return reason


def test_a_global_service_has_a_task_on_each_node_that_fits(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "agent", "--mode=global")
    assert places(cluster, "agent") == {"n1": 1, "n2": 1}
    cluster.ok("service", "update", "--constraint-add=node.role==worker", "agent")
    wait_places(cluster, "agent", n2=1)
    assert [task["DesiredState"] for task in tasks(cluster, "agent")].count("running") == 1


def test_constraints_choose_nodes_by_label_name_and_role(make_cluster):
    cluster = make_cluster(workers=2)
    for name in ("n1", "n2"):
        cluster.ok("node", "update", "--label-add=disk=ssd", name)
    for service, constraint, nodes in (
        ("labelled", "node.labels.disk==ssd", {"n1", "n2"}),
        ("named", "node.hostname==n3", {"n3"}),
        ("workers", "node.role!=manager", {"n2", "n3"}),
    ):
        create(cluster, service, "--replicas=3", f"--constraint={constraint}")
        assert places(cluster, service).keys() == nodes
    cluster.ok("node", "update", "--label-rm=disk", "n1")
    wait_places(cluster, "labelled", n2=3)


def test_a_task_that_fits_no_node_says_why_and_runs_once_one_fits(make_cluster):
    cluster = make_cluster(workers=2)
    cluster.ok("node", "update", "--availability=drain", "n3")
    create(cluster, "rare", "-d", "--constraint=node.labels.gpu==yes")
    create(cluster, "huge", "-d", "--reserve-memory=100000g", "--constraint=node.role==worker")
    assert "constraints not satisfied on 2 nodes" in why_pending(cluster, "rare")
    assert "1 node not available for new tasks" in why_pending(cluster, "rare")
    assert "insufficient resources on 2 nodes" in why_pending(cluster, "huge")
    assert "no suitable node" in cluster.ok("service", "ps", "--no-trunc", "rare").out
    cluster.ok("node", "update", "--label-add=gpu=yes", "n2")
    wait_places(cluster, "rare", n2=1)
    cluster.ok("service", "update", "-d", "--reserve-memory=8m", "huge")
    wait_places(cluster, "huge", n2=1)


def test_a_preference_spreads_tasks_evenly_over_zones_of_any_size(make_cluster):
    cluster = make_cluster(workers=2)
    for name, zone in (("n1", "a"), ("n2", "b"), ("n3", "b")):
        cluster.ok("node", "update", f"--label-add=zone={zone}", name)
    create(cluster, "web", "--replicas=8", "--placement-pref=spread=node.labels.zone")
    assert places(cluster, "web") == {"n1": 4, "n2": 2, "n3": 2}


def test_replicas_max_per_node_leaves_further_tasks_pending(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "web", "-d", "--replicas=5", "--replicas-max-per-node=2")
    wait_places(cluster, "web", n1=2, n2=2)
    assert "max replicas per node limit exceed" in why_pending(cluster, "web")


def test_a_drain_moves_tasks_without_their_restart_delay_and_a_pause_keeps_them(make_cluster):
    cluster = make_cluster(workers=2)
    create(cluster, "web", "--replicas=3", "--restart-delay=1000s")
    create(cluster, "agent", "--mode=global")
    paused = starts(cluster, "web", "n2")
    cluster.ok("node", "update", "--availability=pause", "n2")
    cluster.ok("node", "update", "--availability=drain", "n3")
    wait_places(cluster, "web", n1=2, n2=1)
    wait_places(cluster, "agent", n1=1, n2=1)
    assert starts(cluster, "web", "n2") == paused
    cluster.ok("node", "update", "--availability=active", "n3")
    wait_places(cluster, "agent", n1=1, n2=1, n3=1)


def test_rebalance_settings_survive_an_update_by_dockers_client_and_move_tasks(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok("update", "--prefer-nodes=node.labels.speed==fast", "--rebalance-after=1s")
    swarm = cluster.get("/swarm")
    known_to_docker = ("Name", "Labels", "Raft", "Dispatcher", "CAConfig", "EncryptionConfig")
    spec = {key: swarm["Spec"][key] for key in known_to_docker}
    spec["Orchestration"] = {"TaskHistoryRetentionLimit": 4}
    cluster.post(f"/swarm/update?version={swarm['Version']['Index']}", spec)
    create(cluster, "web", "--replicas=2")
    assert places(cluster, "web") == {"n1": 1, "n2": 1}
    cluster.ok("node", "update", "--label-add=speed=fast", "n2")
    wait_places(cluster, "web", n2=2)


def test_a_task_of_a_higher_priority_preempts_another_and_an_event_says_so(cluster):
    create(cluster, "batch", "--reserve-cpu=4")
    create(cluster, "shop", "-d", "--reserve-cpu=4", "--label=swarmlet.placement.priority=10")
    wait_places(cluster, "shop", n1=1)
    assert not running(cluster, "batch")
    message = "batch.1 (priority 0) is preempted on n1 by shop.1 (priority 10)"
    cluster.sleep(1)
    assert message in cluster.ok("events", "--since=10m", "--until=0s").out
    assert message in cluster.run("service", "why", "batch").out


def test_a_drain_warns_that_a_timeout_needs_wait(make_cluster):
    cluster = make_cluster(workers=1)
    result = cluster.ok("node", "drain", "--timeout=1m", "n2")
    assert "--timeout has no effect without --wait" in result.err
    assert "Node n2 is draining." in result.out
    assert "no effect" not in cluster.ok("node", "drain", "--wait", "--timeout=1m", "n2").err


def test_a_drain_and_an_update_wait_for_a_budget_until_it_is_overridden(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "db", "--replicas=2", "--label=swarmlet.min-available=2")
    before = starts(cluster, "db")
    assert cluster.run("service", "override", "db").status == 1
    cluster.ok("service", "update", "--detach", "--force", "db")
    cluster.until(lambda: "must serve" in str(cluster.get("/services/db").get("UpdateStatus")))
    update = ("service", "update", "--label-add=a=b", "--timeout=1s", "db")
    assert "2 of 2 must serve" in refusal(cluster, *update)
    drain = ("node", "drain", "--wait", "n2")
    assert "swarmlet service override db" in refusal(cluster, *drain, "--timeout=1s")
    assert starts(cluster, "db") == before
    cluster.ok("service", "override", "db")
    cluster.ok(*drain)
    cluster.until(lambda: len(starts(cluster, "db") - before) == 2)
