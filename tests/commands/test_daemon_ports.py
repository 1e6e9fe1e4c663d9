"""``update --remote-access`` and ``--metrics``: which ports open, and how nodes are reported."""

import re

from tests.commands.outages import restart_daemon, take_down


def test_the_remote_access_flag_keeps_an_address_that_was_chosen_earlier(cluster):
    cluster.ok("update", "--api-addr", "192.0.2.11:99")
    cluster.ok("update", "--remote-access", "--metrics")
    labels = cluster.get("/swarm")["Spec"]["Labels"]
    assert labels["swarmlet.api-addr"] == "192.0.2.11:99"
    assert labels["swarmlet.metrics-addr"] == "advertised:9377"
    assert {port for _, port in cluster.world.network.listeners} == {99, 2377, 9377}


def test_nodes_that_did_not_apply_the_setting_are_named_and_fail_the_command(make_cluster):
    cluster = make_cluster(workers=2)
    cluster.machines["n2"].host.settings["metrics_addr"] = "8.8.8.8:9377"
    restart_daemon(cluster, "n2")
    take_down(cluster, "n3")
    result = cluster.run("update", "--no-metrics")
    assert result[:2] == (1, "Metrics are on at n2 (8.8.8.8:9377).\nMetrics are off at n1.\n")
    assert re.search("metrics on n3: .* down", result.err)
    assert "own setting metrics_addr decides on n2" in result.err
    assert "no password" in result.err
