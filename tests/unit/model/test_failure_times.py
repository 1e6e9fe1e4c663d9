"""Heartbeat periods, and the failure timeouts that follow from them."""

import pytest
from swarmlet.model import defaults
from swarmlet.model.basic_labels import DOWN_AFTER, SUSPECT_AFTER
from swarmlet.model.specs import ClusterSpec, DispatcherConfig
from swarmlet.runtime.clock import SECOND


@pytest.mark.parametrize("nodes", [1, 50, 200, 500, 5_000])
@pytest.mark.parametrize("period", [0, SECOND // 5, 5 * SECOND])
@pytest.mark.parametrize("label", ["", "0.1", "1000"])
def test_failure_timeouts_are_at_least_one_and_a_half_heartbeats(nodes, period, label):
    """This holds for every cluster size and setting: a heartbeat may be half a period late."""
    labels = {SUSPECT_AFTER.name: label, DOWN_AFTER.name: label} if label else {}
    spec = ClusterSpec(dispatcher=DispatcherConfig(heartbeat_period=period), labels=labels)
    suspect, down = defaults.failure_timeouts(spec, nodes)
    assert suspect >= 1.5 * defaults.heartbeat_period(spec, nodes)
    assert down >= suspect


def test_large_clusters_have_a_longer_heartbeat_period():
    """A thousand nodes send the leader no more heartbeats a second than two hundred do."""
    spec = ClusterSpec()
    assert defaults.heartbeat_period(spec, 200) == defaults.HEARTBEAT
    assert defaults.heartbeat_period(spec, 1_000) == 5 * defaults.HEARTBEAT
