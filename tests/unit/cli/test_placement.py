"""rebalance, and the placement options of update."""

from swarmlet.cli.errors import DidNotConverge

MOVE = {"ID": "t1", "Name": "web.2", "From": "m1", "To": "w1", "Order": "stop-first"}
PLAN = {"Moves": [MOVE], "Skipped": {"db": "its data is local"}, "Partial": False}


def test_rebalance_dry_run_shows_moves_and_skipped_services(api, cli):
    api.on("POST /swarmlet/rebalance", PLAN)
    result = cli("rebalance", "--dry-run", "web")
    assert api.sent("POST /swarmlet/rebalance")[0].body == {"Services": ["web"], "DryRun": True}
    assert result.out.split()[4:] == ["web.2", "m1", "w1", "stop-first"]
    assert result.err == "db stays: its data is local\n1 task would move.\n"


def test_a_cancelled_move_fails_the_command_with_its_reason(api, cli):
    cancelled = {"t0": "an earlier failure", "t1": "no such image"}
    answers = iter([{"Open": ["t1"], "Cancelled": {}}, {"Open": [], "Cancelled": cancelled}])
    api.on("POST /swarmlet/rebalance", PLAN)
    api.on("GET /swarmlet/rebalance", lambda _: next(answers))
    result = cli("rebalance")
    assert result.status == DidNotConverge.exit_status
    assert "no such image" in result.err
    assert "earlier" not in result.err


def test_rebalance_requests_another_plan_after_a_partial_one(api, cli):
    plans = iter([PLAN | {"Partial": True}, PLAN | {"Moves": [MOVE | {"To": "w2"}]}])
    api.on("POST /swarmlet/rebalance", lambda _: next(plans))
    api.on("GET /swarmlet/rebalance", {"Open": [], "Cancelled": {}})
    result = cli("rebalance", "--format", "{{.To}}")
    assert (result.status, result.out) == (0, "w1\nw2\n")


def test_invalid_rebalance_options_send_no_request(api, cli):
    assert cli("rebalance", "--cancel", "web").status == 2
    assert cli("update", "--rebalance-after", "soon").status == 2
    assert not api.requests


def test_placement_options_set_and_remove_cluster_labels(api, cli):
    labels = {"a": "", "swarmlet.placement.prefer": "none"}
    api.on("GET /swarm", {"Spec": {"Labels": labels}, "Version": {"Index": 1}})
    api.on("POST /swarm/update", {})
    cli("update", "--placement-strategy=pack", "--prefer-nodes=")
    (sent,) = api.sent("POST /swarm/update")
    assert sent.body["Labels"] == {"a": "", "swarmlet.placement.strategy": "pack"}
