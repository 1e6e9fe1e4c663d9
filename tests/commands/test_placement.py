"""rebalance, and the placement options of update."""

import re

import pytest
from swarmlet.cli.errors import DidNotConverge

from tests.commands.service.helpers import start


@pytest.fixture
def uneven(make_cluster):
    """Four tasks of web run on n1, and n2 has just become free."""
    cluster = make_cluster(workers=1)
    cluster.ok("node", "update", "--availability", "pause", "n2")
    start(cluster, "--replicas 4 --update-order start-first")
    start(cluster, "--mount src=data,dst=/data", name="db")
    cluster.ok("node", "activate", "n2")
    return cluster


def nodes_of_web(cluster):
    return [machine.name for machine in cluster.world.running("web")]


def test_rebalance_dry_run_shows_moves_and_skipped_services(uneven):
    result = uneven.ok("rebalance", "--dry-run", "web", "db")
    assert uneven.sent("POST /swarmlet/rebalance")[0].body["Services"] == ["web", "db"]
    assert re.fullmatch(r".*\n(web\.\d +n1 +n2 +start-first\n){2}", result.out)
    assert re.fullmatch(r"db stays: its data is local\n2 tasks would move.\n", result.err)
    uneven.sleep(10)
    assert nodes_of_web(uneven) == ["n1"] * 4


def test_a_cancelled_move_fails_the_command_with_its_reason(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok("node", "update", "--availability", "pause", "n2")
    for name in ("earlier", "web"):
        cluster.machines["n1"].engine.images.add(f"{name}:1")
        start(cluster, "--replicas 2 --update-order start-first", name=name, image=f"{name}:1")
    cluster.ok("node", "activate", "n2")
    assert "No such image: earlier:1" in cluster.run("rebalance", "earlier").err
    result = cluster.run("rebalance", "web")
    assert result.status == DidNotConverge.exit_status
    assert "No such image: web:1" in result.err
    assert "earlier" not in result.err


def test_rebalance_requests_another_plan_after_a_partial_one(uneven, monkeypatch):
    monkeypatch.setattr("swarmlet.control.placement.rebalancer.MAX_MOVES", 1)
    assert uneven.ok("rebalance", "--format", "{{.To}}", "web").out == "n2\nn2\n"
    assert nodes_of_web(uneven) == ["n1", "n1", "n2", "n2"]


def test_placement_options_set_and_remove_cluster_labels(cluster):
    cluster.ok("update", "--prefer-nodes=none", "--image-copies=3")
    labels = cluster.get("/swarm")["Spec"]["Labels"]
    assert labels.pop("swarmlet.placement.prefer") == "none"
    cluster.ok("update", "--placement-strategy=pack", "--prefer-nodes=")
    assert cluster.get("/swarm")["Spec"]["Labels"] == labels | {
        "swarmlet.placement.strategy": "pack"
    }
