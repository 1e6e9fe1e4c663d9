"""``update --remote-access`` and ``--metrics``: what is sent, and how each node is reported."""

import pytest

PORTS = "POST /swarmlet/daemon-ports"


def node(name, state, address="", error="", *, own=False):
    return {"Hostname": name, "State": state, "Address": address, "Error": error, "OwnSetting": own}


def test_the_remote_access_flag_keeps_an_address_that_was_chosen_earlier(api, cli):
    api.on("GET /swarm", {"Spec": {"Labels": {"swarmlet.api-addr": "eth1:99"}}})
    report = {"Setting": ":1", "Nodes": [node("m1", "on", "10.0.0.1:99")]}
    api.on(PORTS, {"remote-access": report, "metrics": report})
    assert cli("update", "--remote-access", "--metrics").status == 0
    assert api.sent(PORTS)[0].body["Labels"] == {
        "swarmlet.api-addr": "eth1:99",
        "swarmlet.metrics-addr": "advertised:9377",
    }


def test_nodes_that_did_not_apply_the_setting_are_named_and_fail_the_command(api, cli):
    nodes = [
        node("m1", "on", "8.8.8.8:9377", own=True),
        node("w1", "off"),
        node("w2", "unknown", error="runs an older version"),
    ]
    api.on(PORTS, {"metrics": {"Setting": "off", "Nodes": nodes}})
    result = cli("update", "--no-metrics")
    assert result.status == 1
    assert result.out == "Metrics are on at m1 (8.8.8.8:9377).\nMetrics are off at w1.\n"
    assert "metrics on w2: runs an older version" in result.err
    assert "own setting metrics_addr decides on m1" in result.err
    assert "no password" in result.err


@pytest.mark.parametrize(
    "words", [("--no-metrics", "--metrics-addr=:1"), ("--api-addr=2376",), ("--api-names=a b",)]
)
def test_a_bad_option_sends_nothing(api, cli, words):
    assert cli("update", *words).status == 2
    assert not api.sent(PORTS)
