"""A manager fetches scaling reports from the leader, and from no other manager."""

from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from swarmlet.errors import NoQuorum, OutcomeUnknown, Unavailable
from swarmlet.features.autoscaling.leader import Autoscaler
from swarmlet.features.autoscaling.node import ScalingReports
from swarmlet.model.autoscaling import ScalingReport

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.unit.manager.rig import Rig

SERVICE = mock.Mock(id="web")


def reports_on(network, node_id, leader="m2"):
    """Start the feature on a manager that follows ``leader``."""
    autoscaler = mock.Mock(Autoscaler)
    autoscaler.report.return_value = ScalingReport(notes=("now: idle",))
    manager = mock.Mock(leader=mock.Mock(tasks=[autoscaler]) if node_id == leader else None)
    rig = Rig()
    rig.consensus.lose_leadership(to=leader)
    manager.proposer, network.raft = rig.proposer, rig.consensus
    nodes = {name: SimpleNamespace(id=name, manager_addr=name) for name in network.members}
    manager.replica.view.node = nodes.get
    return ScalingReports(feature_context(nodes=network.add(node_id), manager=lambda: manager))


@pytest.fixture
async def network(nursery, monkeypatch):
    monkeypatch.setattr("swarmlet.model.autoscaling.scaling_policy", lambda _: True)
    network = NodeNetwork(nursery, "m1", "m2", "m3")
    reports_on(network, "m2")
    reports_on(network, "m3")
    return network


@pytest.mark.parametrize("caller", ["m1", "m2"], ids=["follower", "leader"])
async def test_service_why_shows_the_figures_of_the_leader(network, caller):
    assert await reports_on(network, caller).service_notes(SERVICE) == [("scaling", "now: idle")]


async def test_service_why_leaves_the_figures_out_if_the_leader_refuses(network):
    network.manager_ids.remove("m1")  # the leader has not yet heard of its promotion
    assert await reports_on(network, "m1").service_notes(SERVICE) == []


async def test_an_unreachable_leader_is_named_in_the_error_of_a_report_request(network):
    del network.nodes["m2"]
    with pytest.raises(Unavailable, match="m2 is off"):
        await reports_on(network, "m1").fetch("web")


async def test_a_call_to_a_silent_leader_ends_when_another_manager_leads(network, monkeypatch):
    async def depose(*_):
        network.raft.lose_leadership(to="m3")
        await trio.sleep_forever()

    reports = reports_on(network, "m1")
    monkeypatch.setattr(network.nodes["m1"], "call", depose)
    with trio.fail_after(10), pytest.raises(OutcomeUnknown):
        await reports.fetch("web")


async def test_without_a_leader_the_error_is_the_missing_quorum(network):
    with pytest.raises(NoQuorum):
        await reports_on(network, "m1", leader=None).fetch("web")
