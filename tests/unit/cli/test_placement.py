"""Mistakes in the options of rebalance, and in the placement options of update."""


def test_invalid_rebalance_options_send_no_request(api, cli):
    assert cli("rebalance", "--cancel", "web").status == 2
    assert cli("update", "--rebalance-after", "soon").status == 2
    assert not api.requests
