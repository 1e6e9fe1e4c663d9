"""Heartbeats and the silence that they allow."""

import pytest
from swarmlet.model import defaults
from swarmlet.model.basic_labels import DOWN_AFTER, SUSPECT_AFTER
from swarmlet.model.specs import ClusterSpec, DispatcherConfig
from swarmlet.runtime.clock import SECOND


@pytest.mark.parametrize("nodes", [1, 50, 200, 500, 5_000])
@pytest.mark.parametrize("period", [0, SECOND // 5, 5 * SECOND])
@pytest.mark.parametrize("label", ["", "0.1", "1000"])
def test_silence_is_never_judged_before_a_beat_could_come(nodes, period, label):
    """However many nodes and whatever the settings: a beat may be late by half."""
    labels = {SUSPECT_AFTER.name: label, DOWN_AFTER.name: label} if label else {}
    spec = ClusterSpec(dispatcher=DispatcherConfig(heartbeat_period=period), labels=labels)
    suspect, down = defaults.failure_timeouts(spec, nodes)
    assert suspect >= 1.5 * defaults.heartbeat_period(spec, nodes)
    assert down >= suspect


def test_large_clusters_beat_more_slowly():
    """A thousand nodes send the leader no more beats a second than two hundred do."""
    spec = ClusterSpec()
    assert defaults.heartbeat_period(spec, 200) == defaults.HEARTBEAT
    assert defaults.heartbeat_period(spec, 1_000) == 5 * defaults.HEARTBEAT
